"""The Unix socket on which ranks and launchers of this node talk to the agent: JSON lines.

The messages are defined in `outrider.protocol.local_socket`. Peer credentials are checked. A client
can only disturb its own connection: the length of lines, the rate of events and the kinds of
signals are limited, and all that it sends is about jobs of its own tenant.
"""

import contextlib
import os
import re
import socket
import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec

from collectors.agent.base.loop import EventLoop
from collectors.agent.base.slots import ConnectedRank
from collectors.agent.jobs.allowed_users import AllowedUsers
from collectors.runtime.pidfd import process_parent, process_start_ticks, process_state
from collectors.runtime.slurm_jobs import slurm_job_of
from collectors.runtime.tenants import pod_tenant
from outrider.base.errors import InputError
from outrider.base.system.nesting import check_depth, load_json
from outrider.base.token_bucket import TokenBucket
from outrider.model.job_keys import JobUser, Tenant, addresses, id_for_user, job_key, own_id
from outrider.model.timeout_order import SiteTimeouts
from outrider.protocol.local_socket import launcher as launcher_messages
from outrider.protocol.local_socket import rank as rank_messages
from outrider.protocol.local_socket.launcher import (
    ClientLine,
    ExitReport,
    HoldNotice,
    JobDescription,
    LauncherAnswer,
    LauncherHello,
    Notice,
    PreflightReport,
    RestartNotice,
    RestartReport,
)
from outrider.protocol.local_socket.rank import (
    RankEvent,
    RankHello,
    Rejection,
    StackHello,
    check_bounds,
)
from outrider.protocol.wire import UNREADABLE, Order
from outrider.signals import KINDS, NAME_CHARS_MAX, JobOwner

#: A flight record of thousands of groups fits.
LINE_BYTES_MAX = 1 << 20
CONNECTIONS_MAX = 512
#: Refused connections that stay open, so that their clients can send a hello and read the reason.
REFUSALS_MAX = 32
#: Events of one connection: a burst, and the mean rate above which they are dropped and counted.
EVENTS_BURST = 500.0
EVENTS_PER_SECOND = 50.0
#: All ranks of a user may send as much as this many connections; all launchers as much as one.
USER_RANKS = 16
#: Time after which a user's lines wait for the loop's next turn, so that heartbeats are sent. One
#: read has few enough bytes to end soon after it.
USER_SLICE_SECONDS = 0.05
READ_BYTES = 8192
#: Names of jobs that one user may have used within `JOB_NAME_SECONDS`.
JOB_NAMES_MAX = 128
JOB_NAME_SECONDS = 600.0
#: What is read of a process's table of mounts, and how many folders of it are kept.
MOUNTS_BYTES_MAX = 1 << 19
SHARED_FOLDERS_MAX = 128
#: Parents among which a rank's launcher is looked for.
ANCESTORS_MAX = 16
#: What is kept of one stack.
STACK_LINES_MAX = 110
STACK_LINE_BYTES_MAX = 4000

#: Kinds that a rank may send: those about its job. No user can fake a GPU fault through the socket.
RANK_KINDS = frozenset(
    kind for kind, layer in KINDS.items() if layer in ("communication", "application")
)

type _AboutJob = ConnectedRank | ExitReport | RestartReport | JobDescription

_MOUNT_DEPTH_MAX = 16
_OCTAL = re.compile(r"\\([0-7]{3})")
_PEER = struct.Struct("3i")


def decode_line(line: bytes) -> ClientLine:
    """Decode a client's line. Raises ValueError, or one of `UNREADABLE`."""
    message = _decode(line, ClientLine)
    if message.event is not None:
        check_depth(message.event.data)  # or a witness would refuse the whole batch
    return message


class ConnectionHandler(Protocol):
    """Receives the messages of all connections."""

    def launcher_uid(self, pid: int) -> int | None: ...

    def former_rank(self, job: str, tenant: Tenant) -> int | None: ...

    def on_rank_hello(self, rank: ConnectedRank, connection: Connection) -> None: ...

    def on_rank_event(self, rank: ConnectedRank, event: RankEvent) -> None: ...

    def on_exit_report(self, report: ExitReport, user: JobUser) -> None: ...

    def on_restart_report(self, report: RestartReport, user: JobUser) -> None: ...

    def on_preflight(self, report: PreflightReport, user: JobUser) -> None: ...

    def on_job_description(self, job: JobDescription, user: JobUser) -> None: ...


def shared_folders(pid: int) -> tuple[str, ...]:
    """Return the mounts that a process can write to and that the agent has at the same path.

    It is `/` unless one of them is in a container. No file system is asked, as it could hang.
    """
    try:
        own, other = _read_mounts("self"), _read_mounts(str(pid))
    except OSError:
        return ()
    if own == other:
        return ("/",)
    mounts = _parse_mounts(own)
    shared: list[Path] = []
    for point, (origin, writable) in sorted(_parse_mounts(other).items()):
        if not writable or (shared and point.is_relative_to(shared[-1])):
            continue
        above = next((path for path in (point, *point.parents) if path in mounts), None)
        if above is not None and mounts[above][0] / point.relative_to(above) == origin:
            shared.append(point)
    return tuple(map(str, shared[:SHARED_FOLDERS_MAX]))


def _read_mounts(process: str) -> str:
    with Path(f"/proc/{process}/mountinfo").open("rb") as file:
        return file.read(MOUNTS_BYTES_MAX).decode(errors="replace")


def _parse_mounts(text: str) -> dict[Path, tuple[Path, bool]]:
    """Return mount point -> file system with the folder in it, and whether it is writable.

    Source: proc_pid_mountinfo(5). Two mounts of one `server:/export` may differ in their device.
    """
    mounts = {}
    for line in text.split("\n")[:-1]:
        fields = [_OCTAL.sub(lambda code: chr(int(code[1], 8)), field) for field in line.split(" ")]
        device, root, point, options = fields[2:6]
        kind, source = fields[fields.index("-") + 1 :][:2]
        system = f"{kind} {source}" if ":/" in source else device
        if point.count("/") <= _MOUNT_DEPTH_MAX:
            mounts[Path(point)] = (Path(system + root), options.startswith("rw"))
    return mounts


def _has_ended(pid: int) -> bool:
    """Return whether a process is gone. One in another namespace has the pid 0, and is not."""
    try:
        with contextlib.suppress(PermissionError):
            os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return process_state(pid) == "Z"


def _event_bucket(connections: int = 1) -> TokenBucket:
    """Return the limit for the events of so many connections together."""
    return TokenBucket(
        burst=EVENTS_BURST * connections, refill=EVENTS_PER_SECOND * connections, now=0.0
    )


class UserLimits:
    """What one user may send, over all connections."""

    def __init__(self) -> None:
        self.ranks = _event_bucket(USER_RANKS)
        self.launchers = _event_bucket()
        #: Hash of a job's name, which may be long -> when it was last used.
        self._names: dict[int, float] = {}
        #: Time that the user's lines have taken in this turn of the loop.
        self.slice_seconds = 0.0

    def end_slice(self) -> None:
        """Let the user's lines be read again."""
        self.slice_seconds = 0.0

    def use_name(self, job: str, now: float) -> None:
        """Count the name of a job. Raises ValueError if it is one too many."""
        if hash(job) not in self._names:
            self._names = {key: t for key, t in self._names.items() if now - t < JOB_NAME_SECONDS}
            if len(self._names) >= JOB_NAMES_MAX:
                raise ValueError(
                    f"this user named {JOB_NAMES_MAX} jobs within {JOB_NAME_SECONDS:g} s"
                )
        self._names[hash(job)] = now


class Connection:
    """One connected client.

    `rank` is set after the `hello` of a rank, also one for stacks that names it; `job` after a
    launcher described its job.
    """

    def __init__(
        self, server: LocalSocketServer, connection: socket.socket, peer: tuple[int, int, int]
    ) -> None:
        self._server = server
        self._connection = connection
        self.pid, self.uid, self.gid = peer
        self._pod_tenant = pod_tenant(self.pid, self.uid) or ""
        self.tenant = self._pod_tenant or self.uid
        self.rank: ConnectedRank | None = None
        self.role = ""
        self.job = ""  # the key of a launcher's
        self.awaited_job = ""  # the same from its `hello`, also on a spare
        self.resumes: bool | None = None  # as that launcher has described it
        #: What a connection for stacks has sent since the last request.
        self.stack_lines: list[str] = []
        self.hang_seconds: int | None = None
        self._buffer = bytearray()
        self._rate = _event_bucket()
        self._limits = server.limits_of(self.tenant)
        # Now, and not at the `hello`: a client could wait until another process has its pid.
        self._shared_folders = shared_folders(self.pid)
        self._slurm_job = slurm_job_of(self.pid)
        self.start_ticks = process_start_ticks(self.pid)
        self._launcher_uid = server.launcher_uid(self.pid, self.uid)

    def reply(self, line: bytes, descriptors: Sequence[int] = ()) -> None:
        """Send one line. Disconnects a client that does not read: replies are short and few."""
        try:
            socket.send_fds(self._connection, [line], descriptors)
        except OSError:
            self.close()

    def close(self) -> None:
        """Disconnect the client."""
        self._server.remove(self)
        self._connection.close()

    def fileno(self) -> int:
        return self._connection.fileno()

    def read(self) -> None:
        """Read what has arrived and handle the complete lines, if the user has time left."""
        if self._limits.slice_seconds >= USER_SLICE_SECONDS:
            return
        loop = self._server.loop
        began = loop.clock.monotonic()
        try:
            self._read()
        finally:
            self._limits.slice_seconds += loop.clock.monotonic() - began
            loop.call_later(0.0, self._limits.end_slice)

    def _read(self) -> None:
        try:
            chunk = self._connection.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            chunk = b""
        if not chunk:
            self.close()
            return
        self._buffer += chunk
        lines: list[bytearray] = []
        if b"\n" in chunk:
            *lines, self._buffer = self._buffer.split(b"\n")
        for line in lines:
            self._handle(bytes(line))
            if self.fileno() < 0:
                return
        if len(self._buffer) > LINE_BYTES_MAX:
            self._server.bad_lines += 1
            reason = f"a line has at most {LINE_BYTES_MAX} bytes: the connection is closed"
            self.reply(rank_messages.encode(Rejection(error=reason)))
            if self.fileno() >= 0:
                self.close()

    def _handle(self, line: bytes) -> None:
        if not line.strip():
            return
        if self.role == "stack":
            if len(self.stack_lines) < STACK_LINES_MAX:
                self.stack_lines.append(line[:STACK_LINE_BYTES_MAX].decode(errors="replace"))
            return
        try:
            message = decode_line(line)
            if message.hello is not None:
                self._on_hello(message.hello, line)
            elif not self._dispatch(message):
                raise ValueError("this client may not send such a line")
        except (ValueError, OverflowError, *UNREADABLE) as error:
            self._server.bad_lines += 1
            self.reply(rank_messages.encode(Rejection(error=str(error)[:300])))

    def _on_hello(self, role: str, line: bytes) -> None:
        if self.role:
            raise ValueError("hello was received already: open a new connection")
        if role == "launcher":
            self._on_launcher_hello(_decode(line, LauncherHello))
        elif role == "rank":
            self._on_rank_hello(_decode(line, RankHello))
        elif role == "stack":
            self._on_stack_hello(_decode(line, StackHello))
        else:
            raise ValueError("hello is `rank`, `launcher` or `stack`")

    def _on_rank_hello(self, hello: RankHello) -> None:
        check_bounds(hello)
        rank = self._checked(msgspec.convert(rank_messages.sent_fields(hello), ConnectedRank))
        self.role = "rank"
        self.rank = msgspec.structs.replace(
            rank,
            shared_folders=self._shared_folders,
            pid=self.pid,
            uid=self.uid,
            gid=self.gid,
            pod_tenant=self._pod_tenant,
            launcher_uid=self._launcher_uid,
        )
        self._server.handler.on_rank_hello(self.rank, self)

    def _on_stack_hello(self, hello: StackHello) -> None:
        check_bounds(hello)
        if hello.job and hello.rank is not None:
            rank = ConnectedRank(
                job=hello.job,
                slot=hello.rank,
                rank=hello.rank,
                attempt=1 if hello.attempt is None else hello.attempt,
                launch=hello.launch,
                pid=self.pid,
                uid=self.uid,
                gid=self.gid,
                pod_tenant=self._pod_tenant,
                launcher_uid=self._launcher_uid,
                start_ticks=self.start_ticks,
            )
            self.rank = self._checked(rank)
        self.role = "stack"
        self.hang_seconds = hello.hang_seconds

    def _on_launcher_hello(self, hello: LauncherHello) -> None:
        self.role = "launcher"
        server = self._server
        answer = LauncherAnswer(
            ok=True,
            node=server.node,
            acts=server.acts,
            parts=True,
            phases=True,
            quarantined=server.is_quarantined,
            broken=server.is_broken,
        )
        if hello.job:
            launch = own_id(hello.launch or self._slurm_job, self.tenant)
            self.awaited_job = job_key(hello.job[:NAME_CHARS_MAX], launch)
            answer.former_rank = server.handler.former_rank(hello.job, self.tenant)
        if hello.job and server.timeouts is not None:
            answer.timeouts = server.timeouts(hello.job, self.uid, hello.owner)
            answer.acts = answer.timeouts.acts
        if hello.secrets and server.secrets is not None:
            secrets = server.secrets(self.tenant, hello.job)
            answer.secrets = tuple(secrets or ())
            answer.pending = secrets is None
        self.reply(launcher_messages.encode(answer))

    def _dispatch(self, message: ClientLine) -> bool:
        """Handle a line after the `hello`; return False if this client may not send it."""
        handler = self._server.handler
        user = JobUser(self.uid, self.tenant)
        match (self.role, message):
            case ("rank", ClientLine(event=RankEvent() as event)) if self.rank is not None:
                if event.kind not in RANK_KINDS:
                    raise ValueError(f"a rank cannot send {event.kind!r}")
                if self._within_rate(self._rate, self._limits.ranks):
                    handler.on_rank_event(self.rank, event)
            case ("launcher", ClientLine(exit=ExitReport() as report)):
                report = self._checked(report)
                if self._within_rate(self._limits.launchers):
                    handler.on_exit_report(report, user)
            case ("launcher", ClientLine(restarted=RestartReport() as restart)):
                restart = self._checked(restart)
                if self._within_rate(self._limits.launchers):
                    handler.on_restart_report(restart, user)
            case ("launcher", ClientLine(preflight=PreflightReport() as preflight)):
                if self._within_rate(self._limits.launchers):
                    handler.on_preflight(preflight, user)
            case ("launcher", ClientLine(job=JobDescription() as job)):
                job = self._checked(job)
                self.job = job_key(job.job, own_id(job.launch or "", self.tenant))
                self.resumes = None if job.resumes is msgspec.UNSET else job.resumes
                if self._within_rate(self._limits.launchers):
                    handler.on_job_description(job, user)
            case _:
                return False
        return True

    def _checked[Message: _AboutJob](self, message: Message) -> Message:
        """Return a message with its job's id. Raises ValueError if it is refused."""
        launch = id_for_user(message.launch or self._slurm_job, self.tenant)
        job = message.job
        if len(job) > NAME_CHARS_MAX:
            raise ValueError(f"a job's name has at most {NAME_CHARS_MAX} characters")
        self._limits.use_name(job_key(job, launch), self._server.loop.clock.monotonic())
        return msgspec.structs.replace(message, launch=launch)

    def _within_rate(self, *buckets: TokenBucket) -> bool:
        now = self._server.loop.clock.monotonic()
        allowed = all(bucket.take(1, now) for bucket in buckets)
        self._server.events_dropped += not allowed
        return allowed


class LocalSocketServer:
    """The listening socket.

    Counts what it rejects: `bad_lines`, `events_dropped`, and `refused` connections.

    Args:
        loop: the agent's loop.
        path: of the socket; an old one is replaced (the agent holds the lock of its folder).
        node: name of the node.
        acts: whether the site restarts jobs by itself (mode `act`).
        timeouts: returns the site's time-outs for a job of a user, and whether it acts for that.
        secrets: returns the launchers' secrets for a tenant and job; None: not known yet.
        users: who may connect, as `AllowedUsers` takes them.
        handler: receives the messages.

    Raises:
        InputError: a user is unknown, or the socket cannot be created.
    """

    def __init__(
        self,
        loop: EventLoop,
        path: Path,
        node: str,
        users: tuple[str | int, ...],
        handler: ConnectionHandler,
        *,
        acts: bool = False,
        timeouts: Callable[[str, int, JobOwner | None], SiteTimeouts] | None = None,
        secrets: Callable[[Tenant, str], list[bytes] | None] | None = None,
    ) -> None:
        self.loop = loop
        self.node = node
        self.acts = acts
        self.is_quarantined = False
        self.is_broken = False
        self._broken_number = 0
        self.timeouts = timeouts
        self.secrets = secrets
        self.handler = handler
        self.bad_lines = 0
        self.events_dropped = 0
        self.refused = 0
        self.users = AllowedUsers(users)
        self._limits: dict[Tenant, UserLimits] = {}
        self._refusals: list[socket.socket] = []
        self._connections: set[Connection] = set()
        path.unlink(missing_ok=True)
        flags = socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        self._socket = socket.socket(socket.AF_UNIX, flags)
        try:
            self._socket.bind(str(path))
            # Other users can reach the check of credentials only if the configuration lists some.
            path.chmod(0o666 if users else 0o600)
            self._socket.listen(64)
        except OSError as error:
            reason = error.strerror or error
            raise InputError(f"cannot listen: {reason}", file=str(path)) from None
        loop.watch(self._socket, self._accept)

    def limits_of(self, tenant: Tenant) -> UserLimits:
        """Return a user's limits. Of too many, those of users without a connection are dropped."""
        if len(self._limits) > 2 * CONNECTIONS_MAX:
            self._limits = {each.tenant: self._limits[each.tenant] for each in self._connections}
        return self._limits.setdefault(tenant, UserLimits())

    def connected(self, role: str) -> int:
        """Return how many clients with that role are connected."""
        return sum(connection.role == role for connection in self._connections)

    def has_launcher(self, job: str) -> bool:
        """Return whether a launcher of the job with this key is connected."""
        return any(job in (found.job, found.awaited_job) for found in self._connections)

    def launcher_uid(self, pid: int, uid: int) -> int | None:
        """Return the user of the launcher above a process, if that is another than its own.

        A rank may give up root and still belong to its launcher's job.
        """
        launchers = {
            found.pid: found
            for found in self._connections
            if found.role == "launcher" and found.uid != uid
        }
        parent = pid
        for _ in range(ANCESTORS_MAX if launchers else 0):
            if (parent := process_parent(parent)) <= 1:  # process 1 adopts the orphans of all users
                break
            if (found := launchers.get(parent)) and found.start_ticks == process_start_ticks(
                parent
            ):
                return found.uid
        return self.handler.launcher_uid(pid)  # its launcher may not have connected again yet

    def stack_connections(self) -> list[Connection]:
        """Return the connections on which ranks give their stacks."""
        return [connection for connection in self._connections if connection.role == "stack"]

    def resumes(self, job: str) -> bool | None:
        """Return `JobDescription.resumes` of a job's launcher on this node."""
        launchers = (found for found in self._connections if found.resumes is not None)
        return next((found.resumes for found in launchers if addresses(job, found.job)), None)

    def order_restart(self, order: Order) -> int:
        """Pass a restart order to the launchers of its job on this node; return their number."""
        restart = RestartNotice(
            attempt=order.attempt or 0,
            fence=order.fence,
            without=order.without,
            reason=order.reason,
            resume=order.resume,
            placement=order.placement,
        )
        return self._notify_launchers(
            Notice(restart=restart), order.job and job_key(order.job, order.launch)
        )

    def order_hold(self, order: Order) -> int:
        """Ask the launchers of a job to delay their own restart; return their number."""
        hold = HoldNotice(attempt=order.attempt or 0, seconds=order.deadline_s or 0.0)
        return self._notify_launchers(
            Notice(hold=hold), order.job and job_key(order.job, order.launch)
        )

    def notify_broken(self, order: Order) -> None:
        """Notify all launchers whether this node is broken, unless a later order has arrived."""
        if order.number >= self._broken_number:
            self._broken_number = order.number
            self.is_broken = bool(order.broken)
            self._notify_launchers(Notice(broken=self.is_broken))

    def notify_released(self, fence: int) -> int:
        """Notify all launchers that this node is in service again; return their number."""
        self.is_quarantined = self.is_broken = False
        self._broken_number = 0  # a new ledger counts from 1
        return self._notify_launchers(Notice(released=True, released_fence=fence))

    def notify_out_of_service(self) -> None:
        """Notify all launchers that the site drains this node."""
        self.is_quarantined = True
        self._notify_launchers(Notice(taken_out=True))

    def _notify_launchers(self, notice: Notice, job: str | None = None) -> int:
        launchers = [
            connection
            for connection in self._connections
            if connection.role == "launcher" and (job is None or addresses(job, connection.job))
        ]
        for launcher in launchers:
            launcher.reply(launcher_messages.encode(notice))
        return len(launchers)

    def remove(self, connection: Connection) -> None:
        """Stop watching a connection that is being closed."""
        self.loop.unwatch(connection)
        self._connections.discard(connection)

    def close(self) -> None:
        """Stop listening and close all connections."""
        self.loop.unwatch(self._socket)
        for channel in (self._socket, *self._refusals):
            channel.close()
        for connection in list(self._connections):
            connection.close()

    def _accept(self) -> None:
        try:
            channel, _ = self._socket.accept()
        except OSError:
            return
        channel.setblocking(False)
        credentials = channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
        peer = _PEER.unpack(credentials)
        if not self.users.admits(channel, *peer[1:]):
            self._refuse(channel, Rejection.of_user(peer[1]))
            return
        connection = Connection(self, channel, peer)
        own = sum(other.tenant == connection.tenant for other in self._connections)
        if own >= CONNECTIONS_MAX - len(self._connections):  # as many as are free for all others
            reason = f"user {connection.tenant} has used its share of {CONNECTIONS_MAX} connections"
            self._refuse(channel, Rejection(error=reason))
            return
        if _has_ended(connection.pid):  # its child could deny the mounts and the job that it had
            self._refuse(channel, Rejection(error="the process that connected has ended"))
            return
        self._connections.add(connection)
        self.loop.watch(connection, connection.read)

    def _refuse(self, channel: socket.socket, rejection: Rejection) -> None:
        self.refused += 1
        with contextlib.suppress(OSError):
            channel.send(rank_messages.encode(rejection))
            channel.shutdown(socket.SHUT_WR)
        self._refusals.append(channel)
        if len(self._refusals) > REFUSALS_MAX:
            self._refusals.pop(0).close()


def _decode[Message](line: bytes, kind: type[Message]) -> Message:
    """Decode a message. Accepts NaN and Infinity, which Python's `json` writes."""
    if b"NaN" in line or b"Infinity" in line:
        return msgspec.convert(load_json(line), kind)
    return msgspec.json.decode(line, type=kind)

"""A launcher's connection to its job's coordinator, which runs here or on another node.

One of the launchers also runs the coordinator. The others connect to it; when it is gone, the next
of the deputies, in the order of the last layout, takes over.

A launcher that starts late, on a repaired node or in a new pod, has only the job's endpoint. So a
launcher that took over writes its address into the job's folder of snapshots, which all nodes
share. The file is a hint: it counts only while a coordinator answers there. While it cannot be
written, as on a full disk, that launcher calls the endpoint instead.

Every connection is an `AuthenticatedChannel`, so both sides have proved a secret of the job before
a message counts. A launcher that is alone does not listen.
"""

import asyncio
import contextlib
import itertools
import math
import resource
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from outrider.launcher.awake_clock import AwakeClock
from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.coordinator import NO_NODE, Coordinator, Phase
from outrider.launcher.handshake import (
    AuthenticationError,
    NoCommonSecretError,
    OtherJobError,
    OtherProtocolError,
)
from outrider.launcher.job_secrets import NONE, SECRET_VARIABLE, JobSecrets, default_sources
from outrider.launcher.launch_plan import LaunchOptions, is_own_address, is_own_name, spare_script
from outrider.launcher.messages import (
    Claim,
    Fetch,
    Finish,
    FromLauncher,
    Join,
    LauncherMember,
    Layout,
    Ping,
    Refused,
    RestartOrder,
    ToLauncher,
    decode_from_launcher,
    decode_to_launcher,
    encode,
)
from outrider.launcher.spare_requests import SpareRequests
from outrider.launcher.threads import in_thread
from outrider.protocol.wire import UNREADABLE
from outrider.snapshots import files
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import raise_fence, read_fence
from outrider.snapshots.fixed_size import FixedSize, read_fixed_size
from outrider.snapshots.layout import job_folder
from outrider.snapshots.writer_claim import WriterClaim

#: Longest line on a connection: a layout of 10,000 nodes.
LINE_BYTES_MAX: Final = 8 << 20
#: Connections that wait to be accepted: all launchers of a job connect within a second.
BACKLOG: Final = 8192
#: Files that a coordinating launcher has open besides one for each other launcher.
OWN_FILES: Final = 64
#: Connections that may be in their handshake besides one for each launcher, and for how long.
UNPROVEN_EXTRA: Final = 256
UNPROVEN_SECONDS: Final = 10.0
#: How often the coordinator looks at the time, and how often signs of life are sent, seconds.
TICK_SECONDS: Final = 0.1
PING_SECONDS: Final = 1.0
#: A coordinator that sends nothing for this long is gone, seconds.
SILENT_SECONDS: Final = 5.0
#: The same where the site has confirmed a fault of its node.
FAULTY_SECONDS: Final = 2.0
#: How long a launcher that lives is waited for to take over the coordination, seconds.
TAKEOVER_SECONDS: Final = 10.0
#: A requested spare that cannot take over ends after this time without a coordinator, seconds.
ABANDONED_SECONDS: Final = 60.0
CONNECT_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 0.2
#: Time between two claims of a launcher that took over, seconds.
CLAIM_SECONDS: Final = 0.4
#: How long a shared file system may take to raise the fence, seconds.
FENCE_SECONDS: Final = 10.0
#: How long another job that writes the snapshot folder may take to end, seconds.
WRITER_SECONDS: Final = 45.0
#: Launchers that a new spare asks whether they coordinate: the first in the order of takeovers.
MEMBERS_NAMED: Final = 8
#: A launcher that finds no coordinator, or none with its secret, logs that after this time,
#: seconds.
TIMEOUT_SECONDS: Final = 15.0
#: Time for the last messages to leave, seconds.
LAST_SECONDS: Final = 1.0

#: How long the file system and a launcher may take to answer, seconds.
ANSWER_SECONDS: Final = 1.0

Address = tuple[str, int]


class _Entry(msgspec.Struct, frozen=True):
    """The file. `endpoint` distinguishes this job from another submission of the same name."""

    endpoint: Address
    coordinator: Address


class SuccessorFile:
    """The file with the address of a coordinator that took over.

    Args:
        root: folder of all snapshots.
        endpoint: that of the first node.
    """

    def __init__(self, root: str, job: str, endpoint: Address) -> None:
        self._root = root
        self._job = job
        self._endpoint = endpoint
        self._work: asyncio.Future[Any] | None = None

    async def announce(self, own: Address) -> bool:
        """Write where the job is coordinated now; return whether that succeeded."""

        def write() -> bool:
            content = msgspec.json.encode(_Entry(self._endpoint, own))
            files.replace(job_folder(self._root, self._job) / "COORDINATOR", content)
            return True

        return bool(await self._in_thread(write))

    async def find(self, own: Address) -> Address | None:
        """Return where another launcher has announced itself; None: nowhere."""

        def read() -> _Entry:
            content = (job_folder(self._root, self._job) / "COORDINATOR").read_bytes()
            return msgspec.json.decode(content, type=_Entry)

        entry = await self._in_thread(read)
        if entry is None or entry.endpoint != self._endpoint or entry.coordinator == own:
            return None
        return entry.coordinator

    async def _in_thread[Result](self, work: Callable[[], Result]) -> Result | None:
        """Return a result, or None. A mount that hangs holds one thread, and not the exit."""
        if self._work is None or self._work.done():
            self._work = result = in_thread(work)
            with contextlib.suppress(OSError, ValueError, *UNREADABLE):  # also TimeoutError
                return await asyncio.wait_for(asyncio.shield(result), ANSWER_SECONDS)
        return None


async def send_once(launcher: Address, message: FromLauncher, secrets: JobSecrets | None) -> bool:
    """Send one message to a launcher without joining it; return whether it coordinates."""
    with contextlib.suppress(AuthenticationError):
        return await _exchange(launcher, message, secrets)
    return False


async def _exchange(launcher: Address, message: FromLauncher, secrets: JobSecrets | None) -> bool:
    """Do what `send_once` does, but raise AuthenticationError."""
    with contextlib.suppress(OSError, TimeoutError, ValueError):
        async with asyncio.timeout(ANSWER_SECONDS):
            channel = AuthenticatedChannel(*await asyncio.open_connection(*launcher), secrets)
            with contextlib.closing(channel):
                await channel.authenticate()
                channel.send(encode(message))
                return await channel.receive() == b"\n"
    return False


class LauncherError(Exception):
    """This launcher cannot take part in the job."""


class FailedHandshakes:
    """Explains why a launcher that has yet to join cannot, and decides when it gives up."""

    def __init__(self, secrets: JobSecrets | None, say: Callable[[str], None]) -> None:
        self._secrets = secrets
        self._log = say
        self._warn_at: float | None = None
        #: Since when neither side has waited for a source of secrets.
        self._settled_t: float | None = None

    def add(self, target: Address, error: AuthenticationError, now: float) -> None:
        """Note a failure. Raises LauncherError when waiting will not help."""
        assert self._secrets is not None
        if isinstance(error, OtherJobError):
            raise LauncherError(str(error))
        peer = f"the launcher at {target[0]}:{target[1]}"
        if isinstance(error, NoCommonSecretError):
            is_pending = error.is_pending or self._secrets.is_pending
            text = (
                f"{peer} has no secret in common with this one ({self._secrets.describe()}): let "
                "the nodes share OUTRIDER_SNAPSHOTS, or give each the same --secret-file"
            )
        else:
            is_pending = False
            text = (
                f"{peer} proves no secret: run the same release on all nodes, or set "
                f"{SECRET_VARIABLE}=none for all, which leaves the job unprotected"
            )
        if self._warn_at is None:
            self._warn_at = now + TIMEOUT_SECONDS
        if is_pending:
            self._settled_t = None
            if now >= self._warn_at:
                self._warn_at = now + 4 * TIMEOUT_SECONDS
                self._log(f"waiting: {text}")
        elif self._settled_t is None:
            self._settled_t = now
        elif now - self._settled_t >= TIMEOUT_SECONDS:
            raise LauncherError(text)


class CoordinatorLink:
    """Finds, follows or runs the coordinator.

    Args:
        say: shows one line to the operator.
        spawn: runs a task for as long as the launcher lives.
        on_message: called with each message of the coordinator.
        introduce: called when a coordinator needs this launcher's `Join`.
        make_ping: returns this launcher's sign of life.
        supply: answers a spare that has sent `Fetch`.
    """

    def __init__(
        self,
        options: LaunchOptions,
        say: Callable[[str], None],
        spawn: Callable[[Awaitable[object]], asyncio.Task[None]],
        on_message: Callable[[ToLauncher], None],
        introduce: Callable[[], None],
        make_ping: Callable[[], Ping],
        supply: Callable[[AuthenticatedChannel], Awaitable[None]],
    ) -> None:
        self._supply = supply
        self._clock = AwakeClock()
        self._make_ping = make_ping
        self._options = options
        self._log = say
        self._spawn = spawn
        self._on_message = on_message
        self._introduce = introduce
        self._node = options.node
        self._server: asyncio.Server | None = None
        self._layout = Layout()
        self._slots: tuple[str, ...] = ()  # of the last attempt that ran
        self._writer_claim: WriterClaim | None = None
        self._coordinator: Coordinator | None = None
        self._secrets = _job_secrets(options)
        self._connections: dict[str, AuthenticatedChannel] = {}
        self._unproven: dict[
            AuthenticatedChannel, None
        ] = {}  # in their handshake, the oldest first
        self._files_max = 0
        self._has_refused = False  # a launcher without a secret
        self._upstream: AuthenticatedChannel | None = None  # to the coordinator on another node
        self._prepared_attempt = 0  # the newest one whose fence is being raised
        self._reads_size = False
        self._requests = SpareRequests(options.request_spare, self._spare_script, say, spawn)
        self.port = 0
        self._first_server: asyncio.Server | None = None  # at the job's endpoint
        self._following: asyncio.Task[None] | None = None
        self.is_new = True
        self._last_received_t = 0.0  # last line of the coordinator
        self._answered_t = math.inf  # the same without attempts to connect
        self.order: RestartOrder | None = None  # the site's newest
        self.over = False  # the job, or this launcher's part in it

    @property
    def clock(self) -> AwakeClock:
        """The launcher's clock, which this link reads at every tick."""
        return self._clock

    @property
    def coordinates(self) -> bool:
        """Whether the coordinator runs in this launcher."""
        return self._coordinator is not None

    @property
    def has_secret(self) -> bool:
        """Whether the other launchers prove that they belong to the job."""
        return self._secrets is not None

    async def connect(self, member: LauncherMember) -> AuthenticatedChannel:
        """Open a connection to another launcher. Raises OSError, AuthenticationError."""
        async with asyncio.timeout(SILENT_SECONDS):
            ends = await asyncio.open_connection(member.address, member.port, limit=LINE_BYTES_MAX)
            channel = AuthenticatedChannel(*ends, self._secrets)
            try:
                await channel.authenticate()
            except BaseException:
                channel.close()
                raise
        return channel

    async def open(self, node: str) -> bool:
        """Follow the job's coordinator, or be the first one. Return False if the job has ended."""
        self._node = node
        options = self._options
        if options.endpoint is None and not options.join:
            self._coordinate()
            self._spawn(self._tick())
            return True
        self._files_max = _allow_connections(options.plan.nodes_max)
        if self._secrets is not None:
            await self._secrets.load(ANSWER_SECONDS)
        everywhere = "::" if ":" in options.address else "0.0.0.0"  # noqa: S104
        self._server = await self._listen(everywhere, 0)
        self.port = self._server.sockets[0].getsockname()[1]
        target = await self._coordinator_among(options.join)
        if self._secrets is None:
            self._log("warning: this job has no secret: whoever reaches its ports can restart it")
        if options.snapshots and options.endpoint is not None:
            file = SuccessorFile(options.snapshots, options.plan.job, options.endpoint)
            target = target or await self._find_successor(file)
            self._spawn(self._watch_successor(file))
        if target is None and options.join:
            return False
        if target is None:
            self._first_server = await self._listen_as_first()
        if self._first_server is not None:
            self._coordinate()
        elif target := target or options.endpoint:
            self._following = self._spawn(self._follow_coordinator(target))
        self._spawn(self._tick())
        return True

    def _coordinate(self) -> None:
        self._coordinator = Coordinator(self._options.plan, self._node, self._clock.now())
        self._introduce()

    async def _coordinator_among(self, launchers: tuple[Address, ...]) -> Address | None:
        """Return the launcher that coordinates; one that is taking over is waited for."""
        began = time.monotonic()
        seconds = 2 * TAKEOVER_SECONDS
        failures = FailedHandshakes(self._secrets, self._log)
        for launcher in itertools.cycle(launchers):
            try:
                if await _exchange(launcher, Ping(), self._secrets):
                    return launcher
            except NoCommonSecretError as error:  # the job runs, and a source may be slow
                failures.add(launcher, error, time.monotonic())
                seconds = self._options.plan.node_seconds
            except AuthenticationError:
                pass  # another program, or the launcher of another job
            if time.monotonic() > began + seconds:
                break
            await asyncio.sleep(RETRY_SECONDS)
        return None

    async def _find_successor(self, file: SuccessorFile) -> Address | None:
        """Return where another launcher coordinates the job; None: nowhere, as far as is known."""
        target = await file.find((self._options.address, self.port))
        return target if target and await send_once(target, Ping(), self._secrets) else None

    async def close(self) -> None:
        """Stop listening, and send what is left."""
        if self._writer_claim is not None:
            await asyncio.to_thread(self._writer_claim.release)
        for server in (self._server, self._first_server):
            if server is not None:
                server.close()
        for channel in [*self._connections.values(), *([self._upstream] if self._upstream else [])]:
            await channel.flush(LAST_SECONDS)
            channel.close()
        await self._requests.close()

    def send(self, message: FromLauncher) -> None:
        """Send a message to the coordinator."""
        if self._coordinator is not None:
            self._dispatch(self._coordinator.observe(self._node, message, self._clock.now()))
        elif self._upstream is not None:
            self._upstream.send(encode(message))

    def on_order(self, order: RestartOrder) -> None:
        """Pass the site's restart order on to the coordinator."""
        # After that time the launchers stop a failed attempt themselves, and let its ranks save.
        if self._clock.has_resumed_within(self._options.plan.order_seconds):
            order = order.with_time_to_save()
        if self.order is None or order.fence > self.order.fence:
            self.order = order
        self.send(order)

    def on_release(self) -> None:
        """Join as a spare, if this node was left out and is in service again."""
        if self._node in self._layout.without:
            self.is_new = True
            self._introduce()

    def _handle(self, message: ToLauncher) -> None:
        if isinstance(message, Layout):
            if message.running and self._node in message.spares and not self._slots:
                self._log(f"{self._node} waits as a spare of job {self._options.plan.job}")
            self._layout = message
            if message.running:
                self._slots = message.slots
            self.is_new &= not message.attempt
        elif isinstance(message, Finish):
            self._requests.on_job_end()
        self._on_message(message)

    async def _watch_successor(self, file: SuccessorFile) -> None:
        """Announce a takeover; while this launcher is apart from the job, look for one."""
        own = (self._options.address, self.port)
        announced = False
        while not self.over:
            await asyncio.sleep(PING_SECONDS)
            coordinator = self._coordinator
            cut_off = coordinator is not None and not coordinator.has_majority(self._clock.now())
            if cut_off or not self._layout.attempt:
                announced = False
                if (target := await self._find_successor(file)) is not None:
                    self._follow_instead(target)
            elif coordinator is not None and self._first_server is None and not announced:
                announced = await file.announce(own)
                if not announced and coordinator.phase is Phase.WAITING and self._options.endpoint:
                    claim = coordinator.claim(*own, self._clock.now())
                    self._spawn(send_once(self._options.endpoint, claim, self._secrets))

    def _follow_instead(self, target: Address) -> None:
        """Leave the present coordinator, or stop being it, for the one that the job has."""
        if self._upstream is not None and self._upstream.peer == target:
            return
        self._log(f"the job is coordinated at {target[0]}:{target[1]}")
        self._coordinator = None
        self._requests.on_attempt(())  # the other coordinator asks for what the job lacks
        self._layout = Layout()
        for channel in self._connections.values():
            channel.close()
        if self._first_server is not None:
            self._first_server.close()
            self._first_server = None
        if self._following is not None:
            self._following.cancel()
        self._following = self._spawn(self._follow_coordinator(target))

    async def _listen(self, host: str, port: int) -> asyncio.Server:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await self._serve(AuthenticatedChannel(reader, writer, self._secrets))

        return await asyncio.start_server(serve, host, port, limit=LINE_BYTES_MAX, backlog=BACKLOG)

    async def _listen_as_first(self) -> asyncio.Server | None:
        """Listen at the job's endpoint; None: another launcher coordinates."""
        endpoint = self._options.endpoint
        assert endpoint is not None
        host, port = endpoint
        if not is_own_address(host):
            if not is_own_name(host):
                return None
            host = self._options.address
        try:
            return await self._listen(host, port)
        except OSError:
            return None  # taken: by the first launcher on this host

    async def _accept(self, channel: AuthenticatedChannel) -> None:
        """Wait for a peer's proof. Strangers must not use up the files that a restart needs."""
        free_files = self._files_max - OWN_FILES - len(self._connections)
        room = min(self._options.plan.nodes_max + UNPROVEN_EXTRA, free_files)
        if self._unproven and len(self._unproven) >= room:
            oldest = next(iter(self._unproven))
            del self._unproven[oldest]
            oldest.abort()
        self._unproven[channel] = None
        try:
            async with asyncio.timeout(UNPROVEN_SECONDS):
                await channel.accept()
        except OtherProtocolError:
            if not self._has_refused:
                self._has_refused = True
                self._log(
                    f"refused a connection from {channel.peer[0]} without the job's secret: a "
                    "launcher that has none, or another program"
                )
            raise
        finally:
            self._unproven.pop(channel, None)

    async def _serve(self, channel: AuthenticatedChannel) -> None:
        """Receive the messages of one launcher, while the coordinator is here."""
        node = ""
        try:
            await self._accept(channel)
            while line := await channel.receive():
                message = decode_from_launcher(line)
                if isinstance(message, Fetch):
                    if self.has_secret and not node:
                        await self._supply(channel)
                    break
                if isinstance(message, RestartOrder) and not node:
                    self.on_order(message)  # from a launcher that took over
                if isinstance(message, Claim):
                    self._spawn(self._settle_claim(message))
                if self._coordinator is None:
                    break
                if isinstance(message, Join) and not node:
                    node = message.node
                    if not self._admit(message, channel):
                        node = ""
                        break
                elif node:
                    self._dispatch(self._coordinator.observe(node, message, self._clock.now()))
                else:
                    channel.send(b"\n")  # the answer to `send_once`
                    break
        except (OSError, ValueError, AuthenticationError, *UNREADABLE):
            pass  # a stranger, or a connection that broke: handled below
        finally:
            if node and self._connections.get(node) is channel:
                del self._connections[node]
                if self._coordinator is not None:
                    self._dispatch(self._coordinator.disconnected(node, self._clock.now()))
            await channel.flush(LAST_SECONDS)
            channel.close()

    def _admit(self, join: Join, channel: AuthenticatedChannel) -> bool:
        """Add a launcher, or answer why it cannot take part."""
        assert self._coordinator is not None
        out = self._coordinator.observe(join.node, join, self._clock.now())
        refusals = [message for _, message in out if isinstance(message, Refused)]
        if refusals:
            channel.send(encode(refusals[0]))
            return False
        self._connections[join.node] = channel
        self._dispatch(out)
        return True

    def _dispatch(self, messages: list[tuple[str, ToLauncher]]) -> None:
        """Send the coordinator's messages."""
        coordinator = self._coordinator
        if coordinator is None:
            return
        for line in coordinator.log:
            self._log(line)
        coordinator.log.clear()
        lines: dict[int, bytes] = {}  # by identity: many launchers may get one large message
        for node, message in messages:
            if node == self._node:
                self._handle(message)
            elif (channel := self._connections.get(node)) is not None:
                if id(message) not in lines:
                    lines[id(message)] = encode(message)
                channel.send(lines[id(message)])
        if coordinator.needs_fixed_size and not self._reads_size:
            self._reads_size = True
            self._spawn(self._read_fixed_size(coordinator))
        attempt = coordinator.layout.attempt
        if coordinator.phase is Phase.PREPARING and attempt != self._prepared_attempt:
            self._prepared_attempt = attempt
            self._spawn(self._prepare(coordinator, attempt))
            if self._requests_spares(coordinator):
                kept = coordinator.sound_spares(self._clock.now()).union(coordinator.layout.slots)
                self._requests.on_attempt(set(self._slots) - kept)

    def _requests_spares(self, coordinator: Coordinator) -> bool:
        """Return whether to ask for nodes. Without its batch host the job is going to be requeued.

        A request would then compete with it for its own nodes.
        """
        host = coordinator.nodes.get(self._options.batch_host)
        is_ending = self.over or (host is not None and host.is_silent(self._clock.now()))
        return bool(self._options.request_spare) and not is_ending

    def _spare_script(self, lost: str) -> str:
        """Return the script of a new spare, with the launchers that it can ask now."""
        others = [
            (member.address, member.port) for member in self._layout.members if member.node != lost
        ]
        members = list(dict.fromkeys([(self._options.address, self.port), *others]))
        return spare_script(
            self._options, self._layout.launch, members[:MEMBERS_NAMED], has_secret=self.has_secret
        )

    async def _read_fixed_size(self, coordinator: Coordinator) -> None:
        """Let the coordinator know whether the job's saved state fits another number of ranks."""
        folder = job_folder(self._options.snapshots, self._options.plan.job)
        try:
            async with asyncio.timeout(FENCE_SECONDS):
                size = await asyncio.to_thread(read_fixed_size, folder)
        except (TimeoutError, SnapshotError) as error:
            reason = str(error) or f"{folder}: no answer in {FENCE_SECONDS:g} s"
            world = sum(coordinator.layout.ranks)
            size = (
                FixedSize(world, f"no other number is known to fit ({reason})") if world else None
            )
        self._reads_size = False
        if coordinator is self._coordinator:
            self._dispatch(coordinator.set_fixed_size(size, self._clock.now()))

    async def _prepare(self, coordinator: Coordinator, attempt: int) -> None:
        """Raise the fence, so that nothing of the attempt before writes a snapshot any more."""
        fence = max(coordinator.layout.fence, coordinator.layout.order_fence)
        root = self._options.snapshots
        if root:
            job = self._options.plan.job
            if conflict := await self._claim_folder(coordinator.layout.launch):
                self._dispatch(coordinator.refuse_start(conflict, self._clock.now()))
                return
            try:
                async with asyncio.timeout(FENCE_SECONDS):
                    # In two steps: on a full disk the ranks still need a fence that is not stale.
                    fence = max(fence, (await asyncio.to_thread(read_fence, root, job)).fence + 1)
                    fence = (await asyncio.to_thread(raise_fence, root, job, fence)).fence
            except (TimeoutError, OSError, SnapshotError, ValueError) as error:
                reason = " ".join(str(error).split()) or f"no answer in {FENCE_SECONDS:g} s"
                self._log(f"warning: {root}: {reason}: old processes may still write snapshots")
        if coordinator.phase is Phase.PREPARING and coordinator.layout.attempt == attempt:
            self._dispatch(coordinator.begin(fence, self._clock.now()))

    async def _claim_folder(self, launch: str) -> str:
        """Become the writer of the job's snapshot folder, or return why that cannot be."""
        if not self._options.snapshots or (self._writer_claim and self._writer_claim.is_held):
            return ""
        loop = asyncio.get_running_loop()
        claim = self._writer_claim = WriterClaim(
            job_folder(self._options.snapshots, self._options.plan.job),
            launch,
            lambda text: loop.call_soon_threadsafe(self._log, f"warning: {text}"),
        )
        deadline = self._clock.now() + WRITER_SECONDS
        if conflict := await asyncio.to_thread(claim.take):
            self._log(f"{conflict}. Waiting up to {WRITER_SECONDS:g} s for it to end")
        while conflict and self._clock.now() < deadline:
            conflict = await asyncio.to_thread(claim.take)
        return conflict

    async def _tick(self) -> None:
        """Move the coordinator's time on, and send signs of life."""
        for count in itertools.count():
            await asyncio.sleep(TICK_SECONDS)
            now = self._clock.now()
            if self._coordinator is not None:
                self._dispatch(self._coordinator.advance(now))
            elif (
                self._upstream is not None
                and self._is_faulty(self._layout.coordinator)
                and now - self._last_received_t > FAULTY_SECONDS
            ):
                self._upstream.abort()
            if count % round(PING_SECONDS / TICK_SECONDS) == 0:
                self.send(self._make_ping())
                if self._coordinator is not None and self._requests_spares(self._coordinator):
                    self._requests.on_waiting(self._coordinator.missing_nodes(now))
                for channel in self._connections.values():
                    channel.send(b"\n")

    def _is_faulty(self, node: str) -> bool:
        """Return whether an order that is not carried out yet leaves a node out."""
        order = self.order
        return (
            order is not None and order.fence > self._layout.order_fence and node in order.without
        )

    async def _follow_coordinator(self, target: Address) -> None:
        """Keep a connection to the coordinator; become it if this launcher is the next."""
        seconds = self._options.plan.node_seconds
        met = await self._follow(target, seconds)
        while not self.over:
            if self._is_abandoned():
                self._log("the job that asked for this spare has ended, or cannot be reached")
                self._handle(Finish(code=NO_NODE))
                return
            if not met and not self._layout.members:
                raise LauncherError(
                    f"no coordinator at {target[0]}:{target[1]}: is the first node's launcher "
                    "running, and does a firewall allow this port?"
                )
            if met:
                self._log(f"lost the coordinator at {target[0]}:{target[1]}")
            if not self._is_faulty(self._layout.coordinator):
                # Once more, in case only the connection broke.
                met = await self._follow(target, 0.0 if self._layout.members else TAKEOVER_SECONDS)
                if met:
                    continue
            for member in self._layout.members:
                if member.node == self._layout.coordinator or self._is_faulty(member.node):
                    continue
                if member.node == self._node:
                    self._take_over()
                    return
                target = (member.address, member.port)
                if met := await self._follow(target, TAKEOVER_SECONDS):
                    break
            else:
                await asyncio.sleep(PING_SECONDS)  # this node is left out, and no other answers

    def _is_abandoned(self) -> bool:
        """Return whether this is a requested spare without ranks that no coordinator answers.

        Its own allocation outlasts the job's, and would keep its node from other jobs or a repair.
        """
        is_idle = self._node in self._layout.without or self._node not in self._layout.slots
        is_late = self._clock.now() > self._answered_t + ABANDONED_SECONDS
        return bool(self._options.join) and is_idle and is_late

    def _take_over(self) -> None:
        self._log("this launcher coordinates the job now")
        now = self._clock.now()
        plan = self._options.plan
        if self.order is not None and self._is_faulty(self._layout.coordinator):
            # Only a few launchers get an order; the others would wait for `SILENT_SECONDS`.
            for member in self._layout.members:
                if member.node != self._node:
                    self._spawn(send_once((member.address, member.port), self.order, self._secrets))
        silent = now - self._last_received_t > SILENT_SECONDS - PING_SECONDS
        layout = self._layout
        self._spawn(self._claim_folder(layout.launch))
        self._coordinator = Coordinator.take_over(
            plan, self._node, layout, now, after_silence=silent
        )
        for member in layout.members:
            if member.node == layout.coordinator:
                self._spawn(self._send_claims(self._coordinator, member))
        self._introduce()

    async def _send_claims(self, coordinator: Coordinator, former: LauncherMember) -> None:
        """Notify the former coordinator of this one, in case it was only stalled or cut off.

        That must reach it before it takes the closed connections for lost nodes.
        """
        deadline = self._clock.now() + self._options.plan.node_seconds
        while (
            self._coordinator is coordinator
            and former.node not in self._connections
            and former.node not in self._layout.without
            and (now := self._clock.now()) < deadline
        ):
            claim = coordinator.claim(self._options.address, self.port, now)
            self._spawn(send_once((former.address, former.port), claim, self._secrets))
            await asyncio.sleep(CLAIM_SECONDS)

    async def _settle_claim(self, claim: Claim) -> None:
        """Follow a stronger coordinator, or answer a weaker one."""
        await asyncio.sleep(TICK_SECONDS)  # after a stall, old signs of life are read first
        coordinator = self._coordinator
        if coordinator is None:
            self.send(claim)
            return
        own = coordinator.claim(self._options.address, self.port, self._clock.now())
        rival = (claim.address, claim.port)
        if claim.launch != own.launch or rival == (own.address, own.port):
            return
        if own.strength > claim.strength:
            await send_once(rival, own, self._secrets)
        elif await send_once(rival, Ping(), self._secrets) and self._coordinator is coordinator:
            self._follow_instead(rival)

    async def _follow(self, target: tuple[str, int], seconds: float) -> bool:
        """Follow the coordinator at an address until the connection ends.

        Args:
            seconds: how long a launcher that does not coordinate yet, or that cannot be reached
                before the first layout, is tried again.

        Returns:
            Whether a coordinator answered.

        Raises:
            LauncherError: this launcher has yet to join, and cannot prove that it belongs there.
        """
        deadline = time.monotonic() + seconds
        warn_at = time.monotonic() + TIMEOUT_SECONDS
        failures = FailedHandshakes(self._secrets, self._log)
        while not self.over:
            try:
                connection = asyncio.open_connection(*target, limit=LINE_BYTES_MAX)
                reader, writer = await self._clock.wait_for(connection, CONNECT_SECONDS)
            except (OSError, TimeoutError) as error:
                if self._layout.members:
                    return False
                if time.monotonic() >= warn_at:
                    warn_at += 4 * TIMEOUT_SECONDS
                    why = error.strerror or "no answer"
                    self._log(f"waiting for the first node at {target[0]}:{target[1]}: {why}")
            else:
                try:
                    if await self._receive(AuthenticatedChannel(reader, writer, self._secrets)):
                        return True
                except AuthenticationError as error:
                    if not self._layout.members:
                        failures.add(target, error, time.monotonic())
                        await asyncio.sleep(PING_SECONDS)  # thousands may be trying
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(RETRY_SECONDS)
        return True

    async def _receive(self, channel: AuthenticatedChannel) -> bool:
        """Join, and handle the coordinator's messages until the connection ends.

        Raises:
            AuthenticationError: the peer has proved no secret of the job.
        """
        answered = False
        self._upstream = channel
        self._last_received_t = self._clock.now()
        try:
            await self._clock.wait_for(channel.authenticate(), SILENT_SECONDS)
            self._last_received_t = self._clock.now()
            self._introduce()
            with contextlib.suppress(AuthenticationError):  # a changed line ends the connection
                while line := await self._next_line(channel):
                    answered = True
                    self._last_received_t = self._answered_t = self._clock.now()
                    if line.strip():
                        self._handle(decode_to_launcher(line))
        except (OSError, TimeoutError, ValueError, *UNREADABLE):
            pass
        finally:
            if self._upstream is channel:
                self._upstream = None
            channel.close()
        return answered

    async def _next_line(self, channel: AuthenticatedChannel) -> bytes:
        """Return the coordinator's next line. Raises TimeoutError if it is silent for too long."""
        while (seconds := self._last_received_t + SILENT_SECONDS - self._clock.now()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    return await channel.receive()
        raise TimeoutError


def _job_secrets(options: LaunchOptions) -> JobSecrets | None:
    """Return this launcher's secrets, none of which is read yet; None: the job is to have none."""
    job = options.plan.job
    if options.secret_file == NONE:
        return None
    if options.given_secrets:
        return JobSecrets(job, {options.secret_file: lambda: options.given_secrets})
    return JobSecrets(job, default_sources(job, options.snapshots, options.agent))


def _allow_connections(nodes: int) -> int:
    """Raise the limit of open files, often 1,024: any launcher may come to coordinate all others.

    Returns:
        The new limit.

    Raises:
        LauncherError: the hard limit is too low.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < nodes + OWN_FILES:
        raise LauncherError(
            f"{nodes} nodes need {nodes + OWN_FILES} open files, and the hard limit is {hard}:"
            " raise it (`ulimit -Hn`; LimitNOFILE of the scheduler's service)"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard

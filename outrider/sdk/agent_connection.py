"""A rank's connection to its node's agent: announce the rank, receive shared memory, send events.

No call of the side thread blocks, and a lost connection is opened again.
"""

import collections
import contextlib
import io
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from outrider.base.rank_environment import AGENT_LOCK, dump_prefix
from outrider.base.system.own_job import own_owner
from outrider.base.system.safe_paths import check_listener
from outrider.protocol.area import SharedFile
from outrider.protocol.local_socket.rank import (
    RankAnswer,
    RankEvent,
    RankHello,
    Rejection,
    RerunOrder,
    StackHello,
    encode,
)
from outrider.sdk.log import warn_once
from outrider.sdk.restore.late_copies import AgentStatus, Silence
from outrider.sdk.settings import RankIdentity
from outrider.sdk.watch.stack_reporter import report_stacks

#: Events kept while there is no agent; the oldest are dropped.
_EVENTS_MAX: Final = 500
_LINE_BYTES_MAX: Final = 65536
#: Any start waits this long for the agent's memory, so that its first copy is made there.
_FIRST_ANSWER_SECONDS: Final = 3.0
_QUERY_POLL_SECONDS: Final = 0.01
#: The agent reserves the memory before it answers, at about 2 GB a second.
_RESERVED_BYTES_PER_SECOND: Final = 0.5e9
#: Descriptors with the agent's answer: the progress page, the copy area, the previous area.
_FILES_MAX: Final = 3

_passed_files: weakref.WeakSet[io.FileIO] = weakref.WeakSet()


def close_files(*files: SharedFile) -> None:
    for file in files:
        if isinstance(file, io.FileIO):
            file.close()


# A data loader's workers would keep the memory of the last attempt from being freed.
os.register_at_fork(after_in_child=lambda: close_files(*_passed_files))


@dataclass(frozen=True, slots=True)
class AgentFiles:
    """Shared memory from the agent.

    Attributes:
        progress: the progress page; closed once it is mapped.
        copy: the copy area; likewise.
        node: name of the agent's node.
        inodes: (device, inode) of the two, which show whether they are new.
        previous: the copy area of this slot's last attempt; empty: there is none.
        rack, copies_at, partners: of the node, see `replicas.RankInfo`.
        wants_metrics: the site allows reruns of this job.
        rerun: the site's order for this attempt.
        gone: why the agent has no copies of the last attempt any more (`area.WhyGone`).
        may_serve: the agent may have copies of this job for other nodes to fetch.
        is_reserving: `copy` must not be used until the agent sends the files again.
    """

    progress: SharedFile
    copy: SharedFile
    node: str
    inodes: tuple[tuple[int, int], tuple[int, int]]
    previous: SharedFile = ""
    rack: str = ""
    copies_at: str = ""
    partners: int = 1
    wants_metrics: bool = False
    rerun: RerunOrder | None = None
    gone: str = ""
    may_serve: bool = True
    is_reserving: bool = False


def rank_hello(identity: RankIdentity) -> RankHello:
    """Return the first line of a rank that asks for no copy area and has no partner."""
    return RankHello(
        job=identity.job,
        attempt=identity.attempt,
        slot=identity.slot,
        rank=identity.rank,
        world=identity.world,
        pid=os.getpid(),
        fence=identity.fence,
        gpu=identity.gpu,
        launch=identity.launch,
        owner=own_owner() or None,
        base=identity.base,
        snapshots=str(identity.root or ""),
        dump_prefix=dump_prefix(os.environ),
    )


class AgentConnection:
    """Connection to the agent. For the side thread, except `notify` and the waits.

    Args:
        path: the agent's socket.
        hello: makes the first line of the protocol.
        reconnect_seconds: pause between two attempts.
        on_files: called with the agent's files each time it sends them.

    Attributes:
        refusal: why the agent has refused the memory for copies; empty: it has not. The rank is
            then announced without that memory, until `ask_again`.
        silence: why there is no answer from an agent; None: there is one, or no agent.
    """

    def __init__(
        self,
        path: str,
        *,
        hello: Callable[[], RankHello],
        reconnect_seconds: float,
        on_files: Callable[[AgentFiles], None],
    ) -> None:
        self._path = path
        self._hello = hello
        self._reconnect_seconds = reconnect_seconds
        self._on_files = on_files
        self._events: collections.deque[bytes] = collections.deque(maxlen=_EVENTS_MAX)
        self._socket: socket.socket | None = None
        self._received = b""
        self._unsent = b""
        self._passed: list[io.FileIO] = []
        self._next_attempt = 0.0
        self._connected = False
        self._tried = threading.Event()
        self._reserved = threading.Event()
        self._reserved.set()
        self._reserve_seconds = 0.0
        self._training_thread = threading.get_ident()
        self.refusal = ""
        self.silence: Silence | None = "late"

    def wait_for_answer(self) -> None:
        """Wait until the first attempt to connect has ended, but not for a frozen agent."""
        if not (self._tried.wait(_FIRST_ANSWER_SECONDS) or self._tried.wait(self._reserve_seconds)):
            self._tried.set()

    def wait_for_area(self) -> None:
        """Wait for the second answer of an agent that has announced one, unless it is frozen."""
        if not self._reserved.is_set():
            self._reserved.wait(_FIRST_ANSWER_SECONDS + self._reserve_seconds)
            self._reserved.set()

    def status(self, files: AgentFiles | None) -> AgentStatus:
        """Return what a restore needs to know. `files`: the last that `on_files` has accepted."""
        if files is not None:
            return AgentStatus(files.node, files.previous, files.gone, files.may_serve)
        # An answer may have come since the caller read `files`.
        silence = self.silence or ("late" if self._connected else None)
        return AgentStatus(Path(self._path).parent.name, silence=silence)

    def notify(
        self, kind: str, value: float | int | str | None, text: str | None = None, **data: Any
    ) -> None:
        """Queue an event.

        Args:
            kind: kind of the signal that the agent makes of it.
            value: plain JSON.
            text: human-readable detail.
            data: plain JSON; entries that are None are left out.
        """
        known = {key: item for key, item in data.items() if item is not None}
        event = RankEvent(kind=kind, value=value, data=known, text=text or None)
        self._events.append(encode(event))

    @property
    def is_connected(self) -> bool:
        """Whether the agent has answered on the present connection."""
        return self._connected

    def reconnect(self) -> None:
        """Open a new connection, to announce the rank again with a larger state."""
        self.close()
        self._next_attempt = 0.0

    def ask_again(self) -> None:
        """Ask for the memory that the agent has refused."""
        self.refusal = ""
        self.reconnect()

    def poll(self, now: float) -> None:
        """Connect, receive and send as far as possible without waiting.

        Args:
            now: monotonic seconds.
        """
        try:
            if self._socket is None:
                if now >= self._next_attempt:
                    self._next_attempt = now + self._reconnect_seconds
                    self._connect()
                return
            self._receive()
            self._send()
        except (OSError, ValueError, KeyError, TypeError) as error:
            if not isinstance(error, BlockingIOError):
                is_refused = isinstance(error, PermissionError)
                advice = f" (user {os.getuid()} must be in [agent] users)" if is_refused else ""
                warn_once(
                    "agent",
                    f"agent at {self._path}: {error}{advice}; training continues without it, "
                    "and the connection is retried",
                )
                self.close()
                self.silence = self._silence_after(error)

    def _silence_after(self, error: Exception) -> Silence | None:
        """Return "down" if the agent is restarting; None if there is none, or it refuses."""
        was_here = isinstance(error, FileNotFoundError) and os.path.exists(
            Path(self._path).with_name(AGENT_LOCK)
        )
        return "down" if was_here or isinstance(error, ConnectionError) else None

    def flush(self, now: float) -> bool:
        """Send queued events; return whether nothing is left or there is no connection."""
        self.poll(now)
        return self._socket is None or not (self._events or self._unsent)

    def _connect(self) -> None:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.setblocking(False)
        self._socket = connection
        self._received = b""
        self._connected = False
        try:
            connection.connect(self._path)
        except BlockingIOError:  # its queue of connections is full
            self.close()
            self.silence = "late"
            raise
        self.silence = "late"
        check_listener(connection)
        hello = self._hello()
        self._reserve_seconds = hello.copy_bytes / _RESERVED_BYTES_PER_SECOND
        self._unsent = encode(hello)
        self._send_pending()

    def _receive(self) -> None:
        assert self._socket is not None
        with contextlib.suppress(BlockingIOError):
            chunk, descriptors, _, _ = socket.recv_fds(self._socket, _LINE_BYTES_MAX, _FILES_MAX)
            for descriptor in descriptors:
                os.set_inheritable(descriptor, False)
                self._passed.append(io.FileIO(descriptor, "r+"))
            _passed_files.update(self._passed)
            if not chunk:
                raise ConnectionError("the agent closed the connection")
            self._received += chunk
        line, found, rest = self._received.partition(b"\n")
        if not found:
            if len(self._received) > _LINE_BYTES_MAX:
                raise ValueError("the answer is too long")
            return
        self._received = rest
        answer = RankAnswer.decode(line)
        if isinstance(answer, Rejection):
            if "copies" not in answer.error or self.refusal:
                raise ValueError(answer.error)
            self.refusal = answer.error
            self._socket.close()
            self._connect()
            return
        progress, copy, *previous = self._passed
        self._on_files(
            AgentFiles(
                progress,
                copy,
                answer.node,
                (_inode(progress), _inode(copy)),
                previous[0] if previous else "",
                rack=answer.rack,
                copies_at=answer.copies_at,
                partners=answer.partners,
                wants_metrics=answer.figures,
                rerun=answer.replay,
                gone=answer.gone,
                may_serve=answer.serves,
                is_reserving=answer.reserving,
            )
        )
        close_files(progress, copy)
        self._passed = []
        if answer.reserving:
            self._reserved.clear()
        else:
            self._reserved.set()
        self._tried.set()
        is_first_answer = not self._connected
        self._connected = True
        self.silence = None
        if answer.stacks and is_first_answer:
            report_stacks(self._path, self._training_thread, StackHello())

    def _send(self) -> None:
        """Send events, after the answer only: before, the agent has not registered the rank."""
        self._send_pending()
        while self._connected and self._events and not self._unsent:
            self._unsent = self._events.popleft()
            self._send_pending()

    def _send_pending(self) -> None:
        assert self._socket is not None
        while self._unsent:
            self._unsent = self._unsent[self._socket.send(self._unsent) :]

    def close(self) -> None:
        """Disconnect, until the next `poll`."""
        self._tried.set()
        if self._socket is not None:
            self._socket.close()
        close_files(*self._passed)
        self._passed = []
        self._socket = None
        self._connected = False
        self._unsent = b""


def _inode(file: SharedFile) -> tuple[int, int]:
    status = os.stat(file.fileno() if isinstance(file, io.FileIO) else file)
    return status.st_dev, status.st_ino


class EarlyAgentQuery(contextlib.ExitStack):
    """Asks the agent for the last attempt's copies before there is a run. For the training thread.

    The copy area stays open until the context ends: the run may restore from it.
    """

    def __init__(self, identity: RankIdentity) -> None:
        super().__init__()
        self._files: AgentFiles | None = None
        self._connection: AgentConnection | None = None
        if identity.attempt > 1 and identity.agent and identity.root:
            self._connection = AgentConnection(
                identity.agent,
                hello=lambda: rank_hello(identity),
                reconnect_seconds=0.0,
                on_files=self._keep,
            )
            self.callback(self._connection.close)
        self._first_answer_by = time.monotonic() + _FIRST_ANSWER_SECONDS

    def status(self) -> AgentStatus:
        """Return the agent's answer, or why there is none yet."""
        if (connection := self._connection) is None:
            return AgentStatus()
        while self._files is None:
            connection.poll(now := time.monotonic())
            if connection.silence != "late" or now >= self._first_answer_by:
                break
            time.sleep(_QUERY_POLL_SECONDS)
        return connection.status(self._files)

    def finish(self) -> SharedFile:
        """Disconnect, and return the last attempt's copy area; empty: there is none."""
        if self._connection is not None:
            self._connection.close()
        return self._files.previous if self._files is not None else ""

    def _keep(self, files: AgentFiles) -> None:
        self._files = files
        self.callback(close_files, files.previous)

"""The fork server, a small process that forks worker processes, and what a worker does.

The server is forked before the agent starts a thread, so a worker shares the agent's memory and
costs about three megabytes. If the server is lost, the agent starts another one as a new process.

A worker runs the collectors of one group and sends their results to the agent. Each collector reads
at its interval or when its source has data. If a call does not return, only this process hangs, and
the call status shows the agent which call it is.

Messages between them are MessagePack with a length prefix, over a Unix socket pair.
"""

import array
import contextlib
import gc
import importlib
import os
import selectors
import signal
import socket
import struct
import sys
import threading
import time
import traceback
from dataclasses import dataclass
from typing import Any

import msgspec

from collectors.runtime.call_status import ActiveCall, CallStatus
from collectors.runtime.memory import prepare_for_fork
from collectors.runtime.types import (
    IN_AGENT,
    CallTracker,
    Collector,
    CollectorContext,
    CollectorError,
    NotSupported,
    Outcome,
    RankUpdate,
    Readings,
)
from outrider.base.errors import OutriderError
from outrider.own_packages import module_command
from outrider.protocol.wire import UNREADABLE

#: Time between checks for a source that this node does not have: devices come and go.
UNSUPPORTED_RETRY_SECONDS = 30.0
#: Signals of one reading; further ones are lost. A collector that needs more lacks a rate limit.
SIGNALS_MAX = 1_000
#: Pause after a reading, so that a storm of events costs a bounded share of the processor.
EVENT_PAUSE_SECONDS = 0.005
#: A result that equals the previous one is sent no more often than this.
UNCHANGED_RESULT_SECONDS = 5.0

#: Longest message: a thousand signals with their texts.
MESSAGE_BYTES_MAX = 4 << 20
_LENGTH = struct.Struct("<I")


class ReadResult(msgspec.Struct, frozen=True, kw_only=True, tag="read"):
    """Result of one reading. `seconds`: how long it took. `error`: set if there is no outcome.

    `same`: the outcome equals the previous one and is left out. Decoding hundreds of samples would
    cost the agent more than everything else it does in that time.
    """

    collector: str
    seconds: float
    now: float
    outcome: Outcome | None = None
    error: str | None = None
    same: bool = False


class SpawnRequest(msgspec.Struct, frozen=True, kw_only=True, tag="spawn"):
    """Asks the fork server for a worker that runs these collectors (name -> `module:class`).

    The worker's socket and the memory of its call status are passed with the message.
    """

    worker: int
    collectors: dict[str, str]
    context: CollectorContext


class WorkerStarted(msgspec.Struct, frozen=True, kw_only=True, tag="spawned"):
    """Sent by the fork server: the worker's process id."""

    worker: int
    pid: int


class WorkerExited(msgspec.Struct, frozen=True, kw_only=True, tag="exited"):
    """Sent by the fork server: a worker has exited. `code` < 0: minus the signal."""

    worker: int
    code: int


ForkServerMessage = WorkerStarted | WorkerExited


class ChannelError(OutriderError):
    """The other side has closed the channel or sent an invalid message."""


class MessageChannel:
    """One end of a stream of messages. `incoming`: the type of the messages that arrive."""

    def __init__(self, channel: socket.socket, incoming: Any) -> None:
        self.channel = channel
        self._decoder = msgspec.msgpack.Decoder(incoming)
        self._encoder = msgspec.msgpack.Encoder()
        self._buffer = bytearray()

    def fileno(self) -> int:
        return self.channel.fileno()

    def send(self, message: Any, descriptors: list[int] | None = None) -> None:
        """Send a whole message; blocks if the socket is a blocking one. Raises ChannelError."""
        body = self._encoder.encode(message)
        blob = _LENGTH.pack(len(body)) + body
        try:
            if descriptors:
                rights = array.array("i", descriptors)
                ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)]
                sent = self.channel.sendmsg([blob], ancillary)
                blob = blob[sent:]
            self.channel.sendall(blob)
        except OSError as error:
            raise ChannelError(f"cannot send: {error}") from None

    def receive(self) -> tuple[list[Any], list[int]]:
        """Read once; return the complete messages and the descriptors that were passed.

        Raises:
            ChannelError: the stream has ended or is invalid.
        """
        try:
            chunk, descriptors, _, _ = socket.recv_fds(self.channel, 1 << 16, 4)
        except BlockingIOError:
            return [], []
        except OSError as error:
            raise ChannelError(f"cannot receive: {error}") from None
        if not chunk:
            raise ChannelError("the other side has closed the channel")
        self._buffer += chunk
        messages = []
        while len(self._buffer) >= _LENGTH.size:
            (size,) = _LENGTH.unpack_from(self._buffer)
            if size > MESSAGE_BYTES_MAX:
                raise ChannelError("a message is too long")
            if len(self._buffer) < _LENGTH.size + size:
                break
            try:
                body = self._buffer[_LENGTH.size : _LENGTH.size + size]
                messages.append(self._decoder.decode(body))
            except UNREADABLE as error:
                raise ChannelError(f"invalid message: {error}") from None
            del self._buffer[: _LENGTH.size + size]
        return messages, descriptors

    def close(self) -> None:
        self.channel.close()


def start_fork_server() -> socket.socket:
    """Fork the server; the caller must have one thread. Return the agent's end of its socket."""
    ours, theirs = socket.socketpair()
    for kind in (SpawnRequest, RankUpdate, ReadResult, ForkServerMessage):
        msgspec.msgpack.Decoder(kind)  # reads the type's fields once, for all processes
    prepare_for_fork()
    if os.fork() == 0:
        ours.close()
        status = 1
        try:
            serve(theirs)
            status = 0
        except Exception:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(status)
    theirs.close()
    return ours


def restart_fork_server() -> socket.socket:
    """Start a server as a new process, safe with threads. Return the agent's end."""
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.set_inheritable(True)
        command = [*module_command("collectors.runtime.fork_server"), str(theirs.fileno())]
        os.posix_spawn(command[0], command, os.environ)
    return ours


def serve(channel: socket.socket) -> None:
    """Fork and reap workers until the agent closes the channel."""
    gc.freeze()  # a collection would copy every page that the workers share
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    wake_read, wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
    agent = MessageChannel(channel, SpawnRequest)
    workers: dict[int, int] = {}
    waiting: list[int] = []  # descriptors whose message is not complete yet
    selector = selectors.DefaultSelector()
    selector.register(agent, selectors.EVENT_READ)
    selector.register(wake_read, selectors.EVENT_READ)
    try:
        while True:
            for key, _ in selector.select():
                if key.fileobj is agent:
                    requests, descriptors = agent.receive()
                    waiting += descriptors
                    for request in requests:
                        pid = _fork_worker(request, waiting.pop(0), waiting.pop(0))
                        workers[pid] = request.worker
                        agent.send(WorkerStarted(worker=request.worker, pid=pid))
                else:
                    os.read(wake_read, 512)
            _reap(workers, agent)
    except ChannelError:
        return  # the agent has ended; the workers notice that by themselves


def _fork_worker(request: SpawnRequest, descriptor: int, status_memory: int) -> int:
    pid = os.fork()
    if pid:
        os.close(descriptor)
        os.close(status_memory)
        return pid
    status = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        # Close every inherited descriptor: a worker that hangs for days must not hold the agent's
        # socket open.
        call_status = CallStatus(status_memory)
        fileno = os.dup2(descriptor, 3) if descriptor != 3 else 3
        channel = socket.socket(fileno=fileno)
        os.closerange(4, 256)
        channel.setblocking(True)
        _run_collectors(MessageChannel(channel, RankUpdate), call_status, request)
        status = 0
    except Exception:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(status)


def start_worker_thread(request: SpawnRequest, channel: socket.socket, status_memory: int) -> None:
    """Run collectors that cannot block in a thread of this process; it ends with the channel."""
    own = channel.dup()
    status = CallStatus(status_memory)

    def run() -> None:
        with own, contextlib.closing(status):
            _run_collectors(MessageChannel(own, RankUpdate), status, request)

    threading.Thread(target=run, name="collectors", daemon=True).start()


def _reap(workers: dict[int, int], agent: MessageChannel) -> None:
    while workers:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        worker = workers.pop(pid, None)
        if worker is not None:
            agent.send(WorkerExited(worker=worker, code=os.waitstatus_to_exitcode(status)))


def fork_server_channel(channel: socket.socket) -> MessageChannel:
    """Return the agent's end as a non-blocking channel."""
    channel.setblocking(False)
    return MessageChannel(channel, ForkServerMessage)


class _StatusTracker(CallTracker):
    def __init__(self, status: CallStatus, collector: str) -> None:
        self._status = status
        self._collector = collector

    def __call__(self, call: str, **subject: Any) -> None:
        self._status.write(
            ActiveCall(collector=self._collector, call=call, now=time.monotonic(), subject=subject)
        )


@dataclass
class _Scheduled:
    collector: Collector
    due: float = 0.0
    descriptor: int | None = None
    supported: bool = False
    paused_until: float = 0.0
    read_at: float = 0.0
    healthy: bool = True
    sent: tuple[Outcome | None, str | None] = (None, None)
    sent_at: float = float("-inf")


def _run_collectors(agent: MessageChannel, status: CallStatus, request: SpawnRequest) -> None:
    """Run the requested collectors until the agent closes the channel."""
    selector = selectors.DefaultSelector()
    selector.register(agent, selectors.EVENT_READ, None)
    members: list[_Scheduled] = []
    try:
        members += (
            _Scheduled(_build(name, target, request, status))
            for name, target in request.collectors.items()
        )
        while True:
            timeout = max(0.0, min(member.due for member in members) - time.monotonic())
            for key, _ in selector.select(timeout):
                if key.data is None:
                    _receive_updates(agent, members)
                elif key.data.due > key.data.paused_until:
                    key.data.due = key.data.paused_until
            now = time.monotonic()
            for member in members:
                if member.due <= now:
                    _read(agent, status, member)
                    _schedule(selector, member)
                    if time.monotonic() - now >= member.collector.deadline_seconds:
                        # The agent has discarded all results of this process: send them again.
                        for other in members:
                            other.sent = (None, None)
    except ChannelError:
        return
    finally:
        selector.close()
        for member in members:
            if member.collector.group == IN_AGENT:  # the end of a process closes the others
                member.collector.close()


def _build(name: str, target: str, request: SpawnRequest, status: CallStatus) -> Collector:
    module, _, attribute = target.partition(":")
    kind = getattr(importlib.import_module(module), attribute)
    collector: Collector = kind(request.context, _StatusTracker(status, name))
    return collector


def _receive_updates(agent: MessageChannel, members: list[_Scheduled]) -> None:
    for update in agent.receive()[0]:
        if isinstance(update, RankUpdate):
            for member in members:
                member.collector.on_update(update)


def _read(agent: MessageChannel, status: CallStatus, member: _Scheduled) -> None:
    """Read once; send the result unless it is unchanged."""
    name = member.collector.name
    now = time.monotonic()
    status.write(ActiveCall(collector=name, call="read", now=now))
    outcome: Outcome | None = None
    error = None
    try:
        outcome = member.collector.supported() if not member.supported else None
        member.supported = outcome is None
        if outcome is None:
            outcome = member.collector.read(now)
    except CollectorError as failure:
        error = str(failure)[:300]
    except Exception as failure:
        error = f"failed: {failure!r}"[:300]
    status.write(None)
    if isinstance(outcome, NotSupported):
        member.supported = False
    if isinstance(outcome, Readings) and len(outcome.signals) > SIGNALS_MAX:
        outcome = Readings(signals=outcome.signals[:SIGNALS_MAX], samples=outcome.samples)
    done = time.monotonic()
    member.read_at = done
    member.healthy = error is None
    has_signals = isinstance(outcome, Readings) and bool(outcome.signals)
    same = not has_signals and error is None and (outcome, error) == member.sent
    if not same or done - member.sent_at >= UNCHANGED_RESULT_SECONDS:
        agent.send(
            ReadResult(
                collector=name,
                seconds=done - now,
                now=done,
                outcome=None if same else outcome,
                error=error,
                same=same,
            )
        )
        member.sent = (outcome, error)
        member.sent_at = done
    member.collector.on_delivered()


def _schedule(selector: selectors.BaseSelector, member: _Scheduled) -> None:
    """Set the time of the next reading.

    The descriptor of a failing source is not watched until then: it may stay readable and would
    keep the process busy.
    """
    interval = member.collector.interval_seconds if member.supported else UNSUPPORTED_RETRY_SECONDS
    # At multiples of the interval on the monotonic clock: collectors that wake together share the
    # cost of a wake-up, which exceeds that of most readings.
    member.due = member.read_at - member.read_at % interval + interval
    if member.due - member.read_at < interval / 2:
        member.due += interval
    member.paused_until = member.read_at + EVENT_PAUSE_SECONDS
    wanted = member.collector.fileno() if member.healthy and member.supported else None
    if wanted == member.descriptor:
        return
    if member.descriptor is not None:
        selector.unregister(member.descriptor)
    if wanted is not None:
        selector.register(wanted, selectors.EVENT_READ, member)
    member.descriptor = wanted


if __name__ == "__main__":
    serve(socket.socket(fileno=int(sys.argv[1])))

"""The host's side of the device: current device and stream, launches, waits and captures.

It has the role of the CUDA runtime library. The names of functions in the docstrings are those of
their descriptions in `cuda_runtime_api.h`.
"""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from drills.accelerator.engine import CommandQueue, DeviceEngine, QueueCommand, QueuePosition
from drills.accelerator.errors import ErrorCode, device_error

DEVICE_COUNT: Final = 8
#: Unfinished commands of one stream at which a launch blocks. CUDA's queues are bounded too
#: (`CUDA_SCALE_LAUNCH_QUEUES` in the Programming Guide), but their size is not published.
QUEUE_DEPTH: Final = 1024
#: A thread that asks this often in a row for the same unfinished work is waiting for it.
_POLLS: Final = 8


class HostWait(NamedTuple):
    """A call that returns only when a stream has come to a certain point.

    Attributes:
        thread: name of the calling thread.
        cause: the operator that reads a value, or `copy`, `synchronize`, `polling`, `full queue`.
        stream: `stream_id` of the stream; 0 is the default stream.
    """

    thread: str
    cause: str
    device: int
    stream: int


@dataclass(eq=False)
class GraphCapture:
    """A graph that is being recorded; `mode` is `global`, `thread_local` or `relaxed`."""

    mode: str
    queues: set[CommandQueue]
    thread: int = field(default_factory=threading.get_ident)
    commands: list[QueueCommand] = field(default_factory=list)
    is_valid: bool = True

    def invalidate(self, code: ErrorCode) -> RuntimeError:
        """Invalidate the capture, and return the error of the call that did it."""
        self.is_valid = False
        return device_error(code)


class _ThreadState(threading.local):
    """What belongs to a thread. A new thread is on device 0 and its default stream."""

    def __init__(self) -> None:
        self.device = 0
        self.queues: dict[int, CommandQueue] = {}
        self.last_error = ErrorCode.SUCCESS
        self.polled: QueuePosition | None = None
        self.polls = 0


class Runtime:
    """The state of the devices in this process.

    Attributes:
        contexts: the devices on which this process has opened a context.
        waits: how often each wait was called, whether or not the device was already there.
        on_call: called at each launch and query; a schedule lets the device advance in it.
    """

    def __init__(self) -> None:
        self.engine = DeviceEngine()
        self.thread = _ThreadState()
        self.queue_depth = QUEUE_DEPTH
        self.contexts: set[int] = set()
        self.waits: Counter[HostWait] = Counter()
        self.captures: list[GraphCapture] = []
        self.on_call: Callable[[], object] | None = None
        self._counting = threading.RLock()
        self.default_queues = [self.engine.add_queue(device) for device in range(DEVICE_COUNT)]

    def index(self, device: int | None) -> int:
        """Return the index of a device; None and -1 mean the thread's current one."""
        if device is None or device < 0:
            return self.thread.device
        if device >= DEVICE_COUNT:
            raise device_error(ErrorCode.INVALID_DEVICE, f"{device} of {DEVICE_COUNT}")
        return device

    def set_device(self, device: int, *, opens_context: bool = True) -> int:
        """Make a device the thread's current one, and return the one before (`cudaSetDevice`)."""
        before = self.thread.device
        if device >= 0:
            self.thread.device = self.index(device)
            if opens_context:
                self.contexts.add(device)
        return before

    def current_queue(self, device: int | None = None) -> CommandQueue:
        """Return the queue of the thread's current stream on a device."""
        index = self.index(device)
        return self.thread.queues.get(index) or self.default_queues[index]

    def capture_of(self, queue: CommandQueue) -> GraphCapture | None:
        """Return the capture that records this stream's work."""
        return next((capture for capture in self.captures if queue in capture.queues), None)

    def launch_kernel(self, queue: CommandQueue, command: QueueCommand) -> QueuePosition:
        """Launch a kernel; raise and clear the error of an earlier call (`cudaGetLastError`)."""
        code = self.thread.last_error
        if code:
            self.thread.last_error = ErrorCode.SUCCESS
            raise device_error(code)
        return self.launch(queue, [command])

    def launch(self, queue: CommandQueue, commands: Sequence[QueueCommand]) -> QueuePosition:
        """Queue commands without waiting for them, unless the queue is full."""
        self.engine.check()
        self.contexts.add(queue.device)
        self.thread.polled = None
        if self.captures and (capture := self.capture_of(queue)):
            if not capture.is_valid:
                raise device_error(ErrorCode.STREAM_CAPTURE_INVALIDATED)
            capture.commands += commands
            return queue.end()
        if len(queue.pending) >= self.queue_depth:
            self._wait("full queue", QueuePosition(queue, queue.launched - self.queue_depth + 1))
        event = queue.end()
        for command in commands:
            if command.on_launch is not None:
                command.on_launch()
            event = self.engine.submit(queue, command)
        if self.on_call is not None:
            self.on_call()
        return event

    def order(self, queue: CommandQueue, after: QueuePosition) -> None:
        """Make a stream wait for an event, without blocking the host (`cudaStreamWaitEvent`)."""
        if (capture := self.capture_of(queue)) is not None:
            raise capture.invalidate(ErrorCode.STREAM_CAPTURE_ISOLATION)
        self.launch(queue, [QueueCommand("wait", after=after)])

    def follow(self, queue: CommandQueue, other: CommandQueue) -> None:
        """Let a stream's later work wait for all that another one has now."""
        if (capture := self.capture_of(other)) is not None:
            capture.queues.add(queue)  # the order of the launches satisfies all waits in a graph
        else:
            self.order(queue, other.end())

    def synchronize(self, cause: str, *positions: QueuePosition) -> None:
        """Wait for events."""
        self._refuse_in_capture(positions)
        self.engine.check()
        self._wait(cause, *positions)

    def query(self, position: QueuePosition) -> bool:
        """Return whether an event has passed, without waiting (`cudaEventQuery`)."""
        self._refuse_in_capture([position])
        if self.on_call is not None:
            self.on_call()
        thread = self.thread
        if not position.has_passed():
            thread.polls = thread.polls + 1 if thread.polled == position else 1
            thread.polled = position
            if thread.polls == _POLLS:
                self._count("polling", position)
            if thread.polls >= _POLLS and self.on_call is not None:
                self.engine.advance(position)
        self.engine.check()
        return position.has_passed()

    def _wait(self, cause: str, *events: QueuePosition) -> None:
        for event in events:
            self._count(cause, event)
        self.engine.wait(*events)
        self.engine.check()

    def _count(self, cause: str, event: QueuePosition) -> None:
        name = threading.current_thread().name
        with self._counting:
            self.waits[HostWait(name, cause, event.queue.device, event.queue.number)] += 1

    def _refuse_in_capture(self, events: Sequence[QueuePosition]) -> None:
        """Follow `cudaThreadExchangeStreamCaptureMode`; waits and queries count as unsafe."""
        for capture in self.captures:
            is_own = capture.thread == threading.get_ident()
            is_unsafe = capture.mode == "global" or (capture.mode == "thread_local" and is_own)
            if is_unsafe or any(event.queue in capture.queues for event in events):
                raise capture.invalidate(ErrorCode.STREAM_CAPTURE_UNSUPPORTED)


#: torch has one table of operators for a process, so there is one runtime.
RUNTIME: Final = Runtime()

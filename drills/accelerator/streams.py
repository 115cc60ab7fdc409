"""Streams and events, with the interfaces of `torch.Stream` and `torch.Event`."""

import time
from typing import Any, Final

import torch

from drills.accelerator import DEVICE_TYPE
from drills.accelerator.engine import CommandQueue, QueueCommand, QueuePosition
from drills.accelerator.errors import ErrorCode
from drills.accelerator.runtime import RUNTIME, GraphCapture

_TYPE_NUMBER: Final = int(torch._C._autograd.DeviceType.PrivateUse1)


def device_index(device: Any) -> int:
    """Return the index of a device given as None, number, text or `torch.device`."""
    if device is not None and not isinstance(device, int):
        device = torch.device(device)
        if device.type != DEVICE_TYPE:
            raise ValueError(f"expected a {DEVICE_TYPE} device, but got {device}")
        device = device.index
    return RUNTIME.index(device)


def _is_other_type(device: Any) -> bool:
    return isinstance(device, str | torch.device) and torch.device(device).type != DEVICE_TYPE


class Stream(torch._C.Stream):  # type: ignore[misc]
    """A sequence of work that runs in order. The priority is accepted and has no effect."""

    queue: CommandQueue
    _before: list[tuple[int, CommandQueue]]

    def __new__(cls, device: Any = None, priority: int = 0) -> Any:
        if _is_other_type(device):
            return torch._C.Stream(device, priority=priority)
        index = device_index(device)
        RUNTIME.engine.check()
        RUNTIME.contexts.add(index)
        return cls.of(RUNTIME.engine.add_queue(index))

    def __init__(self, device: Any = None, priority: int = 0) -> None:
        """Leave the stream as `__new__` has made it."""

    @classmethod
    def of(cls, queue: CommandQueue) -> Stream:
        """Return the stream of a queue."""
        stream: Stream = torch._C.Stream.__new__(
            cls, stream_id=queue.number, device_index=queue.device, device_type=_TYPE_NUMBER
        )
        stream.queue = queue
        stream._before = []
        return stream

    def query(self) -> bool:
        return RUNTIME.query(self.queue.end())

    def synchronize(self) -> None:
        RUNTIME.synchronize("synchronize", self.queue.end())

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def wait_stream(self, stream: Stream) -> None:
        RUNTIME.follow(self.queue, stream.queue)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def is_capturing(self) -> bool:
        return RUNTIME.capture_of(self.queue) is not None

    def __enter__(self) -> Stream:
        self._before.append((RUNTIME.thread.device, RUNTIME.current_queue(self.queue.device)))
        set_stream(self)
        return self

    def __exit__(self, *exception: object) -> None:
        device, queue = self._before.pop()
        RUNTIME.thread.queues[queue.device] = queue
        # The pessimistic case, as in `torch.cuda.StreamContext`: the device before is set again.
        RUNTIME.set_device(device)


def current_stream(device: Any = None) -> Stream:
    """Return the thread's current stream on a device."""
    return Stream.of(RUNTIME.current_queue(device_index(device)))


def set_stream(stream: Stream) -> None:
    """Make a stream the thread's current one, and its device the current device."""
    RUNTIME.set_device(stream.queue.device)
    RUNTIME.thread.queues[stream.queue.device] = stream.queue


class Event:
    """The work that a stream had when the event was last recorded (`cudaEventRecord`)."""

    def __new__(cls, device: Any = None, **options: bool) -> Any:
        return torch._C.Event(device, **options) if _is_other_type(device) else super().__new__(cls)

    def __init__(
        self,
        device: Any = None,
        *,
        enable_timing: bool = False,
        blocking: bool = False,
        interprocess: bool = False,
    ) -> None:
        if interprocess:
            raise NotImplementedError("events of the simulated device belong to one process")
        self._has_timing = enable_timing
        self._event: QueuePosition | None = None
        self._capture: GraphCapture | None = None
        self._passed_seconds = 0.0

    @property
    def device(self) -> Any:
        return torch.device(DEVICE_TYPE, self._event.queue.device if self._event else None)

    def record(self, stream: Stream | None = None) -> None:
        """Capture a stream's work. The first call binds the event to that stream's device."""
        queue = RUNTIME.current_queue() if stream is None else stream.queue
        if self._event is not None and self._event.queue.device != queue.device:
            # Source: `CUDAGuardImpl::record` in PyTorch's `c10/cuda/impl/CUDAGuardImpl.h`.
            raise RuntimeError(
                f"an event of device {self._event.queue.device} cannot be recorded "
                f"in a stream of device {queue.device}"
            )
        self._event = RUNTIME.launch(queue, [QueueCommand("event", self._note_time)])
        self._capture = RUNTIME.capture_of(queue)

    def wait(self, stream: Stream | None = None) -> None:
        """Let a stream wait for the newest record; later records do not change that wait."""
        queue = RUNTIME.current_queue() if stream is None else stream.queue
        if self._capture in RUNTIME.captures and self._event is not None:
            RUNTIME.follow(queue, self._event.queue)
        elif (event := self._recorded()) is not None:
            RUNTIME.order(queue, event)

    def query(self) -> bool:
        event = self._recorded()
        return event is None or RUNTIME.query(event)

    def synchronize(self) -> None:
        if (event := self._recorded()) is not None:
            RUNTIME.synchronize("synchronize", event)

    def elapsed_time(self, end: Event) -> float:
        """Return the milliseconds between the moments at which the device passed two events."""
        if not all(event._has_timing and event._event for event in (self, end)):
            raise ValueError("both events must have enable_timing=True and be recorded")
        if not (self.query() and end.query()):
            raise RuntimeError("both events must be completed")
        return (end._passed_seconds - self._passed_seconds) * 1e3

    def _note_time(self) -> None:
        self._passed_seconds = time.monotonic()

    def _recorded(self) -> QueuePosition | None:
        if self._capture is not None:
            raise self._capture.invalidate(ErrorCode.CAPTURED_EVENT)
        return self._event

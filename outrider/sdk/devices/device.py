"""Copy tensors into the shared-memory copy area: directly on CPU, on a side stream on GPU.

The training thread runs ahead of a GPU: a step that Python calls finished may still wait behind a
hung collective. An event recorded at the end of each step shows it; only when the event has passed
does memory hold that step, and only then is a copy begun. It uses a non-blocking stream of high
priority, and pinned host memory. That stream never waits for the training's, and nothing waits for
the device as a whole: both would hang together with it.
Source: CUDA C++ Programming Guide, sections "Streams" and "Page-Locked Host Memory".

Every call names its device, because a new thread is on device 0 and would open a context there. The
calls are those of `torch.get_device_module`.
"""

import contextlib
import math
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Protocol

from outrider.protocol.area import CopyArea
from outrider.sdk.devices import graph_captures
from outrider.sdk.devices.cuda_driver import driver_of
from outrider.sdk.devices.pinning import Pinning
from outrider.sdk.log import warn_once
from outrider.snapshots.errors import SnapshotError

#: A copy that takes longer is abandoned: the device is not responding. 64 GB at 10 GB/s take 6 s.
_COPY_SECONDS_MAX: Final = 30.0
#: How long a copy waits for the end of the capture of a graph.
_CAPTURE_SECONDS_MAX: Final = 10.0
#: A wait for a device asks after a tenth of the time that it has taken, within these bounds.
_PAUSE_SECONDS: Final = (0.0005, 0.01)
#: Tensors on `meta` have no memory yet, and so do not decide where the state is.
_WITHOUT_STREAMS: Final = ("cpu", "meta")
_MODULE_CALLS: Final = ("Event", "Stream", "current_stream", "device", "stream")


class StreamEvents:
    """An event in a stream of each device. No device is queried while a graph is captured."""

    def __init__(self, events: Iterable[tuple[_CopyStream, Any]]) -> None:
        self._events = list(events)
        self._has_passed = not self._events

    def has_passed(self) -> bool:
        """Return whether all devices are known to have finished what was queued before it."""
        if not self._has_passed and self._query(all, unknown=False):
            self._has_passed = True
        return self._has_passed

    def is_reached(self) -> bool:
        """Return whether any device may have begun what was queued after it."""
        return self._has_passed or self._query(any, unknown=True)

    def wait(self, seconds: float, unless: Callable[[], bool] = bool) -> bool:
        """Return whether it passes within `seconds`; give up as soon as `unless()` is true."""
        began = time.monotonic()
        while not self.has_passed():
            if (waited := time.monotonic() - began) > seconds or unless():
                return False
            time.sleep(max(_PAUSE_SECONDS[0], min(waited / 10, _PAUSE_SECONDS[1])))
        return True

    def seconds_since(self, earlier: StreamEvents) -> float:
        """Return the devices' longest time between two events that have passed; NaN: unknown."""
        # A kind of device need not be able to time its events.
        with graph_captures.held_off() as is_free, contextlib.suppress(RuntimeError, ValueError):
            if is_free:
                pairs = zip(earlier._events, self._events, strict=True)
                return max(stream.seconds(begin, end) for (_, begin), (stream, end) in pairs)
        return math.nan

    def _query(self, combine: Callable[[Iterable[bool]], bool], *, unknown: bool) -> bool:
        with graph_captures.held_off() as is_free, _device_errors():
            if not is_free:
                return unknown
            return combine(stream.has_passed(event) for stream, event in self._events)


class CopyDevice(Protocol):
    """The device that holds the job's tensors.

    Attributes:
        first: the `torch.device` with the lowest index; None: the CPU.
    """

    first: Any

    def as_current(self) -> contextlib.AbstractContextManager[object]:
        """Return a context in which it is the thread's device; the script may not have set it."""
        ...

    def uuid(self) -> str | None:
        """Return the UUID of the first device as NVML writes it; None: it has none."""
        ...

    def record_events(self, *, timed: bool = True) -> StreamEvents:
        """Record an event after the training thread's queued work; an untimed one costs less."""
        ...

    def is_capturing(self) -> bool:
        """Return whether the thread's kernels are recorded into a graph, and do not run."""
        ...

    def prepare(self, area: CopyArea) -> None:
        """Prepare a copy area before it is needed, and again when more of it has memory."""
        ...

    def close(self, seconds: float) -> None:
        """Undo `prepare`, and wait for that for at most `seconds`."""
        ...

    def reading(self) -> contextlib.AbstractContextManager[None]:
        """Return a context for code that may read a value from the device's memory.

        A gradient scaler's `state_dict` does.
        """
        ...

    def launch(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        """Begin to copy (target in the area, tensor of the job) pairs, as memory holds them now."""
        ...

    def finish(self) -> None:
        """Wait until the copy that was launched is complete."""
        ...

    def order_after_copy(self) -> None:
        """Let what the training thread does next begin after the copy that was launched."""
        ...


def device_of(tensors: Iterable[Any]) -> CopyDevice:
    """Return the device that holds the job's tensors.

    Raises:
        SnapshotError: the SDK cannot tell when this kind of device has finished a step.
    """
    devices = {tensor.device for tensor in tensors if tensor.device.type not in _WITHOUT_STREAMS}
    if not devices:
        return CpuDevice()
    import torch

    kinds = sorted({device.type for device in devices})
    module = None
    with contextlib.suppress(RuntimeError):  # torch has no module for this kind
        module = torch.get_device_module(kinds[0])
    if len(kinds) > 1 or not all(hasattr(module, name) for name in _MODULE_CALLS):
        raise SnapshotError(
            f"the model is on {' and '.join(kinds)}, where the end of a step cannot be seen"
        )
    return StreamDevice(module, sorted(devices, key=lambda device: device.index))


class CpuDevice:
    """The CPU: memory always holds what Python has finished."""

    first: Any = None

    def as_current(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()

    def uuid(self) -> str | None:
        return None

    def record_events(self, *, timed: bool = True) -> StreamEvents:
        return StreamEvents(())

    def is_capturing(self) -> bool:
        return False

    def prepare(self, area: CopyArea) -> None:
        return None

    def close(self, seconds: float) -> None:
        return None

    def reading(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def launch(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        both = list(pairs)
        _copy_all([target for target, _ in both], [source for _, source in both])

    def finish(self) -> None:
        return None

    def order_after_copy(self) -> None:
        return None


class _CopyStream:
    """The SDK's stream on one device, and the events that order it with the training."""

    def __init__(self, module: Any, device: Any) -> None:
        self._module = module
        self._index: int = device.index
        self._driver = driver_of(device)
        with module.device(self._index):
            self._stream = module.Stream(self._index, priority=-1)
            self.copied = module.Event()

    def record(self, *, timed: bool) -> Any:
        """Return a new event at the end of the thread's stream."""
        event = self._module.Event(enable_timing=timed)
        event.record(self._module.current_stream(self._index))
        return event

    def has_passed(self, event: Any) -> bool:
        if self._driver and (answer := self._driver.has_passed(event)) is not None:
            return answer
        with self._module.device(self._index):
            return bool(event.query())

    def seconds(self, begin: Any, end: Any) -> float:
        if self._driver and (answer := self._driver.seconds(begin, end)) is not None:
            return answer
        with self._module.device(self._index):
            return float(begin.elapsed_time(end)) / 1e3

    @contextlib.contextmanager
    def as_current(self) -> Iterator[None]:
        # The device first: a stream's context sets the device that it has found again at its end.
        with self._module.device(self._index), self._module.stream(self._stream):
            yield

    def end_copy(self) -> None:
        self.copied.record(self._stream)

    def order_after_copy(self) -> None:
        self._module.current_stream(self._index).wait_event(self.copied)


class StreamDevice:
    """The GPUs, or other accelerators with streams and events, that hold the job's tensors."""

    def __init__(self, module: Any, devices: Iterable[Any]) -> None:
        graph_captures.watch()
        self._module = module
        self._streams = {device: _CopyStream(module, device) for device in devices}
        self._pinnings: list[Pinning] = []
        self._pinned_bytes: weakref.WeakKeyDictionary[CopyArea, int] = weakref.WeakKeyDictionary()
        self._last_event = StreamEvents(())
        self.first = next(iter(self._streams))

    def as_current(self) -> contextlib.AbstractContextManager[object]:
        context: contextlib.AbstractContextManager[object] = self._module.device(self.first.index)
        return context

    def uuid(self) -> str | None:
        """Ask for the properties of a device that has a context already."""
        try:
            text = str(self._module.get_device_properties(self.first.index).uuid)
        except AttributeError, RuntimeError:
            return None
        return text if text.startswith(("GPU-", "MIG-")) else f"GPU-{text}"

    def record_events(self, *, timed: bool = True) -> StreamEvents:
        if self.is_capturing():  # the event would belong to the graph
            return self._last_event
        event = StreamEvents(
            (stream, stream.record(timed=timed)) for stream in self._streams.values()
        )
        if timed:
            self._last_event = event
        return event

    def is_capturing(self) -> bool:
        return bool(getattr(self._module, "is_current_stream_capturing", bool)())

    def prepare(self, area: CopyArea) -> None:
        """Pin the area's memory for as long as the area is referred to, or until `close`."""
        if not (part := range(self._pinned_bytes.get(area, 0), area.usable_bytes)):
            return
        self._pinned_bytes[area] = part.stop
        pinning = Pinning(self._module, self.first.index, area, part)
        self._pinnings = [*(earlier for earlier in self._pinnings if earlier.is_active), pinning]
        if why := pinning.failure:
            warn_once("pinned", f"the copy area could not be pinned ({why}): copies will be slower")

    def close(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        for pinning in self._pinnings:
            pinning.release(max(0.0, deadline - time.monotonic()))

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Wait for the SDK's own streams only; the training's may hang."""
        with contextlib.ExitStack() as stack:
            if not stack.enter_context(graph_captures.held_off(_CAPTURE_SECONDS_MAX)):
                raise SnapshotError("the device cannot be read while a graph is captured")
            stack.enter_context(_device_errors())
            for stream in self._streams.values():
                stack.enter_context(stream.as_current())
            yield

    def launch(self, pairs: Iterable[tuple[Any, Any]]) -> None:
        by_device: defaultdict[Any, tuple[list[Any], list[Any]]] = defaultdict(lambda: ([], []))
        for target, source in pairs:
            targets, sources = by_device[source.device]
            targets.append(target)
            sources.append(source)
        for device in by_device:
            if device.type != "cpu" and device not in self._streams:
                raise SnapshotError(f"a tensor is on {device}, where the model was not at `attach`")
        with self.reading():
            try:
                for device, (targets, sources) in by_device.items():
                    _copy_all(targets, sources, non_blocking=device.type != "cpu")
            finally:
                for stream in self._streams.values():
                    stream.end_copy()

    def order_after_copy(self) -> None:
        """Let the device wait, not Python, which may run ahead."""
        for stream in () if self.is_capturing() else self._streams.values():
            stream.order_after_copy()

    def finish(self) -> None:
        if not StreamEvents((stream, stream.copied) for stream in self._streams.values()).wait(
            _COPY_SECONDS_MAX
        ):
            raise SnapshotError("the device is not responding: the copy was abandoned")


def _copy_all(targets: list[Any], sources: list[Any], *, non_blocking: bool = False) -> None:
    """Copy in one call, so that the interpreter's lock is free for the training meanwhile."""
    import torch

    if targets:
        with torch.no_grad():
            torch._foreach_copy_(targets, sources, non_blocking=non_blocking)


@contextlib.contextmanager
def _device_errors() -> Iterator[None]:
    """Turn a sticky device error into a SnapshotError.

    After an uncorrectable memory error or an illegal access nothing can be read from a device.
    """
    import torch

    try:
        yield
    except torch.AcceleratorError as error:
        reason = " ".join(str(error).split())[:200]
        raise SnapshotError(f"the device cannot be read: {reason}") from None

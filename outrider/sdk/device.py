"""Copies of tensors into the copy area: directly on the CPU, on a GPU by a separate stream.

The training thread runs ahead of a GPU: a step that Python calls finished may still wait behind a
hung collective. An event recorded at the end of each step shows it; only when the event has passed
does memory hold that step. The copy uses a non-blocking stream of high priority, and host memory
that is pinned when the area is opened. Nothing waits for the device as a whole, which would hang
together with it.
Source: CUDA C++ Programming Guide, sections "Streams" and "Page-Locked Host Memory".

Every call names its device, because a new thread is on device 0 and would open a context there. The
calls are those of `torch.get_device_module`, which all supported versions of torch have.
"""

import contextlib
import ctypes
import mmap
import queue
import threading
import time
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, Final, Protocol

from outrider.sdk.area import CopyArea
from outrider.sdk.log import warn_once
from outrider.snapshots.errors import SnapshotError

#: A copy that takes longer is abandoned: the device is not responding. 64 GB at 10 GB/s take 6 s.
_COPY_SECONDS_MAX: Final = 30.0
#: Copies go on without pinned memory if pinning takes longer: it may wait for a hung device.
_PIN_SECONDS_MAX: Final = 30.0
#: `cudaHostRegisterPortable`: the memory is pinned for all devices of the process.
_PORTABLE: Final = 1
#: Tensors on `meta` have no memory yet, and so do not decide where the state is.
_WITHOUT_STREAMS: Final = ("cpu", "meta")
_MODULE_CALLS: Final = ("Event", "Stream", "current_stream", "device", "stream")


class Mark:
    """A place in the training's stream on each device."""

    def __init__(self, events: Iterable[tuple["_CopyStream", Any]]) -> None:
        self._events = list(events)

    def has_passed(self) -> bool:
        """Return whether all devices have finished what was queued before it."""
        with _device_errors():
            return all(stream.has_passed(event) for stream, event in self._events)

    def is_reached(self) -> bool:
        """Return whether any device may have begun what was queued after it."""
        with _device_errors():
            return any(stream.has_passed(event) for stream, event in self._events)


class CopyDevice(Protocol):
    """The device that holds the job's tensors.

    Attributes:
        first: the `torch.device` with the lowest index; None: the CPU.
    """

    first: Any

    def as_current(self) -> contextlib.AbstractContextManager[object]:
        """Return a context in which it is the thread's device; the script may not have set it."""
        ...

    def step_ended(self) -> Mark | None:
        """Mark the end of a step; None: the device does not run behind. For the training thread."""
        ...

    def mark(self) -> Mark:
        """Mark the end of what the training thread has queued."""
        ...

    def is_capturing(self) -> bool:
        """Return whether the thread's kernels are recorded into a graph, and do not run."""
        ...

    def settled(self) -> bool:
        """Return whether memory holds the last step that Python finished."""
        ...

    def prepare(self, area: CopyArea) -> None:
        """Prepare a copy area, once, before it is needed."""
        ...

    def reading(self) -> contextlib.AbstractContextManager[None]:
        """Return a context for code that may read a value from the device's memory.

        A gradient scaler's `state_dict` does.
        """
        ...

    def launch(self, pairs: Iterable[tuple[Any, Any]], *, at_once: bool = False) -> None:
        """Begin to copy (target in the area, tensor of the job) pairs.

        Args:
            pairs: of tensors.
            at_once: copy what memory holds now, and not after the host's last step.
        """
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
    devices = {one.device for one in tensors if one.device.type not in _WITHOUT_STREAMS}
    if not devices:
        return CpuDevice()
    import torch

    kinds = sorted({one.type for one in devices})
    module = None
    with contextlib.suppress(RuntimeError):  # torch has no module for this kind
        module = torch.get_device_module(kinds[0])
    if len(kinds) > 1 or not all(hasattr(module, name) for name in _MODULE_CALLS):
        raise SnapshotError(
            f"the model is on {' and '.join(kinds)}, where the end of a step cannot be seen"
        )
    return StreamDevice(module, sorted(devices, key=lambda one: one.index))


class CpuDevice:
    """The CPU: memory always holds what Python has finished."""

    first: Any = None

    def as_current(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()

    def step_ended(self) -> Mark | None:
        return None

    def mark(self) -> Mark:
        return Mark(())

    def is_capturing(self) -> bool:
        return False

    def settled(self) -> bool:
        return True

    def prepare(self, area: CopyArea) -> None:
        return None

    def reading(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def launch(self, pairs: Iterable[tuple[Any, Any]], *, at_once: bool = False) -> None:
        import torch

        both = list(pairs)
        if both:
            # One call, so that the interpreter's lock is free for the training thread meanwhile.
            with torch.no_grad():
                torch._foreach_copy_([target for target, _ in both], [one for _, one in both])

    def finish(self) -> None:
        return None

    def order_after_copy(self) -> None:
        return None


class _CopyStream:
    """The SDK's stream on one device, and the events that order it with the training."""

    def __init__(self, module: Any, device: Any) -> None:
        self._module = module
        self._index: int = device.index
        with module.device(self._index):
            self._stream = module.Stream(self._index, priority=-1)
            self.copied = module.Event()
        self.ended = self.record()

    def record(self) -> Any:
        """Return a new event at the end of the thread's stream."""
        event = self._module.Event()
        event.record(self._module.current_stream(self._index))
        return event

    def has_passed(self, event: Any) -> bool:
        with self._module.device(self._index):
            return bool(event.query())

    @contextlib.contextmanager
    def as_current(self) -> Iterator[None]:
        # The device first: a stream's context sets the device that it has found again at its end.
        with self._module.device(self._index), self._module.stream(self._stream):
            yield

    def begin_copy(self) -> None:
        self._stream.wait_event(self.ended)

    def end_copy(self) -> None:
        self.copied.record(self._stream)

    def order_after_copy(self) -> None:
        self._module.current_stream(self._index).wait_event(self.copied)


class StreamDevice:
    """The GPUs, or other accelerators with streams and events, that hold the job's tensors."""

    def __init__(self, module: Any, devices: Iterable[Any]) -> None:
        self._module = module
        self._streams = {one: _CopyStream(module, one) for one in devices}
        self.first = next(iter(self._streams))

    def as_current(self) -> contextlib.AbstractContextManager[object]:
        context: contextlib.AbstractContextManager[object]
        context = self._module.device(self.first.index)
        return context

    def step_ended(self) -> Mark | None:
        for stream in self._streams.values():
            stream.ended = stream.record()
        return Mark((one, one.ended) for one in self._streams.values())

    def mark(self) -> Mark:
        return Mark((one, one.record()) for one in self._streams.values())

    def is_capturing(self) -> bool:
        return bool(getattr(self._module, "is_current_stream_capturing", bool)())

    def settled(self) -> bool:
        with _device_errors():
            return all(one.has_passed(one.ended) for one in self._streams.values())

    def prepare(self, area: CopyArea) -> None:
        """Pin the area for as long as it is referred to."""
        if why := _pin(self._module, self.first.index, area):
            warn_once("pinned", f"the copy area could not be pinned ({why}): copies will be slower")

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Wait for the SDK's own streams only; the training's may hang."""
        with _device_errors(), contextlib.ExitStack() as stack:
            for stream in self._streams.values():
                stack.enter_context(stream.as_current())
            yield

    def launch(self, pairs: Iterable[tuple[Any, Any]], *, at_once: bool = False) -> None:
        import torch

        with self.reading(), torch.no_grad():
            for stream in () if at_once else self._streams.values():
                stream.begin_copy()
            try:
                for target, source in pairs:
                    if not source.is_cpu and source.device not in self._streams:
                        raise SnapshotError(
                            f"a tensor is on {source.device}, where the model was not at `attach`"
                        )
                    target.copy_(source, non_blocking=not source.is_cpu)
            finally:
                for stream in self._streams.values():
                    stream.end_copy()

    def order_after_copy(self) -> None:
        """Let the device wait, not Python, which may run ahead."""
        for stream in self._streams.values():
            stream.order_after_copy()

    def finish(self) -> None:
        with _device_errors():
            deadline = time.monotonic() + _COPY_SECONDS_MAX
            while not all(one.has_passed(one.copied) for one in self._streams.values()):
                if time.monotonic() > deadline:
                    raise SnapshotError("the device is not responding: the copy was abandoned")
                time.sleep(0.001)


def _pin(module: Any, index: int, area: CopyArea) -> str:
    """Pin an area until it is dropped. Return why that failed; empty: it did not.

    A thread of its own makes both calls. A failed call stays the last error of its thread, whose
    next kernel launch would raise it; and the thread that drops the area must not wait for a GPU.
    torch has no device-neutral call that pins existing memory.
    """
    if not hasattr(module, "cudart"):
        return "this kind of device has no call for it"
    answer: queue.SimpleQueue[str] = queue.SimpleQueue()
    dropped: queue.SimpleQueue[None] = queue.SimpleQueue()

    def keep_pinned(memory: mmap.mmap) -> None:
        """Hold the mapping, or later memory at its address would count as pinned."""
        try:
            address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
            with module.device(index):
                code = int(module.cudart().cudaHostRegister(address, len(memory), _PORTABLE))
                answer.put(f"error {code} of the device" if code else "")
                if not code:
                    dropped.get()
                    module.cudart().cudaHostUnregister(address)
        except Exception as error:  # monitoring must not stop the training
            answer.put(repr(error))

    weakref.finalize(area, dropped.put, None).atexit = False
    threading.Thread(
        target=keep_pinned, args=(area.memory,), name="outrider-pinned", daemon=True
    ).start()
    try:
        return answer.get(timeout=_PIN_SECONDS_MAX)
    except queue.Empty:
        return f"the device has not answered in {_PIN_SECONDS_MAX:.0f} s"


@contextlib.contextmanager
def _device_errors() -> Iterator[None]:
    """Turn a sticky device error into a SnapshotError.

    After an uncorrectable memory error or an illegal access nothing can be read from a device.
    """
    import torch

    try:
        yield
    except getattr(torch, "AcceleratorError", RuntimeError) as error:  # added after torch 2.6
        reason = " ".join(str(error).split())[:200]
        raise SnapshotError(f"the device cannot be read: {reason}") from None

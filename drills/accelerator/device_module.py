"""What `torch.get_device_module` returns for the device: the counterpart of `torch.cuda`."""

import contextlib
import uuid
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from drills.accelerator.generators import GENERATORS
from drills.accelerator.pinned import PINNED, PinnedMemory
from drills.accelerator.runtime import DEVICE_COUNT, RUNTIME
from drills.accelerator.streams import Event, Stream, current_stream, device_index, set_stream

__all__ = ["Event", "Stream", "current_stream", "set_stream"]


def is_available() -> bool:
    return True


def is_initialized() -> bool:
    return bool(RUNTIME.contexts)


def _is_in_bad_fork() -> bool:
    """Answer `torch.manual_seed`, which seeds only modules that have this function."""
    return False


def device_count() -> int:
    return DEVICE_COUNT


class DeviceProperties(NamedTuple):
    """As torch's for CUDA, whose UUID lacks NVML's prefix `GPU-`."""

    name: str
    uuid: uuid.UUID


def get_device_properties(device: Any = None) -> DeviceProperties:
    """Describe a device without opening a context on it (`cudaGetDeviceProperties`)."""
    return DeviceProperties("simulated accelerator", uuid.UUID(int=device_index(device) + 1))


def current_device() -> int:
    return RUNTIME.thread.device


def set_device(device: Any) -> None:
    RUNTIME.set_device(device_index(device))


@contextlib.contextmanager
def device(device: Any) -> Iterator[None]:
    """Change the current device for a while; the return opens no context, as in `torch.cuda`."""
    before = RUNTIME.set_device(device_index(device))
    try:
        yield
    finally:
        RUNTIME.set_device(before, opens_context=False)


def default_stream(device: Any = None) -> Stream:
    return Stream.of(RUNTIME.default_queues[device_index(device)])


def stream(stream: Stream | None) -> contextlib.AbstractContextManager[object]:
    """Return a context in which a stream is the current one."""
    return contextlib.nullcontext() if stream is None else Stream.of(stream.queue)


def is_current_stream_capturing() -> bool:
    return current_stream().is_capturing()


def synchronize(device: Any = None) -> None:
    """Wait for all streams of a device."""
    index = device_index(device)
    RUNTIME.contexts.add(index)
    queues = [queue for queue in RUNTIME.engine.queues if queue.device == index]
    RUNTIME.synchronize("synchronize", *(queue.end() for queue in queues))


def cudart() -> PinnedMemory:
    """Return the calls that pin existing memory, for which torch has no device-neutral form."""
    return PINNED


def manual_seed(seed: int) -> None:
    GENERATORS[current_device()].manual_seed(seed)


def manual_seed_all(seed: int) -> None:
    for generator in GENERATORS:
        generator.manual_seed(seed)


def get_rng_state(device: Any = None) -> Any:
    return GENERATORS[device_index(device)].get_state()


def set_rng_state(state: Any, device: Any = None) -> None:
    GENERATORS[device_index(device)].set_state(state)


def get_amp_supported_dtype() -> list[Any]:
    return [torch.float16, torch.bfloat16]

"""Random numbers of the device.

Each device has a generator of its own, whose state is on the host and advances when a kernel is
launched or a graph is launched, not when the kernel runs. Source: "Note [CUDA Graph-safe RNG
states]" in PyTorch's `ATen/cuda/CUDAGeneratorImpl.h`. The algorithm is that of the CPU, so equal
seeds give the numbers that the CPU gives.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final

import torch

from drills.accelerator.engine import QueueCommand
from drills.accelerator.runtime import DEVICE_COUNT

GENERATORS: Final = tuple(torch.Generator() for _ in range(DEVICE_COUNT))


def random_command(
    name: str, generator: Any, run: Callable[[Any], object], draw: Callable[[Any], object]
) -> QueueCommand:
    """Return the command of a kernel that takes a generator.

    Args:
        run: the kernel.
        draw: takes as many numbers from a generator as the kernel will.
    """
    states: deque[Any] = deque()

    def reserve() -> None:
        states.append(generator.get_state())
        draw(generator)

    return QueueCommand(
        name, lambda: run(torch.Generator().set_state(states.popleft())), on_launch=reserve
    )


def dropout(tensor: Any, p: float, train: bool) -> Any:
    """Implement dropout by the steps of the CPU; torch's fused form rounds differently."""
    if not 0 <= p <= 1:
        raise RuntimeError(f"dropout probability has to be between 0 and 1, but got {p}")
    if not train or p == 0 or not tensor.numel():
        return tensor
    if p == 1:
        return tensor * 0
    return tensor * torch.empty_like(tensor).bernoulli_(1 - p).div_(1 - p)

"""Small all-reduce helpers with which the ranks agree on values during a restore."""

from collections.abc import Sequence
from typing import Final

_REASON_BYTES: Final = 2048


def has_process_group(world: int) -> bool:
    """Return whether this rank can ask the others."""
    import torch.distributed as dist

    return bool(world > 1 and dist.is_available() and dist.is_initialized())


def on_all_ranks(condition: bool, world: int) -> bool:
    """Return whether a condition holds on every rank. Collective, if there is a process group."""
    return bool(all_reduce_min_max(condition, world)[0])


def first_reason(why: str, slot: int, world: int) -> str:
    """Return the text of the lowest slot that has one; empty: none has. Collective."""
    first, _ = all_reduce_min_max(slot if why else world, world)
    if first == world:
        return ""
    own = why.encode()[:_REASON_BYTES] if slot == first else b""
    text = bytes(all_reduce_max(own.ljust(_REASON_BYTES, b"\0"), world))
    return text.rstrip(b"\0").decode(errors="replace")


def all_reduce_min_max(value: int, world: int) -> tuple[int, int]:
    """Return the lowest and the highest of all ranks' values."""
    negated, largest = all_reduce_max([-value, value], world)
    return -negated, largest


def all_reduce_max(values: Sequence[int], world: int) -> list[int]:
    """Return the highest of all ranks' values at each index."""
    import torch
    import torch.distributed as dist

    if not has_process_group(world):
        return list(values)
    device = collective_device()
    negated = torch.tensor([-value for value in values], dtype=torch.int64, device=device)
    dist.all_reduce(negated, op=dist.ReduceOp.MIN)
    return [-int(value) for value in negated]


def collective_device() -> str:
    """Return the kind of device on which the process group takes tensors; the CPU if it can."""
    import torch.distributed as dist

    # Pairs such as `cpu:gloo,cuda:nccl`, also where the script has named no backend.
    kinds = [pair.partition(":")[0] for pair in dist.get_backend_config().split(",")]
    return "cpu" if "cpu" in kinds else kinds[0]

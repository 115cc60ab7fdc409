"""Where a forward pass of Megatron waits for other ranks, or has work that its peers have not.

Megatron and Transformer Engine bind the functions of `torch.distributed` when they are imported, so
their collectives are observed in the methods of the process group. A layer of experts is left out
as a whole: its load is the router's choice, and some of its dispatchers bypass the process group.
"""

import sys
from collections.abc import Iterable
from typing import Any, Final

from outrider.sdk.log import info
from outrider.sdk.torch_patches import Patch

#: NCCL queues a blocking collective in the caller's stream, so no `Work.wait` need follow these.
_COLLECTIVES: Final = tuple(
    patch for patch in Patch if patch.value.path.startswith("ProcessGroup.")
)
#: Settings with which a pass waits where that cannot be seen, and their values without such waits.
_UNSEEN_WAITS: Final = {
    "tp_comm_overlap": False,
    "symmetric_ar_type": None,
    "context_parallel_size": 1,
    "dynamic_context_parallel": False,
    "gtp_weight_remat_size": 1,
    "cuda_graph_impl": "none",
    "enable_cuda_graph": False,
}


def can_be_timed(models: Iterable[Any]) -> bool:
    """Return whether these are models of Megatron, and all their waits can be observed."""
    configs = [model.config for model in models if _is_megatron(model)]
    for config in configs:
        for name, plain in _UNSEEN_WAITS.items():
            if getattr(config, name, plain) != plain:
                info(f"compute time is not measured: with `{name}` it would include waits")
                return False
    return bool(configs)


def has_plain_replicas(chunk: Any) -> bool:
    """Return whether a wrapper is Megatron's DDP: its FSDP waits for parameters through events."""
    return any(kind.__name__ == "DistributedDataParallel" for kind in type(chunk).__mro__)


def untimed_calls() -> list[Patch]:
    """Return the functions whose time is not compute time. torch has renamed some collectives."""
    group = sys.modules["torch.distributed"].ProcessGroup
    known = (patch for patch in _COLLECTIVES if hasattr(group, patch.value.path.partition(".")[2]))
    return [Patch.MEGATRON_EXPERTS, Patch.WORK_WAIT, *known]


def _is_megatron(model: Any) -> bool:
    return any(kind.__name__ == "MegatronModule" for kind in type(model).__mro__)

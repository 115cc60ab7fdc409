"""The table of all PyTorch and trainer functions that Outrider patches, and their installer.

Most are private, so another version may lack one. Then a feature is lost, and the log says which.
A module that the script has not loaded is left alone. Hooks that PyTorch offers, and methods of the
objects that a script attaches, are not listed.
"""

import enum
import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from outrider.sdk.log import warn_once

Function = Callable[..., Any]


class PatchTarget(NamedTuple):
    """A function to replace.

    Attributes:
        path: `Class.method`, or a function of the module.
        needed_for: what is lost without it.
    """

    module: str
    path: str
    needed_for: str


_LOADER: Final = ("torch.utils.data.dataloader", "_BaseDataLoaderIter.__next__")
_STATEFUL: Final = "torchdata.stateful_dataloader.stateful_dataloader"
_DDP: Final = "torch.nn.parallel.distributed"
_FSDP_GROUP: Final = "torch.distributed.fsdp._fully_shard._fsdp_param_group"
_FSDP_STATE: Final = "torch.distributed.fsdp._fully_shard._fsdp_state"
_STAGE: Final = "torch.distributed.pipelining.stage"
_SCHEDULES: Final = "torch.distributed.pipelining.schedules"
_PLACEMENTS: Final = "torch.distributed.tensor.placement_types"
_C10D: Final = "torch.distributed"
_CONNECTOR: Final = "trainer.connectors.logger_connector"

_WORK: Final = "finding slow ranks and hung kernels"
_CAPTURES: Final = "staying out of the capture of a graph"
_PASSES: Final = "resuming within an epoch"
_LOSS: Final = "the loss of a script without `attach`"
_CHECK: Final = "`outrider check-resume`"


@enum.unique
class Patch(enum.Enum):
    """The table of all patches."""

    _value_: PatchTarget

    LOADER_TIME = PatchTarget(*_LOADER, "measuring the wait for data")
    LOADER_STEPS = PatchTarget(*_LOADER, "the steps of a script without `attach`")
    LOADER_ITER = PatchTarget(_LOADER[0], "DataLoader.__iter__", _PASSES)
    LOADER_COUNT = PatchTarget(_LOADER[0], "DataLoader.__iter__", "skipping finished batches")
    LOADER_WORKERS = PatchTarget(
        _LOADER[0], "_BaseDataLoaderIter.__init__", "the random numbers of a loader's workers"
    )
    LOADER_CHECK = PatchTarget(*_LOADER, _CHECK)
    BACKWARD_CHECK = PatchTarget("torch.autograd", "backward", _CHECK)
    SAVE_CHECK = PatchTarget("torch.serialization", "_open_zipfile_writer", _CHECK)
    SAFETENSORS_CHECK = PatchTarget("safetensors", "serialize_file", _CHECK)
    SAVE = PatchTarget(
        "torch.serialization", "_open_zipfile_writer", "protecting a script's checkpoints"
    )
    SAFETENSORS = PatchTarget("safetensors", "serialize_file", "protecting a script's checkpoints")
    SAFETENSORS_TORCH = SAFETENSORS._replace(module="safetensors.torch")
    NEW_OPTIMIZER = PatchTarget(
        "torch.optim.optimizer", "Optimizer.__init__", "telling set-up from the first step"
    )
    STATEFUL_ITER = PatchTarget(_STATEFUL, "StatefulDataLoader.__iter__", _PASSES)
    STATEFUL_NEXT = PatchTarget(_STATEFUL, "_StatefulBaseDataLoaderIter.__next__", _PASSES)

    CUDA_CAPTURE_BEGIN = PatchTarget("torch.cuda", "CUDAGraph.capture_begin", _CAPTURES)
    CUDA_CAPTURE_END = PatchTarget("torch.cuda", "CUDAGraph.capture_end", _CAPTURES)
    XPU_CAPTURE_BEGIN = PatchTarget("torch.xpu", "XPUGraph.capture_begin", _CAPTURES)
    XPU_CAPTURE_END = PatchTarget("torch.xpu", "XPUGraph.capture_end", _CAPTURES)
    CAPTURE_BEGIN = PatchTarget("torch.accelerator", "Graph.capture_begin", _CAPTURES)
    CAPTURE_END = PatchTarget("torch.accelerator", "Graph.capture_end", _CAPTURES)

    DDP_PRE_FORWARD = PatchTarget(_DDP, "DistributedDataParallel._pre_forward", _WORK)
    DDP_POST_FORWARD = PatchTarget(_DDP, "DistributedDataParallel._post_forward", _WORK)
    FSDP_PRE_FORWARD = PatchTarget(_FSDP_GROUP, "FSDPParamGroup.pre_forward", _WORK)
    FSDP_POST_FORWARD = PatchTarget(_FSDP_GROUP, "FSDPParamGroup.post_forward", _WORK)
    FSDP_PRE_BACKWARD = PatchTarget(_FSDP_GROUP, "FSDPParamGroup.pre_backward", _WORK)
    FSDP_POST_BACKWARD = PatchTarget(_FSDP_GROUP, "FSDPParamGroup.post_backward", _WORK)
    FSDP_ROOT_BEGIN = PatchTarget(_FSDP_STATE, "FSDPState._root_pre_forward", _WORK)
    FSDP_ROOT_END = PatchTarget(_FSDP_STATE, "FSDPState._register_pre_backward_hook", _WORK)
    STAGE_FORWARD = PatchTarget(_STAGE, "_PipelineStageBase.forward_maybe_with_nosync", _WORK)
    STAGE_BACKWARD = PatchTarget(_STAGE, "_PipelineStageBase.backward_maybe_with_nosync", _WORK)
    STAGE_REDUCE = PatchTarget(_STAGE, "_PipelineStageBase.perform_reduce_grad", _WORK)
    STAGE_WAIT = PatchTarget(_SCHEDULES, "_wait_batch_p2p", _WORK)
    SINGLE_SCHEDULE = PatchTarget(_SCHEDULES, "PipelineScheduleSingle.step", _WORK)
    MULTI_SCHEDULE = PatchTarget(_SCHEDULES, "PipelineScheduleMulti.step", _WORK)
    DTENSOR_REDUCE = PatchTarget(_PLACEMENTS, "Partial._reduce_value", _WORK)
    DTENSOR_REDUCE_SCATTER = PatchTarget(_PLACEMENTS, "Shard._reduce_shard_tensor", _WORK)
    DTENSOR_GATHER = PatchTarget(_PLACEMENTS, "Shard._to_replicate_tensor", _WORK)
    DTENSOR_ALL_TO_ALL = PatchTarget(_PLACEMENTS, "Shard._to_new_shard_dim", _WORK)
    ALL_TO_ALL = PatchTarget(_C10D, "all_to_all", _WORK)
    ALL_TO_ALL_SINGLE = PatchTarget(_C10D, "all_to_all_single", _WORK)

    # These are installed only in jobs of Megatron (`outrider.sdk.watch.megatron_waits`).
    MEGATRON_FORWARD = PatchTarget(
        "megatron.core.distributed.data_parallel_base", "_BaseDataParallel.forward", _WORK
    )
    MEGATRON_EXPERTS = PatchTarget(
        "megatron.core.transformer.moe.moe_layer", "MoELayer.forward", _WORK
    )
    WORK_WAIT = PatchTarget(_C10D, "Work.wait", _WORK)
    GROUP_BROADCAST = PatchTarget(_C10D, "ProcessGroup.broadcast", _WORK)
    GROUP_REDUCE = PatchTarget(_C10D, "ProcessGroup.allreduce", _WORK)
    GROUP_GATHER = PatchTarget(_C10D, "ProcessGroup.allgather", _WORK)
    GROUP_GATHER_BASE = PatchTarget(_C10D, "ProcessGroup._allgather_base", _WORK)
    GROUP_GATHER_SINGLE = PatchTarget(_C10D, "ProcessGroup.all_gather_single", _WORK)
    GROUP_SCATTER = PatchTarget(_C10D, "ProcessGroup.reduce_scatter", _WORK)
    GROUP_SCATTER_BASE = PatchTarget(_C10D, "ProcessGroup._reduce_scatter_base", _WORK)
    GROUP_SCATTER_SINGLE = PatchTarget(_C10D, "ProcessGroup.reduce_scatter_single", _WORK)
    GROUP_GATHER_MANY = PatchTarget(_C10D, "ProcessGroup.allgather_into_tensor_coalesced", _WORK)
    GROUP_GATHER_SINGLE_MANY = PatchTarget(_C10D, "ProcessGroup.all_gather_single_coalesced", _WORK)
    GROUP_BATCH_END = PatchTarget(_C10D, "ProcessGroup._end_coalescing", _WORK)

    TRANSFORMERS_LOG = PatchTarget("transformers.trainer", "Trainer.log", _LOSS)
    LIGHTNING_LOG = PatchTarget(
        f"lightning.pytorch.{_CONNECTOR}", "_LoggerConnector.log_metrics", _LOSS
    )
    PYTORCH_LIGHTNING_LOG = PatchTarget(
        f"pytorch_lightning.{_CONNECTOR}", "_LoggerConnector.log_metrics", _LOSS
    )


_installed: set[Patch] = set()


def install(patch: Patch, wrap: Callable[[Function], Function], *, again: bool = False) -> bool:
    """Replace a function for the life of the process; return whether it is replaced.

    Args:
        wrap: gets the function, and returns its replacement.
        again: wrap it also if this patch was installed before, for another observer.
    """
    if patch in _installed and not again:
        return True
    target = patch.value
    if (module := sys.modules.get(target.module)) is None:
        return False
    class_name, _, name = target.path.rpartition(".")
    owner = getattr(module, class_name, None) if class_name else module
    plain = inspect.getattr_static(owner, name, None)
    # A function would not replace a static method or a class method.
    if not callable(plain) or isinstance(plain, staticmethod | classmethod):
        warn_once(
            f"patch {patch.name}",
            f"this version of {target.module} has no function {target.path}, which is needed "
            f"for {target.needed_for}; training continues",
        )
        return False
    setattr(owner, name, functools.wraps(plain)(wrap(plain)))
    _installed.add(patch)
    return True


def call_after(patch: Patch, hook: Callable[..., object]) -> None:
    """Have `hook` called with the positional arguments of each call that has returned."""

    def wrap(plain: Function) -> Function:
        def hooked(*arguments: Any, **named: Any) -> Any:
            result = plain(*arguments, **named)
            hook(*arguments)
            return result

        return hooked

    install(patch, wrap, again=True)

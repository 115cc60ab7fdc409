"""Run Megatron's `pretrain()` without a GPU. Its loop, loaders and checkpoints are its own."""

import functools
import sys
import warnings
from collections import defaultdict
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch
import torch._dynamo
import torch.distributed as dist

#: They import Triton, which takes a gigabyte, and are not called.
_KERNELS = (
    "transformer.moe.ops.paged_stash",
    "transformer.moe.ops.virtual_expert_triton",
    "ssm.ops.common.causal_conv1d_varlen",
    "ssm.ops.mamba2.batch_invariant_decode",
    "inference.sampling.request_seed_noise",
)
sys.modules.update({f"megatron.core.{name}": MagicMock() for name in _KERNELS})
with warnings.catch_warnings(action="ignore"):  # about each missing library for GPUs
    from megatron.core.ops.norm.torch_norm import WrappedTorchNorm
    from megatron.core.optimizer import DistributedOptimizer
    from megatron.core.transformer.moe import moe_utils
    from megatron.training import argument_utils, initialize, training
    from support.jobs import megatron_on_cpu


def _has_gpu():
    """Return 1 to Megatron's start-up, which insists on a GPU, and 0 to torch and Outrider."""
    return int(sys._getframe(1).f_globals["__name__"] == initialize.__name__)


def _layer_norm(_, config, hidden_size, eps=1e-5, **__):
    """Return torch's layer for sequence parallelism, which Megatron leaves to Apex's."""
    layer = torch.nn.LayerNorm(hidden_size, eps)
    for parameter in layer.parameters():
        parameter.sequence_parallel = config.sequence_parallel
    return layer


def _state_dict(optimizer, plain=DistributedOptimizer.state_dict):
    """Give torch's AdamW the state that Megatron expects of it before a checkpoint is loaded."""
    inner = optimizer.optimizer
    for master in (master for group in inner.param_groups for master in group["params"]):
        if not inner.state[master]:
            moments = {name: torch.zeros_like(master) for name in ("exp_avg", "exp_avg_sq")}
            inner.state[master] = {"step": torch.zeros(()), **moments}
    return plain(optimizer)


def _load_state_dict(optimizer, saved, plain=DistributedOptimizer.load_state_dict):
    """Give each parameter its own count of steps: AdamW would add to a shared one for each."""
    plain(optimizer, saved)
    for state in optimizer.optimizer.state.values():
        state["step"] = state["step"].clone()


def prepare(print):
    """Redirect the calls, in a rank."""
    megatron_on_cpu.prepare(print)
    dist.init_process_group("gloo")
    torch.use_deterministic_algorithms(True)  # fills `torch.empty`, the padding in checkpoints
    cuda = torch.cuda
    cuda.is_available = _has_gpu
    cuda.device_count = functools.partial(_has_gpu)  # another object, for dynamo's rules
    cuda.get_device_properties = lambda *_: SimpleNamespace(major=9, total_memory=1 << 30)
    cuda.memory_stats = lambda *_, **__: defaultdict(int)
    cuda.memory.memory_stats = cuda.memory_stats
    exchange = dist.all_to_all_single
    dist.all_to_all_single = lambda *tensors, **named: exchange(
        *tensors,
        **{key: x.tolist() if torch.is_tensor(x) else x for key, x in named.items()},
    )
    cuda.set_rng_state = lambda state, *_: torch.set_rng_state(state)
    training.warmup_training_kernels = lambda *_, **__: None
    initialize._compile_dependencies = initialize._warmup_jit_function = lambda *_, **__: None
    DistributedOptimizer.state_dict = _state_dict
    DistributedOptimizer.load_state_dict = _load_state_dict
    WrappedTorchNorm.__new__ = _layer_norm
    # For the texts of `--help`, each rank would parse the sources of all configurations.
    argument_utils.ArgumentGroupFactory._get_field_docstrings = lambda *_: {}
    moe_utils.te_general_gemm = None

"""Run Megatron core without a GPU: its calls of `torch.cuda` go to the CPU, and NCCL's to gloo.

Layers, schedules, optimizers and the tracker of random generators are Megatron's own.
"""

import functools
import logging
from unittest.mock import MagicMock

import megatron.core.models.gpt.gpt_layer_specs
import megatron.core.optimizer
import megatron.core.tensor_parallel.random
import torch
import torch.distributed as dist


def _on_cpu(make):
    @functools.wraps(make)
    def made(*args, **kwargs):
        if "cuda" in str(kwargs.get("device")):
            kwargs["device"] = "cpu"
        return make(*args, **kwargs)

    return made


def prepare(print):
    """Redirect the calls, in a rank."""
    torch.compiler.set_stance("force_eager")
    for name in ("tensor", "zeros", "ones", "empty", "full", "arange"):
        setattr(torch, name, _on_cpu(getattr(torch, name)))
    cuda = torch.cuda
    cuda.current_device = lambda: "cpu"
    # dynamo has a rule for each of these, and refuses one object under two rules.
    for name in ("set_device", "synchronize"):
        setattr(cuda, name, lambda *_: None)
    stream = MagicMock()
    for name in ("Stream", "current_stream", "default_stream", "stream"):
        setattr(cuda, name, MagicMock(return_value=stream))
    cuda.manual_seed = torch.default_generator.manual_seed
    cuda.get_rng_state = cuda.random.get_rng_state = lambda *_, **__: torch.get_rng_state()
    cuda.is_current_stream_capturing = lambda: False
    cuda.FloatTensor = torch.FloatTensor
    generators = megatron.core.tensor_parallel.random
    generators._set_cuda_rng_state = lambda state, **_: torch.set_rng_state(state)
    logging.getLogger(generators.__name__).setLevel(logging.ERROR)
    torch.Tensor.cuda = torch.nn.Module.cuda = lambda self, *_, **__: self
    plain_type = torch.Tensor.type
    torch.Tensor.type = lambda self, *to: (
        plain_type(self, *to) if to else plain_type(self).replace("torch.", "torch.cuda.")
    )
    join = dist.init_process_group
    dist.init_process_group = lambda _: join("gloo")


def held_tensors(chunks, _):
    """Yield (name in an export, offset, values) of the weights that this rank computes with."""
    for entry in chunks[0].module.sharded_state_dict().values():
        for piece in entry.build() if hasattr(entry, "build") else [entry]:
            if torch.is_tensor(piece.data):
                yield (
                    f"model.{piece.key}",
                    piece.global_offset,
                    piece.data[(None,) * piece.prepend_axis_num],
                )

"""Run torchtitan's Trainer without a GPU: a tiny Llama, its own text loader, plain attention."""

import sys
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import MagicMock

import datasets
import torch
import torch._dynamo
import torch._inductor.compile_fx
import typeguard  # noqa: F401 - the parser of its options imports it
from torch.distributed.fsdp import FSDPModule
from torchtitan.tools import utils

utils.device_type = "cpu"
utils.get_local_device = lambda: torch.device("cpu")
utils.device_module = MagicMock(
    get_device_name=lambda _: "cpu",
    get_device_properties=lambda _: SimpleNamespace(total_memory=1 << 30),
    current_device=lambda: 0,
    memory_stats=lambda _: {},
)
_KERNELS = ("triton", "triton.language")  # imported for models with experts, and not called
sys.modules.update(dict.fromkeys(_KERNELS, MagicMock()))
try:
    from torchtitan.components.loss import CrossEntropyLoss
    from torchtitan.components.metrics import MetricsProcessor
    from torchtitan.components.tokenizer import BaseTokenizer
    from torchtitan.hf_datasets import DatasetConfig, text_datasets
    from torchtitan.models import llama3
    from torchtitan.models.common.attention import ScaledDotProductAttention
    from torchtitan.models.llama3.config_registry import llama3_debugmodel
    from torchtitan.trainer import Trainer
finally:
    for _name in _KERNELS:
        del sys.modules[_name]

WIDTH = 32


class Bytes(BaseTokenizer):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    def __init__(self, config, **_):
        super().__init__()
        self.eos_id = 0

    def encode(self, text, **_):
        return [*text.encode(), 0]

    def decode(self, tokens, **_):
        return bytes(tokens).decode()

    def get_vocab_size(self):
        return 128


def tiny():
    """Return the configuration: `--module support.jobs.torchtitan_on_cpu --config tiny`."""
    config = llama3_debugmodel()
    model = config.model_spec.model
    model.dim = model.tok_embeddings.embedding_dim = WIDTH
    model.norm.normalized_shape = model.lm_head.in_features = WIDTH
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = 128
    rope = llama3.ComplexRoPE.Config(dim=WIDTH // 4, max_seq_len=64)
    model.layers = llama3._build_llama3_layers(
        fuse_qkv=True,
        n_layers=1,
        dim=WIDTH,
        n_heads=4,
        hidden_dim=64,
        rope=rope,
        attn_backend="flex",
    )
    for layer in model.layers:
        layer.attention.inner_attention = ScaledDotProductAttention.Config()
    config.loss = CrossEntropyLoss.Config(global_vocab_size=128)
    config.tokenizer = Bytes.Config()
    config.dataloader.dataset = "squares"
    config.training.seq_len = 16
    config.training.local_batch_size = 2
    config.training.disable_cuda_graphs = True
    config.parallelism.spmd_backend = "partial_dtensor"
    config.activation_checkpoint = None
    config.debug.seed = 1
    return config


def prepare(print):
    """Provide the text, and print each step's loss with all its digits."""
    lines = {"text": [f"{number} squared is {number**2}" for number in range(2000)]}
    text_datasets.DATASETS["squares"] = DatasetConfig(
        path="",
        loader=lambda _: datasets.Dataset.from_dict(lines),
        sample_processor=lambda sample: sample["text"],
    )
    divide = FSDPModule.set_gradient_divide_factor

    def divide_after_sum(module, factor):  # gloo cannot scale while it adds
        divide(module, factor)
        module.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = divide_after_sum
    torch.distributed.set_timeout = torch.distributed.distributed_c10d._set_pg_timeout  # renamed
    logged = []
    MetricsProcessor.log = lambda _, step, *figures, extra_metrics: logged.append(
        f"step {step - 1} {figures} {extra_metrics}"
    )
    goes_on = Trainer.should_continue_training

    def between_steps(trainer):
        while logged:
            print(logged.pop())
        return goes_on(trainer)

    Trainer.should_continue_training = between_steps

"""Run torchtitan's Trainer without a GPU: a tiny Llama, plain attention, and a loader of ours.

torchtitan's own loader needs grain, which has no build for Python 3.15.
"""

import importlib.machinery
import sys
from dataclasses import dataclass, make_dataclass
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch
import torch._dynamo
import torch._inductor.compile_fx
from torch.distributed.fsdp import FSDPModule
from torchtitan.tools import utils


class _Absent:
    """Import stand-ins for packages that torchtitan imports and this training never calls."""

    def find_spec(self, name, *_):
        is_absent = name.partition(".")[0] in ("grain", "attn_gym", "renderers")
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if is_absent else None

    def create_module(self, _):
        return None

    def exec_module(self, module):
        def stand_in(name):
            if name.startswith("__"):
                raise AttributeError(name)
            generic = {"__class_getitem__": classmethod(lambda kind, _: kind)}
            return make_dataclass(name, [], namespace=generic) if name[0].isupper() else MagicMock()

        module.__getattr__ = stand_in


utils.device_type = "cpu"
utils.get_local_device = lambda: torch.device("cpu")
utils.device_module = MagicMock(
    get_device_name=lambda _: "cpu",
    get_device_properties=lambda _: SimpleNamespace(total_memory=1 << 30),
    current_device=lambda: 0,
    memory_stats=lambda _: {},
)
sys.meta_path.insert(0, _Absent())

# ruff: noqa: E402 - these need the stand-ins above
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.optim.ema import EMA
from torchtitan.components.optim.optimizer import AdamW, OptimizersContainer
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.config import ConfigLoader
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import FlexInnerAttention
from torchtitan.models.llama3 import flavors
from torchtitan.observability.metrics import MetricsProcessor
from torchtitan.trainer import Trainer

WIDTH = 32
LENGTH = 16
#: torchtitan's options, and ours for what only a recipe can set.
PARSER = ConfigLoader._parser()
PARSER.add_argument("--steps", type=int)
PARSER.add_argument("--replicas", type=int, default=1)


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


class Squares(BaseDataLoader):
    """Its position has a key for each rank, as that of torchtitan's loader does."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_world_size, dp_rank, tokenizer, **_):
        self._key = f"dp_rank_{dp_rank}"
        self._number = dp_rank
        self._stride = dp_world_size
        self._tokenizer = tokenizer

    def __iter__(self):
        while True:
            self._number += self._stride
            text = f"{self._number} squared is {self._number**2}, of course"
            tokens = torch.tensor(self._tokenizer.encode(text)[: LENGTH + 1])
            yield TokenizedTrainingMicrobatch(
                input=tokens[:-1],
                labels=tokens[1:],
                positions=torch.arange(LENGTH),
                padding_mask=torch.zeros(LENGTH, dtype=torch.bool),
                loss_token_counts=torch.tensor(LENGTH),
                routing_token_counts=torch.tensor([LENGTH]),
            )

    def state_dict(self):
        return {"version": 1, "dp_world_size": self._stride, self._key: {"number": self._number}}

    def load_state_dict(self, saved):
        self._number = saved[self._key]["number"]


def tiny():
    """Return the configuration: `--module support.jobs.torchtitan_on_cpu --config tiny`."""
    arguments = PARSER.parse_args()
    parallelism = ParallelismConfig(data_parallel_replicate_degree=arguments.replicas)
    model = flavors.build_model_config("debugmodel", parallelism=parallelism, seq_len=LENGTH)
    model.dim = model.tok_embeddings.embedding_dim = WIDTH
    model.norm.normalized_shape = model.lm_head.in_features = WIDTH
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = 128
    model.layers = flavors._build_llama3_layers(
        n_layers=1,
        dim=WIDTH,
        n_heads=4,
        hidden_dim=64,
        rope=flavors.ComplexRoPE.Config(dim=WIDTH // 4, max_context_length=LENGTH),
        attn_backend="flex",
        enable_sp=parallelism.enable_sequence_parallel,
    )
    config = Trainer.Config(
        model=model,
        parallelism=parallelism,
        loss=CrossEntropyLoss.Config(global_vocab_size=128),
        tokenizer=Bytes.Config(),
        dataloader=Squares.Config(),
        metrics=MetricsProcessor.Config(log_freq=1),
        activation_remat=None,
    )
    config.optim.optimizer = OptimizersContainer.Config(
        optimizers=[AdamW.Config(pattern=".*", lr=8e-4)]
    )
    config.optim.lr_scheduler.warmup_steps = 2
    config.optim.ema = EMA.Config(decays=[0.5])
    config.training.steps = arguments.steps
    config.training.num_tokens_per_microbatch_per_dp_rank = LENGTH
    config.training.disable_accelerator_graphs = True
    config.debug.seed = 1
    return config


def _attention(self, q_THK, k_THK, v_THV, *, scale=None, enable_gqa=False, **__):
    """Stand in for flex attention, which has no backward pass on a CPU."""
    return torch.nn.functional.scaled_dot_product_attention(
        *(tensor.transpose(0, 1) for tensor in (q_THK, k_THK, v_THV)),
        is_causal=True,
        scale=scale,
        enable_gqa=enable_gqa,
    ).transpose(0, 1)


def prepare(print):
    """Print each step's loss and the sum of the averaged weights, with all their digits."""
    torch.compiler.set_stance("force_eager")
    ConfigLoader._parser = lambda _: PARSER
    FlexInnerAttention.forward = _attention
    FlexInnerAttention.Config.build_attention_metadata = lambda *_, **__: None
    divide = FSDPModule.set_gradient_divide_factor

    def divide_after_sum(module, factor):  # gloo cannot scale while it adds
        divide(module, factor)
        module.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = divide_after_sum
    logged = []
    log = MetricsProcessor.log_async
    goes_on = Trainer.should_continue_training

    def keep(processor, step, *figures, extra_metrics, **more):
        numbers = [float(figure) for figure in (*figures, *extra_metrics.values())]
        logged.append(f"step {step - 1} {numbers}")
        log(processor, step, *figures, extra_metrics=extra_metrics, **more)

    def between_steps(trainer):
        while logged:
            averages = trainer.engine.optim.ema.state_dict().values()
            total = sum(part.to_local().sum().item() for part in averages if torch.is_tensor(part))
            print(f"{logged.pop()} {total}")
        return goes_on(trainer)

    MetricsProcessor.log_async = keep
    Trainer.should_continue_training = between_steps

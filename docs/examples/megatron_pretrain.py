"""Train a GPT with Megatron's `pretrain()`, on GPUs; it takes Megatron's own arguments.

outrider run --nproc-per-node 8 megatron_pretrain.py --num-layers 12 --num-experts 8 ..
"""

import torch
from megatron.core.enums import ModelType
from megatron.core.parallel_state import get_tensor_model_parallel_rank
from megatron.core.tensor_parallel import broadcast_data
from megatron.training import get_args, pretrain
from megatron.training.argument_utils import gpt_config_from_args, pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args
from megatron.training.global_vars import set_run_config

from outrider.integrations.megatron import attach_pretrain


class Counting(torch.utils.data.Dataset):
    """Sequences that count upwards."""

    def __init__(self, size, seed):
        self.size = size
        self.seed = seed

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        args = get_args()
        generator = torch.Generator().manual_seed(3 * index + self.seed)
        first = torch.randint(args.vocab_size, (1,), generator=generator)
        positions = torch.arange(args.seq_length)
        return {
            "tokens": (first + positions) % args.vocab_size,
            "labels": (first + positions + 1) % args.vocab_size,
            "position_ids": positions,
            "loss_mask": torch.ones(args.seq_length),
        }


def datasets(sizes, vp_stage=None):
    return [Counting(2 * size, seed) for seed, size in enumerate(sizes)]


def mean_loss(losses):
    loss = losses.float().mean()
    return loss, {"lm loss": loss.detach()}


def forward_step(batches, model):
    batch = next(batches) if get_tensor_model_parallel_rank() == 0 else None
    batch = broadcast_data(["tokens", "labels", "position_ids"], batch, torch.int64)
    return model(batch["tokens"], batch["position_ids"], None, labels=batch["labels"]), mean_loss


pretrain = attach_pretrain(pretrain, save_every_steps=500)

arguments = parse_and_validate_args()
config = pretrain_cfg_container_from_args(arguments, gpt_config_from_args(arguments))
set_run_config(config)
pretrain(config, datasets, ModelType.encoder_or_decoder, forward_step)

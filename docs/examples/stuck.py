"""A job for torchrun whose rank 1 blocks. It does not import Outrider."""

import time

import torch
import torch.distributed as dist


def upload_samples() -> None:
    time.sleep(120)


dist.init_process_group("gloo")
if dist.get_rank() == 1:
    upload_samples()
dist.all_reduce(torch.ones(1))
dist.destroy_process_group()

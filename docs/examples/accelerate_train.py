"""Train a small model with Accelerate; Outrider saves every step.

outrider run --nproc-per-node 4 accelerate_train.py
"""

import argparse

import torch
from accelerate import Accelerator, DistributedDataParallelKwargs
from torch import nn

from outrider.integrations.accelerate import attach

STEPS_PER_EPOCH = 4

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=100)
epochs = parser.parse_args().steps // STEPS_PER_EPOCH

accelerator = Accelerator(
    cpu=not torch.cuda.is_available(),
    gradient_accumulation_steps=2,
    # So that gradients are summed in the same order after a restart.
    kwargs_handlers=[DistributedDataParallelKwargs(find_unused_parameters=True)],
)
torch.manual_seed(1)
model = nn.Sequential(nn.Embedding(101, 32), nn.Dropout(0.1), nn.Linear(32, 101))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=200)
numbers = torch.randint(101, (STEPS_PER_EPOCH * 16 * accelerator.num_processes,))
loader = torch.utils.data.DataLoader(numbers, batch_size=8, shuffle=True)
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)

run = attach(accelerator, data=loader, save_every_steps=5)

for _ in range(loader.iteration, epochs):
    for batch in loader:
        with accelerator.accumulate(model):
            loss = nn.functional.cross_entropy(model(batch), (batch + 1) % 101)
            accelerator.backward(loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            print(f"step {run.finished} loss {loss.item()}")

"""DeepSpeed's pipeline engine: two stages, with ZeRO-1 over two replicas."""

import sys

import deepspeed
import torch
from torch import nn
from torchdata.stateful_dataloader import StatefulDataLoader

from outrider.integrations.deepspeed import attach

deepspeed.init_distributed("gloo")
torch.manual_seed(1)
layers = [nn.Linear(8, 8), nn.Dropout(0.1), nn.Linear(8, 8), nn.Tanh()]
model = deepspeed.PipelineModule(layers, num_stages=2, loss_fn=nn.MSELoss())
config = {
    "train_micro_batch_size_per_gpu": 2,
    "gradient_accumulation_steps": 2,
    "steps_per_print": 1000,
    "zero_optimization": {"stage": 1, "reduce_bucket_size": 100_000},
}
engine, *_ = deepspeed.initialize(
    model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config
)
rows = torch.rand(2, 400, 8)[engine.grid.get_data_parallel_id()]
loader = StatefulDataLoader([(row, row) for row in rows], batch_size=2)
attach(engine, data=loader, save_every_steps=5)
batches = iter(loader)
for step in range(engine.global_steps, int(sys.argv[-1])):
    print(f"step {step} loss {engine.train_batch(batches).item()}")

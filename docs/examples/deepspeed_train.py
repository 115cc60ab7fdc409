"""Train a small model with DeepSpeed ZeRO; Outrider saves every step.

outrider run --nproc-per-node 4 deepspeed_train.py --stage 3
"""

import argparse
import json

import deepspeed
import torch
from torch import nn
from torchdata.stateful_dataloader import StatefulDataLoader

from outrider.integrations.deepspeed import attach

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--stage", type=int, default=2)
parser.add_argument("--config", type=json.loads, default={"bf16": {"enabled": True}})
arguments = parser.parse_args()

torch.manual_seed(1)
model = nn.Sequential(
    nn.Embedding(101, 33).requires_grad_(False),
    nn.Linear(33, 65),
    nn.GELU(),
    nn.Dropout(0.1),
    nn.Linear(65, 101),
)
trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
matrices = [parameter for parameter in trained if parameter.dim() > 1]
vectors = [parameter for parameter in trained if parameter.dim() == 1]
optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}])
config = {
    "train_micro_batch_size_per_gpu": 8,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.01, "warmup_num_steps": 50}},
    "zero_optimization": {
        "stage": arguments.stage,
        "reduce_bucket_size": 100_000,
        "stage3_param_persistence_threshold": 1000,
    },
}
engine, *_ = deepspeed.initialize(
    model=model, optimizer=optimizer, config=config | arguments.config
)
numbers = torch.randint(101, (100_000,))[engine.global_rank :: engine.world_size]
loader = StatefulDataLoader(numbers, batch_size=8)

attach(engine, data=loader, save_every_steps=5)

batches = iter(loader)
for step in range(engine.global_steps, arguments.steps):
    for _ in range(engine.gradient_accumulation_steps()):
        batch = next(batches).to(engine.device)
        loss = nn.functional.cross_entropy(engine(batch).float(), (batch + 1) % 101)
        engine.backward(loss)
        engine.step()
    print(f"step {step} loss {loss.item()}")

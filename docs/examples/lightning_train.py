"""Train a small network with Lightning; Outrider saves every step.

outrider run --nproc-per-node 2 lightning_train.py
"""

import os
import sys

import lightning
import torch

from outrider.integrations.lightning import OutriderCallback


class Sines(torch.utils.data.Dataset):
    """Points of a sine."""

    def __len__(self) -> int:
        return 4096

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.tensor([index / 500])
        return x, x.sin()


class Network(lightning.LightningModule):
    """Two layers that learn a sine."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(1, 64), torch.nn.Tanh(), torch.nn.Dropout(0.1), torch.nn.Linear(64, 1)
        )

    def training_step(self, batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return torch.nn.functional.mse_loss(self.layers(x), y)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=1e-3)


lightning.seed_everything(1)
network = Network()
trainer = lightning.Trainer(
    max_epochs=2,
    strategy="ddp",
    devices=int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
    num_nodes=int(os.environ.get("GROUP_WORLD_SIZE", "1")),
    accelerator="auto",
    default_root_dir=sys.argv[1] if len(sys.argv) > 1 else "out",
    callbacks=[OutriderCallback(save_every_steps=20)],
)
trainer.fit(network, torch.utils.data.DataLoader(Sines(), batch_size=8, shuffle=True))
trainer.save_checkpoint(f"{trainer.default_root_dir}/model.ckpt")

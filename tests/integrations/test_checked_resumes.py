"""`outrider check-resume` on frameworks that have both checkpoints and the SDK's snapshots."""

import pytest
import torch
from support.forked_checks import forked_check

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.xdist_group("frameworks"),
    pytest.mark.filterwarnings("ignore"),
]
END = "at an epoch's end"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_lightning_with_a_checkpoint_path_is_held_to_that_checkpoint():
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from outrider.integrations.lightning import OutriderCallback

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)

        def training_step(self, batch, _):
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    def train(folder):
        torch.manual_seed(0)
        Trainer(
            default_root_dir=folder,
            max_epochs=4,
            callbacks=[
                ModelCheckpoint(folder, save_last=True),
                OutriderCallback(),
            ],
            logger=False,
            enable_progress_bar=False,
        ).fit(Model(), torch.utils.data.DataLoader(torch.rand(4, 2), 2), ckpt_path="last")

    report = forked_check(train, "--accept=random generators", "train", "{scratch}")
    assert report["outcome"] == "exact", report
    assert report["checkpoint"] == ["{scratch}/last.ckpt"]


def test_a_trainer_that_finds_no_valid_snapshot_is_still_held_to_the_snapshot(monkeypatch):
    from transformers import Trainer, TrainingArguments

    from outrider.integrations import transformers as integration

    class Model(torch.nn.Linear):
        def forward(self, rows):
            return {"loss": super().forward(rows).square().mean()}

    def train(folder):
        torch.manual_seed(0)
        arguments = TrainingArguments(folder, max_steps=4, use_cpu=True, report_to=[])
        trainer = Trainer(Model(2, 1), arguments, train_dataset=[{"rows": torch.ones(2)}] * 16)
        trainer.train(resume_from_checkpoint=integration.attach(trainer))

    monkeypatch.setattr(integration, "newest_valid_step", lambda *_: None)
    report = forked_check(train, "train", "{scratch}", place=END)
    assert report["difference"]["parts"] == ["step number"], report

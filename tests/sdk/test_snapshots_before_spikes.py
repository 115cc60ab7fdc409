"""Retention keeps the last snapshot before a spike of the loss until that has healed."""

import random

import torch

import outrider
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.snapshots.layout import step_folders


def train(root, attempt, last, loss, up_to=10**6):
    """Continue a job until step `last`; return the restored step and those of the snapshots."""
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    place = RankIdentity(job="j", root=root, attempt=attempt)
    plan = RunOptions(save_every_steps=16, keep=2)
    noise = random.Random(attempt)
    with outrider.attach(model=model, optimizer=optimizer, place=place, plan=plan) as run:
        restored = run.restore(up_to=up_to)
        while run.next_step <= last:
            with run.step() as step:
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                step.report(loss=loss(step.number) * noise.gauss(1, 0.02))
            run.writer.wait()
    return restored, sorted(step for step, _ in step_folders(root / "j"))


def test_the_snapshot_before_a_spike_outlasts_a_restart_and_goes_when_it_has_healed(tmp_path):
    def loss(step):
        return 3.0 if 46 <= step < 130 else 2.0

    assert train(tmp_path, 1, 96, loss) == (None, [31, 79, 95])
    assert train(tmp_path, 2, 128, loss) == (95, [31, 111, 127])
    assert train(tmp_path, 3, 128, loss, up_to=45)[0] == 31
    train(tmp_path, 4, 160, loss)
    # The rollback has abandoned the first two, and leaves them where they are.
    assert sorted(folder.name for _, folder in step_folders(tmp_path / "j")) == [
        "step-00000111",
        "step-00000127",
        "step-00000143.t1",
        "step-00000159.t1",
    ]


def test_noise_keeps_no_snapshot(tmp_path):
    assert train(tmp_path, 1, 160, lambda _: 2.0)[1] == [143, 159]

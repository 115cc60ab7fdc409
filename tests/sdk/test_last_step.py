"""Which ranks write the snapshot at the end of a run."""

import time
from types import SimpleNamespace

import pytest
import torch

import outrider
from outrider.sdk import redundancy
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.holders import Holders


@pytest.mark.parametrize(("first", "written"), [((0, 0), []), ((0, 1), [3])])
def test_the_comparison_of_the_newest_records_selects_the_writers(
    tmp_path, monkeypatch, first, written
):
    """Rank 1 equals rank 0 after step 1. The result for step 3 arrives while the run is closing."""
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = outrider.attach(
        model=model,
        optimizer=optimizer,
        place=RankIdentity(job="j", root=tmp_path, rank=1, slot=1, world=2),
        plan=RunOptions(saves_at_end=True, limits=Limits(patience_seconds=60, stall_seconds=3600)),
    )
    for _ in range(4):
        with run.step():
            model(torch.ones(2)).sum().backward()
            optimizer.step()
    receive = run._parts.redundancy._on_compared
    receive(Holders(step=1, first=(0, 0)))
    clock = SimpleNamespace(
        monotonic=time.monotonic, sleep=lambda _: receive(Holders(step=3, first=first))
    )
    monkeypatch.setattr(redundancy, "time", clock)
    requests = []
    monkeypatch.setattr(run.writer, "write_here", requests.append)
    run.close()
    assert [request.label.step for request in requests] == written

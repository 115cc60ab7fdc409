"""A node writes the small files of a run's last snapshot, unless its ranks end apart."""

import os

import pytest
import torch
import torch.distributed as dist
from sdk_fakes import until
from support.forked_attempts import start

import outrider
from outrider.base.system import node_peers
from outrider.sdk.settings import Limits, RunOptions
from outrider.snapshots import node_files

pytestmark = pytest.mark.real

WORLD = 3
LAST_STEP = 5
SMALL_FILES = ("step-*/slot-*.json", "ranks/step-*/slot-*", "replicas/slot-*.json")
#: Longer than a forked attempt may live, so a rank that waits for a limit fails the test.
FOREVER_SECONDS = 3600.0


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """No rank is taken for missing, however busy the machine is."""
    monkeypatch.setattr(node_files, "GATHER_SECONDS", FOREVER_SECONDS)
    monkeypatch.setattr(node_peers, "_PAUSES_SECONDS", (0.01,) * 10_000)


def attach(folder, number, *, differ, patience_seconds):
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", f"file://{folder}/store-{number}", rank=rank, world_size=WORLD)
    torch.manual_seed(number * 10 + (rank if differ else 0))
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(number * 100 + rank)
    limits = Limits(
        patience_seconds=patience_seconds,
        publish_seconds=FOREVER_SECONDS,
        stall_seconds=FOREVER_SECONDS,
    )
    plan = RunOptions(saves_at_end=True, limits=limits)
    wrapped = model if differ else torch.nn.parallel.DistributedDataParallel(model)
    run = outrider.attach(model=wrapped, optimizer=optimizer, plan=plan)
    run.restore()
    return run, wrapped, optimizer


def job(folder, number, train):
    sizes = {"WORLD_SIZE": str(WORLD), "LOCAL_WORLD_SIZE": str(WORLD)}

    def train_and_stay(record):
        train(record)
        (folder / f"done-{number}-{os.environ['RANK']}").touch()
        # An exit can fail a peer's last collective.
        until(lambda: len(list(folder.glob(f"done-{number}-*"))) == WORLD, 100)

    waits = [
        start(folder, train_and_stay, number, RANK=str(rank), LOCAL_RANK=str(rank), **sizes)
        for rank in range(WORLD)
    ]
    results = [wait() for wait in waits]
    assert not any(status for status, _, _ in results), results
    return [found for _, found, _ in results]


def save_and_restore(folder, *, differ, early=()):
    """End the ranks in `early` before the others begin to; check that each resumes as it ended."""

    def state(run, model):
        values = [part.tolist() for part in model.parameters()]
        return [run.finished, values, torch.rand(1).item()]

    def train(record):
        is_early = int(os.environ["RANK"]) in early
        node_files.END_GATHER_SECONDS = 0.01 if is_early else FOREVER_SECONDS
        patience_seconds = 1.0 if is_early else FOREVER_SECONDS
        run, model, optimizer = attach(folder, 1, differ=differ, patience_seconds=patience_seconds)
        for _ in range(LAST_STEP + 1):
            with run.step():
                model(torch.ones(2)).sum().backward()
                optimizer.step()
        until(lambda: run._parts.saving.holders.found.step == 3, 100)
        dist.barrier()
        if is_early:
            run.close()
            until(lambda: not run._parts.redundancy._replica_check.thread.is_alive(), 100)
        dist.barrier()
        run.close()
        record(state(run, model))

    def resume(record):
        run, model, _ = attach(folder, 2, differ=differ, patience_seconds=FOREVER_SECONDS)
        record(state(run, model))

    ended = job(folder, 1, train)
    counts = [
        len({path.stat().st_ino for path in (folder / "snapshots/job").glob(pattern)})
        for pattern in SMALL_FILES
    ]
    assert job(folder, 2, resume) == ended and ended[0][0][0] == LAST_STEP
    return counts


@pytest.mark.slow(quick=["shards"])
@pytest.mark.parametrize("differ", [True, False], ids=["shards", "replicas"])
def test_ranks_that_end_together_write_one_file_of_each_kind(tmp_path, differ):
    assert save_and_restore(tmp_path, differ=differ) == [1, 1, 1]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("early", [(0,), (2,), (1, 2)], ids=str)
@pytest.mark.parametrize("differ", [True, False], ids=["shards", "replicas"])
def test_late_ranks_wait_for_no_rank_that_has_ended(tmp_path, differ, early):
    _, states, records = save_and_restore(tmp_path, differ=differ, early=early)
    assert 2 <= states <= 1 + len(early) and 2 <= records <= 1 + len(early)

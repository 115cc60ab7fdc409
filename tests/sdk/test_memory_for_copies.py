"""Copies take at most half of the node's free memory, counted over all ranks."""

import multiprocessing
import os
from pathlib import Path

import pytest
import torch
from support.forked_attempts import attempt

import outrider
from outrider.sdk.save import launcher_area
from outrider.sdk.save.memory_claims import MemoryClaim, NoMemoryError
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.restore import newest_step

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("ignore:.*fork")]
MB = 1 << 20


@pytest.fixture(autouse=True)
def own_node(tmp_path, monkeypatch):
    monkeypatch.setenv("OUTRIDER_LOCAL_DIR", str(tmp_path))
    monkeypatch.setattr(launcher_area, "is_in_memory", lambda _: False)


def allocated_bytes():
    """Return the memory of this process's copy areas, as the kernel counts it."""
    sizes = {}
    for link in Path("/proc/self/fd").iterdir():
        if link.exists() and "outrider-copies" in os.readlink(link):
            sizes[link.stat().st_ino] = link.stat().st_blocks * 512
    return sum(sizes.values())


def test_eight_ranks_that_ask_at_once_share_one_budget():
    context = multiprocessing.get_context("fork")
    together = context.Barrier(8)
    granted = context.Value("i", 0)

    def rank():
        claim = MemoryClaim("job", lambda: 700 * MB)
        together.wait()
        try:
            claim.request(100 * MB)
            with granted.get_lock():
                granted.value += 1
        except NoMemoryError:
            pass
        together.wait()

    ranks = [context.Process(target=rank) for _ in range(8)]
    for process in ranks:
        process.start()
    for child in ranks:
        child.join()
    assert granted.value == 3
    MemoryClaim("job", lambda: 700 * MB).request(350 * MB)  # their claims have ended with them


def test_ranks_that_ask_in_turn_get_no_more():
    claims = []
    with pytest.raises(NoMemoryError, match="over half"):
        for _ in range(8):
            claim = MemoryClaim("job", lambda: (700 - 100 * len(claims)) * MB)
            claim.request(100 * MB)
            claim.settle(100 * MB)
            claims.append(claim)
    assert len(claims) == 3


def test_without_a_shared_record_every_local_rank_is_assumed_to_ask(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("OUTRIDER_LOCAL_DIR", str(tmp_path / "file"))
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    MemoryClaim("job", lambda: 1600 * MB).request(100 * MB)
    with pytest.raises(NoMemoryError):
        MemoryClaim("job", lambda: 1500 * MB).request(100 * MB)


def test_memory_that_runs_short_during_the_allocation_is_given_back(monkeypatch):
    before = allocated_bytes()
    answers = iter([100 * MB] * 3 + [0])
    monkeypatch.setattr(launcher_area, "_PIECE_BYTES", MB)
    monkeypatch.setattr(launcher_area, "free_bytes", lambda: next(answers))
    area = launcher_area.private_area("job", 8 * MB)
    with pytest.raises(NoMemoryError, match="meanwhile"):
        area.allocate(1)
    assert allocated_bytes() - before < MB


def training(free_mb, then=lambda run, step: None, **options):
    """Return a training of 8 MB on a node whose free memory falls by what the copies take."""

    def train(record):
        before = allocated_bytes()
        launcher_area.free_bytes = lambda: free_mb * MB - allocated_bytes() + before
        model = torch.nn.Linear(2048, 1024, bias=False)
        optimizer = torch.optim.SGD(model.parameters())
        run = outrider.attach(model=model, optimizer=optimizer, **options)
        restored = run.restore()
        for step in range(4):
            with run.step():
                model(torch.ones(2048)).sum().backward()
                optimizer.step()
            run.writer.wait()
            then(run, step)
        record([restored, (allocated_bytes() - before) // MB])
        run.close()

    return train


@pytest.mark.slow(quick=["25-1"])
@pytest.mark.parametrize(("free_mb", "copies"), [(10, 0), (25, 1), (50, 2)])
def test_copies_at_pauses_take_as_many_halves_as_fit(tmp_path, free_mb, copies):
    def pause(run, step):
        if copies:
            assert run.copier.copy("stall", seconds=120).step == step
        else:
            with pytest.raises(SnapshotError, match="over half"):
                run.copier.copy("stall", seconds=120)

    status, found, lines = attempt(tmp_path, training(free_mb, pause))
    assert (status, found) == (0, [[None, int(9.5 * copies)]]), lines


def test_snapshots_need_no_memory(tmp_path):
    status, found, lines = attempt(tmp_path, training(0, save_every_steps=3))
    assert (status, found) == (0, [[None, 0]]), lines
    assert any("copied to storage" in line for line in lines)
    assert newest_step(tmp_path / "snapshots", "job") == 3
    assert attempt(tmp_path, training(0))[1] == [[3, 0]]


def test_a_periodic_snapshot_takes_no_third_copy_that_does_not_fit(tmp_path):
    def train(record):
        allocate = launcher_area.RankArea.allocate

        def measured(area, halves):
            allocate(area, halves)
            record([(allocated_bytes() - before) // MB])

        before = allocated_bytes()
        launcher_area.RankArea.allocate = measured
        copies = launcher_area.memory_file("outrider-copies-0")
        os.environ[outrider.protocol.launcher_notes.COPIES_VARIABLE] = f"/proc/self/fd/{copies}"
        training(45, save_every_steps=2)(record)

    status, found, lines = attempt(tmp_path, train)
    assert (status, max(result[-1] for result in found)) == (0, 19), lines
    assert (tmp_path / "snapshots/job/step-00000001/MANIFEST.json").exists()

"""One `outrider run` at a time writes a job's folder, also within one allocation."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.launchers import Start, end

from outrider.launcher import snapshot_folder
from outrider.launcher.job_plan import JobPlan
from outrider.snapshots import writer_claim


@pytest.mark.real
@pytest.mark.slow
def test_the_second_launcher_in_one_allocation_starts_no_rank(start: Start, tmp_path: Path):
    script = "import time; print('trains', flush=True); time.sleep(600)"
    options = {"snapshots": tmp_path / "snapshots", "variables": {"SLURM_JOB_ID": "7"}}
    first = start(script, **options)
    assert first.stdout.readline() == "trains\n"
    limits = {"outrider.launcher.snapshot_folder:WRITER_SECONDS": 0}
    status, output, errors = end(start(script, limits=limits, **options))
    assert (status != 0, output, first.poll()) == (True, "", None), errors
    assert "another running job" in errors


@pytest.mark.parametrize(
    ("starts", "takes_over", "is_refused"),
    [((1, 1), False, True), ((1, 1), True, False), ((1, 9), False, False), ((9, 9), False, True)],
    ids=["trial", "new coordinator", "requeue", "trial after a requeue"],
)
def test_only_a_successor_takes_the_folder_from_a_live_launcher(
    tmp_path, monkeypatch, starts, takes_over, is_refused
):
    monkeypatch.setattr(snapshot_folder, "WRITER_SECONDS", 0)
    monkeypatch.setattr(writer_claim, "STORAGE_SECONDS", 300)
    monkeypatch.setattr(writer_claim.WriterClaim, "_is_alive", lambda *_: True)

    def folder_of(node, first_attempt):
        options = SimpleNamespace(
            snapshots=tmp_path, plan=JobPlan(job="j", first_attempt=first_attempt)
        )
        clock = SimpleNamespace(now=float)
        state = SimpleNamespace(options=options, node=node, clock=clock, log=print)
        return snapshot_folder.SnapshotFolder(state)

    async def both():
        first, second = map(folder_of, "ab", starts, strict=True)
        conflicts = [await first.claim("7"), await second.claim("7", takes_over=takes_over)]
        await second.release()
        await first.release()
        return conflicts

    assert list(map(bool, asyncio.run(both()))) == [False, is_refused]

"""A requested spare ends with the Slurm job that has asked for it."""

import os

import pytest

from outrider.launcher import parent_job
from outrider.launcher.parent_job import PARENT_VARIABLE, has_ended, parent_name


@pytest.fixture
def squeue(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(parent_job, "SCONTROL_SECONDS", 600.0)

    def install(script):
        (tmp_path / "squeue").write_text(f"#!/bin/sh\ncd {tmp_path}\n{script}\n")
        (tmp_path / "squeue").chmod(0o755)

    return install


@pytest.mark.parametrize(
    ("script", "is_over"),
    [
        ("echo RUNNING", False),
        ("echo SUSPENDED", False),
        ("echo Unable to contact slurm controller >&2; exit 1", False),
        ("echo CANCELLED", True),
        ("echo COMPLETING", True),
        ("echo slurm_load_jobs error: Invalid job id specified >&2; exit 1", True),
    ],
)
async def test_only_slurms_own_answer_ends_a_spare(squeue, script, is_over):
    squeue(script)
    assert await has_ended({PARENT_VARIABLE: "7;"}) is is_over
    assert not await has_ended({})


async def test_a_spare_keeps_asking(squeue, monkeypatch):
    monkeypatch.setattr(parent_job, "POLL_SECONDS", 0.0)
    squeue("if [ -e asked ]; then echo TIMEOUT; else touch asked; echo RUNNING; fi")
    ends = []
    await parent_job.follow({PARENT_VARIABLE: "7;"}, lambda: ends.append(1))
    assert ends == [1]


def test_the_request_of_a_spare_belongs_to_the_first_job():
    first = {"SLURM_JOB_ID": "7", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}
    assert parent_name({"SLURM_JOB_ID": "9", PARENT_VARIABLE: parent_name(first)}) == "7_2;"

"""A cancellation that follows a failure is its consequence; any other is a planned stop."""

import json

import pytest
from click.testing import CliRunner
from inspect_cases import steps

from detectors.inspect.command import inspect

STEP = "slurmstepd: error: *** STEP 7.0 ON n1 CANCELLED AT 2026-01-02T03:04:05 ***"
JOB = "slurmstepd: error: *** JOB 7 ON n1 CANCELLED AT 2026-01-02T03:04:05 ***"
TIME_LIMIT = JOB.replace(":05 ", ":05 DUE TO TIME LIMIT ")
ABORT = "MPI_ABORT was invoked on rank 0 in communicator MPI_COMM_WORLD"
TASK = "srun: error: n1: task 0: "


def faults(*lines: str) -> list[str]:
    text = steps(1, 20) + "\n".join(lines) + "\n"
    done = CliRunner().invoke(inspect, ["--json", "--all", "-"], input=text, standalone_mode=False)
    return [json.loads(line)["fault"] for line in done.stdout.splitlines()]


@pytest.mark.parametrize(
    "lines",
    [
        (ABORT, STEP, TASK + "Exited with exit code 6"),
        (ABORT, STEP),
        (ABORT, JOB),
        (STEP, TASK + "Exited with exit code 1"),
        (STEP, TASK + "Segmentation fault"),
        ("Fatal problem in the solver: the mesh is broken", TIME_LIMIT),
    ],
)
def test_cancellation_after_a_failure_is_not_planned(lines: tuple[str, ...]) -> None:
    found = faults(*lines)
    assert found and "job.planned_stop" not in found


@pytest.mark.parametrize(
    "lines",
    [
        (STEP,),
        (STEP, TASK + "Terminated"),
        (STEP, TASK + "Killed"),
        (STEP, JOB, TASK + "Exited with exit code 1"),
        (STEP, ABORT),
        ("run.sh: line 9: notify: command not found", TIME_LIMIT),
        ("=>> PBS: job killed: walltime 3620 exceeded limit 3600",),
        ("   JobState=TIMEOUT Reason=TimeLimit Dependency=(null)",),
    ],
)
def test_cancellation_of_a_running_job_is_planned(lines: tuple[str, ...]) -> None:
    assert faults(*lines) == ["job.planned_stop"]

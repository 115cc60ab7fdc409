"""Slurm's notice of a cancellation is a planned stop only if its reason says so."""

import json

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

STEPS = ("step 1 loss 2.0", "step 2 loss 1.9")
TERMINATED = "srun: error: n1: tasks 0-2,4-7: Terminated"


def notice(reason: str, what: str = "STEP 7.0") -> str:
    return f"slurmstepd: error: *** {what} ON n1 CANCELLED AT 2026-01-02T03:04:05 {reason} ***"


FAILED = notice("DUE TO TASK FAILURE")


def answer(*lines: str) -> tuple[str, int]:
    """Return the first entry or fault, and the exit status."""
    text = "\n".join((*STEPS, *lines, ""))
    arguments = ["--json", "--all", "-"]
    done = CliRunner().invoke(inspect, arguments, input=text, standalone_mode=False)
    first = json.loads(done.stdout.partition("\n")[0])
    return first.get("data", {}).get("message", first["fault"]), done.return_value


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("DUE TO TIME LIMIT", ("job.planned_stop", 0)),
        ("DUE TO PREEMPTION", ("job.planned_stop", 0)),
        ("DUE TO JOB REQUEUE", ("job.planned_stop", 0)),
        ("DUE to SIGNAL Terminated", ("job.planned_stop", 0)),
        ("DUE TO NODE FAILURE, SEE SLURMCTLD LOG FOR DETAILS", ("node.lost", 1)),
        ("DUE TO TASK FAILURE", ("slurm_task_failed", 1)),
        ("DUE TO POWER LOSS", ("slurm_reason_not_known", 1)),
    ],
)
@pytest.mark.parametrize("what", ["STEP 7.0", "JOB 7"])
def test_reason_decides(reason: str, what: str, expected: tuple[str, int]) -> None:
    assert answer(notice(reason, what), TERMINATED) == expected


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (("Received SIGTERM", FAILED, TERMINATED), "slurm_task_failed"),
        ((FAILED, "Received SIGTERM", TERMINATED), "slurm_task_failed"),
        ((FAILED, TERMINATED, notice("DUE TO JOB REQUEUE", "JOB 7")), "slurm_task_failed"),
        ((FAILED, "srun: error: n2: task 3: Segmentation fault", TERMINATED), "rank_crashed"),
        (("srun: error: n2: task 3: Killed", FAILED, TERMINATED), "rank_killed"),
        ((FAILED, "[rank3]: CUDA out of memory", TERMINATED), "cuda_out_of_memory"),
    ],
)
def test_failed_task_is_not_excused_by_other_lines(lines: tuple[str, ...], expected: str) -> None:
    assert answer(*lines) == (expected, 1)


def test_task_may_fail_after_an_order_to_stop() -> None:
    ordered = notice("DUE TO TIME LIMIT", "JOB 7")
    assert answer(ordered, FAILED, TERMINATED) == ("job.planned_stop", 0)

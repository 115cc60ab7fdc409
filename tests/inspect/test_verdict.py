"""Exit status 0 means healthy, `--verbose` gives reasons, and the work grows linearly."""

from datetime import datetime, timedelta

import pytest
from click.testing import CliRunner, Result

from detectors.inspect import joining
from detectors.inspect.command import inspect
from detectors.inspect.context import Context
from detectors.inspect.findings import finding
from outrider.signals import Subject

KERNEL = "[   12.400100] mlx5_core 0000:5e:00.0: firmware version: 28.39.1002\n"


def run(log: str, *options: str) -> Result:
    return CliRunner().invoke(inspect, [*options, "-"], input=log, standalone_mode=False)


def status(log: str) -> int:
    result = run(log)
    return 2 if result.exception else result.return_value


def steps(first: int, last: int) -> str:
    return "".join(f"step {n}/60 loss {3 - n / 50:.2f}\n" for n in range(first, last + 1))


def overflows(*scales: int) -> str:
    line = "OVERFLOW! Rank 0 Skipping step. Attempted loss scale: {}, reducing to {}\n"
    return "".join(line.format(scale, scale // 2) for scale in scales)


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        (steps(1, 20) + overflows(64, 32, 16, 8), 1),
        (overflows(65536, 32768, 16384, 8192, 4096) + steps(1, 3), 0),
        (steps(1, 20) + overflows(64, 32, 16, 8) + steps(21, 40), 0),
    ],
    ids=["collapse", "usual start", "recovered"],
)
def test_collapsing_loss_scale_is_not_healthy(log: str, expected: int) -> None:
    assert status(log) == expected


@pytest.mark.parametrize(
    ("slowdown", "total", "expected"), [(4, 900, 1), (1.4, 900, 0), (4, 80, 0)]
)
def test_large_slowdown_in_the_stamps_of_a_running_job_is_not_healthy(
    slowdown: float, total: int, expected: int
) -> None:
    moment = datetime(2026, 5, 11)
    log = ""
    for step in range(1, 81):
        moment += timedelta(seconds=10 * (slowdown if step > 50 else 1))
        log += f"{moment} INFO step {step}/{total} | loss {3 - step / 50:.2f}\n"
    assert status(log) == expected


@pytest.mark.parametrize(
    ("last_step", "lines", "expected"),
    [
        (60, "Cannot count the operations of Gate\nTotal: 7\n", 0),
        (30, "Cannot count the operations of Gate\nTotal: 7\n", 2),
        (60, "Cannot count the operations of Gate\n", 0),
        (60, "cp: cannot stat 'a': No such file or directory\n", 2),
        (60, "Unable to upload the weights\nTotal: 7\n", 2),
        (60, "The export failed\nTotal: 7\n", 2),
    ],
)
def test_only_a_mild_notice_after_a_finished_run_is_healthy(
    last_step: int, lines: str, expected: int
) -> None:
    assert status(steps(1, last_step) + lines) == expected


def test_setting_about_checkpoints_is_no_resume() -> None:
    failed_preparation = "srun: error: n1: task 0: Exited with exit code 1\n"
    setting = "resume_if_checkpoint_exists: true\n"
    assert status(failed_preparation + setting + steps(1, 60)) == 0


@pytest.mark.parametrize(
    ("line", "expected"),
    [("Fatal error: no adapter found", 1), ("May 11 08:00:00 n1 git[7]: fatal: no remote", 0)],
)
def test_fatal_line_of_a_command_beside_kernel_lines_is_not_healthy(
    line: str, expected: int
) -> None:
    assert status(f"{line}\n{KERNEL * 3}") == expected


@pytest.mark.parametrize("above", [KERNEL * 3, steps(1, 60)], ids=["kernel", "job"])
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("12 passed, 0 failed", 0),
        ("Tests: 0 failed, 12 passed", 0),
        ("checked 40 files (0 corrupted, 0 lost)", 0),
        ("12 passed, 2 failed", 2),
        ("10 failed, 0 passed", 2),
        ("0 failures, 3 timed out", 2),
        ("rank 0 failed", 2),
        ("node 0 failure", 2),
    ],
)
def test_count_of_zero_is_no_failure_and_excuses_no_other(
    above: str, line: str, expected: int
) -> None:
    assert status(f"{above}{line}\n") == expected


@pytest.mark.parametrize(
    "line",
    [
        "cp: cannot stat '/mnt/nvme0/a': No such file or directory",
        "tar: a.bin: Cannot write: No space left on device",
        "rsync: connection unexpectedly closed",
        "fetch: fatal: the index is gone",
    ],
)
def test_error_of_a_command_beside_kernel_lines_is_quoted_and_no_incident(line: str) -> None:
    log = f"{KERNEL * 3}sync: error: nothing to do here\n{line}\n"
    assert status(log) == 2
    assert line in str(run(log).exception)


def test_verbose_says_why_a_finding_was_dropped() -> None:
    log = steps(1, 20) + "".join(f"step {n}/60 loss nan\n" for n in range(21, 27)) + "KeyError: 1\n"
    reason = "job.app_error (line 27) is dropped: it follows from the wrong results"
    assert reason in run(log, "--verbose").stderr
    assert reason not in run(log).stderr


def test_findings_are_compared_only_with_those_of_their_machine(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    comparisons = []
    same_part = joining._same_part
    monkeypatch.setattr(
        joining, "_same_part", lambda *pair: comparisons.append(pair) or same_part(*pair)
    )
    ports = [finding("nic.down", Subject(node=f"n{n}", nic="ib0"), "down") for n in range(500)]
    assert len(joining.join_findings({"kmsg": ports, "metrics": ports}, Context())) == 500
    assert len(comparisons) <= 1000


@pytest.mark.parametrize(
    "line",
    [
        "Giving up after 3 tries, exiting.",
        "feature server unreachable, giving up",
        "2026-12-20 10:23:00,000 WARNING index did not answer, retries exhausted",
        "[INFO] the license is not valid. Shutting down.",
        "Stopping training because the queue is empty",
    ],
)
def test_run_that_says_it_stops_before_its_last_step_is_not_healthy(line: str) -> None:
    assert line in str(run(f"{steps(1, 20)}{line}\n").exception)
    assert status(f"{steps(1, 20)}{line}\n{steps(21, 40)}") == 0


@pytest.mark.parametrize(
    ("last_step", "lines"),
    [
        (60, "Exiting."),
        (20, "WARNING feature server did not answer (try 1/3)"),
        (20, "Shutting down the workers of the evaluation"),
        (20, "Stopping profiler"),
        (20, "Early stopping"),
        (20, "[worker 3] exiting"),
        (20, "Stopping after 20 steps (max_steps)"),
        (20, "Sample: he never gave up on his dream"),
        (20, "Time budget reached, exiting."),
        (20, "Saved the state to /a\nExiting."),
        (20, "No font found, giving up, using the default"),
    ],
)
def test_planned_exit_or_the_end_of_a_part_is_healthy(last_step: int, lines: str) -> None:
    assert status(f"{steps(1, last_step)}{lines}\n") == 0


def test_step_lines_leave_no_doubt_about_the_kind_of_a_log() -> None:
    assert run(steps(1, 20)).stderr == ""

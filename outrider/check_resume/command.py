"""The command `outrider check-resume`."""

import json
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from outrider.check_resume.comparison import (
    NOISE_FACTOR,
    Baseline,
    CommandStart,
    Difference,
    Kill,
    KillOutcome,
    choose_kills,
    judge,
    measure_baseline,
)
from outrider.check_resume.starts import run_start
from outrider.cli.terminal import progress_bar
from outrider.errors import InputError
from outrider.protocol.resume_trace import Plan

_JSON_FORMAT: Final = 1
_OWN_FILES: Final = (
    "outrider: the command runs up to ten times. Its snapshots and new files go to a scratch "
    "folder, but it still writes its own files into folders that exist, and to absolute paths"
)


@click.command("check-resume", context_settings={"allow_interspersed_args": False})
@click.option(
    "--steps",
    type=click.IntRange(3),
    default=30,
    show_default=True,
    help="Number of steps in each run. The end of an epoch and an evaluation are tested only if "
    "they occur within these steps.",
)
@click.option(
    "--timeout",
    "timeout_seconds",
    type=click.FloatRange(0, min_open=True),
    default=600,
    show_default=True,
    metavar="SECONDS",
    help="Give up if the command finishes no step for this many seconds.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object.")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def check_resume(steps: int, timeout_seconds: float, as_json: bool, command: Sequence[str]) -> int:
    """Test whether a training script resumes exactly after it is killed.

    COMMAND starts a script that uses Outrider's SDK on this machine, for example `python train.py`
    or `torchrun --nproc-per-node 2 train.py`. It is run twice for a few steps, and then killed and
    resumed within an epoch, around an epoch's end and in an evaluation. Losses, learning rates and
    state are compared with the uninterrupted run. The job's real snapshots are not touched.

    The exit status is 0 if every resumed run matches the uninterrupted run, 1 if one differs, and 2
    if the command could not be tested.
    """
    if command[0].endswith(".py"):
        command = [sys.executable, *command]
    click.echo(_OWN_FILES, err=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    # The job has a session of its own, so it would outlive this process.
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="outrider-check-") as scratch,
            progress_bar(*columns, TimeElapsedColumn(), disable=not sys.stderr.isatty()) as bar,
        ):
            check = _Check(command, Path(scratch), steps, timeout_seconds, bar)
            baseline = measure_baseline(check.undisturbed(1), check.undisturbed(2))
            outcomes = [check.kill(baseline, kill) for kill in choose_kills(baseline.run)]
    finally:
        signal.signal(signal.SIGTERM, handler)
    if all(outcome.result == "not reached" for outcome in outcomes):
        raise InputError("no step that could be saved was followed by another", key="--steps")
    click.echo(_as_json(baseline, outcomes) if as_json else _as_text(baseline, outcomes))
    return int(_has_failed(outcomes))


class _Check:
    """Starts the command, and shows how far each start is."""

    def __init__(
        self, command: Sequence[str], scratch: Path, steps: int, timeout: float, bar: Progress
    ) -> None:
        self._command = command
        self._scratch = scratch
        self._steps = steps
        self._timeout_seconds = timeout
        self._bar = bar
        self._task = bar.add_task("", total=steps)

    def undisturbed(self, number: int) -> CommandStart:
        """Return a run without a fault. Raises InputError if it cannot serve as a reference."""
        title = f"undisturbed run {number} of 2"
        start = self._start(title, Plan("undisturbed", self._steps))
        if reasons := start.texts("unsaved"):
            raise InputError(f"the job's state is not saved, so it cannot resume: {reasons[0]}")
        if start.status:
            click.echo("\n".join(start.output), err=True)
            raise InputError(f"the command exited with status {start.status} without any fault")
        if not start.traces:
            raise InputError("the command ended without calling outrider.attach or an integration")
        if not start.steps():
            raise InputError("the command ended without a step inside `run.step()`")
        if first := min(start.steps()):
            raise InputError(
                f"the script began with step {first}, from a checkpoint of its own: give it an "
                "output folder that does not exist yet, by a relative path"
            )
        return start

    def kill(self, baseline: Baseline, kill: Kill) -> KillOutcome:
        """Kill the job at one position, start it again, and compare."""
        if kill.after_step is None:
            return KillOutcome(kill, "not reached")
        title = f"kill {kill.description}"
        killed = self._start(title, Plan("killed", self._steps, kill.after_step, kill.moment))
        resumed = None
        if killed.status is None and not killed.texts("unsaved"):
            resumed = self._start(title, Plan("resumed", self._steps))
        return judge(baseline, kill, killed, resumed)

    def _start(self, title: str, plan: Plan) -> CommandStart:
        """Run one start. Those with the same title share their folder."""
        self._bar.update(self._task, description=title, completed=0)
        return run_start(
            self._command,
            self._scratch / "".join(filter(str.isalnum, title)),
            plan,
            timeout_seconds=self._timeout_seconds,
            on_steps=lambda done: self._bar.update(self._task, completed=done),
        )


def _has_failed(outcomes: Sequence[KillOutcome]) -> bool:
    return any(outcome.result == "differs" for outcome in outcomes)


def _as_json(baseline: Baseline, outcomes: Sequence[KillOutcome]) -> str:
    def fields(difference: Difference | None) -> dict[str, object] | None:
        return None if difference is None else difference._asdict()

    kills = [
        {
            "place": outcome.kill.description,
            "after_step": outcome.kill.after_step,
            "result": outcome.result,
            "difference": fields(outcome.difference),
            "notes": outcome.notes,
        }
        for outcome in outcomes
    ]
    return json.dumps(
        {
            "format": _JSON_FORMAT,
            "passed": not _has_failed(outcomes),
            "steps": len(baseline.run.steps()),
            "ranks": len(baseline.run.traces),
            "deterministic": baseline.difference is None,
            "difference_without_fault": fields(baseline.difference),
            "loss_noise": min(baseline.loss_noise, sys.float_info.max),
            "kills": kills,
        }
    )


def _as_text(baseline: Baseline, outcomes: Sequence[KillOutcome]) -> str:
    steps = len(baseline.run.steps())
    lines = [f"Two undisturbed runs of {steps} steps are the same."]
    if (first := baseline.difference) is not None:
        lines = [
            f"Two undisturbed runs differ from step {first.step} on. Likely cause: {first.cause}.",
            f"Their losses differ by up to {baseline.loss_noise:.2g} of the mean loss. The "
            f"restored state is compared exactly, and losses within {NOISE_FACTOR:g} times that.",
        ]
    shown: set[str] = set()
    for kill, result, difference, notes in outcomes:
        if kill.after_step is None:
            lines.append(f"Killed {kill.description}: not tested, there was none in {steps} steps")
            continue
        title = f"Killed {kill.description}, after step {kill.after_step}"
        if difference is None:
            lines.append(f"{title}: {result}")
            continue
        rank = f" on rank {difference.rank}" if len(baseline.run.traces) > 1 else ""
        lines.append(f"{title}: DIFFERS at step {difference.step}{rank}")
        details = [
            f"differing: {', '.join(difference.parts)}",
            difference.detail,
            f"likely cause: {difference.cause}",
            *(f"the SDK logged: {note}" for note in notes if note not in shown),
        ]
        shown.update(notes)
        lines += [f"    {detail}" for detail in details if detail]
    verdict = "FAILED: a resume differs." if _has_failed(outcomes) else "Passed."
    return "\n".join([*lines, verdict])

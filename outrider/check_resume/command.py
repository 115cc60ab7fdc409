"""The command `outrider check-resume`."""

import os
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from outrider.check_resume import report
from outrider.check_resume.baseline import Baseline
from outrider.check_resume.comparison import KillOutcome, align, conclude, judge, why_not_killed
from outrider.check_resume.kills import SECOND, Kill, choose_kills
from outrider.check_resume.scratch import PLACEHOLDER, Scratch
from outrider.check_resume.starts import run_start, starts_sdk_script
from outrider.check_resume.traces import CommandStart
from outrider.cli.options import reject_nan
from outrider.cli.terminal import progress_bar
from outrider.errors import InputError
from outrider.protocol.resume_trace import Plan
from outrider.system.linux import landlock_version

_STATUS: Final = {"exact": 0, "differs": 1, "cannot tell": 2}
_OUTPUT_LINES: Final = 12
_UNGUARDED: Final = (
    "outrider: only Python's writes are guarded: other programs, such as `rm` in a wrapper, can "
    "change your files"
)


@click.command("check-resume", context_settings={"allow_interspersed_args": False})
@click.option(
    "--steps",
    type=click.IntRange(3),
    default=30,
    show_default=True,
    help="Number of steps in each run. The end of an epoch and an evaluation are tested only if "
    "they occur within these steps. A script without the SDK has to write two checkpoints in them.",
)
@click.option(
    "--resume",
    metavar="COMMAND",
    help="The command that resumes the script, as one quoted string, if it is another one. "
    "{command} in it stands for the first command.",
)
@click.option(
    "--output",
    "outputs",
    multiple=True,
    metavar="PATH",
    help="A folder or file that the script writes by this relative path. The script gets a "
    "temporary one in its place. May be repeated.",
)
@click.option(
    "--allow-write",
    "allowed",
    multiple=True,
    type=click.Path(exists=True),
    metavar="PATH",
    help="A real folder or file that the script may change, such as a cache. May be repeated.",
)
@click.option(
    "--timeout",
    "timeout_seconds",
    type=click.FloatRange(0, min_open=True),
    callback=reject_nan,
    default=600,
    show_default=True,
    metavar="SECONDS",
    help="Give up if the command finishes no step for this many seconds.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object.")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def check_resume(
    steps: int,
    timeout_seconds: float,
    as_json: bool,
    command: Sequence[str],
    resume: str | None = None,
    outputs: Sequence[str] = (),
    allowed: Sequence[str] = (),
) -> int:
    """Test whether a training script resumes exactly after it is killed.

    COMMAND starts a PyTorch script on this machine, for example `python train.py --out {scratch}`
    or `torchrun --nproc-per-node 2 train.py`. {scratch} stands for an empty temporary folder. The
    script may write its own checkpoints, or use Outrider's SDK. It is run twice for a few steps,
    and then killed and resumed at several points. The report names the first value that differs
    from the undisturbed run. A script that would change your checkpoints is stopped before it does.

    The exit status is 0 if every resume is exact, 1 if one differs, and 2 if the check cannot tell.
    """
    commands = (_with_python(command), _with_python(_resume_command(resume, command)))
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    # The job has a session of its own, so it would outlive this process.
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="outrider-check-") as folder,
            progress_bar(*columns, TimeElapsedColumn(), disable=not sys.stderr.isatty()) as bar,
        ):
            scratch = Scratch(Path(folder), outputs)
            plan = Plan(
                "first",
                steps,
                own_checkpoints=bool(resume or outputs) or PLACEHOLDER in " ".join(command),
                allowed=[os.path.realpath(path) for path in allowed],
                caches=scratch.caches(),
                began_t=time.time(),
            )
            baseline, outcomes = _Check(*commands, scratch, plan, timeout_seconds, bar).run()
    except InputError as error:
        if as_json:
            click.echo(report.refusal_as_json(str(error)))
        raise
    finally:
        signal.signal(signal.SIGTERM, handler)
    verdict = conclude(baseline, outcomes)
    click.echo((report.as_json if as_json else report.as_text)(baseline, outcomes, verdict))
    return _STATUS[verdict.outcome]


def _with_python(command: Sequence[str]) -> Sequence[str]:
    return [sys.executable, *command] if command[0].endswith(".py") else command


def _resume_command(resume: str | None, command: Sequence[str]) -> Sequence[str]:
    if resume is None:
        return command
    try:
        words = shlex.split(resume.replace("{command}", shlex.join(command)))
    except ValueError as error:
        raise InputError(str(error).lower(), key="--resume") from None
    if not words:
        raise InputError("the command is empty", key="--resume")
    return words


class _Check:
    """Starts the commands, and shows how far each start is."""

    def __init__(
        self,
        command: Sequence[str],
        resume: Sequence[str],
        scratch: Scratch,
        plan: Plan,
        timeout_seconds: float,
        bar: Progress,
    ) -> None:
        self._command = command
        self._resume = resume
        self._scratch = scratch
        self._plan = plan
        self._timeout_seconds = timeout_seconds
        self._bar = bar
        self._task = bar.add_task("")
        self._writes_in_background = False

    def run(self) -> tuple[Baseline, list[KillOutcome]]:
        """Run all starts. Raises InputError if the command cannot be tested."""
        if landlock_version() < 2 or (self._plan.ends_at_sdk and starts_sdk_script(self._command)):
            self._lift_confinement()
        baseline = Baseline(self._undisturbed(1))
        self._writes_in_background = bool(baseline.run.texts("background write"))
        kills = choose_kills(baseline.run)
        if all(kill.after_step is None for kill in kills):
            reason = (
                f"the script wrote no checkpoint between its {len(baseline.run.steps())} steps: "
                "let it save more often, or run more steps"
            )
            if baseline.run.uses_sdk:
                reason = "no step that could be saved was followed by another"
            raise InputError(reason, key="--steps")
        baseline.add(self._undisturbed(2))
        outcomes = [outcome for kill in kills for outcome in self._kill(baseline, kill)]
        return baseline, sorted(outcomes, key=lambda outcome: outcome.kill.description == SECOND)

    def _lift_confinement(self) -> None:
        self._plan = self._plan._replace(is_confined=False)
        click.echo(_UNGUARDED, err=True)

    def _undisturbed(self, number: int) -> CommandStart:
        """Return a run without a fault. Raises InputError if it cannot serve as a reference."""
        self._scratch.reset()
        start = self._start(f"undisturbed run {number} of 2", self._command, self._plan)
        if start.uses_sdk and self._plan.ends_at_sdk:
            self._lift_confinement()
            return self._undisturbed(number)
        if reasons := start.texts("unsaved"):
            raise InputError(f"the job's state is not saved, so it cannot resume: {reasons[0]}")
        if start.has_timed_out:
            reason = f"the command has finished no step for {self._timeout_seconds:g} s"
            raise InputError(reason, key="--timeout")
        if start.status or not start.steps():
            for line in start.output[-_OUTPUT_LINES:]:
                click.echo(line, err=True)
            raise InputError(self._why_ended(start))
        if first := min(start.steps()):
            raise InputError(
                f"the script began with step {first}, from a checkpoint of its own: give it "
                f"{PLACEHOLDER} as its output folder"
            )
        return start

    def _why_ended(self, start: CommandStart) -> str:
        where = "inside `run.step()`" if start.uses_sdk else "of an optimizer"
        reason = f"the command ended without a step {where}"
        if start.status:
            reason = f"the command exited with status {start.status} without any fault"
        if self._plan.is_confined and any("Permission denied" in line for line in start.output):
            reason += f"; it may write only to {PLACEHOLDER}, --output and --allow-write"
        return reason

    def _kill(self, baseline: Baseline, first: Kill) -> Iterator[KillOutcome]:
        """Start a job, and kill and resume it at each position until one resume does not pass."""
        if first.after_step is None:
            yield KillOutcome(first, "not reached")
            return
        self._scratch.reset()
        starts = [self._start(f"kill {first.description}", self._command, self._until(first))]
        if not baseline.run.uses_sdk:  # up to its kill, nothing has disturbed it
            baseline.add(starts[0])
        has_passed = True
        for kill in filter(None, (first, first.then)):
            assert kill.after_step is not None
            killed = starts[-1]
            outcome = (
                why_not_killed(kill, killed) if has_passed else KillOutcome(kill, "not reached")
            )
            if outcome is None:
                done = 0 if killed.uses_sdk else kill.after_step + 1
                plan = self._until(kill.then)
                plan = plan._replace(name=f"resume-{len(starts)}", steps=plan.steps - done)
                resumed = self._start(f"resume after a kill {kill.description}", self._resume, plan)
                starts.append(align(starts, resumed))
                outcome = judge(baseline, kill, killed, starts[-1])
            has_passed = outcome.result in ("exact", "within noise")
            yield outcome

    def _until(self, kill: Kill | None) -> Plan:
        """Return the plan of a start that ends with this kill; None: with the last step."""
        if kill is None:
            return self._plan
        if kill.in_file is not None:
            return self._plan._replace(interrupt=(kill.in_file.rank, kill.in_file.number))
        steps = self._plan.steps if kill.in_step is None else kill.in_step + 1
        return self._plan._replace(steps=steps, kill_after=kill.after_step, moment=kill.moment)

    def _start(self, title: str, command: Sequence[str], plan: Plan) -> CommandStart:
        self._bar.update(self._task, description=title, completed=0, total=plan.steps)
        is_resumed_later = plan.kill_after is not None or bool(plan.interrupt)
        return run_start(
            command,
            self._scratch,
            plan,
            timeout_seconds=self._timeout_seconds,
            on_steps=lambda done: self._bar.update(self._task, completed=done),
            waits_for_writes=self._writes_in_background and is_resumed_later,
        )

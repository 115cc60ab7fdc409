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
from click.core import ParameterSource
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from outrider.base.command_line.options import reject_nan
from outrider.base.command_line.terminal import progress_bar
from outrider.base.errors import InputError
from outrider.base.shell_commands import quote
from outrider.base.system.linux import landlock_version
from outrider.cli.check_resume import report
from outrider.cli.check_resume.accepted import Accepted
from outrider.cli.check_resume.baseline import NOISY_RUNS, Baseline
from outrider.cli.check_resume.checkpoints import NEWEST, CheckpointRule, writes_of
from outrider.cli.check_resume.comparison import (
    KillOutcome,
    align,
    conclude,
    effects,
    judge,
    judge_start,
    settle,
    untested,
    why_not_killed,
)
from outrider.cli.check_resume.kills import LAST, SECOND, Kill, choose_kills
from outrider.cli.check_resume.scratch import PLACEHOLDER, Scratch
from outrider.cli.check_resume.starts import run_start
from outrider.cli.check_resume.traces import CommandStart
from outrider.protocol.resume_trace import Plan

_STATUS: Final = {"exact": 0, "differs": 1, "cannot tell": 2}
_OUTPUT_LINES: Final = 12
_UNGUARDED: Final = (
    "outrider: this kernel has no Landlock, so only Python's writes are guarded: other programs, "
    "such as `rm` in a wrapper, can change your files"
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
    "{command} in it stands for the first command, and {checkpoint} for the newest checkpoint.",
)
@click.option(
    "--checkpoint",
    "patterns",
    multiple=True,
    metavar="GLOB",
    help="The files or folders that are checkpoints, such as 'step_*'. By default they are what "
    "the resume command reads. May be repeated.",
)
@click.option(
    "--accept",
    multiple=True,
    metavar="NAME",
    help="Accept a difference, and check the rest. NAME is a value or object as the report names "
    "it, with * for any text, or a kind of value such as 'batches'. May be repeated.",
)
@click.option(
    "--deterministic",
    is_flag=True,
    help="Switch torch's deterministic algorithms on in the script.",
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
    help="A real folder or file that the script may change, such as its logs. May be repeated.",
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
    patterns: Sequence[str] = (),
    accept: Sequence[str] = (),
    deterministic: bool = False,
) -> int:
    """Test whether a training script resumes exactly after it is killed.

    COMMAND starts a PyTorch script on this machine, for example `python train.py --out {scratch}`
    or `torchrun --nproc-per-node 2 train.py`. {scratch} stands for an empty temporary folder. The
    script may write its own checkpoints, or use Outrider's SDK. It is run twice for a few steps,
    and then killed and resumed at several points. The report names the first value that differs
    from the undisturbed run. A script that would change your files is stopped before it does.

    The exit status is 0 if every resume is exact, 1 if one differs, and 2 if the check cannot tell.
    """
    commands = (_with_python(command), _with_python(_resume_command(resume, command)))
    if any(NEWEST in word for word in command):
        raise InputError(f"only this option can have {NEWEST}: a new job has none", key="--resume")
    if not all(Path(pattern).name for pattern in patterns):
        raise InputError("the pattern names no file or folder", key="--checkpoint")
    accepted = Accepted(accept)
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
                is_deterministic=deterministic,
            )
            check = _Check(*commands, scratch, plan, patterns, accepted, timeout_seconds, bar)
            baseline, outcomes = check.run()
    except InputError as error:
        if as_json:
            click.echo(report.refusal_as_json(str(error)))
        raise
    finally:
        signal.signal(signal.SIGTERM, handler)
    verdict = conclude(baseline, outcomes, accepted)
    again = _with_options(report.next_options(baseline, outcomes, steps)) if verdict.reason else ""
    click.echo((report.as_json if as_json else report.as_text)(baseline, outcomes, verdict, again))
    return _STATUS[verdict.outcome]


def _with_options(further: Sequence[str]) -> str:
    """Return this check's command line with further options; empty: it has them all."""
    context = click.get_current_context()
    words = []
    for option in context.command.params:
        name = str(option.name)
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if is_given and isinstance(option, click.Option):
            values = context.params[name] if option.multiple else [context.params[name]]
            words += [option.opts[0] + ("" if option.is_flag else f"={value}") for value in values]
    new = [word for word in further if word not in words]
    words = ["outrider", "check-resume", *words, *new, "--", *context.params["command"]]
    return " ".join(map(quote, words)) if new else ""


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


class _SnapshotsUnusedError(Exception):
    """A script with the SDK has resumed from its own checkpoint, by `continue_from` alone."""


class _Check:
    """Starts the commands, and shows how far each start is."""

    def __init__(
        self,
        command: Sequence[str],
        resume: Sequence[str],
        scratch: Scratch,
        plan: Plan,
        patterns: Sequence[str],
        accepted: Accepted,
        timeout_seconds: float,
        bar: Progress,
    ) -> None:
        self._command = command
        self._resume = resume
        self._scratch = scratch
        self._plan = plan
        self._rule = CheckpointRule(patterns)
        self._accepted = accepted
        self._timeout_seconds = timeout_seconds
        self._bar = bar
        self._task = bar.add_task("")
        self._writes_in_background = False
        #: The steps of an undisturbed run.
        self._length = plan.steps

    def run(self) -> tuple[Baseline, list[KillOutcome]]:
        """Run all starts. Raises InputError if the command cannot be tested."""
        if landlock_version() < 2:
            click.echo(_UNGUARDED, err=True)
        try:
            return self._run_starts()
        except _SnapshotsUnusedError:  # other kills and other references apply to such a script
            self._plan = self._plan._replace(own_checkpoints=True, ignores_sdk=True)
            return self._run_starts()

    def _run_starts(self) -> tuple[Baseline, list[KillOutcome]]:
        first = self._undisturbed(1, self._plan)
        writes = writes_of(first)
        if not (first.uses_sdk or writes or first.texts("handler")):
            raise self._no_checkpoint(first)
        self._length = len(first.steps())
        self._writes_in_background = any(write.may_be_unfinished for write in writes)
        last = Kill(LAST, self._length - 2, in_step=self._length - 1)
        second = self._undisturbed(2, self._plan if first.uses_sdk else self._until(last))
        trial = self._find_checkpoints(last, second) if writes else None
        baseline = Baseline(self._rule.select(first))
        baseline.add(second)
        self._writes_in_background = bool(baseline.run.texts("background write"))
        kills = choose_kills(baseline.run, {write.step for write in writes if write.has_tensors})
        if all(kill.after_step is None for kill in kills):
            raise self._no_checkpoint(first)
        for number in range(2, NOISY_RUNS if baseline.divergence else 2):
            baseline.add(self._undisturbed(number + 1, self._plan))
        outcomes = self._run_kills(baseline, kills)
        if trial and trial.difference and not any(outcome.difference for outcome in outcomes):
            outcomes.append(trial)
        return baseline, sorted(outcomes, key=lambda outcome: outcome.kill.description == SECOND)

    def _run_kills(self, baseline: Baseline, kills: Sequence[Kill]) -> list[KillOutcome]:
        """Return the settled results. That of a late kill is left out if it adds nothing."""
        outcomes: list[KillOutcome] = []
        for kill in kills:
            if not (kill.is_late and any(outcome.difference for outcome in outcomes)):
                outcomes += self._kill(baseline, kill)
        return [
            outcome
            for outcome in settle(outcomes, self._test_effects(baseline, kills, outcomes))
            if not outcome.kill.is_late or outcome.difference or outcome.reason
        ]

    def _test_effects(
        self, baseline: Baseline, kills: Sequence[Kill], outcomes: Sequence[KillOutcome]
    ) -> dict[str, str]:
        """Repeat the earliest kill, and vary the lost values in its resume."""
        passed = {outcome.kill for outcome in outcomes if outcome.has_passed}
        plain = [kill for kill in kills if kill in passed and not (kill.in_file or kill.by_signal)]
        if not (plain and (names := untested(settle(outcomes)))):
            return {}
        kill = min(plain, key=lambda kill: kill.after_step or 0)._replace(then=None)
        starts = [self._killed_job(kill)]
        outcome = self._resume_job(baseline, kill, starts, has_diverged=False, varied=names)
        return effects(names, starts[-1], outcome, outcomes)

    def _killed_job(self, kill: Kill) -> CommandStart:
        self._scratch.reset()
        start = self._start(f"kill {kill.description}", self._command, self._until(kill))
        return self._rule.select(start)

    def _no_checkpoint(self, run: CommandStart) -> InputError:
        if run.uses_sdk:
            return InputError("no step that could be saved was followed by another", key="--steps")
        if self._rule.patterns:
            return InputError("the script wrote no such file between its steps", key="--checkpoint")
        return InputError(
            f"the script wrote no checkpoint between its {len(run.steps())} steps: let it save "
            "more often, or run more steps",
            key="--steps",
        )

    def _find_checkpoints(self, kill: Kill, killed: CommandStart) -> KillOutcome | None:
        """Resume a job for one step to see what it reads, and judge where it begins."""
        self._rule.assume(killed)
        has_placeholder = any(NEWEST in word for word in self._resume)
        if has_placeholder and not self._rule.select(killed).checkpoints():
            return None
        command = self._resume_after(kill, [self._rule.select(killed)])
        resumed = self._start("trial resume", command, self._plan._replace(name="trial", steps=1))
        if resumed.status and has_placeholder and not (self._rule.patterns or resumed.read):
            reason = f"`{shlex.join(command)}` failed: {resumed.last_error()}"
            raise InputError(f"{reason}; name what {NEWEST} stands for", key="--checkpoint")
        self._rule.assume(killed, resumed.read)
        resumed = align([self._rule.select(killed)], resumed)
        self._rule.learn(killed, resumed)
        killed = self._rule.select(killed)
        if not (saved := killed.checkpoints()):
            return None
        return judge_start(kill._replace(after_step=max(saved)), [killed, resumed], self._accepted)

    def _resume_after(self, kill: Kill, starts: Sequence[CommandStart]) -> Sequence[str]:
        if not any(NEWEST in word for word in self._resume):
            return self._resume
        if starts[-1].uses_sdk:
            reason = f"{NEWEST} is not known for a script with the SDK: give the checkpoint's path"
            raise InputError(reason, key="--resume")
        newest = self._rule.newest(starts, kill.after_step if kill.in_file else None)
        if newest is None:
            raise InputError(f"the killed job has left nothing for {NEWEST}", key="--resume")
        return [word.replace(NEWEST, newest) for word in self._resume]

    def _undisturbed(self, number: int, plan: Plan) -> CommandStart:
        """Return a run without a fault. Raises InputError if it cannot serve as a reference."""
        self._scratch.reset()
        start = self._start(f"undisturbed run {number}", self._command, plan)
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
        refusals = ("Permission denied", "readonly database")
        if any(words in line for line in start.output for words in refusals):
            reason += f"; it may write only to {PLACEHOLDER}, --output and --allow-write"
        return reason

    def _kill(self, baseline: Baseline, first: Kill) -> Iterator[KillOutcome]:
        """Start a job, and kill and resume it at each position until one resume does not pass."""
        if self._accepted.has_name(first.description):
            yield KillOutcome(first, "not reached", accepted=[f"a kill {first.description}"])
            return
        if first.after_step is None:
            yield KillOutcome(first, "not reached")
            return
        starts = [self._killed_job(first)]
        if not (starts[0].uses_sdk or first.by_signal):  # up to its kill, nothing has disturbed it
            baseline.add(starts[0])
        outcome = self._resume_job(baseline, first, starts, has_diverged=False)
        is_unread = first.is_tentative and outcome.first_step != first.after_step + 1
        yield KillOutcome(first, "not reached") if is_unread and outcome.has_passed else outcome
        if first.then and outcome.has_passed:
            yield self._resume_job(baseline, first.then, starts, has_diverged=outcome.has_diverged)
        elif first.then:
            yield KillOutcome(first.then, "not reached")

    def _resume_job(
        self,
        baseline: Baseline,
        kill: Kill,
        starts: list[CommandStart],
        *,
        has_diverged: bool,
        varied: Sequence[str] = (),
    ) -> KillOutcome:
        """Resume a killed job, and add that start to its `starts`."""
        assert kill.after_step is not None
        if outcome := why_not_killed(kill, starts[-1]):
            return outcome
        has_saved = any(start.uses_sdk or start.checkpoints() for start in starts)
        if not has_saved:  # not even its handler of SIGTERM
            raise self._no_checkpoint(baseline.run)
        done = 0 if starts[-1].uses_sdk else kill.after_step + 1
        plan = self._until(kill.then)
        plan = plan._replace(
            name=f"resume-{len(starts)}",
            steps=plan.steps - done,
            varied=varied,
            signal_in=plan.signal_in and plan.signal_in - done,
        )
        command = self._resume_after(kill, starts)
        resumed = self._start(f"resume after a kill {kill.description}", command, plan)
        if resumed.texts("continued"):
            raise _SnapshotsUnusedError
        starts.append(align(starts, self._rule.select(resumed)))
        return judge(baseline, kill, starts, self._accepted, has_diverged=has_diverged)

    def _until(self, kill: Kill | None) -> Plan:
        """Return the plan of a start that ends with this kill; None: with the last step."""
        if kill is None or kill.after_step is None:
            return self._plan
        if kill.by_signal:  # a step is left for the resume, also if the script trains on
            return self._plan._replace(steps=self._length - 1, signal_in=kill.after_step + 1)
        if kill.in_file is not None:
            return self._plan._replace(interrupt=kill.in_file[:3])
        steps = self._plan.steps if kill.in_step is None else kill.in_step + 1
        return self._plan._replace(steps=steps, kill_after=kill.after_step, moment=kill.moment)

    def _start(self, title: str, command: Sequence[str], plan: Plan) -> CommandStart:
        self._bar.update(self._task, description=title, completed=0, total=plan.steps)
        is_resumed_later = plan.kill_after is not None or bool(plan.interrupt or plan.signal_in)
        return run_start(
            command,
            self._scratch,
            plan,
            timeout_seconds=self._timeout_seconds,
            on_steps=lambda done: self._bar.update(self._task, completed=done),
            waits_for_writes=self._writes_in_background and is_resumed_later,
        )

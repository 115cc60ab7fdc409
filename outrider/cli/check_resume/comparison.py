"""Judge each kill, and the whole check. No I/O."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

from outrider.cli.check_resume.accepted import Accepted
from outrider.cli.check_resume.baseline import ABSENT, SCHEDULES, Baseline, pair_events
from outrider.cli.check_resume.kills import SECOND, Kill
from outrider.cli.check_resume.step_comparison import LATER, Difference, LostValue, StepComparison
from outrider.cli.check_resume.traces import CommandStart
from outrider.protocol.resume_trace import TraceEvent, ValueKind

#: What may differ between two first steps of a seeded script.
_UNRELATED_TO_STEP: Final = frozenset(kind for kind in ValueKind if kind > ValueKind.BATCH)
_NO_PARAMETERS: Final = "no parameters could be compared"
_USED: Final = "it is not restored, and the script uses it for more than text"
_CHANGES: Final = "it is not restored, and the training changes if all such values are varied"
_NOTHING_ACCEPTED: Final = Accepted()


class KillOutcome(NamedTuple):
    """The result of one kill.

    Attributes:
        notes: the SDK's lines about the resume.
        reason: why the result is `cannot tell`.
        compared: the kinds of state that were compared.
        first_step: of the resumed job.
        killed_in: the last step that the killed job has recorded.
        accepted, not_compared, lost, recomputed, has_diverged: see `StepComparison`.
    """

    kill: Kill
    result: Literal["exact", "within noise", "differs", "cannot tell", "not reached"]
    difference: Difference | None = None
    notes: Sequence[str] = ()
    reason: str = ""
    compared: frozenset[ValueKind] = frozenset()
    first_step: int | None = None
    killed_in: int | None = None
    accepted: Sequence[str] = ()
    not_compared: Mapping[str, str] = {}
    lost: Sequence[LostValue] = ()
    recomputed: frozenset[str] = frozenset()
    has_diverged: bool = False

    @property
    def has_passed(self) -> bool:
        """Whether the resume was tested, and nothing speaks against it."""
        return self.result in ("exact", "within noise")


class ResumeVerdict(NamedTuple):
    """The result of the whole check, and the reason if it is `cannot tell`."""

    outcome: Literal["exact", "differs", "cannot tell"]
    reason: str = ""


def align(earlier: Sequence[CommandStart], resumed: CommandStart) -> CommandStart:
    """Return a resumed start with the step numbers of its job, given the job's earlier starts.

    A script may load any of its checkpoints, so its parameters show where it is. If no step had
    them, or only the very first one while the rest has moved on, the newest checkpoint is assumed.
    """
    if resumed.uses_sdk or (first := resumed.steps().get(0)) is None:
        return resumed
    newest = max((step for start in earlier for step in start.checkpoints()), default=-1) + 1
    history = {step: event for start in earlier for step, event in start.steps().items()}
    pairs = {step: pair_events(0, event, first).values for step, event in history.items()}
    related = (value for value in pairs[0] if value.kind not in _UNRELATED_TO_STEP)
    if not any(value.differs and not value.is_one_sided for value in related):
        return resumed
    weights = {name for name, value in first.values.items() if value.kind == ValueKind.PARAMETER}
    weights = {name for name in weights if f"{name}.grad" in first.values} or weights
    equal = {step: {value.name for value in pairs[step] if not value.differs} for step in pairs}
    # A job that saves and exits has no record of the next step. It fits unless another does fully.
    unrecorded = len(weights) - 0.5

    def likeness(step: int) -> tuple[float, bool, int]:
        count = len(weights & equal[step]) if step in equal else unrecorded
        return count, step == newest, len(equal.get(step, ()))

    step = max({*history, newest} - {0}, key=likeness, default=0)
    return _with_earlier_names(resumed.shifted(step), earlier, step)


def _with_earlier_names(
    resumed: CommandStart, earlier: Sequence[CommandStart], step: int
) -> CommandStart:
    """Rename what a resumed script reaches by another name first, such as its loaded checkpoint."""

    def renamed(event: TraceEvent, names: Mapping[str, str]) -> TraceEvent:
        free = {old: new for old, new in names.items() if new not in event.values}
        return event._replace(
            values={free.get(key, key): item for key, item in event.values.items()}
        )

    traces = dict(resumed.traces)
    for rank, trace in resumed.traces.items():
        original = {name for event in earlier[0].events("step", rank) for name in event.values}
        before, first = earlier[-1].steps(rank).get(step), resumed.steps(rank).get(step)
        values = pair_events(rank, before, first).values if before and first else ()
        missing: defaultdict[tuple[ValueKind, str], list[str]] = defaultdict(list)
        owners = {value.owner for value in values if not value.is_one_sided}
        for value in values:
            # In a schedule that has kept its name, another key is another milestone.
            is_key = value.kind in SCHEDULES and value.owner in owners
            if value.found == ABSENT and value.kind != ValueKind.VARIABLE and not is_key:
                missing[value.kind, value.expected].append(value.name)
        names = {
            value.name: missing[value.kind, value.found].pop(0)
            for value in values
            if value.name not in original and missing[value.kind, value.found]
        }
        traces[rank] = [renamed(event, names) for event in trace]
    return resumed._replace(traces=traces)


def why_not_killed(kill: Kill, killed: CommandStart) -> KillOutcome | None:
    """Return the result of a start that has not left what its resume needs; None: it has."""
    assert kill.after_step is not None
    if kill.by_signal and killed.texts("signal") and not killed.has_timed_out:
        return None
    has_ended = killed.status is not None or killed.has_timed_out
    if killed.uses_sdk and not killed.has_timed_out:
        if not has_ended and not killed.texts("unsaved"):
            return None
        detail = "; ".join(killed.texts("unsaved")) or f"the command failed: {killed.last_error()}"
        difference = Difference(kill.after_step, failure="snapshot", detail=detail)
        return KillOutcome(kill, "differs", difference, killed.texts("log"))
    if has_ended:
        reason = f"the command ended or stalled before it was killed: {killed.last_error()}"
    elif not killed.checkpoints() or (kill.in_file and not killed.texts("interrupted")):
        reason = "the script does not write its checkpoints at the same steps in each run"
    else:
        return None
    return KillOutcome(kill, "cannot tell", reason=reason)


def judge(
    baseline: Baseline,
    kill: Kill,
    starts: Sequence[CommandStart],
    accepted: Accepted = _NOTHING_ACCEPTED,
    *,
    has_diverged: bool = False,
) -> KillOutcome:
    """Return the result of a kill, before `settle`.

    Args:
        starts: of the job, with its step numbers; the last two are the killed and the resumed one.
        has_diverged: an accepted difference has changed the training at an earlier resume.
    """
    killed, resumed = starts[-2:]
    outcome = judge_start(kill, starts, accepted)
    if outcome.difference or resumed.status or outcome.first_step == 0:
        return outcome
    steps = StepComparison(baseline, killed, resumed, accepted, has_diverged=has_diverged)
    if difference := steps.first_difference():
        return outcome._replace(result="differs", difference=difference, accepted=[*steps.accepted])
    if resumed.has_timed_out:  # it may hang, or only take long to load
        reason = "the resumed command finished no step within --timeout"
        return outcome._replace(result="cannot tell", reason=reason)
    reason = steps.doubt or _not_compared(baseline, resumed, steps.compared)
    outcome = outcome._replace(
        result="cannot tell" if reason else "within noise" if baseline.divergence else "exact",
        reason=reason,
        compared=frozenset(steps.compared),
        accepted=[*outcome.accepted, *steps.accepted],
        not_compared=steps.not_compared,
        lost=steps.lost(),
        recomputed=frozenset(steps.recomputed),
        has_diverged=steps.has_diverged,
    )
    return _with_failure(outcome, _other_length(baseline.run, kill, resumed), accepted)


def judge_start(kill: Kill, starts: Sequence[CommandStart], accepted: Accepted) -> KillOutcome:
    """Return whether the last of a job's starts runs, and from the right step."""
    killed, resumed = starts[-2:]
    lines = dict.fromkeys(killed.texts("log") + resumed.texts("log"))
    outcome = KillOutcome(
        kill,
        "not reached",
        notes=[line for line in lines if not line.startswith("restored step")],
        first_step=min(resumed.steps(), default=None),
        killed_in=max(killed.steps(), default=None),
    )
    failure = _why_not_resumed(kill, killed, resumed) or _older_checkpoint(kill, starts)
    return _with_failure(outcome, failure, accepted)


def _with_failure(
    outcome: KillOutcome, failure: Difference | None, accepted: Accepted
) -> KillOutcome:
    if failure is None:
        return outcome
    if accepted.has_name(failure.failure):
        return outcome._replace(accepted=[*outcome.accepted, failure.failure])
    return outcome._replace(result="differs", difference=failure, reason="")


def untested(outcomes: Sequence[KillOutcome]) -> list[str]:
    """Return the lost values whose effect decides the result of these settled kills."""
    if any(outcome.difference or outcome.has_diverged for outcome in outcomes):
        return []
    doubts = (item for outcome in outcomes for item in outcome.not_compared.items())
    return list(dict.fromkeys(name for name, why in doubts if why == LATER))


def effects(
    names: Sequence[str], varied: CommandStart, outcome: KillOutcome, others: Sequence[KillOutcome]
) -> dict[str, str]:
    """Return why each value leaves the result open, after a resume that has varied them all.

    An empty reason: it has no effect. One that has may still be right, as a count of this start's
    steps is, so it convicts no script.
    """
    lost = {item.value.name for other in others for item in other.lost}.union(names)
    is_same = outcome.has_passed and not outcome.has_diverged
    is_same &= all(item.value.name in lost for item in outcome.lost if item.doubt)
    tested = "" if is_same else _CHANGES
    reasons = {name: tested if name in varied.texts("varied") else LATER for name in names}
    return reasons | dict.fromkeys(varied.texts("used"), _USED)


def settle(outcomes: Sequence[KillOutcome], tested: Mapping[str, str] = {}) -> list[KillOutcome]:
    """Judge the values that resumes have lost to their end, unless another one recomputed them.

    Args:
        tested: the result of `effects`.
    """
    recomputed = {name for outcome in outcomes for name in outcome.recomputed}

    def settled(outcome: KillOutcome) -> KillOutcome:
        lost = [item for item in outcome.lost if item.value.name not in recomputed]
        if outcome.difference is None and (state := [item for item in lost if item.is_state]):
            step, rank = state[0].step, state[0].rank
            values = [item.value for item in state if (item.step, item.rank) == (step, rank)]
            difference = Difference(step, rank, values)
            return outcome._replace(result="differs", difference=difference, reason="")
        reasons = ((item.value.name, tested.get(item.value.name, item.doubt)) for item in lost)
        doubts = {**outcome.not_compared, **{name: why for name, why in reasons if why}}
        outcome = outcome._replace(not_compared=doubts)
        if doubts and outcome.has_passed:
            name, why = next(iter(doubts.items()))
            subject = next((item.value.briefly() for item in lost if item.value.name == name), name)
            return outcome._replace(result="cannot tell", reason=f"{subject}: {why}")
        return outcome

    return list(map(settled, outcomes))


def conclude(
    baseline: Baseline, outcomes: Sequence[KillOutcome], accepted: Accepted = _NOTHING_ACCEPTED
) -> ResumeVerdict:
    """Return the result of all kills."""
    if any(outcome.result == "differs" for outcome in outcomes):
        return ResumeVerdict("differs")
    reasons = [outcome.reason for outcome in outcomes if outcome.reason]
    compared = {kind for outcome in outcomes for kind in outcome.compared}
    if compared.isdisjoint({ValueKind.PARAMETER, ValueKind.PART}):
        reasons.append(_NO_PARAMETERS)
    has_diverged = any(outcome.has_diverged for outcome in outcomes)
    if baseline.divergence and not (
        ValueKind.BATCH in compared or has_diverged or accepted.has_name("batches")
    ):
        reasons.append("the script is not deterministic, and its batches could not be compared")
    if not (baseline.run.uses_sdk or accepted.has_name(SECOND)) and any(
        (outcome.kill.description, outcome.result) == (SECOND, "not reached")
        for outcome in outcomes
    ):
        reasons.append("a second resume needs a second checkpoint: raise --steps")
    return ResumeVerdict("cannot tell", reasons[0]) if reasons else ResumeVerdict("exact")


def _why_not_resumed(kill: Kill, killed: CommandStart, resumed: CommandStart) -> Difference | None:
    assert kill.after_step is not None
    expected = kill.after_step + 1
    step = max(resumed.steps(), default=kill.after_step) + 1
    prefix = "".join(
        f"after a kill in the write of {path}, " for path in killed.texts("interrupted")
    )
    if resumed.status:
        what = f"exited with status {resumed.status}: {resumed.last_error()}"
        return Difference(step, failure="exit status", detail=f"{prefix}the resumed command {what}")
    first = min(resumed.steps(), default=expected)
    is_other = first < expected if kill.by_signal else first != expected
    if first == 0 or (resumed.uses_sdk and is_other):
        detail = f"{prefix}the job continued with step {first}, not {expected}"
        return Difference(first, failure="step number", detail=detail)
    return None


def _older_checkpoint(kill: Kill, starts: Sequence[CommandStart]) -> Difference | None:
    """Return the failure of a resume that has passed over a complete checkpoint."""
    assert kill.after_step is not None
    *earlier, resumed = starts
    checkpoints = {step: files for start in earlier for step, files in start.checkpoints().items()}
    saved = sorted(step for step in checkpoints if not kill.in_file or step <= kill.after_step)
    if saved and earlier[-1].texts("background write"):
        if any(file.path in resumed.read for step in saved[-2:] for file in checkpoints[step]):
            return None
        saved.pop()  # the script may complete it only when it begins the next one
    first = min(resumed.steps(), default=None)
    if len(saved) < 2 or first is None or first > saved[-2] + 1:
        return None
    detail = (
        f"the job continued with step {first}, although it had saved {saved[-1] + 1} steps in "
        f"{checkpoints[saved[-1]][0].path}"
    )
    return Difference(first, failure="older checkpoint", detail=detail)


def _not_compared(baseline: Baseline, resumed: CommandStart, compared: set[ValueKind]) -> str:
    """Return what a resume that has run steps has left uncompared; empty: nothing."""
    if not resumed.steps():
        return ""
    expected = (rank for rank in sorted(baseline.run.traces) if baseline.run.steps(rank))
    if silent := [rank for rank in expected if not resumed.steps(rank)]:
        return f"rank {silent[0]} recorded no step after a resume"
    return "" if compared else _NO_PARAMETERS


def _other_length(run: CommandStart, kill: Kill, resumed: CommandStart) -> Difference | None:
    assert kill.after_step is not None
    expected = max(run.steps()) + 1
    found = max(resumed.steps(), default=kill.after_step) + 1
    if resumed.uses_sdk:
        last = kill.then.after_step if kill.then else None
        is_wrong = found != expected if last is None else found <= last
    elif resumed.texts("signal"):
        return None
    else:  # only an exit is the script's own decision
        is_wrong = found != expected and (resumed if found < expected else run).status == 0
    if not is_wrong:
        return None
    detail = f"the resumed job ran to step {found}, and the undisturbed one to step {expected}"
    return Difference(min(found, expected), failure="number of steps", detail=detail)

"""Compare a resumed job with the undisturbed run, and with the job that was killed. No I/O."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from outrider.check_resume.baseline import Baseline, StepPair, ValuePair, pair_events, pair_steps
from outrider.check_resume.kills import SECOND, Kill
from outrider.check_resume.traces import CommandStart
from outrider.protocol.resume_trace import EPOCH, LEARNING_RATE, ValueKind

#: Two runs give one sample of the noise in each step, so a third may differ by several times that.
_NOISE_FACTOR: Final = 5.0
#: What a resumed job has not computed before its first update.
_LOADED: Final = frozenset(kind for kind in ValueKind if kind < ValueKind.BATCH)
#: What the rounding errors of kernels do not change.
_DRAWN: Final = frozenset({ValueKind.BATCH, ValueKind.GENERATOR})
#: What may differ between two first steps of a seeded script.
_UNRELATED_TO_STEP: Final = frozenset(kind for kind in ValueKind if kind > ValueKind.BATCH)
_NO_PARAMETERS: Final = "no parameters could be compared"


class Difference(NamedTuple):
    """The first step at which two runs differ, on the rank with the earliest kind of value.

    Attributes:
        values: those that differ; the ones from which others are computed come first.
        failure, detail: what is wrong with the resume as a whole, if no values were compared.
    """

    step: int
    rank: int = 0
    values: Sequence[ValuePair] = ()
    failure: Literal["", "snapshot", "exit status", "step number", "number of steps"] = ""
    detail: str = ""


class KillOutcome(NamedTuple):
    """The result of one kill.

    Attributes:
        notes: the SDK's lines about the resume.
        reason: why the result is `cannot tell`.
        compared: the kinds of state that were compared exactly.
        without_effect: the variables that differ although the state does not.
        first_step: of the resumed job.
    """

    kill: Kill
    result: Literal["exact", "within noise", "differs", "cannot tell", "not reached"]
    difference: Difference | None = None
    notes: Sequence[str] = ()
    reason: str = ""
    compared: frozenset[ValueKind] = frozenset()
    without_effect: Sequence[str] = ()
    first_step: int | None = None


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

    def likeness(step: int) -> tuple[int, bool, int]:
        equal = [value.kind for value in pairs.get(step, ()) if not value.differs]
        return equal.count(ValueKind.PARAMETER), step == newest, len(equal)

    if not any(value.differs for value in pairs[0] if value.kind not in _UNRELATED_TO_STEP):
        return resumed
    return resumed.shifted(max({*history, newest} - {0}, key=likeness, default=0))


def why_not_killed(kill: Kill, killed: CommandStart) -> KillOutcome | None:
    """Return the result of a start that has not left what its resume needs; None: it has."""
    assert kill.after_step is not None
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
    baseline: Baseline, kill: Kill, killed: CommandStart, resumed: CommandStart
) -> KillOutcome:
    """Return the result of a kill. Both starts have the step numbers of their job."""
    lines = dict.fromkeys(killed.texts("log") + resumed.texts("log"))
    notes = [line for line in lines if not line.startswith("restored step")]
    first_step = min(resumed.steps(), default=None)
    outcome = KillOutcome(kill, "differs", notes=notes, first_step=first_step)
    if difference := _why_not_resumed(kill, killed, resumed):
        return outcome._replace(difference=difference)
    compared: set[ValueKind] = set()
    #: What has differed so far without being state, by rank and name.
    variables: dict[tuple[int, str], ValuePair] = {}
    pairs = sorted(_comparable(baseline, killed, resumed), key=lambda pair: pair.step)
    for step, of_step in itertools.groupby(pairs, lambda pair: pair.step):
        state: dict[int, list[ValuePair]] = {}
        for _, rank, values in of_step:
            for value in values:
                if baseline.is_state(rank, value):
                    compared.add(value.kind)
                    if value.differs:
                        state.setdefault(rank, []).append(value)
                elif not value.differs:
                    variables.pop((rank, value.name), None)
                elif baseline.changes(rank, value) or value.name.endswith(".training"):
                    variables[rank, value.name] = value
        if state:
            rank = min(state, key=lambda rank: min(value.kind for value in state[rank]))
            others = [value for key, value in variables.items() if key[0] == rank]
            since = step - (first_step or 0)
            reset = [value for value in others if baseline.starts_over(rank, value, since)]
            difference = Difference(step, rank, in_order(state[rank], others, reset))
            return outcome._replace(difference=difference)
    if resumed.has_timed_out:  # it may hang, or only take long to load
        reason = "the resumed command finished no step within --timeout"
        return outcome._replace(result="cannot tell", reason=reason)
    if difference := _other_length(baseline.run, kill, resumed):
        return outcome._replace(difference=difference)
    names = list(dict.fromkeys(name for _, name in variables))
    outcome = outcome._replace(compared=frozenset(compared), without_effect=names)
    if reason := _not_compared(baseline, resumed, pairs, compared):
        return outcome._replace(result="cannot tell", reason=reason)
    if baseline.divergence is None:
        return outcome._replace(result="exact")
    reason = _doubt(baseline, killed, resumed)
    return outcome._replace(result="cannot tell" if reason else "within noise", reason=reason)


def conclude(baseline: Baseline, outcomes: Sequence[KillOutcome]) -> ResumeVerdict:
    """Return the result of all kills."""
    if any(outcome.result == "differs" for outcome in outcomes):
        return ResumeVerdict("differs")
    reasons = [outcome.reason for outcome in outcomes if outcome.reason]
    compared = {kind for outcome in outcomes for kind in outcome.compared}
    if compared.isdisjoint({ValueKind.PARAMETER, ValueKind.PART}):
        reasons.append(_NO_PARAMETERS)
    if baseline.divergence is not None and ValueKind.BATCH not in compared:
        reasons.append("the script is not deterministic, and its batches could not be compared")
    if not baseline.run.uses_sdk and any(
        (outcome.kill.description, outcome.result) == (SECOND, "not reached")
        for outcome in outcomes
    ):
        reasons.append("a second resume needs a second checkpoint: raise --steps")
    return ResumeVerdict("cannot tell", reasons[0]) if reasons else ResumeVerdict("exact")


def in_order(
    state: Sequence[ValuePair], others: Sequence[ValuePair] = (), reset: Sequence[ValuePair] = ()
) -> list[ValuePair]:
    """Return differing values in the order of a step.

    Of those that are not state, counters and those that the resume has `reset` come before the
    loss, and an average's own counter before the average. The rest are mostly results, and are
    listed only if no state precedes the loss.
    """
    first, *rest = sorted(state, key=lambda value: value.kind)
    counters = [value for value in others if value.is_count]
    if first.kind > ValueKind.VARIABLE:
        return list(dict.fromkeys([*counters, *reset, first, *others, *rest]))
    is_average = first.kind == ValueKind.WEIGHT_COPY
    own = [value for value in counters if is_average and value.owner == first.owner]
    rest += [value for value in counters if value not in own]
    if first.kind == ValueKind.BATCH:
        rest += [value for value in others if value.kind == ValueKind.GENERATOR]
    return [*own, first, *sorted(rest, key=lambda value: value.kind)]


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
    if first == 0 or (resumed.uses_sdk and first != expected):
        detail = f"{prefix}the job continued with step {first}, not {expected}"
        return Difference(first, failure="step number", detail=detail)
    return None


def _comparable(
    baseline: Baseline, killed: CommandStart, resumed: CommandStart
) -> Iterator[StepPair]:
    """Yield the values that an exact resume reproduces bit for bit."""
    is_noisy = baseline.divergence is not None
    for pair in pair_steps(baseline.run, resumed):
        values = [
            value for value in pair.values if (pair.rank, value.name) not in baseline.unstable
        ]
        yield pair._replace(values=list(filter(_ignores_noise, values)) if is_noisy else values)
    if not is_noisy:
        return
    # The killed job itself had the state that was saved, whatever its rounding errors were.
    for rank in resumed.traces:
        before = killed.steps(rank)
        for event in resumed.events("restored", rank):
            if event.step in before:
                yield pair_events(rank, before[event.step], event)
        for events in itertools.product(
            killed.events("begin", rank), resumed.events("begin", rank)
        ):
            if events[0].step == events[1].step:
                yield pair_events(rank, *events)
    for pair in _repeated_step(killed, resumed):
        differing = {value.kind for value in pair.values if value.differs}
        kinds = _LOADED | (_DRAWN - (differing & {ValueKind.BATCH}))
        if differing.isdisjoint({ValueKind.LOSS, ValueKind.BATCH}):
            kinds |= {ValueKind.BUFFER}
        yield pair._replace(values=[value for value in pair.values if value.kind in kinds])


def _not_compared(
    baseline: Baseline, resumed: CommandStart, pairs: Sequence[StepPair], compared: set[ValueKind]
) -> str:
    """Return what a resume that has run steps has left uncompared; empty: nothing."""
    if not (pairs and resumed.steps()):
        return ""
    expected = (rank for rank in sorted(baseline.run.traces) if baseline.run.steps(rank))
    if silent := [rank for rank in expected if not resumed.steps(rank)]:
        return f"rank {silent[0]} recorded no step after a resume"
    return "" if compared or baseline.divergence is not None else _NO_PARAMETERS


def _repeated_step(killed: CommandStart, resumed: CommandStart) -> Iterator[StepPair]:
    first = min(resumed.steps(), default=None)
    return (pair for pair in pair_steps(killed, resumed) if pair.step == first)


def _ignores_noise(value: ValuePair) -> bool:
    """Return whether a value that two noisy runs have in common is so by more than chance."""
    if value.kind == ValueKind.PART:
        return value.owner in (EPOCH, LEARNING_RATE)
    if value.kind in (ValueKind.PARAMETER, ValueKind.LOSS, ValueKind.GRADIENT, ValueKind.SCALER):
        return False
    return value.is_count or value.kind in (*_DRAWN, ValueKind.HYPERPARAMETER)


def _doubt(baseline: Baseline, killed: CommandStart, resumed: CommandStart) -> str:
    """Return why the resume of a script that is not deterministic cannot pass; empty: it can."""
    for pair in _repeated_step(killed, resumed):
        if any(value.kind == ValueKind.BATCH and value.differs for value in pair.values):
            return (
                "the resumed job gets other batches than the killed one, but so does each new "
                "run: seed the script's random generators"
            )
    tolerance = _NOISE_FACTOR * max(baseline.loss_noise, baseline.loss_rounding())
    for pair in pair_steps(baseline.run, resumed):
        if (distance := baseline.loss_distance(pair)) > tolerance:
            return (
                f"the loss of step {pair.step} is off by {distance:.2g} of the mean loss, and by "
                f"{baseline.loss_noise:.2g} without a kill: see torch.use_deterministic_algorithms"
            )
    return ""


def _other_length(run: CommandStart, kill: Kill, resumed: CommandStart) -> Difference | None:
    assert kill.after_step is not None
    expected = max(run.steps()) + 1
    found = max(resumed.steps(), default=kill.after_step) + 1
    if resumed.uses_sdk:
        last = kill.then.after_step if kill.then else None
        is_wrong = found != expected if last is None else found <= last
    else:  # only an exit is the script's own decision
        is_wrong = found != expected and (resumed if found < expected else run).status == 0
    if not is_wrong:
        return None
    detail = f"the resumed job ran to step {found}, and the undisturbed one to step {expected}"
    return Difference(min(found, expected), failure="number of steps", detail=detail)

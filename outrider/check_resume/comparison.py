"""Choose where to kill a job, and compare its resume with undisturbed runs. No I/O."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from outrider.check_resume.causes import likely_cause, nondeterminism_cause
from outrider.protocol.resume_trace import (
    EPOCH,
    INPUTS,
    LEARNING_RATE,
    LOSS,
    MODEL,
    RANDOM_PREFIX,
    UNATTACHED_PREFIX,
    EventKind,
    Moment,
    TraceEvent,
)

#: Two runs give one sample of the noise in each step, so a third may differ by several times that.
NOISE_FACTOR: Final = 5.0
#: In float32 a sum in another order changes the loss by about this share.
_NOISE_MIN: Final = 1e-6
_KILL_POSITIONS: Final[Mapping[str, Moment]] = {
    "within an epoch": "next step",
    "at an epoch's end": "step end",
    "at an epoch's start": "next step",
    "in an evaluation": "evaluation",
}


class CommandStart(NamedTuple):
    """One start of the command.

    Attributes:
        traces: the events of each rank.
        status: with which the command has exited; None: it was killed as planned.
        output: its last lines.
    """

    traces: Mapping[int, Sequence[TraceEvent]]
    status: int | None
    output: Sequence[str]

    def events(self, kind: EventKind, rank: int = 0) -> list[TraceEvent]:
        """Return a rank's events of one kind."""
        return [event for event in self.traces.get(rank, ()) if event.kind == kind]

    def steps(self, rank: int = 0) -> dict[int, TraceEvent]:
        """Return a rank's finished steps by number."""
        return {event.step: event for event in self.events("step", rank)}

    def texts(self, kind: EventKind) -> list[str]:
        """Return the texts of all ranks' events of one kind, each once."""
        events = (event for rank in self.traces for event in self.events(kind, rank))
        return list(dict.fromkeys(event.text for event in events))


class Kill(NamedTuple):
    """Where a job is killed. `after_step` is None if the run did not reach such a position."""

    description: str
    moment: Moment
    after_step: int | None


class Difference(NamedTuple):
    """The first step at which two runs differ, on the lowest rank that shows it."""

    step: int
    rank: int
    parts: Sequence[str]
    detail: str
    cause: str


class Baseline(NamedTuple):
    """What two undisturbed runs show.

    Attributes:
        run: the first of them.
        unstable: the parts in which they differ.
        difference: their first difference in the model or the loss; None: they are deterministic.
        loss_noise: the largest difference of their losses, as a share of the mean loss.
    """

    run: CommandStart
    unstable: frozenset[str]
    difference: Difference | None
    loss_noise: float


class KillOutcome(NamedTuple):
    """The result of one kill. `notes`: the SDK's lines about the resume."""

    kill: Kill
    result: Literal["exact", "within noise", "differs", "not reached"]
    difference: Difference | None = None
    notes: Sequence[str] = ()


def measure_baseline(first: CommandStart, second: CommandStart) -> Baseline:
    """Compare two undisturbed runs."""
    unstable: set[str] = set()
    difference = None
    noise = 0.0
    for step, rank, expected, found in _pairs(first, second):
        parts = _differing(expected, found)
        unstable.update(parts)
        noise = max(noise, _loss_distance(first, rank, expected, found))
        if difference is None and {MODEL, LOSS} & set(parts):
            cause = nondeterminism_cause(parts)
            difference = Difference(step, rank, parts, _detail(parts, expected, found), cause)
    return Baseline(first, frozenset(unstable), difference, noise)


def choose_kills(run: CommandStart) -> list[Kill]:
    """Return a kill for each kind of position, from the trace of an undisturbed run."""
    steps = run.steps()
    saved = [step for step in steps if steps[step].can_be_saved and step + 1 in steps]
    ends = [step for step in saved if steps[step + 1].begins_epoch]
    evaluated = [event.step for event in run.events("evaluation") if event.step in saved]
    within = [step for step in saved if step not in ends and step not in evaluated]
    # In a later epoch the order of the data is not the one that a new process begins with. After a
    # prime number of steps, whatever repeats every few steps is in the middle of its period.
    first_end = min(ends, default=-1)
    within.sort(key=lambda step: (step <= first_end, step < 4, not _is_prime(step + 1), step))
    evaluated.sort(key=lambda step: step == 0)
    candidates = (within, ends, ends, evaluated)
    return [
        Kill(position, moment, next(iter(found), None))
        for (position, moment), found in zip(_KILL_POSITIONS.items(), candidates, strict=True)
    ]


def judge(
    baseline: Baseline, kill: Kill, killed: CommandStart, resumed: CommandStart | None
) -> KillOutcome:
    """Return the result of a kill; `resumed` is None if the killed start saved nothing."""
    assert kill.after_step is not None
    lines = killed.texts("log") + (resumed.texts("log") if resumed else [])
    notes = [line for line in dict.fromkeys(lines) if not line.startswith("restored step")]
    difference = _why_not_resumed(kill.after_step, killed, resumed)
    if difference is None:
        assert resumed is not None
        found = [_first_difference(baseline, resumed)]
        if baseline.difference is not None:
            found.insert(0, _restored_difference(killed, resumed))
        difference = next(filter(None, found), None) or _other_length(baseline.run, resumed)
    if difference is not None:
        return KillOutcome(kill, "differs", difference, notes)
    return KillOutcome(
        kill, "exact" if baseline.difference is None else "within noise", None, notes
    )


def _why_not_resumed(
    step: int, killed: CommandStart, resumed: CommandStart | None
) -> Difference | None:
    if resumed is None:
        detail = "; ".join(killed.texts("unsaved")) or f"the command failed: {_last_line(killed)}"
        return Difference(step, 0, ["snapshot"], detail, "nothing was saved to resume from")
    if resumed.status:
        return Difference(
            max(resumed.steps(), default=step) + 1,
            0,
            ["exit status"],
            f"the resumed command exited with status {resumed.status}: {_last_line(resumed)}",
            "the script does not expect to begin here; if the restored step ends an epoch, the "
            "code after it runs again without that epoch's batches",
        )
    if (first := min(resumed.steps(), default=step + 1)) != step + 1:
        cause = "the script has loaded a checkpoint of its own"
        if not first:
            cause = "the script does not call run.restore() before its first step"
        detail = f"the job continued with step {first}, not {step + 1}"
        return Difference(first, 0, ["step number"], detail, cause)
    return None


def _first_difference(baseline: Baseline, resumed: CommandStart) -> Difference | None:
    """Compare exactly what undisturbed runs have in common, and else the loss within its noise."""
    tolerance = NOISE_FACTOR * max(baseline.loss_noise, _NOISE_MIN)
    is_noisy = baseline.difference is not None
    #: Inputs and random states that have differed: they matter once they change the state.
    hints: list[str] = []
    for step, rank, expected, found in _pairs(baseline.run, resumed):
        parts = [part for part in _differing(expected, found) if part not in baseline.unstable]
        if is_noisy:
            parts = [part for part in parts if part not in (LOSS, MODEL)]
            if _loss_distance(baseline.run, rank, expected, found) > tolerance:
                parts.insert(0, LOSS)
        hints += [part for part in parts if _is_hint(part) and part not in hints]
        # Noise hides what other inputs do to the model.
        state = [part for part in parts if not _is_hint(part) or (is_noisy and part == INPUTS)]
        if state:
            detail = _detail(state, expected, found)
            return Difference(step, rank, state, detail, likely_cause([*state, *hints]))
    return None


def _restored_difference(killed: CommandStart, resumed: CommandStart) -> Difference | None:
    """Compare the resumed state exactly with that of the killed start itself."""
    for rank in resumed.traces:
        before = killed.steps(rank)
        pairs = [(before.get(event.step), event) for event in resumed.events("restored", rank)]
        pairs += zip(killed.events("begin", rank), resumed.events("begin", rank), strict=False)
        for expected, found in pairs:
            parts = [] if expected is None else _differing(expected, found)
            if state := [part for part in parts if not _is_hint(part)]:
                detail = "the restored state is not the one that the killed job had"
                return Difference(found.step, rank, state, detail, likely_cause(parts))
    return None


def _other_length(run: CommandStart, resumed: CommandStart) -> Difference | None:
    expected = max(run.steps()) + 1
    restored = [event.step for event in resumed.events("restored")]
    found = max([*resumed.steps(), *restored], default=-1) + 1
    if found == expected:
        return None
    return Difference(
        min(found, expected),
        0,
        ["number of steps"],
        f"the resumed job ended after {found} steps, and the undisturbed one after {expected}",
        likely_cause([INPUTS]),
    )


def _pairs(
    first: CommandStart, second: CommandStart
) -> Iterator[tuple[int, int, TraceEvent, TraceEvent]]:
    """Yield step, rank and both records, for the steps that both starts have run."""
    by_rank = {rank: (first.steps(rank), second.steps(rank)) for rank in first.traces}
    for step in first.steps():
        for rank, (expected, found) in by_rank.items():
            if step in expected and step in found:
                yield step, rank, expected[step], found[step]


def _differing(expected: TraceEvent, found: TraceEvent) -> list[str]:
    """Return the parts that differ; those that are likelier to be the cause come first."""
    parts = [
        part for part, value in expected.parts.items() if found.parts.get(part, value) != value
    ]
    return sorted(parts, key=lambda part: (not part.startswith(UNATTACHED_PREFIX), part != LOSS))


def _is_hint(part: str) -> bool:
    return part == INPUTS or part.startswith(RANDOM_PREFIX)


def _loss_distance(run: CommandStart, rank: int, expected: TraceEvent, found: TraceEvent) -> float:
    """Return the difference of two losses, as a share of the run's mean loss."""
    if LOSS not in expected.parts or expected.parts[LOSS] == found.parts.get(LOSS):
        return 0.0
    losses = [abs(float(event.parts.get(LOSS, "nan"))) for event in run.events("step", rank)]
    finite = list(filter(math.isfinite, losses))
    distance = abs(float(expected.parts[LOSS]) - float(found.parts.get(LOSS, "nan")))
    if not math.isfinite(distance):
        return math.inf
    return distance / (sum(finite) / len(finite) or 1.0)


def _detail(parts: Sequence[str], expected: TraceEvent, found: TraceEvent) -> str:
    return "; ".join(
        f"{part} {found.parts.get(part)} in place of {expected.parts[part]}"
        for part in parts
        if part in (LOSS, LEARNING_RATE, EPOCH)
    )


def _last_line(start: CommandStart) -> str:
    errors = [line for line in start.output if "Error" in line or "Exception" in line]
    return next(reversed(errors or start.output), "it printed nothing").strip()


def _is_prime(number: int) -> bool:
    return number > 1 and all(number % factor for factor in range(2, math.isqrt(number) + 1))

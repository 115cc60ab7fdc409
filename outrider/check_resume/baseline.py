"""What undisturbed runs show: which values are reproducible, and which are state. No I/O."""

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from outrider.check_resume.traces import CommandStart
from outrider.protocol.resume_trace import LOSS, MODEL, TraceEvent, ValueKind

#: The share of a loss that rounding may change: a step of bfloat16, and a float32 sum's order.
_HALF_ROUNDING: Final = 2**-7
_SINGLE_ROUNDING: Final = 1e-6
_HALF_MANTISSA_BITS: Final = 11
#: Sums and best scores begin with these. They follow from the losses, and seldom change them.
_EMPTY: Final = ("0", "inf", "-inf", "nan", "None")


class ValuePair(NamedTuple):
    """A value at the same step of two runs."""

    name: str
    kind: ValueKind
    owner: str
    expected: str
    found: str

    @property
    def differs(self) -> bool:
        """Whether the runs have different values."""
        return self.expected != self.found

    @property
    def is_count(self) -> bool:
        """Whether both are whole numbers, which rounding errors do not change."""
        return self.expected.isdigit() and self.found.isdigit()


class StepPair(NamedTuple):
    """The values that two runs both have at one step of one rank."""

    step: int
    rank: int
    values: Sequence[ValuePair]


def pair_events(rank: int, expected: TraceEvent, found: TraceEvent) -> StepPair:
    """Return the values of two records side by side."""
    values = [
        ValuePair(name, *value, found.values[name].text)
        for name, value in expected.values.items()
        if name in found.values and found.values[name].kind == value.kind
    ]
    return StepPair(found.step, rank, values)


def pair_steps(first: CommandStart, second: CommandStart) -> Iterator[StepPair]:
    """Yield the steps that both starts have run, by step and rank."""
    by_rank = {rank: (first.steps(rank), second.steps(rank)) for rank in first.traces}
    for step in first.steps():
        for rank, (expected, found) in by_rank.items():
            if step in expected and step in found:
                yield pair_events(rank, expected[step], found[step])


class Baseline:
    """An undisturbed run, and how others differ from it.

    Attributes:
        unstable: rank and name of the values in which they differ.
        divergence: their first step with other weights or another loss; None: there is none.
        loss_noise: the largest difference of their losses, as a share of the mean loss.
    """

    def __init__(self, run: CommandStart) -> None:
        self.run = run
        self.unstable: set[tuple[int, str]] = set()
        self.divergence: StepPair | None = None
        self.loss_noise = 0.0
        self._changing: set[tuple[int, str]] = set()
        #: Within epochs, the steps that change a value, less those that do not.
        self._change_margin: Counter[tuple[int, str]] = Counter()
        for rank in run.traces:
            # What only the first update changes is initialized lazily, in a resumed run too.
            for before, event in itertools.pairwise(run.events("step", rank)[1:]):
                for value in pair_events(rank, before, event).values:
                    if value.differs:
                        self._changing.add((rank, value.name))
                    if not event.begins_epoch:
                        self._change_margin[rank, value.name] += 1 if value.differs else -1

    def add(self, other: CommandStart) -> None:
        """Compare a further undisturbed run."""
        for pair in pair_steps(self.run, other):
            differing = [value for value in pair.values if value.differs]
            self.unstable.update((pair.rank, value.name) for value in differing)
            self.loss_noise = max(self.loss_noise, self.loss_distance(pair))
            if self.divergence is None and any(map(_is_result, differing)):
                state = [value for value in differing if self.is_state(pair.rank, value)]
                self.divergence = pair._replace(values=state)

    def changes(self, rank: int, value: ValuePair) -> bool:
        """Return whether the training changes a value. Options and the first step's number stay."""
        return (rank, value.name) in self._changing

    def starts_over(self, rank: int, value: ValuePair, steps: int) -> bool:
        """Return whether a schedule, so many steps after a resume, is where a new job has it."""
        event = self.run.steps(rank).get(steps)
        initial = event.values.get(value.name) if event else None
        return initial is not None and initial.text == value.found and value.found not in _EMPTY

    def is_state(self, rank: int, value: ValuePair) -> bool:
        """Return whether a resume that changes this value is not exact."""
        match value.kind:
            case ValueKind.VARIABLE:
                return False
            case ValueKind.GENERATOR:  # a loader draws a seed for each pass, even if none is used
                return self._change_margin[rank, value.name] > 0
            case (
                ValueKind.SCHEDULER
                | ValueKind.SCALER
                | ValueKind.OPTIMIZER_ATTRIBUTE
                | ValueKind.WEIGHT_COPY
            ):
                return self.changes(rank, value)
        return True

    def loss_distance(self, pair: StepPair) -> float:
        """Return the difference of two losses, as a share of the run's mean loss."""
        loss = next((value for value in pair.values if value.kind == ValueKind.LOSS), None)
        if loss is None or not loss.differs:
            return 0.0
        if not math.isfinite(distance := abs(float(loss.expected) - float(loss.found))):
            return math.inf
        finite = self._finite_losses(pair.rank)
        return distance / (sum(finite) / max(1, len(finite)) or 1.0)

    def loss_rounding(self) -> float:
        """Return the noise that the losses' precision allows, even if the runs have shown none."""
        losses = (loss for rank in self.run.traces for loss in self._finite_losses(rank))
        mantissas = (math.frexp(loss)[0] * 2.0**_HALF_MANTISSA_BITS for loss in losses)
        return _HALF_ROUNDING if all(map(float.is_integer, mantissas)) else _SINGLE_ROUNDING

    def _finite_losses(self, rank: int) -> list[float]:
        recorded = (event.values.get(LOSS) for event in self.run.events("step", rank))
        losses = (float(value.text) for value in recorded if value and value.kind == ValueKind.LOSS)
        return [abs(number) for number in losses if math.isfinite(number)]


def _is_result(value: ValuePair) -> bool:
    is_model = (value.kind, value.owner) == (ValueKind.PART, MODEL)
    return is_model or value.kind in (ValueKind.PARAMETER, ValueKind.GRADIENT, ValueKind.LOSS)

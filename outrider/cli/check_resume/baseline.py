"""What undisturbed runs show: how far each value spreads, and which are state. No I/O."""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from outrider.cli.check_resume.traces import CommandStart
from outrider.protocol.resume_trace import LOSS, MODEL, RecordedValue, TraceEvent, ValueKind

ABSENT: Final = "absent"
VARIABLES: Final = frozenset({ValueKind.ATTRIBUTE, ValueKind.TENSOR, ValueKind.VARIABLE})
SCHEDULES: Final = frozenset({ValueKind.SCHEDULER, ValueKind.ATTRIBUTE})
#: So many runs of a script that is not deterministic show its spread.
NOISY_RUNS: Final = 4
#: `unclear`: beyond the spread, but not by so much that noise is ruled out.
#: `unknown`: the undisturbed runs differ by more than can be measured.
Grade = Literal["same", "unclear", "differs", "unknown"]

#: Multiples of the spread. It comes from few samples, so those of some later steps count too.
_SAME_FACTOR: Final = 10.0
_DIFFERS_FACTOR: Final = 100.0
_LATER_STEPS: Final = 3
#: If weights or batches spread by this share of their norm, the spread would hide a fault.
_WIDE_SHARE: Final = 0.01
_NOT_ROUNDED: Final = (
    ValueKind.BATCH,
    ValueKind.GENERATOR,
    ValueKind.HYPERPARAMETER,
    ValueKind.PART,
)
_STATE_IF_CHANGING: Final = frozenset(
    {ValueKind.SCHEDULER, ValueKind.SCALER, ValueKind.OPTIMIZER_ATTRIBUTE, ValueKind.WEIGHT_COPY}
)
#: The share of a loss that rounding may change: a step of bfloat16, and a float32 sum's order.
_HALF_ROUNDING: Final = 2**-7
_SINGLE_ROUNDING: Final = 1e-6
_HALF_MANTISSA_BITS: Final = 11
#: Sums and best scores begin with these. They follow from the losses, and seldom change them.
_EMPTY: Final = ("0", "inf", "-inf", "nan", "None")


class ValuePair(NamedTuple):
    """A value at the same step of two runs. `distance` is infinite if it cannot be measured."""

    name: str
    kind: ValueKind
    owner: str
    expected: str
    found: str
    distance: float = 0.0

    @property
    def is_one_sided(self) -> bool:
        """Whether only one of the runs has it."""
        return ABSENT in (self.expected, self.found)

    @property
    def differs(self) -> bool:
        """Whether the runs have different values."""
        return self.expected != self.found

    @property
    def is_count(self) -> bool:
        """Whether both are whole numbers, which rounding errors do not change."""
        return self.expected.isdigit() and self.found.isdigit()

    def with_values(self) -> str:
        """Return the name and both values."""
        return f"{self.name} is {self.found} in place of {self.expected}"

    def briefly(self) -> str:
        """Return the name, and both values unless one is a digest."""
        return self.name if "#" in self.found + self.expected else self.with_values()


class StepPair(NamedTuple):
    """The values of two runs at one step of one rank."""

    step: int
    rank: int
    values: Sequence[ValuePair]


def pair_events(rank: int, expected: TraceEvent, found: TraceEvent) -> StepPair:
    """Return the values of two records side by side."""
    values = []
    for name, value in {**found.values, **expected.values}.items():
        absent = value._replace(text=ABSENT, sketch=())
        first, second = expected.values.get(name, absent), found.values.get(name, absent)
        kind = second.kind if first.text in (second.text, "None") else first.kind
        distance = _distance(first, second)
        values.append(ValuePair(name, kind, value.owner, first.text, second.text, distance))
    return StepPair(found.step, rank, values)


def _distance(first: RecordedValue, second: RecordedValue) -> float:
    if first.text == second.text:
        return 0.0
    distance = abs(_number(first.text) - _number(second.text))
    if first.sketch and second.sketch:
        distance = math.dist(first.sketch[1:], second.sketch[1:])
    return math.inf if math.isnan(distance) else distance


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan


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
        divergence: their first step with other weights or another loss; None: there is none.
        loss_noise: the largest difference of their losses, as a share of the mean loss.
    """

    def __init__(self, run: CommandStart) -> None:
        self.run = run
        self._runs = [run]
        #: By rank and name: the largest distance at each step at which the runs differ.
        self._distances: defaultdict[tuple[int, str], dict[int, float]] = defaultdict(dict)
        #: By rank and name: the largest norm in any step.
        self._norms: defaultdict[tuple[int, str], float] = defaultdict(float)
        self._loss_rounding = self._find_loss_rounding()
        self.divergence: StepPair | None = None
        self.loss_noise = 0.0
        self._changing: set[tuple[int, str]] = set()
        #: Within epochs, the steps that change a value, less those that do not.
        self._change_margin: Counter[tuple[int, str]] = Counter()
        for rank in run.traces:
            for event in run.events("step", rank):
                for name, recorded in event.values.items():
                    norm = recorded.sketch[0] if recorded.sketch else abs(_number(recorded.text))
                    if self._norms[rank, name] < norm < math.inf:
                        self._norms[rank, name] = norm
            # What only the first update changes is initialized lazily, in a resumed run too.
            for before, event in itertools.pairwise(run.events("step", rank)[1:]):
                for value in pair_events(rank, before, event).values:
                    if value.is_one_sided:
                        continue
                    if value.differs:
                        self._changing.add((rank, value.name))
                    if not event.begins_epoch:
                        self._change_margin[rank, value.name] += 1 if value.differs else -1

    def add(self, other: CommandStart) -> None:
        """Compare a further undisturbed run."""
        earlier = self._runs[: NOISY_RUNS - 1 if self.divergence else 1]
        self._runs = [*earlier, other]
        for pair in (pair for run in earlier for pair in pair_steps(run, other)):
            differing = [value for value in pair.values if value.differs]
            for value in differing:
                distances = self._distances[pair.rank, value.name]
                distances[pair.step] = max(distances.get(pair.step, 0.0), value.distance)
            self.loss_noise = max(self.loss_noise, self._loss_distance(pair))
            if self.divergence is None and any(map(is_result, differing)):
                state = [value for value in differing if self.is_state(pair.rank, value)]
                self.divergence = pair._replace(values=state)

    def is_stable(self, rank: int, value: ValuePair) -> bool:
        """Return whether the runs agree on a value in every step."""
        return (rank, value.name) not in self._distances

    def spread(self, rank: int, step: int, name: str) -> float:
        """Return the largest distance of two runs' values, up to a little after this step."""
        distances = self._distances.get((rank, name), {}).items()
        return max((far for at, far in distances if at <= step + _LATER_STEPS), default=0.0)

    def is_wide(self) -> bool:
        """Return whether the runs have quite different weights, as without a seed."""
        last = self.run.events("step")[-1]
        names = [name for name, value in last.values.items() if value.kind == ValueKind.PARAMETER]
        names = [name for name in names if (0, name) in self._distances]
        # Not their sum: Adam moves a bias before a normalization by the noise alone.
        wide = [
            self.spread(0, last.step, name) > _WIDE_SHARE * self._norms[0, name] for name in names
        ]
        return 0 < len(wide) <= 2 * sum(wide)

    def grade(self, rank: int, step: int, value: ValuePair) -> Grade:
        """Hold a resumed job's value against the spread."""
        if not value.differs:
            return "same"
        is_rounded = self.divergence is not None and (
            value.kind == ValueKind.LOSS
            or (self.changes(rank, value) and value.kind not in _NOT_ROUNDED and not value.is_count)
        )
        if self.is_stable(rank, value) and not is_rounded:
            return "differs"
        spread = self.spread(rank, step, value.name)
        norm = self._norms[rank, value.name]
        if spread == math.inf or (value.kind == ValueKind.BATCH and spread > _WIDE_SHARE * norm):
            return "unknown"
        # Noisy runs may agree on a rounded result by chance.
        rounding = _HALF_ROUNDING / 8 if "float16[" in value.expected else _SINGLE_ROUNDING
        rounding = self._loss_rounding if value.kind == ValueKind.LOSS else rounding
        spread = max(spread, rounding * norm / 2)
        if value.distance <= _SAME_FACTOR * spread:
            return "same"
        return "differs" if value.distance > _DIFFERS_FACTOR * spread else "unclear"

    def changes(self, rank: int, value: ValuePair) -> bool:
        """Return whether the training changes a value. Options and the first step's number stay."""
        return (rank, value.name) in self._changing

    def appears(self, rank: int, value: ValuePair) -> bool:
        """Return whether the training creates a value, unlike the script's start."""
        return value.name not in self.run.events("step", rank)[0].values

    def is_constant(self, rank: int, value: ValuePair) -> bool:
        """Return whether all runs have the same value from their start to their end."""
        return self.is_stable(rank, value) and not (
            self.changes(rank, value) or self.appears(rank, value)
        )

    def is_counter(self, rank: int, value: ValuePair) -> bool:
        """Return whether a number changes, and always by the same amount."""
        recorded = (event.values.get(value.name) for event in self.run.events("step", rank))
        numbers = (_number(item.text) for item in recorded if item)
        increments = {after - before for before, after in itertools.pairwise(numbers)}
        return self.is_stable(rank, value) and len(increments - {0}) == 1

    def changes_in_most_steps(self, rank: int, value: ValuePair) -> bool:
        """Return whether most steps within an epoch change a value."""
        return self._change_margin[rank, value.name] > 0

    def starts_over(self, rank: int, value: ValuePair, steps: int) -> bool:
        """Return whether a schedule, so many steps after a resume, is where a new job has it."""
        event = self.run.steps(rank).get(steps)
        initial = event.values.get(value.name) if event else None
        return initial is not None and initial.text == value.found and value.found not in _EMPTY

    def is_trained(self, rank: int, value: ValuePair) -> bool:
        """Return whether a parameter gets gradients, unlike that of an average."""
        return (rank, f"{value.name}.grad") in self._changing

    def trained_modules(self, rank: int) -> set[str]:
        """Return the names of the objects whose parameters get gradients."""
        values = (
            value for event in self.run.events("step", rank) for value in event.values.values()
        )
        return {value.owner for value in values if value.kind == ValueKind.GRADIENT}

    def is_initial(self, rank: int, value: ValuePair) -> bool:
        """Return whether a value is that of a new job's first step, and of no later one."""
        recorded = (event.values.get(value.name) for event in self.run.events("step", rank))
        first, *later = (
            text for text, _ in itertools.groupby(item and item.text for item in recorded)
        )
        return value.found == first and first not in later

    def is_state(self, rank: int, value: ValuePair) -> bool:
        """Return whether a resume that changes this value is not exact."""
        if value.kind == ValueKind.GENERATOR:  # a loader draws a seed for each pass, used or not
            return self.changes_in_most_steps(rank, value)
        if value.kind in _STATE_IF_CHANGING:
            return self.changes(rank, value)
        return value.kind not in (*VARIABLES, ValueKind.WEIGHT_VECTOR, ValueKind.UNREAD)

    def _loss_distance(self, pair: StepPair) -> float:
        """Return the difference of two losses, as a share of the run's mean loss."""
        loss = next((value for value in pair.values if value.kind == ValueKind.LOSS), None)
        if loss is None or not loss.differs:
            return 0.0
        finite = self._finite_losses(pair.rank)
        return loss.distance / (sum(finite) / max(1, len(finite)) or 1.0)

    def _find_loss_rounding(self) -> float:
        """Return the noise that the losses' precision allows, even if the runs have shown none."""
        losses = (loss for rank in self.run.traces for loss in self._finite_losses(rank))
        mantissas = (math.frexp(loss)[0] * 2.0**_HALF_MANTISSA_BITS for loss in losses)
        return _HALF_ROUNDING if all(map(float.is_integer, mantissas)) else _SINGLE_ROUNDING

    def _finite_losses(self, rank: int) -> list[float]:
        recorded = (event.values.get(LOSS) for event in self.run.events("step", rank))
        losses = (float(value.text) for value in recorded if value and value.kind == ValueKind.LOSS)
        return [abs(number) for number in losses if math.isfinite(number)]


def is_result(value: ValuePair) -> bool:
    """Return whether a value is a weight, a gradient or a loss."""
    is_model = (value.kind, value.owner) == (ValueKind.PART, MODEL)
    is_trained = value.kind in (ValueKind.PARAMETER, ValueKind.GRADIENT, ValueKind.LOSS)
    return (is_model or is_trained) and not value.is_one_sided

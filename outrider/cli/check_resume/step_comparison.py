"""Compare the steps of a resumed job with those of the undisturbed and the killed one. No I/O."""

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from outrider.cli.check_resume.accepted import Accepted
from outrider.cli.check_resume.baseline import (
    ABSENT,
    SCHEDULES,
    VARIABLES,
    Baseline,
    Grade,
    StepPair,
    ValuePair,
    is_result,
    pair_events,
    pair_steps,
)
from outrider.cli.check_resume.traces import CommandStart
from outrider.protocol.resume_trace import TraceEvent, ValueKind

#: What a resumed job has not computed before its first update.
_LOADED: Final = frozenset(kind for kind in ValueKind if kind < ValueKind.BATCH)
_DRAWN: Final = frozenset({ValueKind.BATCH, ValueKind.GENERATOR})
_COPIES: Final = frozenset({ValueKind.WEIGHT_COPY, ValueKind.WEIGHT_VECTOR})
#: State that changes the weights only through other state, or never.
_INDIRECT: Final = _COPIES | {ValueKind.SCHEDULER, ValueKind.OPTIMIZER_ATTRIBUTE, ValueKind.PART}
_ADVICE: Final = "seed the script's random generators, and try --deterministic"
_UNSTABLE: Final = f"it differs even between undisturbed runs: {_ADVICE}"
LATER: Final = "it is not restored, and may have an effect after these steps"
_HIDDEN: Final = "it is not restored, and other differences would hide its effect"
_FROZEN: Final = "the training changes it in only one of the undisturbed and the resumed run"
#: Fewer changes of a tensor may depend on the data, as those of the best weights do.
_UPDATES_MIN: Final = 3


class Difference(NamedTuple):
    """The first step at which two runs differ, on the rank with the earliest kind of value.

    Attributes:
        values: those that differ; the ones from which others are computed come first.
        failure, detail: what is wrong with the resume as a whole, if no values were compared.
    """

    step: int
    rank: int = 0
    values: Sequence[ValuePair] = ()
    failure: Literal[
        "", "snapshot", "exit status", "step number", "older checkpoint", "number of steps"
    ] = ""
    detail: str = ""


class LostValue(NamedTuple):
    """A value that differs from this step to the end of a resume, with no effect on the others.

    Attributes:
        is_state: that is a failure.
        doubt: or it leaves the result open, for this reason.
    """

    step: int
    rank: int
    value: ValuePair
    is_state: bool = False
    doubt: str = ""


class StepComparison:
    """Goes through the steps of one resume.

    Attributes:
        compared: the kinds of state.
        accepted: the names of the differences that the user has accepted.
        has_diverged: one of them has changed the training, so that later results have no reference.
        not_compared: by name, why.
        recomputed: the values that have differed at first, and then became right.
        doubt: describes the first value that is beyond the spread, though it may be noise.
    """

    def __init__(
        self,
        baseline: Baseline,
        killed: CommandStart,
        resumed: CommandStart,
        accepted: Accepted,
        *,
        has_diverged: bool,
    ) -> None:
        self._baseline = baseline
        self._killed = killed
        self._resumed = resumed
        self._accepts = accepted.has
        self._first = min(resumed.steps(), default=0)
        self._is_noisy = baseline.divergence is not None
        self._is_wide = self._is_noisy and baseline.is_wide()
        self._had_diverged = self.has_diverged = has_diverged
        self.compared: set[ValueKind] = set()
        self.accepted: dict[str, None] = {}
        self.not_compared: dict[str, str] = {}
        self.recomputed: set[str] = set()
        self.doubt = ""
        #: The kinds of the accepted differences that the training depends on.
        self._causes: set[ValueKind] = set()
        #: By rank and name: since when it differs, how it did then, and how it does now.
        self._lost: dict[tuple[int, str], tuple[int, ValuePair, ValuePair]] = {}
        #: The killed job itself had the state that was saved, whatever its rounding errors were.
        self._repeated = {
            (pair.step, pair.rank): {value.name: value for value in pair.values}
            for pair in pair_steps(killed, resumed)
        }

    def first_difference(self) -> Difference | None:
        """Return the first difference in state, or a later one in data if that has no effect."""
        first = self._differing_parts() if self._is_noisy else None
        pairs = pair_steps(self._baseline.run, self._resumed)
        for step, of_step in itertools.groupby(pairs, lambda pair: pair.step):
            if (difference := self._compare_step(step, list(of_step))) is None:
                continue
            if first is None:
                first = difference
            direct = [
                value for value in difference.values if self._is_direct(difference.rank, value)
            ]
            if direct:
                return difference if direct[0].kind in _DRAWN else first
        if self.has_diverged:
            self.not_compared |= dict.fromkeys(self._frozen_in_one_run(), _FROZEN)
        return first

    def lost(self) -> list[LostValue]:
        """Return what has differed up to the last step."""
        judged = (self._judge_lost(rank, *item) for (rank, _), item in self._lost.items())
        return sorted(filter(None, judged), key=lambda lost: (lost.step, lost.value.kind))

    def _frozen_in_one_run(self) -> Iterator[str]:
        """Yield the tensors that one run changes in half of its steps, and the other never."""
        for rank in self._resumed.traces:
            runs = (self._baseline.run.steps(rank), self._resumed.steps(rank))
            steps = sorted(runs[0].keys() & runs[1].keys())
            expected, found = (
                self._count_updates(rank, [run[step] for step in steps]) for run in runs
            )
            for name in filter(found.__contains__, expected):
                fewer, more = sorted((expected[name], found[name]))
                if not fewer and more >= max(_UPDATES_MIN, (len(steps) - 1) // 2):
                    yield name

    def _count_updates(self, rank: int, events: Sequence[TraceEvent]) -> Counter[str]:
        kinds = (ValueKind.PARAMETER, ValueKind.BUFFER, *_COPIES)
        updates: Counter[str] = Counter()
        for before, after in itertools.pairwise(events):
            for value in pair_events(rank, before, after).values:
                if value.kind in kinds and not self._accepts(value):
                    updates[value.name] += value.differs
        return updates

    def _differing_parts(self) -> Difference | None:
        """Compare what the SDK has restored with what the killed job had."""
        killed, resumed = self._killed, self._resumed
        for rank in resumed.traces:
            for before, after in (
                *itertools.product(killed.events("step", rank), resumed.events("restored", rank)),
                *itertools.product(killed.events("begin", rank), resumed.events("begin", rank)),
            ):
                if before.step == after.step:
                    self.compared.add(ValueKind.PART)
                    values = pair_events(rank, before, after).values
                    both = (value for value in values if value.differs and not value.is_one_sided)
                    if differing := [value for value in both if not self._accepts(value)]:
                        return Difference(after.step, rank, differing)
        return None

    def _compare_step(self, step: int, pairs: Sequence[StepPair]) -> Difference | None:
        graded = [(pair.rank, *item) for pair in pairs for item in self._graded(pair)]
        unequal = [(rank, value) for rank, value, grade in graded if grade != "same"]
        for rank, value in unequal:
            if self._accepts(value):
                self.accepted[value.name] = None
                if self._is_cause(rank, value):
                    self._causes.add(value.kind)
        if self._causes and any(
            is_result(value) or value.kind in (ValueKind.HYPERPARAMETER, ValueKind.PART)
            for _, value in unequal
        ):
            self.has_diverged = True
        state: dict[int, list[ValuePair]] = {}
        doubts = []
        for rank, value, grade in graded:
            if self._accepts(value) or not self._has_reference(step, rank, value):
                continue
            is_state = self._baseline.is_state(rank, value)
            if value.kind == ValueKind.UNREAD:
                self.not_compared[value.name] = (
                    value.found if value.expected == ABSENT else value.expected
                )
            elif grade == "unknown":
                # The killed job is the reference for these, and for all of an unseeded script.
                is_covered = value.kind in (ValueKind.PART, ValueKind.GENERATOR) or self._is_wide
                if value.kind == ValueKind.BATCH or (is_state and not is_covered):
                    self.not_compared[value.name] = _UNSTABLE
            elif grade == "unclear":
                doubts += [(rank, value)] * (is_state or value.kind in _COPIES)
            elif grade == "same":
                self.compared.update([value.kind] * is_state)
                lost = self._lost.get((rank, value.name))
                if lost and not self._is_record(rank, lost[1]):
                    del self._lost[rank, value.name]
                    self.recomputed.add(value.name)
            elif is_state and not value.is_one_sided:
                state.setdefault(rank, []).append(value)
            else:
                since, first, _ = self._lost.get((rank, value.name), (step, value, value))
                self._lost[rank, value.name] = (since, first, value)
        if doubts and not self.doubt:
            self.doubt = self._describe_doubt(step, *min(doubts, key=lambda item: item[1].kind))
        return self._difference(step, state) if state else None

    def _graded(self, pair: StepPair) -> Iterator[tuple[ValuePair, Grade]]:
        """Yield each value beside its best reference."""
        step, rank, values = pair
        baseline = self._baseline
        repeated = self._repeated.get((step, rank), {})
        is_first = step == self._first
        has_other_loss = any(
            value.differs for value in repeated.values() if value.kind == ValueKind.LOSS
        )
        # A copy of the weights' shape may hold this step's gradients, with their noise.
        exact = _LOADED if self._is_wide else _LOADED - _COPIES
        exact |= {ValueKind.GENERATOR} if has_other_loss else set()
        shared = [value for value in values if not value.is_one_sided and "#" in value.found]
        texts = {text for value in shared for text in (value.expected, value.found)}
        for value in values:
            # A checkpoint in a variable holds the live tensors under a second name.
            is_alias = not texts.isdisjoint((value.expected, value.found))
            # Without a seed, the first items of a container stand for the rest.
            is_alias |= value.name.endswith("[..]") and (value.expected == ABSENT or self._is_wide)
            if value.is_one_sided and is_alias and value.kind in (*_COPIES, ValueKind.TENSOR):
                continue
            # A step in which the job is killed has no parts, and a first step has only one pass.
            is_of_pass = is_first and value.kind in (ValueKind.BATCH, ValueKind.LOSS)
            if value.is_one_sided and (is_of_pass or value.kind == ValueKind.PART):
                continue
            own = repeated.get(value.name)
            grade = baseline.grade(rank, step, value)
            is_unique = baseline.is_stable(rank, value) and grade == "differs"
            if (
                own
                and is_first
                and (self._had_diverged or (self._is_noisy and value.kind in exact))
            ):
                yield own, "differs" if own.differs else "same"
            elif self._is_wide and not (value.is_one_sided or is_unique):
                # Runs with other weights are no reference: their distances have a heavy tail.
                if own is None:
                    yield value, "unknown" if value.differs else "same"
                elif own.differs:
                    yield own, "differs" if value.kind in VARIABLES else "unclear"
                else:
                    yield own, "same"
            elif self._is_wide and self._may_follow_weights(rank, value, own):
                yield value, "same" if own else "unclear"
            elif grade == "differs" and self._may_be_noise(step, rank, value):
                yield value, "unclear"
            else:
                yield value, grade

    def _may_follow_weights(self, rank: int, value: ValuePair, own: ValuePair | None) -> bool:
        """Return whether unseeded runs may agree on state by chance, as if none had an overflow."""
        if value.is_one_sided or value.kind == ValueKind.BATCH:
            return False
        return self._baseline.is_state(rank, value) and not (own and own.differs)

    def _is_record(self, rank: int, value: ValuePair) -> bool:
        """Return whether a number has started over that, like a best score, catches up by luck."""
        return (
            value.kind == ValueKind.VARIABLE
            and not _is_mode(value)
            and self._baseline.is_initial(rank, value)
            and ("inf" in value.found or not self._baseline.changes_in_most_steps(rank, value))
        )

    def _may_be_noise(self, step: int, rank: int, value: ValuePair) -> bool:
        """Return whether a large distance may come from a rare event, such as a flipped ReLU."""
        baseline = self._baseline
        if not self._is_noisy:  # it has no effect on the weights, as a time has none
            return not baseline.is_stable(rank, value) and value.kind not in _COPIES
        if value.is_one_sided:
            return False
        if self.doubt:
            return is_result(value) or not baseline.is_stable(rank, value)
        return value.kind == ValueKind.GRADIENT and step > self._first

    def _has_reference(self, step: int, rank: int, value: ValuePair) -> bool:
        """Return False for a value that an accepted difference may have changed."""
        kind = value.kind
        if kind == ValueKind.LOADED_BUFFER:  # otherwise it is compared after the forward pass
            return self.has_diverged and step == self._first and not value.is_one_sided
        if not self.has_diverged or kind in (ValueKind.BATCH, ValueKind.UNREAD):
            return True
        if kind == ValueKind.HYPERPARAMETER:
            has_schedule = self._causes.isdisjoint(SCHEDULES)
            return has_schedule and (step == self._first or not self._had_diverged)
        if step > self._first:
            return False
        if kind in VARIABLES:  # the batch itself is in some of them
            is_local = kind == ValueKind.TENSOR and value.name.partition("[")[0] == value.owner
            if is_local:
                return False
            return self._baseline.is_initial(rank, value) or self._ignores_data(rank, value)
        return kind in _LOADED or kind in (ValueKind.GENERATOR, ValueKind.OPTIMIZER_ATTRIBUTE)

    def _ignores_data(self, rank: int, value: ValuePair) -> bool:
        """Return whether a variable is a module's mode, a setting or a count of steps or epochs."""
        return (
            (_is_mode(value) and not value.is_one_sided)
            or self._is_setting(rank, value)
            or (value.is_count and self._baseline.is_counter(rank, value))
        )

    def _is_direct(self, rank: int, value: ValuePair) -> bool:
        """Return whether the next update is computed from a value."""
        if value.kind == ValueKind.PARAMETER:
            return self._baseline.is_trained(rank, value)
        return value.kind not in _INDIRECT and self._baseline.is_state(rank, value)

    def _is_cause(self, rank: int, value: ValuePair) -> bool:
        return value.kind in SCHEDULES or self._is_direct(rank, value)

    def _is_setting(self, rank: int, value: ValuePair) -> bool:
        """Return whether a value is a schedule's constant.

        Other constants may describe the start, as its first step and its remaining batches do.
        """
        is_set = value.kind in SCHEDULES and value.expected != "None"
        return is_set and self._baseline.is_constant(rank, value)

    def _describe_doubt(self, step: int, rank: int, value: ValuePair) -> str:
        if self._is_wide and value.name not in self._repeated.get((step, rank), {}):
            return f"{value.name} of step {step} may differ because the weights do: {_ADVICE}"
        if self._is_wide:
            return f"{value.name} of step {step} is not the killed job's, but {_UNSTABLE}"
        spread = self._baseline.spread(rank, step, value.name)
        return (
            f"{value.name} of step {step} is off by {value.distance:.2g}, and by {spread:.2g} "
            "without a kill: try --deterministic"
        )

    def _difference(self, step: int, state: dict[int, list[ValuePair]]) -> Difference:
        baseline = self._baseline
        rank = min(state, key=lambda rank: min(value.kind for value in state[rank]))
        lost = [value for (of, _), (_, _, value) in self._lost.items() if of == rank]
        others = [
            value for value in lost if not value.is_one_sided and self._is_listed(rank, value)
        ]
        reset = [
            value for value in lost if (value.kind, value.found) == (ValueKind.PARAMETER, ABSENT)
        ]
        reset += [
            value for value in others if baseline.starts_over(rank, value, step - self._first)
        ]
        values = in_order(state[rank], others, reset)
        direct = next((value for value in values if self._is_direct(rank, value)), None)
        if direct and direct.kind in (*_DRAWN, ValueKind.OPTIMIZER):
            values = list(dict.fromkeys([direct, *values]))
        # The forward pass may depend on these, but state that has changed before it does not.
        if direct and min(value.kind for value in state[rank]) > ValueKind.BATCH:
            trained = baseline.trained_modules(rank)
            modes = [value for value in others if _is_mode(value) and value.owner in trained]
            values = list(dict.fromkeys([*modes, *values]))
        return Difference(step, rank, values)

    def _is_listed(self, rank: int, value: ValuePair) -> bool:
        return self._baseline.changes(rank, value) or _is_mode(value)

    def _judge_lost(
        self, rank: int, step: int, first: ValuePair, last: ValuePair
    ) -> LostValue | None:
        """Return None for what only describes a start, such as its first step or its checkpoint."""
        baseline = self._baseline
        kind = last.kind
        lost = LostValue(step, rank, first if first.kind == kind else last, doubt=LATER)
        is_state = kind in _COPIES or (baseline.is_state(rank, last) and kind != ValueKind.GRADIENT)
        has_moved = (first.expected, first.found) != (last.expected, last.found)
        if self._is_noisy and not (first.is_one_sided or last.is_one_sided):
            has_moved = first.found != last.found  # the first reference may be the killed job
        if last.expected == ABSENT and not has_moved:
            return lost if kind in (ValueKind.PARAMETER, ValueKind.BUFFER) else None
        is_kept = last.is_one_sided and is_state and kind != ValueKind.WEIGHT_VECTOR
        is_missing = last.found == ABSENT and kind in VARIABLES and baseline.appears(rank, last)
        if not (is_kept or has_moved or is_missing or self._is_listed(rank, last)):
            return lost if self._is_setting(rank, last) else None
        if self.has_diverged:
            is_batch = kind == ValueKind.GENERATOR
            return lost._replace(doubt="" if is_batch else _HIDDEN)
        if last.is_one_sided and not (is_kept or has_moved):  # left from an earlier evaluation
            return lost
        is_gone = last.is_one_sided and "[" not in last.name and baseline.is_stable(rank, last)
        return lost._replace(is_state=is_state or (is_gone and kind == ValueKind.TENSOR))


def _is_mode(value: ValuePair) -> bool:
    return value.name.endswith(".training")


def in_order(
    state: Sequence[ValuePair], others: Sequence[ValuePair] = (), reset: Sequence[ValuePair] = ()
) -> list[ValuePair]:
    """Return differing values in the order of a step.

    Of those that are not state, counters and those that the resume has `reset` come before the
    loss, an average's own counter before the average, and a schedule's before the rate. The rest
    are mostly results, and are listed only if no state precedes the loss.
    """
    first, *rest = sorted(state, key=lambda value: value.kind)
    counters = [value for value in others if value.is_count]
    if first.kind > ValueKind.VARIABLE:
        held = [
            value for value in others if value.kind == ValueKind.ATTRIBUTE and "#" in value.found
        ]
        return list(dict.fromkeys([*counters, *reset, *held, first, *others, *rest]))
    is_average = first.kind == ValueKind.WEIGHT_COPY
    own = [value for value in counters if is_average and value.owner == first.owner]
    if first.kind == ValueKind.HYPERPARAMETER:
        own = [value for value in counters if value.kind == ValueKind.ATTRIBUTE]
    rest += [value for value in counters if value not in own]
    if first.kind == ValueKind.BATCH:
        rest += [value for value in others if value.kind == ValueKind.GENERATOR]
    return [*own, first, *sorted(rest, key=lambda value: value.kind)]

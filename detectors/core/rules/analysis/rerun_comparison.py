"""Compare per-rank metrics of anomalous steps with those of a rerun of the same steps.

A different result indicates a hardware fault only if the job is shown to be deterministic: all
metrics that the fault cannot have affected must be bitwise identical.
"""

import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

#: Share of the larger value by which two losses, or two gradient norms, differ clearly. A rank
#: reports a loss that is a tenth too high, and a norm that is five times as high.
LOSS_SHARE: Final = 0.05
NORM_SHARE: Final = 0.5


class StepMetrics(NamedTuple):
    """What one rank had in one step. None or empty: not reported."""

    loss: float | None
    norm: float | None
    samples: str = ""


#: Rank -> step -> its metrics.
RankMetrics = Mapping[int, Mapping[int, StepMetrics]]


@dataclass(frozen=True, slots=True, kw_only=True)
class RerunComparison:
    """The result of a rerun.

    Attributes:
        result: `same`: the steps went wrong again; `other`: they did not.
        step: the first one with another result; else the first that went wrong.
        caveat: why the job is not seen to be deterministic; empty: it is.
        repeated: number of unaffected metrics that are the same to the bit.
        ranks: those whose own loss had another result, where all others' was the same.
    """

    result: Literal["same", "other"]
    step: int
    caveat: str
    repeated: int
    ranks: tuple[int, ...] = ()


class _Pair(NamedTuple):
    """One metric in both runs."""

    step: int
    rank: int
    is_loss: bool
    before: float
    after: float

    @property
    def is_finite(self) -> bool:
        return math.isfinite(self.before) and math.isfinite(self.after)

    @property
    def share(self) -> float:
        """Return the difference as a share of the larger value; 0 if neither is finite."""
        if not self.is_finite:
            return math.inf if math.isfinite(self.before) or math.isfinite(self.after) else 0.0
        return abs(self.before - self.after) / (max(abs(self.before), abs(self.after)) or 1.0)

    @property
    def differs(self) -> bool:
        return self.share > (LOSS_SHARE if self.is_loss else NORM_SHARE)

    @property
    def has_healed(self) -> bool:
        return self.differs and math.isfinite(self.after) and not self.before < self.after


def compare(
    before: RankMetrics, after: RankMetrics, *, onset: int, first_ranks: Collection[int], size: int
) -> RerunComparison | None:
    """Return the result of a rerun; None: it has no metrics of the step that went wrong.

    Args:
        before, after: of the first run, and of the rerun.
        onset, first_ranks: the first step that went wrong, and the ranks that reported it.
        size: number of ranks in the job.
    """
    pairs = list(_pairs(before, after))
    wrong = [pair for pair in pairs if pair.step == onset and pair.rank in first_ranks]
    if not wrong:
        return None
    changed = [pair for pair in pairs if pair.differs and pair.step >= onset]
    step = min((pair.step for pair in changed), default=None)
    changed = [pair for pair in changed if pair.step == step]
    # The norm of that step has the fault of any rank in it; a loss comes before the reduction.
    healthy = [
        pair
        for pair in pairs
        if step is None
        or pair.step < step
        or (pair.step == step and pair.is_loss and not pair.differs)
        if pair.is_finite or pair.share
    ]
    caveat = _other_samples(before, after) or _determinism_caveat(healthy, changed)
    repeated = sum(not pair.share for pair in healthy)
    if step is not None and not caveat and all(pair.has_healed for pair in changed):
        ranks = tuple(pair.rank for pair in changed if pair.is_loss)
        # A stage of a pipeline that has no loss corrupts that of the last stage.
        have_loss = sum(step in steps and bool(steps[step].loss) for steps in after.values())
        is_own = have_loss == size and any(pair.step == step for pair in healthy)
        return RerunComparison(
            result="other", step=step, caveat="", repeated=repeated, ranks=ranks if is_own else ()
        )
    if step is not None:
        caveat = caveat or f"step {step} was worse in the replay"
    is_finite = all(math.isfinite(pair.after) for pair in wrong)
    has_healed = is_finite and any(pair.has_healed for pair in wrong)
    return RerunComparison(
        result="other" if has_healed else "same", step=onset, caveat=caveat, repeated=repeated
    )


def _pairs(before: RankMetrics, after: RankMetrics) -> Iterator[_Pair]:
    for rank in sorted(before.keys() & after.keys()):
        for step in sorted(before[rank].keys() & after[rank].keys()):
            original = before[rank][step]
            other = after[rank][step]
            # Ranks that have no loss often report 0, which says nothing.
            if original.loss and other.loss:
                yield _Pair(step, rank, True, original.loss, other.loss)
            if original.norm and other.norm:
                yield _Pair(step, rank, False, original.norm, other.norm)


def _determinism_caveat(healthy: list[_Pair], changed: list[_Pair]) -> str:
    """Return why these metrics do not show that the changed ones are computed reproducibly."""
    if others := [pair.share for pair in healthy if pair.share]:
        largest = max(others)
        size = f", by up to {largest:.1e} of their value" if math.isfinite(largest) else ""
        count = f"{len(others)} of {len(healthy)}"
        return f"the job is not deterministic: {count} valid metrics differ{size}"
    if not healthy:
        return "no valid metric shows whether the job is deterministic"
    if (
        changed
        and not any(pair.is_loss for pair in changed)
        and all(pair.is_loss for pair in healthy)
    ):
        return "no valid gradient norm shows whether the backward pass is deterministic"
    return ""


def _other_samples(before: RankMetrics, after: RankMetrics) -> str:
    for rank in sorted(before.keys() & after.keys()):
        for step in sorted(before[rank].keys() & after[rank].keys()):
            samples = {before[rank][step].samples, after[rank][step].samples}
            if len(samples - {""}) > 1:
                return f"the job is not deterministic: rank {rank} had other samples in step {step}"
    return ""

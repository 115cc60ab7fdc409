"""The outcome of each fault of a campaign: summary, plot, and comparison with a fault-free run."""

import contextlib
import io
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import msgspec

from drills.faults import KINDS, Group
from drills.harness.training.records import StepRecord
from outrider.base.system.atomic_files import replace_file


class FaultOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What followed one fault. Times are seconds after it; None where they do not apply.

    Attributes:
        number: from 0, in the order of the campaign.
        step: the job's newest step when it happened.
        incident: class of the confirmed fault.
        lost_steps: steps that ran again after a rank had finished them with a finite loss.
        requeued: the job got a new allocation.
        failures: what differed from the expected; empty: the fault passed.
    """

    number: int
    kind: str
    step: int
    incident: str | None = None
    confirm_s: float | None = None
    first_step_s: float | None = None
    restarts: int = 0
    lost_steps: int = 0
    requeued: bool = False
    failures: tuple[str, ...] = ()


def read_outcomes(path: Path) -> list[FaultOutcome]:
    """Return the outcomes of an interrupted campaign; an incomplete last line is left out."""
    if not path.exists():
        return []
    lines = path.read_bytes().split(b"\n")[:-1]
    return [msgspec.json.decode(line, type=FaultOutcome) for line in lines]


def percentile(values: Iterable[float], percent: int) -> float | None:
    """Return the smallest value that at least `percent` of all values do not exceed."""
    ordered = sorted(values)
    return ordered[max(0, -(-len(ordered) * percent // 100) - 1)] if ordered else None


class KindSummary(msgspec.Struct, frozen=True, kw_only=True):
    """All faults of one kind. Times are seconds; None where they do not apply."""

    kind: str
    count: int
    passed: int
    confirm_p50_s: float | None
    confirm_p99_s: float | None
    first_step_p50_s: float | None
    first_step_p99_s: float | None
    restarts: int
    lost_steps_max: int


def summarize(outcomes: list[FaultOutcome]) -> list[KindSummary]:
    """Return one line for each kind, in the order in which they first came."""
    found = []
    for kind in dict.fromkeys(outcome.kind for outcome in outcomes):
        some = [outcome for outcome in outcomes if outcome.kind == kind]
        confirm = [outcome.confirm_s for outcome in some if outcome.confirm_s is not None]
        first = [outcome.first_step_s for outcome in some if outcome.first_step_s is not None]
        found.append(
            KindSummary(
                kind=kind,
                count=len(some),
                passed=sum(not outcome.failures for outcome in some),
                confirm_p50_s=percentile(confirm, 50),
                confirm_p99_s=percentile(confirm, 99),
                first_step_p50_s=percentile(first, 50),
                first_step_p99_s=percentile(first, 99),
                restarts=sum(outcome.restarts for outcome in some),
                lost_steps_max=max(outcome.lost_steps for outcome in some),
            )
        )
    return found


@dataclass
class TrainedSteps:
    """What a run trained, without the steps that it ran again.

    Attributes:
        ranks: rank -> step -> exact loss and samples.
        digests: rank -> digest of its parameters and moments at the end.
    """

    ranks: dict[int, dict[int, tuple[str, tuple[int, ...]]]] = field(default_factory=dict)
    digests: dict[int, str] = field(default_factory=dict)

    def mean_losses(self) -> dict[int, float]:
        """Return the mean loss of all ranks by step."""
        steps = sorted(set().union(*(steps.keys() for steps in self.ranks.values())))
        return {
            step: fmean(
                float.fromhex(steps[step][0]) for steps in self.ranks.values() if step in steps
            )
            for step in steps
        }


class _End(msgspec.Struct, frozen=True):
    digest: str


def read_training(folder: Path) -> TrainedSteps:
    """Read the records of all attempts; what a later attempt ran counts."""
    found = TrainedSteps()
    paths = [(_numbers(path), path) for path in folder.glob("rank-*.attempt-*.jsonl")]
    for (_, rank), path in sorted(paths):
        steps = found.ranks.setdefault(rank, {})
        for line in path.read_bytes().splitlines():
            # The last line may be incomplete, and some lines are no steps.
            with contextlib.suppress(msgspec.MsgspecError):
                if b'"digest"' in line:
                    found.digests[rank] = msgspec.json.decode(line, type=_End).digest
                else:
                    step = msgspec.json.decode(line, type=StepRecord)
                    steps[step.step] = step.loss, tuple(step.samples)
    return found


def _numbers(path: Path) -> tuple[int, int]:
    """Return attempt and rank of a record."""
    rank, attempt = (int(part.split("-")[1]) for part in path.stem.split(".")[:2])
    return attempt, rank


def compare(campaign: TrainedSteps, calm: TrainedSteps) -> tuple[int, list[str]]:
    """Return how many steps were compared, and a sentence for each difference: at most five.

    A rank that is killed at the very end of a step leaves no record of it, while the others finish
    it and the job continues after it. The others' records count then.
    """
    steps = sorted(set().union(*(steps.keys() for steps in calm.ranks.values())))
    wrong = []
    for step in steps:
        found = {rank: held[step] for rank, held in campaign.ranks.items() if step in held}
        wrong += [
            f"step {step}, rank {rank}: the loss or its samples differ"
            for rank, held in sorted(calm.ranks.items())
            if found.get(rank, held[step]) != held[step]
        ]
        if not found:
            wrong.append(f"step {step} was not trained")
    if not calm.digests or campaign.digests != calm.digests:
        wrong.append("the parameters at the end differ")
    return len(steps), wrong[:5]


# --- the picture ---

#: Group -> label and colour; colours that people with colour blindness can tell apart (Okabe, Ito).
GROUPS: Final[dict[Group, tuple[str, str]]] = {
    "process": ("processes of the job", "#d55e00"),
    "script": ("training script", "#cc79a7"),
    "node": ("nodes", "#0072b2"),
    "gpu": ("GPUs", "#009e73"),
    "network": ("network", "#56b4e9"),
    "storage": ("storage", "#8c6d46"),
    "watcher": ("Outrider itself", "#555555"),
    "several": ("two at once", "#e69f00"),
    "routine": ("maintenance", "#a9a9a9"),
}
#: Losses are averaged over this share of the run, so that the curve is a line.
SMOOTH_SHARE: Final = 1 / 150


def smooth(losses: dict[int, float]) -> tuple[list[int], list[float]]:
    """Return steps and mean losses, each over the steps around it."""
    steps = sorted(losses)
    half = max(1, round(len(steps) * SMOOTH_SHARE / 2))
    sums = [0.0]
    for step in steps:
        sums.append(sums[-1] + losses[step])
    means = []
    for index in range(len(steps)):
        low = max(0, index - half)
        high = min(len(steps), index + half + 1)
        means.append((sums[high] - sums[low]) / (high - low))
    return steps, means


def draw_picture(
    path: Path,
    outcomes: list[FaultOutcome],
    losses: dict[int, float],
    calm: dict[int, float],
    *,
    is_equal: bool,
) -> None:
    """Write the picture; the ending of `path` is its format.

    Args:
        losses, calm: mean loss by step of the campaign's run and of the one without faults.
        is_equal: both trained the same, to the bit.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 4.6), dpi=200, layout="constrained", facecolor="white")
    top, axes = figure.subplots(
        2, 1, sharex=True, gridspec_kw={"height_ratios": [1.25, 3], "hspace": 0.03}
    )
    steps, means = smooth(calm)
    axes.plot(steps, means, lw=7, color="#c9d7e8", solid_capstyle="round", label="without faults")
    steps, means = smooth(losses)
    axes.plot(steps, means, lw=1.4, color="#1a1a1a", label=f"with {len(outcomes)} faults")
    present = [group for group in GROUPS if any(_group(outcome) == group for outcome in outcomes)]
    for row, group in enumerate(reversed(present)):
        _, colour = GROUPS[group]
        some = [outcome for outcome in outcomes if _group(outcome) == group]
        top.vlines([outcome.step for outcome in some], row + 0.14, row + 0.86, color=colour, lw=2.2)
        restarted = [outcome.step for outcome in some if outcome.restarts]
        axes.vlines(
            restarted,
            0,
            1,
            transform=axes.get_xaxis_transform(),
            color=colour,
            lw=0.5,
            alpha=0.35,
            zorder=0,
        )
    names = [
        f"{GROUPS[group][0]}  {sum(_group(outcome) == group for outcome in outcomes)}"
        for group in reversed(present)
    ]
    top.set_yticks([row + 0.5 for row in range(len(present))], names, fontsize=8.5)
    for tick, group in zip(top.get_yticklabels(), reversed(present), strict=True):
        tick.set_color(GROUPS[group][1])
    top.set_ylim(0, len(present))
    top.tick_params(length=0, labelbottom=False)
    for row in range(1, len(present)):
        top.axhline(row, color="#eeeeee", lw=0.6, zorder=0)
    for side in ("top", "right", "left", "bottom"):
        top.spines[side].set_visible(False)
    for side in ("top", "right"):
        axes.spines[side].set_visible(False)
    restarts = sum(outcome.restarts for outcome in outcomes)
    parts = [f"One training job, {len(outcomes)} faults, {restarts} restarts"]
    if all(not outcome.failures for outcome in outcomes):
        parts.append("no help from operators")
    if is_equal:
        parts.append("the same losses to the bit")
    figure.suptitle(", ".join(parts), fontsize=11, fontweight="bold")
    axes.set_xlabel("training step")
    axes.set_ylabel("loss (nats per character)")
    axes.set_xlim(0, max(steps, default=1))
    axes.legend(frameon=False, fontsize=10, loc="upper right")
    _write(path, figure)


def _group(outcome: FaultOutcome) -> Group:
    return KINDS[outcome.kind].group


def _write(path: Path, figure: Any) -> None:
    """Write the whole file or none; without a date, so that equal campaigns give equal files."""
    import matplotlib

    content = io.BytesIO()
    kind = path.suffix.lstrip(".")
    with matplotlib.rc_context({"svg.hashsalt": "outrider"}):
        figure.savefig(content, format=kind, metadata={"Date": None} if kind == "svg" else None)
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, content.getvalue())

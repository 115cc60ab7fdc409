"""Batch the steps of a node's ranks into one signal, and define which steps are routine.

A summary loses nothing: `expand` returns each rank's `step` signal with all its values. Agents send
summaries, and journals store them. Rules judge the single signals; a summary that gives them
nothing to judge is only noted, as `NodeSteps`.
"""

import math
from collections.abc import Hashable, Iterable, Iterator
from typing import Annotated, Any, Final

import msgspec

from outrider.signals import Signal, SignalData, StepPayload

#: Kind of a summary. Its `data` is a `_Columns`, and may have `observed_s` for all its ranks.
STEPS: Final = "steps"
RANKS_MAX: Final = 64
#: Signals that were made within this time share the time of the first, seconds.
TOGETHER_SECONDS: Final = 0.01
#: Kinds that come all the time, and that the next one of the same rank or GPU outdates.
ROUTINE_KINDS: Final = frozenset({"step", STEPS, "gpu_state"})


class _Columns(msgspec.Struct, gc=False):
    """Keys of the ranks' `data`: those that are the `same` for all, and the values of `each`."""

    ranks: Annotated[list[int], msgspec.Meta(min_length=1, max_length=RANKS_MAX)]
    same: Annotated[dict[str, Any], msgspec.Meta(max_length=64)]
    each: Annotated[dict[str, list[Any]], msgspec.Meta(max_length=64)]

    def __post_init__(self) -> None:
        if len({len(self.ranks), *map(len, self.each.values())}) > 1:
            raise ValueError("a summary of steps needs one value for each rank")


_BoundedFloat = Annotated[float, msgspec.Meta(gt=-1e30, lt=1e30)]


class StepColumns(msgspec.Struct, gc=False):
    """The keys of `StepPayload` in which ranks differ: a value for each. Empty: not reported."""

    step_s: tuple[_BoundedFloat, ...] = ()
    age_s: tuple[_BoundedFloat, ...] = ()
    pace_s: tuple[Annotated[float, msgspec.Meta(gt=0, lt=1e30)], ...] = ()
    compute_s: tuple[_BoundedFloat, ...] = ()
    wait_s: tuple[_BoundedFloat, ...] = ()
    data_s: tuple[_BoundedFloat, ...] = ()
    loss: tuple[_BoundedFloat, ...] = ()
    grad_norm: tuple[_BoundedFloat, ...] = ()
    unchanged: tuple[int, ...] = ()
    stage: tuple[int, ...] = ()
    overhead: tuple[_BoundedFloat, ...] = ()
    rank_risk_steps: tuple[int, ...] = ()
    node_risk_steps: tuple[int, ...] = ()


_PER_RANK_FIELDS: Final = frozenset(StepColumns.__struct_fields__)
_SHARED_FIELDS: Final = frozenset(StepPayload.__struct_fields__) - _PER_RANK_FIELDS


class NodeSteps(msgspec.Struct, gc=False):
    """A summary whose values are all valid and finite, without an object for each rank.

    Attributes:
        first: the signal of the first rank.
        shared: its payload. What `each` lacks is the same for all ranks.
    """

    step: int
    ranks: list[int]
    first: Signal
    shared: StepPayload
    each: StepColumns


def as_node_steps(summary: Signal) -> NodeSteps | None:
    """Return the values of a summary that has passed `check`; None if any is unusual."""
    data = summary.data
    ranks, same, per_rank = data["ranks"], data["same"], data["each"]
    if type(step := summary.value) is not int or not _SHARED_FIELDS.isdisjoint(per_rank):
        return None
    first = _step(summary, ranks[0], {key: values[0] for key, values in per_rank.items()})
    repeated = {key: (same[key],) * len(ranks) for key in _PER_RANK_FIELDS.intersection(same)}
    try:
        shared = msgspec.convert(first.data, StepPayload)
        return NodeSteps(
            step, ranks, first, shared, msgspec.convert(per_rank | repeated, StepColumns)
        )
    except msgspec.ValidationError:
        return None


def is_routine(signal: Signal) -> bool:
    """Return whether a signal may wait, or give way to a newer one. A loss of NaN may not."""
    if signal.kind != "step":
        return signal.kind in ROUTINE_KINDS
    data = signal.data
    return _is_finite(data.get("loss", 0.0)) and _is_finite(data.get("grad_norm", 0.0))


def _is_finite(value: object) -> bool:
    return type(value) is int or (type(value) is float and math.isfinite(value))


def topics(signal: Signal) -> list[Hashable]:
    """Return the ranks or the GPU of a routine signal, as keys that its successors have too."""
    if signal.kind == "gpu_state":
        return [(signal.source, signal.gpu, signal.uuid, signal.pci)]
    ranks = signal.data["ranks"] if signal.kind == STEPS else [signal.rank]
    data = signal.data["same"] if signal.kind == STEPS else signal.data
    launch = f"{data.get('launch')} {data.get('user')}"
    return [(signal.source, signal.job, launch, rank) for rank in ranks]


def summarize(steps: Iterable[Signal]) -> Iterator[Signal]:
    """Yield routine `step` signals in their order, those that belong together as one summary."""
    run: list[Signal] = []
    for step in steps:
        if run and (len(run) == RANKS_MAX or not _belongs_to(run[0], step)):
            yield _summary(run)
            run = []
        run.append(step)
    if run:
        yield _summary(run)


def _belongs_to(first: Signal, step: Signal) -> bool:
    return (
        step.value == first.value
        and step.node == first.node
        and step.job == first.job
        and step.data.get("launch") == first.data.get("launch")
        and step.data.get("user") == first.data.get("user")
        and step.data.get("tenant") == first.data.get("tenant")
        and step.source == first.source
        and 0 <= step.t - first.t <= TOGETHER_SECONDS
        and step.data.keys() == first.data.keys()
        and _is_plain(step)
        and _is_plain(first)
    )


def _is_plain(step: Signal) -> bool:
    return step.rank is not None and step.text is None and step.gpu is None


def columns(run: list[Signal]) -> dict[str, dict[str, Any]]:
    """Return the values of `data` that are the `same` in all signals, and those of `each`."""
    same = {}
    per_rank = {}
    for key, value in run[0].data.items():
        values = [signal.data[key] for signal in run]
        if values.count(value) == len(run):
            same[key] = value
        else:
            per_rank[key] = values
    return {"same": same, "each": per_rank}


def _summary(run: list[Signal]) -> Signal:
    first = run[0]
    if len(run) == 1:
        return first
    return Signal(
        t=first.t,
        kind=STEPS,
        node=first.node,
        job=first.job,
        source=first.source,
        value=first.value,
        data={"ranks": [step.rank for step in run], **columns(run)},
    )


def check(summary: Signal) -> None:
    """Raise msgspec.ValidationError unless a summary can be expanded."""
    msgspec.convert(summary.data, _Columns)


def expand(summary: Signal) -> list[Signal]:
    """Return the `step` signals of a summary that has passed `check`."""
    per_rank = summary.data["each"]
    return [
        _step(summary, rank, dict(zip(per_rank, values, strict=True)))
        for rank, *values in zip(summary.data["ranks"], *per_rank.values(), strict=True)
    ]


def _step(summary: Signal, rank: int, data: SignalData) -> Signal:
    """Return the signal of one rank. `data`: its own values, to which the others are added."""
    data.update(summary.data["same"])
    if "observed_s" in summary.data:
        data["observed_s"] = summary.data["observed_s"]
    return Signal(
        t=summary.t,
        kind="step",
        node=summary.node,
        job=summary.job,
        rank=rank,
        source=summary.source,
        value=summary.value,
        data=data,
    )

"""Batch the ordered exits, phases and snapshots of a node's ranks into one signal.

A summary loses nothing: `expand` returns each rank's signal with its own time and values. Nothing
that may be a fault is summarised, so a fault never waits for other ranks. Where all ranks report
the same, a witness checks, decodes and records the summary once, as `NodeRanks`.
"""

from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Final, Literal

import msgspec

from outrider.protocol.step_summaries import RANKS_MAX, columns
from outrider.signals import Signal

#: Kind of a summary; its `data` is a `_Columns`.
RANKS: Final = "ranks"
#: Keys of `data` in which ranks that report the same may differ. Rules read only the first.
PER_RANK_KEYS: Final = frozenset(
    {"observed_s", "slot", "pid", "age_s", "open_s", "seconds", "verify_s", "load_s"}
)


class _Columns(msgspec.Struct, gc=False):
    """The signals' kind, what each has of its own, and their `data` as in a summary of steps."""

    kind: Literal["process_exit", "phase", "snapshot"]
    ranks: Annotated[list[int], msgspec.Meta(min_length=1, max_length=RANKS_MAX)]
    times: list[float]
    processes: list[int | str | None]
    same: Annotated[dict[str, Any], msgspec.Meta(max_length=64)]
    each: Annotated[dict[str, list[Any]], msgspec.Meta(max_length=64)]

    def __post_init__(self) -> None:
        sizes = {len(self.times), len(self.processes), *map(len, self.each.values())}
        if sizes != {len(self.ranks)}:
            raise ValueError("a summary needs one value for each rank")


class NodeRanks(msgspec.Struct, gc=False):
    """Ranks of one node that report the same.

    Attributes:
        first: the signal of the first rank.
        observed: `observed_s` of each rank.
    """

    first: Signal
    ranks: list[int]
    observed: list[float]


def is_commit(signal: Signal) -> bool:
    """Return whether a rank reports a committed snapshot, as each of its job's ranks does."""
    is_snapshot = signal.kind == "snapshot" and _is_plain(signal)
    return is_snapshot and signal.data.get("state") == "committed"


def is_progress(signal: Signal) -> bool:
    """Return whether a rank that runs well reports a phase between its start and its end."""
    is_phase = signal.kind == "phase" and signal.value not in ("init", "end") and _is_plain(signal)
    return is_phase and signal.data.get("situation", "running") == "running"


def _is_plain(signal: Signal) -> bool:
    has_more = signal.text is not None or signal.gpu is not None or len(signal.data) > 16
    return signal.rank is not None and not has_more


def is_expected(signal: Signal) -> bool:
    """Return whether every rank sends such a signal at a restart, and no rule waits for it."""
    data = signal.data
    if not _is_plain(signal):
        return False
    match signal.kind:
        case "process_exit":
            return data.get("reason") == "cancelled"
        case "phase":
            return signal.value == "init" and data.get("situation", "running") == "running"
        case "snapshot":
            return data.get("state") in ("begin", "restored")
        case _:
            return False


def summarize(signals: Sequence[Signal]) -> Iterator[Signal]:
    """Yield ranks' signals in their order, neighbours of one form as one summary."""
    run: list[Signal] = []
    for signal in signals:
        if run and (len(run) == RANKS_MAX or _form(signal) != _form(run[0])):
            yield _summary(run)
            run = []
        run.append(signal)
    if run:
        yield _summary(run)


def _form(signal: Signal) -> tuple[object, ...]:
    return (
        signal.kind,
        signal.node,
        signal.job,
        signal.data.get("launch"),
        signal.data.get("user"),
        signal.data.get("tenant"),
        signal.source,
        signal.value,
        signal.data.keys(),
    )


def _summary(run: list[Signal]) -> Signal:
    first = run[0]
    if len(run) == 1:
        return first
    data = {
        "kind": first.kind,
        "ranks": [summary.rank for summary in run],
        "times": [summary.t for summary in run],
        "processes": [summary.process for summary in run],
        **columns(run),
    }
    return msgspec.structs.replace(first, kind=RANKS, rank=None, process=None, data=data)


def check(summary: Signal) -> None:
    """Raise msgspec.ValidationError unless a summary can be expanded."""
    msgspec.convert(summary.data, _Columns)


def on_other_clock(summary: Signal, t: float, observed: list[float]) -> Signal:
    """Return a summary as it was received at `t`, without the columns that then are redundant.

    Args:
        summary: it has passed `check`.
        observed: the `observed_s` of each signal, in place of the `times` of its sender.
    """
    sent = summary.data
    per_rank = {**sent["each"], "observed_s": observed}
    data = {"kind": sent["kind"], "ranks": sent["ranks"], "same": sent["same"], "each": per_rank}
    if sent["processes"].count(None) < len(sent["ranks"]):
        data["processes"] = sent["processes"]
    return msgspec.structs.replace(summary, t=t, data=data)


def expand(summary: Signal) -> list[Signal]:
    """Return the signals of a summary that has passed `check`, on either clock."""
    return [_single(summary, index) for index in range(len(summary.data["ranks"]))]


def _single(summary: Signal, index: int) -> Signal:
    table = summary.data
    return Signal(
        t=table["times"][index] if "times" in table else summary.t,
        kind=table["kind"],
        node=summary.node,
        job=summary.job,
        rank=table["ranks"][index],
        process=table["processes"][index] if "processes" in table else None,
        source=summary.source,
        value=summary.value,
        data={key: values[index] for key, values in table["each"].items()} | table["same"],
        id=summary.id and f"{summary.id}.{index}",
    )


def as_node_ranks(summary: Signal) -> NodeRanks | None:
    """Return a received summary as one record; None if its ranks do not all report the same."""
    table = summary.data
    per_rank = table["each"]
    if not PER_RANK_KEYS.issuperset(per_rank) or "observed_s" not in per_rank:
        return None
    first = _single(summary, 0)
    if not (is_expected(first) or is_commit(first) or is_progress(first)):
        return None
    return NodeRanks(first, table["ranks"], per_rank["observed_s"])

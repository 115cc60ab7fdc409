"""One signal for what all ranks of a node report at a restart: ordered end, start and restore.

A summary loses nothing: `expand` returns each rank's signal with its own time and values. Nothing
that may be a fault is summarised, so a fault never waits for other ranks.
"""

from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Final, Literal

import msgspec

from outrider.protocol.step_summaries import RANKS_MAX, columns
from outrider.signals import Signal

#: Kind of a summary; its `data` is a `_Columns`.
RANKS: Final = "ranks"


class _Columns(msgspec.Struct, gc=False):
    """The signals' kind, what each has of its own, and their `data` as in a summary of steps."""

    kind: Literal["process_exit", "phase", "snapshot"]
    ranks: Annotated[list[int], msgspec.Meta(min_length=1, max_length=RANKS_MAX)]
    times: list[float]
    processes: list[int | str | None]
    same: Annotated[dict[str, Any], msgspec.Meta(max_length=64)]
    each: Annotated[dict[str, list[Any]], msgspec.Meta(max_length=64)]

    def __post_init__(self) -> None:
        own: list[list[Any]] = [self.times, self.processes, *self.each.values()]
        if any(len(values) != len(self.ranks) for values in own):
            raise ValueError("a summary needs one value for each rank")


def is_expected(signal: Signal) -> bool:
    """Return whether every rank sends such a signal at a restart, and no rule waits for it."""
    data = signal.data
    if signal.rank is None or signal.text is not None or signal.gpu is not None or len(data) > 16:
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
    """Yield expected signals in their order, neighbours of one form as one summary."""
    run: list[Signal] = []
    for signal in signals:
        if run and (len(run) == RANKS_MAX or _form(signal) != _form(run[0])):
            yield _summary(run)
            run = []
        run.append(signal)
    if run:
        yield _summary(run)


def _form(signal: Signal) -> tuple[object, ...]:
    return (signal.kind, signal.node, signal.job, signal.source, signal.value, signal.data.keys())


def _summary(run: list[Signal]) -> Signal:
    first = run[0]
    if len(run) == 1:
        return first
    data = {
        "kind": first.kind,
        "ranks": [one.rank for one in run],
        "times": [one.t for one in run],
        "processes": [one.process for one in run],
        **columns(run),
    }
    return msgspec.structs.replace(first, kind=RANKS, rank=None, process=None, data=data)


def expand(summary: Signal) -> list[Signal]:
    """Return the signals of a summary. Raises msgspec.ValidationError if it is malformed."""
    table = msgspec.convert(summary.data, _Columns)
    return [
        Signal(
            t=table.times[index],
            kind=table.kind,
            node=summary.node,
            job=summary.job,
            rank=rank,
            process=table.processes[index],
            source=summary.source,
            value=summary.value,
            data={key: values[index] for key, values in table.each.items()} | table.same,
            id=summary.id and f"{summary.id}.{index}",
        )
        for index, rank in enumerate(table.ranks)
    ]

"""A site's own failures as the input of a plan: their rate, repair times, and bursts."""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import msgspec

from outrider.base.errors import InputError
from outrider.base.host_names import HostNames, split_domain
from outrider.base.system.nesting import (
    TOO_DEEP,
    TooDeepError,
    load_json,
)
from outrider.base.time_spans import is_day_first, read_date
from outrider.base.user_text import read_text
from outrider.cli.plan.calculation import RATES, FleetEstimates, FleetPlan, estimates, make_plan
from outrider.config.plan import PlanSection
from outrider.model.reliability import DAY_SECONDS
from outrider.parsers.text.tables import Row, read_numbers, read_table

#: Words of the column `event`: a node goes out of service, or comes back.
EVENTS: Final = {"fault_start": 1, "down": 1, "fault_end": -1, "up": -1}
_FORMS: Final = (
    "neither `outrider report --json` nor CSV with the columns node, event, and day or time"
)
#: Time in seconds, node, and +1 or -1.
Event = tuple[float, str, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureHistory:
    """What happened to a fleet in a period.

    Attributes:
        failures: times that a node in service went out.
        seconds_by_out: number of nodes out of service -> for how long there were that many.
    """

    nodes: float
    seconds: float
    failures: int
    seconds_by_out: dict[int, float]

    @property
    def repair_seconds(self) -> float:
        """The mean time for which a failure keeps a node out."""
        return sum(out * time for out, time in self.seconds_by_out.items()) / self.failures

    def spares(self, target: float, nodes: float) -> int:
        """Return the spares that sufficed for a share of the time, scaled to so many nodes."""
        covered = 0.0
        for out, seconds in sorted(self.seconds_by_out.items()):
            covered += seconds
            if covered >= target * self.seconds:
                return math.ceil(out * nodes / self.nodes)
        return math.ceil(max(self.seconds_by_out) * nodes / self.nodes)


def plan_from_history(
    section: PlanSection, history: FailureHistory
) -> tuple[FleetPlan, FleetEstimates]:
    """Return the plan of a job on such a fleet; by default on all of it."""
    days = history.seconds / DAY_SECONDS
    plan = make_plan(
        msgspec.structs.replace(
            section,
            **dict.fromkeys({*RATES, "observed_days"} - {"failures_per_1000_node_days"}),
            failures_per_1000_node_days=1000 * history.failures / (history.nodes * days),
            repair_hours=history.repair_seconds / 3600,
            gpus=section.gpus or history.nodes * section.gpus_per_node,
        )
    )
    result = estimates(plan)
    note = (
        f"the history has {history.failures} failures of {history.nodes:g} nodes in {days:.0f} "
        f"days, and up to {max(history.seconds_by_out)} nodes out at once; the spares are "
        f"those that sufficed for {section.spare_target:.1%} of that time, in proportion to the "
        "job's nodes"
    )
    # The last warning says that the spares ignore bursts.
    warnings = [*result.warnings[:-1], "survival assumes that failures come one by one", note]
    spares = history.spares(section.spare_target, plan.nodes or history.nodes)
    return plan, replace(result, spares=spares, rate_source="history", warnings=warnings)


def read_history(path: Path, nodes: float | None) -> FailureHistory:
    """Read a file. `nodes`: of the fleet that it is about; a report has the number.

    Raises:
        InputError: the file cannot be used, or has no failure.
    """
    text = read_text(path)
    if text.lstrip().startswith("{"):
        events, since, until, reported = _read_report(text, path)
        nodes = nodes or reported
    else:
        events = _read_table(text, str(path))
        since, until = (edge((t for t, _, _ in events), default=0.0) for edge in (min, max))
    named = len({node for _, node, _ in events})
    if not nodes or not named <= nodes < math.inf:
        reason = f"give the size of the fleet, of which {path} names {named} nodes"
        raise InputError(reason, key="--history-nodes")
    faults: Counter[str] = Counter()
    seconds_by_out: dict[int, float] = {}
    failures = out = 0
    last = since
    for t, node, change in sorted(events, key=lambda event: (event[0], -event[2])):
        now = min(max(t, since), until)
        seconds_by_out[out] = seconds_by_out.get(out, 0.0) + now - last
        last = now
        before = faults[node]
        faults[node] = max(0, before + change)
        out += bool(faults[node]) - bool(before)
        failures += change > 0 and not before and t >= since
    seconds_by_out[out] = seconds_by_out.get(out, 0.0) + until - last
    if not failures or until <= since:
        raise InputError("has no failure, or covers no time: a plan needs both", file=str(path))
    return FailureHistory(
        nodes=nodes, seconds=until - since, failures=failures, seconds_by_out=seconds_by_out
    )


def _read_report(text: str, path: Path) -> tuple[list[Event], float, float, float]:
    try:
        report = load_json(text)
        events = [
            (float(outage[key]), str(outage["node"]), change)
            for outage in report["outages"]
            for key, change in (("begin", 1), ("end", -1))
            if outage.get(key) is not None
        ]
        # A site that is younger than the period has not been without failures before.
        began = min([report["recorded_since"] or math.inf, *(t for t, _, _ in events)])
        return (
            events,
            max(float(report["since"]), began),
            float(report["until"]),
            float(report["nodes"]),
        )
    except TooDeepError:
        raise InputError(TOO_DEEP, file=str(path)) from None
    except ValueError, KeyError, TypeError, AttributeError:
        raise InputError(f"is {_FORMS}", file=str(path)) from None


def _read_table(text: str, file: str) -> list[Event]:
    table = read_table(text, _is_header, file)
    if table is None:
        raise InputError(f"is {_FORMS}", file=file)
    names = [name.lower() for name in table[0].cells]
    rows = list(table[1])
    if "day" in names:
        times = _read_days(rows, names.index("day"), file)
    else:
        times = _read_dates(rows, names.index("time"), file)
    events = []
    for row, t, node in zip(rows, times, _read_nodes(rows, names.index("node"), file), strict=True):
        event = row.cell(names.index("event"))
        if event.lower() not in EVENTS:
            reason = f"{event[:40]!r} is not one of {', '.join(EVENTS)}"
            raise InputError(reason, file=file, line=row.line, key="event")
        events.append((t, node, EVENTS[event.lower()]))
    return events


def _is_header(cells: list[str]) -> bool:
    names = {name.lower() for name in cells}
    return {"node", "event"} <= names and not names.isdisjoint({"day", "time"})


def _read_days(rows: list[Row], column: int, file: str) -> Iterator[float]:
    for row, day in zip(rows, read_numbers(rows, column, file), strict=True):
        if day is None or not math.isfinite(day * DAY_SECONDS):
            reason = f"{row.cell(column)[:40]!r} is not a number; dates go into a column `time`"
            raise InputError(reason, file=file, line=row.line, key="day")
        yield day * DAY_SECONDS


def _read_dates(rows: list[Row], column: int, file: str) -> Iterator[float]:
    day_first = is_day_first(row.cell(column) for row in rows)
    for row in rows:
        try:
            yield read_date(row.cell(column), day_first)
        except ValueError as error:
            raise InputError(str(error), file=file, line=row.line, key="time") from None


def _read_nodes(rows: list[Row], column: int, file: str) -> Iterator[str]:
    """Yield the node of each row under one name, whether or not the row has its domain."""
    written = {row.cell(column).lower() for row in rows}
    hosts = HostNames(written - {label for label, domain in map(split_domain, written) if domain})
    for row in rows:
        name = row.cell(column).lower()
        if not name or (host := hosts.find(name)) is None:
            reason = f"{name[:60]!r} may be one of several hosts" if name else "is empty"
            raise InputError(reason, file=file, line=row.line, key="node")
        yield host

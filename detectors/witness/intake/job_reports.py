"""Each node's latest report on a job, with running totals so that no query scans all reports.

When a large job is submitted again, hundreds of new nodes ask whether the former ones vouch for
them. No I/O.
"""

import math
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec import Struct, structs

from detectors.witness.intake.job_descriptions import Slots
from outrider.model.job_keys import JobUser
from outrider.signals import Signal

_NO_SLOTS: Final = Slots()


class JobReport(Struct, frozen=True):
    """What a node reported last of a job.

    Attributes:
        start: submission and attempt.
        ranks: those that it has.
        nodes: where it reports that ranks run; empty: it reports only its own ranks.
        attempt: with the restarts that the node counted within `start`.
        world: number of all ranks, if it reports only its own; else 0.
        user: who runs the ranks.
        since_t: when the node first reported this start; infinite once one of its ranks has ended.
        named_before: `nodes` of its launcher's report of this start, if this one is of its ranks.
    """

    start: tuple[str, int]
    ranks: frozenset[int]
    nodes: frozenset[str]
    attempt: int
    world: int
    user: JobUser
    since_t: float
    named_before: frozenset[str] = frozenset()


@dataclass(slots=True)
class StartReports:
    """What a job's members report of one start, each with the number of them who report it.

    Attributes:
        named: the sets of nodes on which they report that ranks run.
        runs: `world` and `attempt` of their reports.
    """

    nodes: Counter[str] = field(default_factory=Counter)
    ranks: Counter[int] = field(default_factory=Counter)
    named: Counter[frozenset[str]] = field(default_factory=Counter)
    runs: Counter[tuple[int, int]] = field(default_factory=Counter)


class ReportTotals:
    """The totals of a job's reports, for given members and spares that were `assigned` a slot."""

    def __init__(self, members: frozenset[str], assigned: Collection[str]) -> None:
        self.members = members
        self.assigned = frozenset(assigned)
        self._inside = members | self.assigned
        self._starts: dict[tuple[str, int], StartReports] = {}
        self._outside: Counter[Hashable] = Counter()

    def count(self, node: str, report: JobReport, change: int) -> None:
        """Add a report (`change` 1), or take it back (-1)."""
        if node not in self._inside:
            _count(self._outside, [_claim(report)], change)
            return
        same = self._starts[report.start] = self.of_start(report.start)
        _count(same.nodes, [node], change)
        _count(same.ranks, report.ranks, change)
        _count(same.named, [report.nodes or report.named_before], change)
        _count(same.runs, [(report.world, report.attempt)], change)
        if not same.nodes:
            del self._starts[report.start]

    def of_start(self, start: tuple[str, int]) -> StartReports:
        """Return what the members report of a submission and attempt."""
        return self._starts.get(start) or StartReports()

    def outnumbers(self, report: JobReport) -> bool:
        """Return whether more other nodes report this start than the job is known to have.

        Then the known members may be the invention of one node.
        """
        return bool(report.ranks) and self._outside[_claim(report)] > len(self._inside)


class JobReports:
    """The newest report of each node about one job."""

    def __init__(self) -> None:
        self._reports: dict[str, JobReport] = {}
        #: Made only when a node from outside reports the job, and kept up to date from then on.
        self._totals: ReportTotals | None = None

    def __len__(self) -> int:
        """Return the number of nodes that report the job."""
        return len(self._reports)

    def __iter__(self) -> Iterator[str]:
        """Yield the nodes that report the job."""
        return iter(self._reports)

    def __contains__(self, node: object) -> bool:
        """Return whether a node reports the job."""
        return node in self._reports

    def get(self, node: str) -> JobReport | None:
        """Return a node's report."""
        return self._reports.get(node)

    def user(self) -> JobUser | None:
        """Return whose job the nodes report; None: there is no report."""
        return next((report.user for report in self._reports.values()), None)

    def add(self, node: str, signal: Signal) -> JobReport:
        """Keep the content of a node's `job` signal, and return it."""
        report = _read_report(node, signal, next(reversed(self._reports.values()), None))
        last = self.remove(node)
        if last is not None and last.start == report.start:
            named = frozenset() if report.nodes else last.nodes or last.named_before
            report = structs.replace(
                report, named_before=named, since_t=min(last.since_t, signal.t)
            )
        self._reports[node] = report
        if self._totals is not None:
            self._totals.count(node, report, 1)
        return report

    def note_exit(self, node: str) -> None:
        """Note that a rank of a node has ended. If others go on, the node reports them again."""
        if node in self._reports:
            self._reports[node] = structs.replace(self._reports[node], since_t=math.inf)

    def remove(self, node: str) -> JobReport | None:
        """Forget a node's report, and return it."""
        report = self._reports.pop(node, None)
        if report is not None and self._totals is not None:
            self._totals.count(node, report, -1)
        return report

    def totals(self, members: frozenset[str], assigned: Collection[str]) -> ReportTotals:
        """Return the totals. They are counted again if `members` is another object than before."""
        totals = self._totals
        if totals is None or totals.members is not members or totals.assigned != set(assigned):
            totals = self._totals = ReportTotals(members, assigned)
            for node, report in self._reports.items():
                totals.count(node, report, 1)
        return totals


def _claim(report: JobReport) -> Hashable:
    return report.start, report.world, report.nodes


def _count[Key](counts: Counter[Key], keys: Iterable[Key], change: int) -> None:
    for key in keys:
        if count := counts.get(key, 0) + change:
            counts[key] = count
        else:
            del counts[key]


def _read_report(node: str, signal: Signal, before: JobReport | None) -> JobReport:
    """Return the content of a `job` signal. `before`: another node's report, usually similar."""
    data = signal.data
    attempt = data.get("base", signal.value)
    start = (str(data.get("launch") or ""), _integer(attempt))
    slots = data.get("slots")
    if slots is None:
        slots = _NO_SLOTS
    elif not isinstance(slots, Slots):
        slots = Slots(pair for pair in _pairs(slots) if isinstance(pair[0], str))
    nodes = slots.nodes
    if before is not None and before.nodes is not nodes and before.nodes == nodes:
        nodes = before.nodes  # one set for all nodes of a job
    ranks = slots.ranks_of.get(node)
    members = [rank for rank, _ in _pairs(data.get("members")) if isinstance(rank, int)]
    return JobReport(
        start,
        frozenset(ranks or members),
        nodes,
        attempt=_integer(signal.value),
        world=_integer(data.get("world")) if members else 0,
        user=JobUser.of(data) or JobUser(0),
        since_t=signal.t,
    )


def _integer(raw: object) -> int:
    return raw if isinstance(raw, int) else 0


def _pairs(raw: Any) -> list[tuple[Any, Any]]:
    if not isinstance(raw, list | tuple):
        return []
    return [
        (pair[0], pair[1]) for pair in raw if isinstance(pair, (list, tuple)) and len(pair) == 2
    ]

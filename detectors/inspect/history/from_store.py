"""Read the history in a Prometheus-compatible store in two passes.

Screening queries over all nodes select hours of interest; then the raw samples of those hours are
read. Whatever cannot be read is listed in the result.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.history.episodes import NodeHistory
from detectors.inspect.history.query_chunks import QueryChunks, side_by_side, unread_text
from detectors.inspect.history.records import History, HistoryGap, PastIncident
from detectors.inspect.history.search import HOUR, FlaggedHours, Search
from detectors.inspect.history.spot_checks import MARGIN_SECONDS, SpotChecks
from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.client import PAUSES_SECONDS, Store, StoreError
from detectors.prometheus.exporter_gaps import (
    EXPORTED_KINDS,
    KINDS_OF,
    NO_SERIES,
)
from detectors.prometheus.name_conflicts import name_conflict
from detectors.prometheus.node_names import NodeNames
from detectors.prometheus.node_signals import NodeSignals
from detectors.prometheus.samples import SampleReader
from detectors.prometheus.screening_queries import (
    GpuLimits,
    StoreMetric,
    presence_metrics,
    without_gauges,
)
from detectors.prometheus.survey import NO_KNOWN_SERIES, Survey, survey
from outrider.base.errors import InputError
from outrider.base.plurals import counted
from outrider.base.units import date_text
from outrider.catalogue.codes import CodeBook
from outrider.model.coverage import host_list
from outrider.model.fleet import Node

#: One query for samples covers so many minutes at most.
SAMPLES_MINUTES_MAX: Final = 200

#: Called with the name of a pass, and the share of it that is done.
OnProgress = Callable[[str, float], None]


@dataclass(slots=True)
class _NodeResult:
    """One node's series at their end, its incidents, and what could not be seen or read."""

    signals: NodeSignals
    incidents: list[PastIncident] = field(default_factory=list)
    gaps: list[HistoryGap] = field(default_factory=list)
    unread: list[str] = field(default_factory=list)


class StoreHistory:
    """Reads the time from `start` to `end`, both Unix times."""

    def __init__(
        self,
        store: Store,
        start: float,
        end: float,
        context: Context,
        fleet: Iterable[Node],
        on_progress: OnProgress,
    ) -> None:
        self._store = store
        self._context = context
        self._codes = CodeBook(context.overrides)
        self._names = NodeNames(fleet, store.section.node_label)
        self._samples = SampleReader(store)
        self._on_progress = on_progress
        self._history = History(store.name, start, end)
        self._hours = range(math.floor(start / HOUR) + 1, math.ceil(end / HOUR) + 1)
        self._survey = Survey()
        self._nodes: dict[str, FlaggedHours] = {}
        self._may_lack_names = False

    async def read(self) -> History:
        """Return what the store holds.

        Raises:
            OutriderError: nothing can be read of it, or it has no series that the rules use.
        """
        store, history = self._store, self._history
        self._survey = await self._first_answer()
        store.pauses_seconds = PAUSES_SECONDS
        configured = self._context.reading_limits
        limits = GpuLimits(configured.gpu_slow_ratio, configured.gpu_hot_celsius)
        on_progress = partial(self._on_progress, "searching")
        search = Search(store, self._survey, self._hours, self._names, limits, on_progress)
        self._nodes = await search.run(history.start, history.end)
        history.unread += sorted(search.unread)
        self._may_lack_names = store.partial_answers > 0
        try:
            await self._replay_all()
        except StoreError as error:
            if not history.gpus:
                raise
            left = len(self._judged()) - len(history.gpus) - len(history.unjudged)
            history.unread.append(f"{counted(left, 'node')}, because reading stopped: {error}")
        if not history.samples:
            raise InputError(history.why_no_data(NO_KNOWN_SERIES), file=store.name)
        history.unread += [
            f"what the store left out; it warns: {warning}" for warning in store.warnings
        ]
        self._note_nodes()
        if names := self._survey.pages_only:
            history.notes.append(f"Judged only on a saved page: {', '.join(names)}.")
        return history

    async def _first_answer(self) -> Survey:
        """Return the store's metrics. A wrong address fails at once; a busy store is waited for."""
        history = self._history
        try:
            return await survey(self._store, history.start, history.end)
        except StoreError as error:
            if error.trouble != "busy":
                raise
        self._store.pauses_seconds = PAUSES_SECONDS
        return await survey(self._store, history.start, history.end)

    def _note_nodes(self) -> None:
        """Note how the nodes were named, and which machines were not judged."""
        history, judged = self._history, self._judged()
        history.notes += self._names.notes(judged)
        if others := sorted(self._nodes.keys() - judged.keys()):
            history.notes.append(
                f"Not judged: {counted(len(others), 'machine')} without GPU series."
            )
            history.notes.append(
                f"If one of these has GPUs, its labels differ: {host_list(others)}."
            )
        for name, node in self._names.fleet.items():
            if node.gpus and name not in judged:
                history.unjudged[name] = f"[fleet] has GPUs there, and {NO_SERIES} of them"

    def _judged(self) -> dict[str, FlaggedHours]:
        """Return the nodes with GPUs; all machines, if the store has no series of GPUs."""
        nodes = self._nodes.items()
        with_gpus = {node: screened for node, screened in nodes if "gpus" in screened.exporters}
        return with_gpus or {
            node: screened for node, screened in nodes if "host" in screened.exporters
        }

    async def _replay_all(self) -> None:
        judged = self._judged()
        total = sum(len(screened.hours) for screened in judged.values())
        done = 0

        def add(result: _NodeResult) -> None:
            nonlocal done
            self._history.add_node(result.signals, result.incidents, result.gaps)
            self._history.unread += result.unread
            done += len(judged[result.signals.node].hours)
            self._on_progress("replaying", done / max(total, 1))

        jobs = (partial(self._replay, node, judged[node]) for node in sorted(judged))
        await side_by_side(jobs, self._store.section.concurrent_queries, add)
        self._history.measures |= {metric.channel.measure for metric in self._survey.metrics}

    async def _replay(self, node: str, screened: FlaggedHours) -> _NodeResult:
        result = _NodeResult(NodeSignals(node, self._names.fleet.get(node)))
        signals = result.signals
        found = NodeHistory(node, self._context, self._codes)
        conflict: tuple[float, str] | None = None
        for hours in _rows(screened.hours):
            # Gauges are costly to read, so only hours in which they were unusual get them.
            has_gauges = not screened.gauge_hours.isdisjoint(hours)
            metrics = self._survey.metrics if has_gauges else without_gauges(self._survey.metrics)
            ask = partial(self._ask_minutes, node, metrics, screened)
            pieces = QueryChunks(self._store, SAMPLES_MINUTES_MAX, SAMPLES_MINUTES_MAX)
            row = SpotChecks(self._span(self._minutes(hours)))
            partial_answers = self._store.partial_answers
            async for minutes, answer in pieces.read(ask, self._minutes(hours)):
                is_partial = self._store.partial_answers > partial_answers
                partial_answers = self._store.partial_answers
                start = self._span(minutes)[0]
                if isinstance(answer, str):
                    result.unread.append(unread_text(node, minutes, 60, answer))
                    row.is_whole = False
                elif reason := name_conflict(answer):
                    conflict = conflict or (start, reason)
                    row.is_whole = False
                else:
                    if conflict and answer:
                        result.gaps.append(
                            HistoryGap(node, conflict[0], start, EXPORTED_KINDS, conflict[1])
                        )
                        conflict = None
                    found.add(signals.read(answer, with_gauges=has_gauges, is_partial=is_partial))
                    row.add(answer, signals.scrapes)
            result.gaps += row.gaps(node, screened, hours)
        if conflict:
            result.gaps.append(
                HistoryGap(node, conflict[0], self._history.end, EXPORTED_KINDS, conflict[1])
            )
        for hours in _rows(screened.gap_hours - screened.hours):
            await self._find_holes(node, screened, hours, result)
        result.gaps += self._hours_without_series(node, screened)
        incidents = found.finish()
        if self._may_lack_names and self._names.is_named_after_exporter(node):
            result.unread.append(_unnamed_text(node, incidents))
        else:
            result.incidents = incidents
        return result

    async def _find_holes(
        self, node: str, screened: FlaggedHours, hours: range, result: _NodeResult
    ) -> None:
        """Add the gaps in the scrapes of some hours in which nothing else has changed."""
        metrics = [
            x
            for exporter in screened.seen
            for x in presence_metrics(self._survey.metrics, exporter)
        ]
        exporters = {metric.name.lower(): metric.channel.exporter for metric in metrics}
        row = SpotChecks(self._span(self._minutes(hours)))
        pieces = QueryChunks(self._store, SAMPLES_MINUTES_MAX, SAMPLES_MINUTES_MAX)
        ask = partial(self._ask_minutes, node, metrics, screened)
        async for minutes, answer in pieces.read(ask, self._minutes(hours)):
            if isinstance(answer, str):
                result.unread.append(unread_text(node, minutes, 60, answer))
                return
            for series in answer:
                exporter = exporters.get(series.metric.get("__name__", "").lower(), "")
                row.add([series], {exporter: {t for t, _ in series.values}})
        result.gaps += row.gaps(node, screened, hours)

    async def _ask_minutes(
        self, node: str, metrics: list[StoreMetric], screened: FlaggedHours, minutes: range
    ) -> list[ResultSeries]:
        labels = self._survey.labels
        found = await self._samples.read(metrics, labels, screened.targets, *self._span(minutes))
        return self._names.split(found).get(node, [])

    def _span(self, minutes: range) -> tuple[float, float]:
        history = self._history
        return max((minutes[0] - 1) * 60, history.start), min(minutes[-1] * 60, history.end)

    def _minutes(self, hours: range) -> range:
        """Return the minutes to read for some hours. Minute n ends at the Unix time n * 60."""
        start = max((hours[0] - 1) * HOUR - MARGIN_SECONDS, self._history.start)
        end = min(hours[-1] * HOUR + MARGIN_SECONDS, self._history.end)
        return range(math.floor(start / 60) + 1, math.ceil(end / 60) + 1)

    def _hours_without_series(self, node: str, screened: FlaggedHours) -> Iterator[HistoryGap]:
        """Yield the whole hours in which an exporter of a node has no series."""
        for exporter, seen in screened.seen.items():
            since = None
            for at, hour in enumerate([*self._hours, self._hours.stop]):
                start = (hour - 1) * HOUR
                # The last hour has only begun.
                is_whole = hour * HOUR <= self._history.end
                if is_whole and not seen >> at & 1:
                    since = start if since is None else since
                elif since is not None:
                    yield HistoryGap(
                        node, max(since, self._history.start), start, KINDS_OF[exporter]
                    )
                    since = None


def _unnamed_text(exporter: str, incidents: list[PastIncident]) -> str:
    """Describe a machine whose name may be in the series that the store left out.

    An incident would send its reader to a node that does not exist, so its faults are listed here.
    """
    faults = [
        f"{incident.fault} at {date_text(incident.t)}"
        + (f" ({incident.subject.uuid})" if incident.subject.uuid else "")
        for incident in incidents
    ]
    return (
        f"the name of the machine on which the exporter {exporter} runs. Its series show"
        f" {', '.join(faults) or 'no fault'}. Try again when the store answers completely, or"
        " choose a label with --node-label"
    )


def _rows(hours: set[int]) -> Iterator[range]:
    """Yield the hours that follow each other, in order."""
    for first in sorted(hour for hour in hours if hour - 1 not in hours):
        stop = first + 1
        while stop in hours:
            stop += 1
        yield range(first, stop)

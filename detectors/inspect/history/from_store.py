"""Read a store's past in two passes: screens for all nodes, then the samples of the marked hours.

What cannot be read is named in the result.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.history.episodes import NodeHistory
from detectors.inspect.history.pieces import Pieces, side_by_side, unread_text
from detectors.inspect.history.records import Gap, History, PastIncident
from detectors.inspect.history.search import HOUR, Marks, Search
from detectors.prometheus.answers import Series
from detectors.prometheus.client import PAUSES_SECONDS, Store, StoreError
from detectors.prometheus.node_names import NodeNames
from detectors.prometheus.node_signals import NodeSignals
from detectors.prometheus.screens import Metric, without_gauges
from detectors.prometheus.survey import NO_KNOWN_SERIES, Survey, read_samples, survey
from outrider.catalogue.codes import CodeBook
from outrider.cli.plurals import counted
from outrider.errors import InputError
from outrider.fleet import Node

#: Samples are read from so long before a marked hour to so long after it, seconds.
MARGIN_SECONDS: Final = 600
#: One query for samples covers so many minutes at most.
SAMPLES_MINUTES_MAX: Final = 200

#: Called with the name of a pass, and the share of it that is done.
OnProgress = Callable[[str, float], None]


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
        self._names = NodeNames(fleet)
        self._on_progress = on_progress
        self._history = History(store.name, start, end)
        self._hours = range(math.floor(start / HOUR) + 1, math.ceil(end / HOUR) + 1)
        self._survey = Survey()
        self._nodes: dict[str, Marks] = {}

    async def read(self) -> History:
        """Return what the store holds.

        Raises:
            OutriderError: nothing can be read of it, or it has no series that the rules know.
        """
        store, history = self._store, self._history
        self._survey = await self._first_answer()
        store.pauses_seconds = PAUSES_SECONDS
        ratio = self._context.reading_limits.gpu_slow_ratio
        on_progress = partial(self._on_progress, "searching")
        search = Search(store, self._survey, self._hours, ratio, on_progress)
        self._nodes = await search.run(self._names)
        history.unread += sorted(search.unread)
        try:
            await self._replay_all()
        except StoreError as error:
            if not history.gpus:
                raise
            left = len(self._judged()) - len(history.gpus)
            history.unread.append(f"{counted(left, 'node')}, because reading stopped: {error}")
        if not history.samples:
            why = f"cannot be read: {history.unread[0]}" if history.unread else NO_KNOWN_SERIES
            raise InputError(why, file=store.name)
        history.unread += [f"what the store left out; it warns: {one}" for one in store.warnings]
        if others := len(self._nodes) - len(self._judged()):
            history.notes.append(f"Not judged: {counted(others, 'machine')} without GPU series.")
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

    def _judged(self) -> dict[str, Marks]:
        """Return the nodes with GPUs; all machines, if nothing in the store counts GPUs."""
        with_gpus = {node: marks for node, marks in self._nodes.items() if marks.seen}
        return with_gpus or {node: one for node, one in self._nodes.items() if one.is_machine}

    async def _replay_all(self) -> None:
        judged = self._judged()
        total = sum(len(marks.hours) for marks in judged.values())
        done = 0

        def add(result: tuple[NodeSignals, list[PastIncident], list[str]]) -> None:
            nonlocal done
            signals, incidents, unread = result
            marks = judged[signals.node]
            self._history.add_node(signals, incidents)
            self._history.unread += unread
            self._history.gaps += self._gaps(signals.node, marks)
            done += len(marks.hours)
            self._on_progress("replaying", done / max(total, 1))

        jobs = (partial(self._replay, node, judged[node]) for node in sorted(judged))
        await side_by_side(jobs, self._store.section.concurrent_queries, add)
        self._history.measures |= {one.channel.measure for one in self._survey.metrics}

    async def _replay(
        self, node: str, marks: Marks
    ) -> tuple[NodeSignals, list[PastIncident], list[str]]:
        """Return a node's series at their end, its incidents, and what could not be read."""
        signals = NodeSignals(node, self._names.fleet.get(node))
        found = NodeHistory(node, self._context, self._codes)
        unread = []
        for hours in _rows(marks.hours):
            # Gauges are most of the work, and say no more here than in the hours that are not read.
            has_gauges = not marks.gauge_hours.isdisjoint(hours)
            metrics = self._survey.metrics if has_gauges else without_gauges(self._survey.metrics)
            ask = partial(self._ask_minutes, metrics, marks)
            pieces = Pieces(self._store, SAMPLES_MINUTES_MAX, SAMPLES_MINUTES_MAX)
            partial_answers = self._store.partial_answers
            async for minutes, answer in pieces.read(ask, self._minutes(hours)):
                is_partial = self._store.partial_answers > partial_answers
                partial_answers = self._store.partial_answers
                if isinstance(answer, str):
                    unread.append(unread_text(node, minutes, 60, answer))
                else:
                    found.add(signals.read(answer, with_gauges=has_gauges, is_partial=is_partial))
        return signals, found.finish(), unread

    async def _ask_minutes(
        self, metrics: list[Metric], marks: Marks, minutes: range
    ) -> list[Series]:
        start = max((minutes[0] - 1) * 60, self._history.start)
        end = min(minutes[-1] * 60, self._history.end)
        return await read_samples(self._store, metrics, self._names, marks.targets, start, end)

    def _minutes(self, hours: range) -> range:
        """Return the minutes to read for some hours. Minute n ends at the Unix time n * 60."""
        start = max((hours[0] - 1) * HOUR - MARGIN_SECONDS, self._history.start)
        end = min(hours[-1] * HOUR + MARGIN_SECONDS, self._history.end)
        return range(math.floor(start / 60) + 1, math.ceil(end / 60) + 1)

    def _gaps(self, node: str, marks: Marks) -> Iterator[Gap]:
        """Yield the whole hours in which a node has no series of its GPUs."""
        if not marks.seen:
            return
        since = None
        for at, hour in enumerate([*self._hours, self._hours.stop]):
            start = (hour - 1) * HOUR
            # The last hour has only begun.
            is_whole = hour * HOUR <= self._history.end
            if is_whole and not marks.seen >> at & 1:
                since = start if since is None else since
            elif since is not None:
                yield Gap(node, max(since, self._history.start), start)
                since = None


def _rows(hours: set[int]) -> Iterator[range]:
    """Yield the hours that follow each other, in order."""
    for first in sorted(hour for hour in hours if hour - 1 not in hours):
        stop = first + 1
        while stop in hours:
            stop += 1
        yield range(first, stop)

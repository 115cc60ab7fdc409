"""The first pass of a history analysis: run screening queries to select the hours to read.

Each operator of a query costs Prometheus as much for each series and step as decoding about 50
samples. So a screening query that has a coarse form (its outline) is first evaluated once per six
hours, and hourly only where those values change. Hour n ends at the Unix time n * 3600, period n at
n * 21600.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import groupby
from typing import Final

from detectors.inspect.history.query_chunks import QueryChunks, side_by_side, unread_text
from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.client import Store, StoreError
from detectors.prometheus.labels import INSTANCE_LABELS, ScrapeTarget
from detectors.prometheus.node_names import NodeNames
from detectors.prometheus.screening_queries import (
    OUTLINE_HOURS,
    VALUE_MAX,
    GpuLimits,
    ScreeningQuery,
    screens,
)
from detectors.prometheus.survey import Survey, learn_machines, probe_machines, probe_times

HOUR: Final = 3600
#: Hours in the first query of a screen, and in any.
FIRST_HOURS: Final = 24
HOURS_MAX: Final = 120
#: A query names so many instances at most; otherwise it asks for all.
INSTANCES_MAX: Final = 200
#: A period is steady if so many before it have its number. One is too few: a state that lasts
#: equally long on both sides of a period's end gives both periods the same mean.
EQUAL_PERIODS: Final = 2

#: Hours, and the instances to ask for; empty: all.
_Span = tuple[range, Collection[str]]


@dataclass(slots=True)
class FlaggedHours:
    """What the screens found for one node or target.

    Attributes:
        hours: those to read; `gauge_hours`: those of them with unusual gauges of GPUs.
        gap_hours: those in which only the times of the scrapes are needed.
        exporters: `gpus` and `host`, as far as it has series of them.
        seen: exporter -> a number whose bit i is set if it has series in the i-th searched hour.
        expected: hours to read, each with a metric that must have samples in it.
    """

    targets: set[ScrapeTarget] = field(default_factory=set)
    hours: set[int] = field(default_factory=set)
    gauge_hours: set[int] = field(default_factory=set)
    gap_hours: set[int] = field(default_factory=set)
    exporters: set[str] = field(default_factory=set)
    seen: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    expected: set[tuple[int, str]] = field(default_factory=set)

    def add(self, other: FlaggedHours) -> None:
        """Merge the screening results of another target of the node."""
        self.targets |= other.targets
        self.hours |= other.hours
        self.gauge_hours |= other.gauge_hours
        self.gap_hours |= other.gap_hours
        self.exporters |= other.exporters
        self.expected |= other.expected
        for exporter, bits in other.seen.items():
            self.seen[exporter] |= bits


@dataclass(slots=True)
class _Outline:
    """The numbers of one target so far. `steady`: the periods that need no closer look."""

    number: float = math.nan
    period: int = 0
    repeats: int = 0
    maximum: float = 0.0
    steady: list[int] = field(default_factory=list)

    def is_steady(self, period: int, number: float, *, is_count: bool) -> bool:
        """Take in the next number; return whether it shows that nothing has changed."""
        is_same = number == self.number and (period == self.period + 1 or not is_count)
        self.repeats = self.repeats + 1 if is_same else 0
        self.period = period
        self.number = number
        self.maximum = max(self.maximum, number)
        is_plain = number == self.maximum if is_count else abs(number) < VALUE_MAX
        return self.repeats >= EQUAL_PERIODS and is_plain


class Search:
    """Searches some hours of a store.

    Args:
        names: learns what the store calls its machines.
        on_progress: called with the share that is done.

    Attributes:
        unread: what could not be searched, and why.
    """

    def __init__(
        self,
        store: Store,
        survey: Survey,
        hours: range,
        names: NodeNames,
        limits: GpuLimits,
        on_progress: Callable[[float], None],
    ) -> None:
        self.unread: list[str] = []
        self._store = store
        self._survey = survey
        self._hours = hours
        self._screens = lru_cache(maxsize=64)(
            partial(screens, survey.metrics, survey.labels, HOUR, limits)
        )
        self._names = names
        self._on_progress = on_progress
        self._done = [0.0] * len(self._screens())
        self._screened: dict[ScrapeTarget, FlaggedHours] = {}
        #: By their queries: two screens may have the same outline.
        self._outlines: dict[str, tuple[list[_Span], dict[ScrapeTarget, _Outline]]] = {}
        self._outline_locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def run(self, start: float, end: float) -> dict[str, FlaggedHours]:
        """Return each node's screening results. The hours were chosen for `start` to `end`."""
        jobs = [partial(self._search, number) for number in range(len(self._done))]
        jobs.append(partial(self._learn, start, end))
        await side_by_side(jobs, self._store.section.concurrent_queries, lambda _: None)
        nodes: dict[str, FlaggedHours] = defaultdict(FlaggedHours)
        # A node keeps the first of its names, which must not depend on the order of the answers.
        for target in sorted(
            self._screened, key=lambda x: ("gpus" not in self._screened[x].exporters, x)
        ):
            names, screened = self._names.nodes_of(target), self._screened[target]
            for name in names:
                nodes[name].add(screened if len(names) == 1 else replace(screened, expected=set()))
        return dict(nodes)

    async def _learn(self, start: float, end: float) -> None:
        async def ask(hours: range) -> list[ResultSeries]:
            span = range((hours[0] - 1) * HOUR, min(hours[-1] * HOUR, math.ceil(end)))
            await learn_machines(self._store, self._survey, self._names, span)
            return []

        what = "the names of machines"
        async for hours, answer in self._pieces(1).read(ask, self._hours):
            if isinstance(answer, str):
                self.unread.append(unread_text(what, hours, HOUR, answer))
        try:
            await probe_machines(self._store, self._survey, self._names, probe_times(start, end))
        except StoreError as error:
            if error.trouble != "too_large":
                raise
            self.unread.append(f"{what}: {error}")

    async def _search(self, number: int) -> None:
        screen = self._screens()[number]
        async with self._outline_locks[screen.outline]:
            if screen.outline not in self._outlines:
                found: dict[ScrapeTarget, _Outline] = defaultdict(_Outline)
                self._outlines[screen.outline] = (await self._spans(number, found), found)
        spans, outlines = self._outlines[screen.outline]
        pieces = self._pieces(1)
        last: dict[ScrapeTarget, tuple[int, float]] = {}
        for span, instances in spans:
            ask = partial(self._ask_hours, self._screens(frozenset(instances))[number])
            async for hours, answer in pieces.read(ask, span):
                if isinstance(answer, str):
                    stop = self._hours.stop if pieces.has_given_up else hours.stop
                    lost = range(hours.start, stop)
                    self.unread.append(unread_text(screen.name, lost, HOUR, answer))
                else:
                    for series in answer:
                        self._mark(screen, series, last)
                self._advance(number, hours[-1])
            if pieces.has_given_up:
                break
        for target, outline in outlines.items() if screen.counts_samples else ():
            self._repeat_seen(target, screen.metric.channel.exporter, outline.steady)

    async def _spans(self, number: int, outlines: dict[ScrapeTarget, _Outline]) -> list[_Span]:
        """Return where a screen is needed for each hour, by its outline."""
        screen = self._screens()[number]
        first, last = (math.ceil(self._hours[at] / OUTLINE_HOURS) for at in (0, -1))
        if not screen.outline or last - first <= EQUAL_PERIODS:
            return [(self._hours, ())]
        # None: all instances. The last period ends in the future, for which a store may not answer.
        moving: dict[int, set[str] | None] = {last: None}
        ask = partial(self._ask_periods, screen.outline)
        async for periods, answer in self._pieces(OUTLINE_HOURS).read(ask, range(first, last)):
            if isinstance(answer, str):
                moving |= dict.fromkeys(periods)
                for outline in outlines.values():
                    outline.number = math.nan
                continue
            found: dict[int, set[str]] = defaultdict(set)
            for series in answer:
                target = self._names.target(series.metric)
                outline = outlines[target]
                for t, text in series.values:
                    period = math.ceil(t / HOUR / OUTLINE_HOURS)
                    if not outline.is_steady(period, float(text), is_count=screen.counts_samples):
                        found[period].update(map(target.get, INSTANCE_LABELS))
                    elif screen.counts_samples:
                        outline.steady.append(period)
            moving |= {
                at: instances if len(instances) <= INSTANCES_MAX else None
                for at, instances in found.items()
            }
            self._advance(number, periods[-1] * OUTLINE_HOURS)
        return list(self._joined(moving))

    def _joined(self, moving: dict[int, set[str] | None]) -> Iterator[_Span]:
        """Yield the hours of periods in a row that have the same instances."""
        numbered = enumerate(sorted(moving))
        for (_, instances), row in groupby(numbered, lambda x: (x[1] - x[0], moving[x[1]])):
            periods = [period for _, period in row]
            start = max((periods[0] - 1) * OUTLINE_HOURS + 1, self._hours.start)
            stop = min(periods[-1] * OUTLINE_HOURS + 1, self._hours.stop)
            yield range(start, stop), instances or ()

    def _pieces(self, unit_hours: int) -> QueryChunks:
        return QueryChunks(self._store, FIRST_HOURS // unit_hours, HOURS_MAX // unit_hours)

    async def _ask_periods(self, expression: str, periods: range) -> list[ResultSeries]:
        step = OUTLINE_HOURS * HOUR
        return await self._store.query_range(
            expression, periods[0] * step, periods[-1] * step, step
        )

    async def _ask_hours(self, screen: ScreeningQuery, hours: range) -> list[ResultSeries]:
        step = screen.step_seconds or HOUR
        start = (hours[0] - 1) * HOUR + step
        return await self._store.query_range(screen.expression, start, hours[-1] * HOUR, step)

    def _advance(self, number: int, hour: int) -> None:
        share = (hour + 1 - self._hours.start) / len(self._hours)
        self._done[number] = max(self._done[number], share)
        self._on_progress(sum(self._done) / len(self._done))

    def _mark(
        self,
        screen: ScreeningQuery,
        series: ResultSeries,
        last: dict[ScrapeTarget, tuple[int, float]],
    ) -> None:
        target = self._names.target(series.metric)
        exporter = screen.metric.channel.exporter
        screened = self._screened.setdefault(target, FlaggedHours({target}))
        screened.exporters.add(exporter)
        last_hour, before = last.get(target, (0, None))
        for t, text in series.values:
            hour = math.ceil(t / HOUR)
            value = float(text)
            is_marked = screen.is_marked(value, before, after_gap=hour > last_hour + 1)
            if is_marked and screen.marks == "gap" and before is not None:
                # A gap that lies evenly in two hours changes no number between them.
                screened.gap_hours.update((hour, last_hour) if value > before else (hour,))
            elif is_marked:
                screened.hours.add(hour)
                screened.expected.add((hour, screen.metric.name.lower()))
                if screen.is_of_gauges:
                    screened.gauge_hours.add(hour)
            if screen.counts_samples and hour in self._hours:
                screened.seen[exporter] |= 1 << (hour - self._hours.start)
            last_hour = hour
            before = value
            last[target] = (hour, value)

    def _repeat_seen(self, target: ScrapeTarget, exporter: str, steady: list[int]) -> None:
        """Copy the hours with series to each steady period: it has as many samples as the last."""
        if (screened := self._screened.get(target)) is None:
            return
        seen = screened.seen
        for period in steady:
            at = (period - 1) * OUTLINE_HOURS + 1 - self._hours.start
            seen[exporter] |= (
                seen[exporter] >> (at - OUTLINE_HOURS) & (1 << OUTLINE_HOURS) - 1
            ) << at

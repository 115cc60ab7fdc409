"""Read a store's past in two passes: screens for all nodes, then the samples of the marked hours.

One request runs at a time. A piece that the store refuses or does not answer in time is halved, and
what still cannot be read is named in the result.
"""

import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.history.episodes import NodeHistory
from detectors.inspect.history.records import Gap, History, date_text
from detectors.prometheus.answers import Series
from detectors.prometheus.channels import CONDITION
from detectors.prometheus.client import PAUSES_SECONDS, Store, StoreError
from detectors.prometheus.node_names import NodeNames, Target
from detectors.prometheus.node_signals import NodeSignals
from detectors.prometheus.screens import Screen, screens
from detectors.prometheus.survey import NO_KNOWN_SERIES, Survey, read_samples, survey, uname_query
from outrider.catalogue.codes import CodeBook
from outrider.cli.plurals import counted
from outrider.errors import InputError
from outrider.fleet import Node

HOUR: Final = 3600
#: Samples are read from so long before a marked hour to so long after it, seconds.
MARGIN_SECONDS: Final = 600
#: Hours in the first query of a screen, and in any. A query that took less than `QUICK_SECONDS` is
#: followed by one twice as long, so that none keeps the store busy for much longer. Shorter ones
#: cost more in all: each looks up all series, and decodes the chunks at its ends again.
FIRST_HOURS: Final = 24
HOURS_MAX: Final = 120
QUICK_SECONDS: Final = 5.0
#: One query for samples covers so many minutes at most.
SAMPLES_MINUTES_MAX: Final = 200
#: After so many of the smallest pieces in a row have failed, the rest is not tried.
FAILURES_MAX: Final = 3

#: Called with the name of a pass, and the share of it that is done.
OnProgress = Callable[[str, float], None]
#: Asks for the units (hours, minutes) from the first to before the second.
_Ask = Callable[[int, int], Awaitable[list[Series]]]


@dataclass(slots=True)
class _Marks:
    """What the screens say of one node. Hour n ends at the Unix time n * 3600.

    `seen`: bit i is set if its GPUs have series in the i-th hour that is read.
    """

    targets: set[Target] = field(default_factory=set)
    hours: set[int] = field(default_factory=set)
    seen: int = 0
    is_machine: bool = False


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
        self._nodes: dict[str, _Marks] = {}

    async def read(self) -> History:
        """Return what the store holds.

        Raises:
            OutriderError: nothing can be read of it, or it has no series that the rules know.
        """
        store, history = self._store, self._history
        self._survey = await self._first_answer()
        store.pauses_seconds = PAUSES_SECONDS
        try:
            await self._screen_all()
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

    async def _pieces(
        self, what: str, ask: _Ask, units: range, unit_seconds: int, size: int, size_max: int
    ) -> AsyncIterator[tuple[int, list[Series]]]:
        """Yield the end and the answer of each piece of some units of time."""
        at = units.start
        failures = 0
        while at < units.stop:
            until = min(at + size, units.stop)
            began = time.monotonic()
            try:
                answer = await ask(at, until)
            except StoreError as error:
                if error.trouble != "too_large":
                    raise
                if until - at > 1:
                    size = size_max = (until - at) // 2
                    continue
                failures += 1
                until = units.stop if failures >= FAILURES_MAX else until
                first, last = (date_text((one - 1) * unit_seconds) for one in (at, until))
                why = str(error).removeprefix(f"{self._store.name}: ")
                self._history.unread.append(f"{what} from {first} to {last}: {why}")
            else:
                failures = 0
                if time.monotonic() - began < QUICK_SECONDS:
                    size = min(2 * size, size_max)
                yield until, answer
            at = until

    # --- first pass ---

    async def _screen_all(self) -> None:
        if self._survey.has_uname:
            async for _, answer in self._screened(Screen("names", uname_query(self._store, HOUR))):
                for series in answer:
                    self._names.learn(series.metric)
        ratio = self._context.reading_limits.gpu_slow_ratio
        chosen = screens(self._survey.metrics, self._store.section.labels, HOUR, ratio)
        for number, screen in enumerate(chosen):
            last: dict[Target, tuple[int, float]] = {}
            async for until, answer in self._screened(screen):
                for series in answer:
                    self._mark(screen, series, last)
                done = number + (until - self._hours.start) / len(self._hours)
                self._on_progress("searching", done / len(chosen))

    def _screened(self, screen: Screen) -> AsyncIterator[tuple[int, list[Series]]]:
        ask = partial(self._ask_hours, screen)
        return self._pieces(screen.name, ask, self._hours, HOUR, FIRST_HOURS, HOURS_MAX)

    async def _ask_hours(self, screen: Screen, first: int, stop: int) -> list[Series]:
        step = screen.step_seconds or HOUR
        start = (first - 1) * HOUR + step
        return await self._store.query_range(screen.expression, start, (stop - 1) * HOUR, step)

    def _mark(self, screen: Screen, series: Series, last: dict[Target, tuple[int, float]]) -> None:
        target = Target.of(series.metric)
        marks = self._nodes.setdefault(self._names.of(target), _Marks())
        marks.targets.add(target)
        marks.is_machine = marks.is_machine or screen.name != CONDITION
        last_hour, before = last.get(target, (0, None))
        for t, text in series.values:
            hour = math.ceil(t / HOUR)
            value = float(text)
            if screen.is_marked(value, before, after_gap=hour > last_hour + 1):
                marks.hours.add(hour)
            if screen.counts_gpus and hour in self._hours:
                marks.seen |= 1 << (hour - self._hours.start)
            last_hour = hour
            before = value
            last[target] = (hour, value)

    # --- second pass ---

    def _judged(self) -> dict[str, _Marks]:
        """Return the nodes with GPUs; all machines, if nothing in the store counts GPUs."""
        with_gpus = {node: marks for node, marks in self._nodes.items() if marks.seen}
        return with_gpus or {node: one for node, one in self._nodes.items() if one.is_machine}

    async def _replay_all(self) -> None:
        judged = self._judged()
        total = sum(len(marks.hours) for marks in judged.values())
        done = 0
        for node, marks in sorted(judged.items()):
            signals = NodeSignals(node, self._names.fleet.get(node))
            found = NodeHistory(node, self._context, self._codes)
            ask = partial(self._ask_minutes, marks)
            for minutes in self._minutes(marks.hours):
                size = SAMPLES_MINUTES_MAX
                async for _, answer in self._pieces(node, ask, minutes, 60, size, size):
                    found.add(signals.read(answer))
            self._history.add_node(signals, found.finish())
            self._history.gaps += self._gaps(node, marks)
            done += len(marks.hours)
            self._on_progress("replaying", done / max(total, 1))

    async def _ask_minutes(self, marks: _Marks, first: int, stop: int) -> list[Series]:
        metrics = self._survey.metrics
        start = max((first - 1) * 60, self._history.start)
        end = min((stop - 1) * 60, self._history.end)
        return await read_samples(self._store, metrics, self._names, marks.targets, start, end)

    def _minutes(self, hours: set[int]) -> Iterator[range]:
        """Yield the minutes to read for some hours. Minute n ends at the Unix time n * 60."""
        for first in sorted(hour for hour in hours if hour - 1 not in hours):
            last = first
            while last + 1 in hours:
                last += 1
            start = max((first - 1) * HOUR - MARGIN_SECONDS, self._history.start)
            end = min(last * HOUR + MARGIN_SECONDS, self._history.end)
            yield range(math.floor(start / 60) + 1, math.ceil(end / 60) + 1)

    def _gaps(self, node: str, marks: _Marks) -> Iterator[Gap]:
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

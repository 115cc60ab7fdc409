"""Watch the nodes that have no agent through Prometheus: their series become signals.

No heartbeats come of it. A store that fails, or a node without series, is therefore never a silent
node: the first is `monitor.blind`, and both are warnings of `status`.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import structlog
from msgspec.structs import replace

from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.client import Store, StoreError
from detectors.prometheus.exporter_gaps import (
    KINDS_OF,
    NEVER_SEEN,
    NO_RAW_SAMPLES,
    all_blind,
    exporter_gaps,
    unseen_faults,
)
from detectors.prometheus.gpu_signals import SOURCE
from detectors.prometheus.labels import ScrapeTarget
from detectors.prometheus.name_conflicts import name_conflict
from detectors.prometheus.node_names import NodeNames
from detectors.prometheus.node_signals import NodeSignals
from detectors.prometheus.samples import SampleReader
from detectors.prometheus.screening_queries import GpuLimits, ScreeningQuery, screens
from detectors.prometheus.survey import Survey, learn_machines, probe_machines, probe_times, survey
from detectors.prometheus.tracks import SampledSignal
from outrider.base.errors import OutriderError
from outrider.base.plurals import counted
from outrider.base.system.clock import Clock
from outrider.catalogue.codes import CodeBook
from outrider.config.detection import ReadingLimits
from outrider.config.prometheus import PrometheusSection
from outrider.model.coverage import Gap, host_list
from outrider.model.fleet import Fleet
from outrider.signals import Signal

log = structlog.get_logger()

#: What one reading looks back on, seconds. A node without a sample in it is not seen.
WINDOW_SECONDS: Final = 600
#: The same for a witness's first reading: what is older may have been dealt with.
FIRST_SECONDS: Final = 120
#: Agents are heard within this time of a witness's start.
START_SECONDS: Final = 3.0
#: Up to so many nodes are read each time, so that the console has their gauges.
SMALL_FLEET: Final = 32
#: Bad states are reported again this often, as agents do: suspicions end after 300 s and more.
REPEAT_SECONDS: Final = 120.0
#: Readings in a row that must fail before operators are paged.
BLIND_READINGS: Final = 3
#: Nodes whose samples one query reads.
BATCH_NODES: Final = 16
_HOT_CELSIUS: Final = ReadingLimits().gpu_hot_celsius


@dataclass(slots=True)
class _Node:
    """One watched node.

    Attributes:
        lasting: its bad states by their level.
        expected: exporter -> metrics in lower case of which the last screens saw samples.
        trouble: why its last samples could not be judged; empty: they were.
    """

    signals: NodeSignals
    targets: set[ScrapeTarget] = field(default_factory=set)
    lasting: dict[object, Signal] = field(default_factory=dict)
    expected: dict[str, set[str]] = field(default_factory=dict)
    trouble: str = ""
    is_unsettled: bool = False
    measures: set[str] = field(default_factory=set)


class PrometheusWatch:
    """Reads a store for one witness.

    Args:
        slow_ratio: share of its peers' clock below which a GPU is slow.
        with_agent: nodes whose agent this witness has heard. They are left to it, also if it falls
            silent: two sources of one counter would make it seem to grow.
        observe: gives a signal to the engine.
        codes: the site's catalogue of Xids; None: Outrider's own.
        hot_celsius: temperature from which a slow GPU is hot.

    Attributes:
        agentless: the nodes that the last reading has judged, with the measures that they have.

    Raises:
        InputError: a file of the section cannot be used.
    """

    def __init__(
        self,
        section: PrometheusSection,
        fleet: Fleet,
        slow_ratio: float,
        clock: Clock,
        with_agent: Container[str],
        observe: Callable[[Signal], None],
        codes: CodeBook | None = None,
        hot_celsius: float = _HOT_CELSIUS,
    ) -> None:
        self.agentless: dict[str, set[str]] = {}
        self._store = Store(section)
        self._fleet = frozenset(node.node for node in fleet.nodes)
        self._samples = SampleReader(self._store)
        self._names = NodeNames(fleet.nodes, section.node_label)
        #: The targets that `_names` contains, and when it has to be made again, seconds since 1970.
        self._named: set[ScrapeTarget] = set()
        self._names_due = -math.inf
        self._limits = GpuLimits(slow_ratio, hot_celsius)
        self._clock = clock
        self._with_agent = with_agent
        self._observe = observe
        self._codes = codes or CodeBook()
        self._nodes = {entry.node: _Node(NodeSignals(entry.node, entry)) for entry in fleet.nodes}
        #: The last number of each screen for each target; None before the first reading.
        self._numbers: dict[str, dict[ScrapeTarget, float]] | None = None
        #: Nodes that a screen has marked, and those that were never read.
        self._marked: dict[str, None] = {}
        self._unread: dict[str, None] = {}
        self._seen: set[str] = set()
        self._measures: set[str] = set()
        self._error = "it has not been read yet"
        self._failures = 0
        self._repeat_due = 0.0
        self._next_fleet: Fleet | None = None
        self._gaps: dict[str, tuple[Gap, ...]] = {}
        self._update_gaps()

    def set_fleet(self, fleet: Fleet) -> None:
        """Watch other nodes from the next reading on: one may be under way."""
        self._next_fleet = fleet

    def _apply_fleet(self, fleet: Fleet) -> None:
        before, self._fleet = self._fleet, frozenset(node.node for node in fleet.nodes)
        self._names = NodeNames(fleet.nodes, self._names.node_label)
        self._names_due = -math.inf
        self._nodes = {
            entry.node: self._nodes.get(entry.node) or _Node(NodeSignals(entry.node, entry))
            for entry in fleet.nodes
        }
        # No screen marks a node whose series were there before it joined.
        self._unread |= dict.fromkeys(sorted((self._fleet - before) & self._seen))

    async def run(self) -> None:
        """Read the store until cancelled."""
        await asyncio.sleep(START_SECONDS)
        interval = self._store.section.interval_seconds
        while True:
            began = self._clock.monotonic()
            await self.read()
            # A slow store gets a pause too.
            await asyncio.sleep(max(began + interval - self._clock.monotonic(), interval / 2))

    async def close(self) -> None:
        """Close the connection."""
        await self._store.close()

    async def read(self) -> None:
        """Read once, and report what is new and whether the store can be read."""
        self._store.warnings.clear()
        if self._next_fleet is not None:
            self._apply_fleet(self._next_fleet)
            self._next_fleet = None
        try:
            error = await self._read() if self._watched() else ""
        except OutriderError as failure:
            error = str(failure).removeprefix(f"{self._store.name}: ")
        if error and error != self._error:
            log.warning("prometheus_failed", url=self._store.name, error=error)
        self._error = error
        self._failures = self._failures + 1 if error else 0
        self.agentless.clear()
        for name in () if error else self._watched() & self._seen - self._unread.keys():
            node = self._nodes[name]
            is_blind = node.trouble or node.signals.gpu_blind_reason
            undated = node.signals.undated_xids().values()
            if not is_blind and not any(map(self._is_serious, undated)):
                self.agentless[name] = node.measures
        self._update_gaps()
        now = self._clock.monotonic()
        if not error or self._failures >= BLIND_READINGS:
            value, text = ("failed", self._blind_text()) if error else ("ok", None)
            self._observe(
                Signal(t=now, kind="metrics_store", server=SOURCE, value=value, text=text)
            )
        # Also while the store fails: what was broken when it was last seen is not healed by that.
        if now >= self._repeat_due:
            self._repeat_due = now + REPEAT_SECONDS
            for name, node in self._nodes.items():
                for signal in node.lasting.values() if name not in self._with_agent else ():
                    self._observe(replace(signal, t=now))

    def _watched(self) -> set[str]:
        return {name for name in self._fleet if name not in self._with_agent}

    async def _read(self) -> str:
        """Return why a part could not be read; empty: all was."""
        store, wall = self._store, self._clock.wall()
        found = await survey(store, wall - WINDOW_SECONDS, wall)
        self._measures = {metric.channel.measure for metric in found.metrics}
        error = await self._screen(found, wall)
        watched = self._watched()
        if not watched & self._seen:
            return error or "it has no recent series of these nodes"
        for name in sorted(watched & self._seen - self._unread.keys()):
            node = self._nodes[name]
            if len(watched) <= SMALL_FLEET or node.is_unsettled or node.trouble:
                self._marked[name] = None
        # Nodes without news may wait for a later reading, if the first one of each takes long.
        deadline = self._clock.monotonic() + store.section.interval_seconds / 2
        for waiting, seconds in ((self._marked, WINDOW_SECONDS), (self._unread, FIRST_SECONDS)):
            while batch := list(islice(waiting, BATCH_NODES)):
                await self._read_nodes(watched.intersection(batch), found, seconds)
                for name in batch:
                    self._marked.pop(name, None)
                    self._unread.pop(name, None)
                if waiting is self._unread and self._clock.monotonic() > deadline:
                    break
        return error

    async def _screen(self, found: Survey, wall: float) -> str:
        """Note the nodes that have series, and those with news. Return why a screen failed."""
        error = ""
        before = self._numbers or {}
        numbers: dict[str, dict[ScrapeTarget, float]] = {}
        answered: list[ScreeningQuery] = []
        for screen in screens(found.metrics, found.labels, WINDOW_SECONDS, self._limits):
            try:
                result = await self._store.query(screen.expression, wall)
            except StoreError as failure:
                if failure.trouble != "too_large":
                    raise
                error = str(failure).replace(self._store.name, screen.name, 1)
                numbers[screen.expression] = before.get(screen.expression, {})
                continue
            answered.append(screen)
            numbers[screen.expression] = {
                self._names.target(series.metric): float(series.value[1]) if series.value else 0.0
                for series in result
            }
        await self._name_targets(
            {target for own in numbers.values() for target in own}, found, wall
        )
        marked = self._unread if self._numbers is None else self._marked
        targets: dict[str, set[ScrapeTarget]] = defaultdict(set)
        expected: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
        for screen in answered:
            last, own = before.get(screen.expression, {}), numbers[screen.expression]
            # A number that ends is news too: a clock is no longer low, an Xid is gone.
            news = last.keys() - own.keys()
            for target, value in own.items():
                is_news = screen.marks != "gap" or target not in last
                if is_news and screen.is_marked(value, last.get(target), after_gap=False):
                    news.add(target)
                for name in self._names.nodes_of(target):
                    targets[name].add(target)
                    metrics = expected[name][screen.metric.channel.exporter]
                    if screen.marks != "any":  # some of those look back further than a reading
                        metrics.add(screen.metric.name.lower())
            names = (name for target in sorted(news) for name in self._names.nodes_of(target))
            marked.update(dict.fromkeys(name for name in names if name in self._fleet))
        for name, node in self._nodes.items():
            node.targets = targets.get(name, node.targets)
            node.expected = dict(expected.get(name, {}))
        self._numbers = numbers
        with_gpus = {name for name, exporters in expected.items() if "gpus" in exporters}
        self._seen = with_gpus or {name for name, own in expected.items() if "host" in own}
        return error

    async def _name_targets(self, targets: set[ScrapeTarget], found: Survey, wall: float) -> None:
        """Find out which node each target is of, if one is new or the names are old."""
        folded = {target.folded() for target in targets}
        if folded <= self._named and wall < self._names_due:
            return
        names = NodeNames(self._names.fleet.values(), self._names.node_label)
        end = math.ceil(wall)
        await learn_machines(self._store, found, names, range(end - WINDOW_SECONDS, end))
        await probe_machines(self._store, found, names, probe_times(end - WINDOW_SECONDS, end))
        self._names = names
        self._named = folded
        # A target that is new has not been seen at enough probes to show a name that is shared.
        is_settled = not self._store.warnings and wall >= self._names_due
        self._names_due = wall + (WINDOW_SECONDS if is_settled else FIRST_SECONDS)

    async def _read_nodes(self, names: set[str], found: Survey, seconds: int) -> None:
        wall = self._clock.wall()
        targets = {target for name in names for target in self._nodes[name].targets}
        result = await self._samples.read(
            found.metrics, found.labels, targets, wall - seconds, wall
        )
        pieces = self._names.split(result)
        for name in sorted(names):
            self._judge(self._nodes[name], pieces.get(name, []), wall, seconds)

    def _judge(self, node: _Node, piece: list[ResultSeries], wall: float, seconds: int) -> None:
        """Give the engine the signals of a node's samples of the last `seconds` before `wall`."""
        if conflict := name_conflict(piece):
            node.trouble = conflict
            return
        present = {series.metric.get("__name__", "").lower() for series in piece}
        is_complete = present >= {metric for own in node.expected.values() for metric in own}
        is_comparable = seconds == WINDOW_SECONDS or not piece
        node.trouble = NO_RAW_SAMPLES if is_comparable and not is_complete else ""
        now = self._clock.monotonic()
        # An earlier answer of this reading may have left out a metric's name or a target.
        is_partial = bool(self._store.warnings or node.trouble)
        for reading in _newest(node.signals.read(piece, is_partial=is_partial)):
            if reading.lasts:
                node.lasting[reading.level] = reading.signal
            else:
                node.lasting.pop(reading.level, None)
            age = self._clock.wall() - (reading.since or reading.signal.t)
            data = {**reading.signal.data, "sampled_s": round(now - max(age, 0.0), 3)}
            self._observe(replace(reading.signal, t=now, data=data))
        node.is_unsettled = node.signals.is_unsettled
        # An exporter has no series for a GPU's Xids until it has seen one.
        node.measures = node.signals.measures | self._measures & {"xid_last", "xid_count"}

    # --- status ---

    def gaps(self, node: str) -> tuple[Gap, ...]:
        """Return what is not watched on a node without an agent."""
        return self._gaps.get(node) or all_blind("no agent, and the store has not been read yet")

    def _update_gaps(self) -> None:
        wall = round(self._clock.wall())
        before, self._gaps = self._gaps, {}
        for name in self._watched():
            began = min((gap.since for gap in before.get(name, ()) if gap.since), default=wall)
            self._gaps[name] = tuple(
                replace(gap, since=began) if gap.is_blind else gap for gap in self._gaps_now(name)
            )

    def _gaps_now(self, name: str) -> tuple[Gap, ...]:
        if self._error:
            return all_blind(f"no agent, and {self._store.name}: {self._error}")
        if name not in self._seen:
            return all_blind("no agent, and the store has no recent series of it")
        if name in self._unread:
            return all_blind("no agent, and its series have not been read yet")
        if self._store.warnings:
            return all_blind("no agent, and the store's answers are incomplete")
        node = self._nodes[name]
        if node.trouble:
            return all_blind(node.trouble)
        gaps = exporter_gaps(node.signals.kinds)
        if reason := node.signals.gpu_blind_reason:
            gaps += (Gap(kinds=KINDS_OF["gpus"], reason=reason),)
        gaps += tuple(Gap(kinds=(x.kind,), reason=x.reason) for x in node.signals.parts.lasting())
        lost = tuple(kind for kind in KINDS_OF["host"] if kind in node.signals.kinds)
        if lost and "host" not in node.expected:
            gaps += (Gap(kinds=lost, reason="the store has no recent series of them"),)
        return gaps

    def _blind_text(self) -> str:
        nodes = counted(len(self._watched()), "node")
        return f"{nodes} without an agent cannot be watched: {self._store.name}: {self._error}"

    def _undated_xids(self, nodes: set[str]) -> list[str]:
        """Return a warning for each serious Xid that was there before the first reading."""
        by_code: dict[int, set[str]] = {}
        for name in nodes:
            for code in self._nodes[name].signals.undated_xids().values():
                by_code.setdefault(code, set()).add(name)
        return [
            f"Xid {code} of unknown age, and so no incident, is shown by {_listed(by_code[code])}"
            for code in sorted(by_code)
            if self._is_serious(code)
        ]

    def _is_serious(self, xid: int) -> bool:
        return self._codes.xid(xid).response in ("drain", "restart")

    def warnings(self) -> list[str]:
        """Return what this witness does not see."""
        watched = self._watched()
        found = []
        if watched and self._error:
            found.append(self._blind_text())
        elif watched:
            seen = watched & self._seen - self._unread.keys()
            unseen = [*NEVER_SEEN, *unseen_faults(self._measures)]
            found.append(
                f"watched through Prometheus, without an agent: {_listed(seen)};"
                f" not seen there: {', '.join(unseen)}"
            )
            found += self._undated_xids(seen)
            if missing := watched - self._seen:
                found.append(f"state unknown, no agent and no recent series: {_listed(missing)}")
            if waiting := watched & self._seen - seen:
                found.append(f"state unknown, not read of Prometheus yet: {_listed(waiting)}")
        found += self._names.caveats(watched)
        if others := self._seen - self._fleet:
            found.append(f"in Prometheus, but not in [fleet] and not watched: {_listed(others)}")
        return found + [f"Prometheus's answers are incomplete: {x}" for x in self._store.warnings]


def _newest(readings: list[SampledSignal]) -> list[SampledSignal]:
    """Keep all events and changes, but only the last value of each counter and gauge.

    The rules take rates from the times at which signals arrive.
    """
    sampled = [
        reading for reading in readings if reading.is_count or reading.signal.kind == "gpu_state"
    ]
    older = set(map(id, sampled)) - {
        id(x) for x in {reading.level: reading for reading in sampled}.values()
    }
    return [reading for reading in readings if id(reading) not in older]


def _listed(names: set[str]) -> str:
    return counted(len(names), "node") + (f" ({host_list(sorted(names))})" if names else "")

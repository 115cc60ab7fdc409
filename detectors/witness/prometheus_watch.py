"""Watch the nodes that have no agent through Prometheus: their series become signals.

No heartbeats come of it. A store that fails, or a node without series, is therefore never a silent
node: the first is `monitor.blind`, and both are warnings of `status`.
"""

import asyncio
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Final

import structlog
from msgspec.structs import replace

from detectors.prometheus.channels import CONDITION
from detectors.prometheus.client import Store, StoreError
from detectors.prometheus.exporter_gaps import EXPORTED_KINDS, NEEDS_AGENT, exporter_gaps
from detectors.prometheus.gpu_signals import SOURCE
from detectors.prometheus.node_names import NodeNames, Target
from detectors.prometheus.node_signals import NodeSignals
from detectors.prometheus.screens import Metric, screens
from detectors.prometheus.survey import NEVER_SEEN, read_samples, survey, uname_query, unseen_faults
from detectors.prometheus.tracks import Reading
from outrider.catalogue.codes import CodeBook
from outrider.cli.plurals import counted
from outrider.config.prometheus import PrometheusSection
from outrider.coverage import Gap
from outrider.errors import OutriderError
from outrider.fleet import Fleet
from outrider.parsers.hostlist import compress
from outrider.signals import Signal
from outrider.system.clock import Clock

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
NAMES_CHARS_MAX: Final = 200


@dataclass(slots=True)
class _Node:
    """One watched node. `lasting`: its bad states by their level."""

    signals: NodeSignals
    targets: set[Target] = field(default_factory=set)
    lasting: dict[object, Signal] = field(default_factory=dict)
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
    ) -> None:
        self.agentless: dict[str, set[str]] = {}
        self._store = Store(section)
        self._fleet = frozenset(node.node for node in fleet.nodes)
        self._names = NodeNames(fleet.nodes)
        self._slow_ratio = slow_ratio
        self._clock = clock
        self._with_agent = with_agent
        self._observe = observe
        self._codes = codes or CodeBook()
        self._nodes = {one.node: _Node(NodeSignals(one.node, one)) for one in fleet.nodes}
        #: The last number of each screen for each target; None before the first reading.
        self._numbers: dict[str, dict[Target, float]] | None = None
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

    def _take_fleet(self, fleet: Fleet) -> None:
        before, self._fleet = self._fleet, frozenset(node.node for node in fleet.nodes)
        self._names = NodeNames(fleet.nodes)
        self._nodes = {
            one.node: self._nodes.get(one.node) or _Node(NodeSignals(one.node, one))
            for one in fleet.nodes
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
            self._take_fleet(self._next_fleet)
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
            if not any(map(self._is_serious, node.signals.undated_xids())):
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
        if found.has_uname:
            for series in await store.query(uname_query(store, WINDOW_SECONDS), wall):
                self._names.learn(series.metric)
        error = await self._screen(found.metrics, wall)
        watched = self._watched()
        if not watched & self._seen:
            return error or "it has no recent series of these nodes"
        for name in sorted(watched & self._seen - self._unread.keys()):
            if len(watched) <= SMALL_FLEET or self._nodes[name].is_unsettled:
                self._marked[name] = None
        # Nodes without news may wait for a later reading, if the first one of each takes long.
        deadline = self._clock.monotonic() + store.section.interval_seconds / 2
        for name in [*self._marked, *self._unread]:
            is_marked = name in self._marked
            if name in watched and (is_marked or name in self._unread):
                seconds = WINDOW_SECONDS if is_marked else FIRST_SECONDS
                await self._read_node(self._nodes[name], found.metrics, seconds)
            self._marked.pop(name, None)
            self._unread.pop(name, None)
            if not is_marked and self._clock.monotonic() > deadline:
                break
        return error

    async def _screen(self, metrics: list[Metric], wall: float) -> str:
        """Note the nodes that have series, and those with news. Return why a screen failed."""
        error = ""
        before = self._numbers or {}
        numbers: dict[str, dict[Target, float]] = {}
        targets: dict[str, set[Target]] = {}
        marked = self._unread if self._numbers is None else self._marked
        with_gpus: set[str] = set()
        machines: set[str] = set()
        site = self._store.section.labels
        for screen in screens(metrics, site, WINDOW_SECONDS, self._slow_ratio):
            last = before.get(screen.expression, {})
            try:
                result = await self._store.query(screen.expression, wall)
            except StoreError as failure:
                if failure.trouble != "too_large":
                    raise
                error = str(failure).replace(self._store.name, screen.name, 1)
                numbers[screen.expression] = last
                continue
            own = numbers[screen.expression] = {}
            for series in result:
                target = Target.of(series.metric)
                name = self._names.of(target)
                value = own[target] = float(series.value[1]) if series.value else 0.0
                targets.setdefault(name, set()).add(target)
                if screen.counts_gpus:
                    with_gpus.add(name)
                elif screen.name != CONDITION:
                    machines.add(name)
                if name in self._fleet:
                    self._nodes[name].targets.add(target)
                    if screen.is_marked(value, last.get(target), after_gap=False):
                        marked[name] = None
            # A number that ends is news too: a clock is no longer low, an Xid is gone.
            for name in map(self._names.of, last.keys() - own.keys()):
                if name in self._fleet:
                    marked[name] = None
        for name in targets.keys() & self._fleet:
            self._nodes[name].targets = targets[name]
        self._numbers = numbers
        self._seen = with_gpus or machines
        return error

    async def _read_node(self, node: _Node, metrics: list[Metric], seconds: int) -> None:
        wall = self._clock.wall()
        series = await read_samples(
            self._store, metrics, self._names, node.targets, wall - seconds, wall
        )
        now = self._clock.monotonic()
        # An earlier answer of this reading may have left out a metric's name or a target.
        is_partial = bool(self._store.warnings)
        for reading in _newest(node.signals.read(series, is_partial=is_partial)):
            if reading.lasts:
                node.lasting[reading.level] = reading.signal
            else:
                node.lasting.pop(reading.level, None)
            self._observe(replace(reading.signal, t=now))
        node.is_unsettled = node.signals.is_unsettled
        # An exporter has no series for a GPU's Xids until it has seen one.
        node.measures = node.signals.measures | self._measures & {"xid_last", "xid_count"}

    # --- status ---

    def gaps(self, node: str) -> tuple[Gap, ...]:
        """Return what is not watched on a node without an agent."""
        return self._gaps.get(node) or _all_blind("no agent, and the store has not been read yet")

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
            return _all_blind(f"no agent, and {self._store.name}: {self._error}")
        if name not in self._seen:
            return _all_blind("no agent, and the store has no recent series of it")
        if name in self._unread:
            return _all_blind("no agent, and its series have not been read yet")
        if self._store.warnings:
            return _all_blind("no agent, and the store's answers are incomplete")
        return exporter_gaps(self._nodes[name].measures)

    def _blind_text(self) -> str:
        nodes = counted(len(self._watched()), "node")
        return f"{nodes} without an agent cannot be watched: {self._store.name}: {self._error}"

    def _undated_xids(self, nodes: set[str]) -> list[str]:
        """Return a warning for each serious Xid that was there before the first reading."""
        by_code: dict[int, set[str]] = {}
        for name in nodes:
            for code in self._nodes[name].signals.undated_xids():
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
        if others := self._seen - self._fleet:
            found.append(f"in Prometheus, but not in [fleet] and not watched: {_listed(others)}")
        return found + [f"Prometheus's answers are incomplete: {x}" for x in self._store.warnings]


def _all_blind(reason: str) -> tuple[Gap, ...]:
    return NEEDS_AGENT, Gap(kinds=EXPORTED_KINDS, reason=reason)


def _newest(readings: list[Reading]) -> list[Reading]:
    """Keep all events and changes, but only the last value of each counter and gauge.

    The rules take rates from the times at which signals arrive.
    """
    sampled = [one for one in readings if one.is_count or one.signal.kind == "gpu_state"]
    older = set(map(id, sampled)) - {id(x) for x in {one.level: one for one in sampled}.values()}
    return [one for one in readings if id(one) not in older]


def _listed(names: set[str]) -> str:
    listed = compress(names)
    listed = listed if len(listed) <= NAMES_CHARS_MAX else f"{listed[:NAMES_CHARS_MAX]} .."
    return counted(len(names), "node") + (f" ({listed})" if names else "")

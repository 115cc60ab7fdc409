"""Compute the monitoring coverage of the fleet from heartbeats, agents and the metrics store."""

from collections.abc import Callable, Container
from typing import Final

import msgspec
from msgspec.structs import replace

from detectors.ledger.views import CouncilView
from detectors.witness.status.node_states import SILENT_SECONDS
from detectors.witness.status.recent_state import RecentState
from outrider.base.system.clock import Clock
from outrider.model.coverage import (
    COLLECTORS,
    KINDS,
    CollectorStatus,
    Coverage,
    Gap,
    collector_gaps,
    summarize,
)
from outrider.signals import Signal

_ALL: Final = tuple(KINDS)
_OUT_OF_SERVICE: Final = (
    Gap(kinds=_ALL, reason="quarantined or in maintenance, and silent", is_blind=False),
)
_UNREPORTED: Final = (
    Gap(
        kinds=tuple(COLLECTORS),
        reason="the agent has reported no collectors: it is starting, or runs none",
        is_blind=False,
    ),
)


class FleetCoverage:
    """What one witness can see of each node.

    Attributes:
        store_gaps: returns the gaps of a node without an agent; None: no store stands in for it.
        sensor_gaps: returns the gaps of a node's BMC.
        job_gaps: returns node -> the gaps of its jobs, at a monotonic time.
    """

    def __init__(self, recent: RecentState, clock: Clock) -> None:
        self.store_gaps: Callable[[str], tuple[Gap, ...]] | None = None
        self.sensor_gaps: Callable[[str], tuple[Gap, ...]] = lambda _node: ()
        self.job_gaps: Callable[[float], dict[str, tuple[Gap, ...]]] = lambda _now: {}
        self.is_heard_by_majority: Callable[[str], bool] = lambda _node: False
        self.maintained: set[str] = set()
        self._recent = recent
        self._clock = clock
        self._reported: dict[str, tuple[Gap, ...]] = {}
        self._gpus: dict[str, int] = {}
        self.follow_fleet()

    def follow_fleet(self) -> None:
        """Take the present fleet, and forget the nodes that have left it."""
        self._gpus = {node.node: node.gpus for node in self._recent.fleet.nodes}
        self._reported = {name: gaps for name, gaps in self._reported.items() if name in self._gpus}

    def on_report(self, signal: Signal) -> None:
        """Note an agent's report of its collectors. A malformed one is ignored."""
        if signal.node is None or signal.node not in self._gpus:
            return
        try:
            collectors = msgspec.convert(signal.data.get("states"), dict[str, CollectorStatus])
        except msgspec.ValidationError:
            return
        began = {gap.kinds: gap.since for gap in self._reported.get(signal.node, ())}
        now = round(self._clock.wall())
        self._reported[signal.node] = tuple(
            replace(gap, since=began.get(gap.kinds) or now) if gap.is_blind else gap
            for gap in collector_gaps(collectors, has_gpus=self._gpus[signal.node] > 0)
        )

    def summary(self, council: CouncilView, node: str | None = None) -> Coverage:
        """Return the coverage of the fleet, or of one of its nodes."""
        recovery = council.recovery
        excused = {
            *recovery.quarantined,
            *self.maintained,
            *(x for x, on in recovery.guard.maintenance.items() if on),
        }
        now = self._clock.monotonic()
        offset = self._clock.wall() - now
        names = self._gpus if node is None else self._gpus.keys() & {node}
        jobs = self.job_gaps(now)
        more = {x: self.sensor_gaps(x) + jobs.get(x, ()) for x in names if x not in excused}
        return summarize(
            (name, self._gaps(name, excused, now, offset) + more.get(name, ())) for name in names
        )

    def _gaps(
        self, node: str, excused: Container[str], now: float, wall_offset: float
    ) -> tuple[Gap, ...]:
        heartbeat_t = self._recent.heard.get(node)
        if heartbeat_t is not None and (
            now - heartbeat_t <= SILENT_SECONDS or self.is_heard_by_majority(node)
        ):
            return self._reported.get(node, _UNREPORTED)
        if heartbeat_t is not None:
            gaps: tuple[Gap, ...] = (
                Gap(
                    kinds=_ALL,
                    reason="its heartbeats stopped",
                    since=round(heartbeat_t + wall_offset),
                ),
            )
        elif self.store_gaps is not None:
            gaps = self.store_gaps(node)
        else:
            reason = "no heartbeat has arrived: no agent runs there, or its UDP packets are dropped"
            since = round(self._recent.started_t + wall_offset)
            gaps = (Gap(kinds=_ALL, reason=reason, since=since),)
        return _OUT_OF_SERVICE if node in excused and any(gap.is_blind for gap in gaps) else gaps

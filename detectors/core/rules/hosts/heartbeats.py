"""Validate heartbeats, and detect nodes that have rebooted, are late, or have returned."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil, inf

from detectors.core.cluster.engine_memory import EngineMemory, KnownNode
from detectors.core.cluster.job_state import observed_t
from detectors.core.cluster.window import Arrivals, moved
from detectors.core.rules.base import Handler, LateNode, Rule, RuleContext
from outrider.protocol.wire import Heartbeat
from outrider.signals import HeartbeatPayload, Payload, Signal

#: Nodes that become late within this time are handled in one sweep (0.1 ms for 12,500 nodes).
SWEEP_SECONDS = 0.05
#: An agent has restarted if so many low heartbeat numbers rise over so many seconds.
RESTART_BEATS = 3
RESTART_SECONDS = 1.5
#: Earlier boots kept per node; heartbeats from them are ignored.
BOOTS_MAX = 4
#: Nodes outside the fleet whose names are kept.
OUTSIDERS_MAX = 1_000
#: Counts below this are valid in a signal.
COUNT_END = 1 << 63
#: Why a heartbeat is ignored, in `ClusterState.counted`.
_LATE = "old heartbeat"
_OLD_BOOT = "heartbeat of an old boot"
_OLD_AGENT = "heartbeat of an old agent"


def ignored_heartbeats(counted: Mapping[str, int]) -> dict[str, int]:
    """Return how many heartbeats came after a newer one, and how many were of an earlier start."""
    replayed = counted.get(_OLD_BOOT, 0) + counted.get(_OLD_AGENT, 0)
    return {"late": counted.get(_LATE, 0), "replayed": replayed}


class HeartbeatRule(Rule):
    """Turns heartbeats, and their absence, into events. It suspects nothing itself.

    Args:
        arrivals: where the heartbeats of all nodes are noted.
    """

    def __init__(self, context: RuleContext, arrivals: Arrivals) -> None:
        super().__init__(context)
        self.arrivals = arrivals
        size = len(self.cluster.nodes)
        self._boot: list[str | int | None] = [None] * size
        self._start: list[object] = [None] * size
        self._seq: list[float] = [0] * size
        self._old_boots: list[tuple[str | int | None, ...]] = [()] * size
        #: Rows with low heartbeat numbers: (since when, last number, how many rose in a row).
        self._low: dict[int, tuple[float, float, int]] = {}

    def reads(self) -> Mapping[str, Handler]:
        return {"heartbeat": self._heartbeat, "maintenance": self._maintenance}

    def unusual(self, beats: Iterable[Heartbeat], now: float) -> Iterator[Heartbeat]:
        """Note the heartbeats that only follow the one before, as `_heartbeat` would.

        Yields:
            The others. Each must be observed before the next is asked for.
        """
        rows, arrivals = self.cluster.row, self.arrivals
        boots, starts, seqs = self._boot, self._start, self._seq
        regular_count = self.policy.heartbeats_before_judging
        for beat in beats:
            if (
                (row := rows.get(beat.node)) is not None
                and beat.boot == boots[row]
                and beat.start == starts[row]
                and seqs[row] < beat.seq < COUNT_END
                and arrivals.count[row] >= regular_count
                and not arrivals.late[row]
            ):
                seqs[row] = beat.seq
                arrivals.heard(row, now)
            else:
                yield beat

    def _heartbeat(self, signal: Signal, payload: HeartbeatPayload, now: float) -> None:
        row = self.cluster.row.get(signal.node or "")
        if row is None:
            self.cluster.count("heartbeat of an unknown node")
            outsiders = self.cluster.outsiders
            if signal.node and (len(outsiders) < OUTSIDERS_MAX or signal.node in outsiders):
                outsiders[signal.node] = now
            return
        boot, start, seq = payload.boot, payload.start, payload.seq
        if boot != self._boot[row] or (start is not None and start != self._start[row]):
            if not self._is_newer_start(row, boot, start, now):
                return
        elif (
            seq is not None
            and seq <= self._seq[row]
            and not (start is None and self._has_restarted(row, seq, now))
        ):
            self.cluster.count(_LATE)
            return
        if seq is not None:
            self._seq[row] = seq
        arrivals = self.arrivals
        arrivals.heard(row, now)
        if arrivals.late[row]:
            arrivals.late[row] = False
            self.rules.node_returned(self.cluster.nodes[row], now)
            self.wake_at(now + arrivals.floor)
        elif arrivals.count[row] == self.policy.heartbeats_before_judging:
            arrivals.judged[row] = True
            self.wake_at(now + arrivals.floor)

    def _is_newer_start(self, row: int, boot: str | int | None, start: object, now: float) -> bool:
        """Handle a heartbeat of another boot or agent start; return whether it is a newer one."""
        known = self._boot[row]
        again = known is not None and boot != known
        if again:
            if boot in self._old_boots[row]:
                self.cluster.count(_OLD_BOOT)
                return False
            self._old_boots[row] = (*self._old_boots[row], known)[-BOOTS_MAX:]
        elif boot == known and _older(start, self._start[row]):
            self.cluster.count(_OLD_AGENT)
            return False
        self._boot[row], self._start[row], self._seq[row] = boot, start, 0
        if known is None or again:
            self.rules.node_booted(self.cluster.nodes[row], boot, again, now)
        return True

    def _has_restarted(self, row: int, seq: float, now: float) -> bool:
        """Return whether an agent without a start number counts from 1 again.

        Its numbers are low and rise at the rate of heartbeats. Delayed datagrams have low numbers,
        too, but arrive in one burst.
        """
        first_t, last, rising = self._low.get(row, (now, 0.0, 0))
        if seq <= last:
            first_t, rising = now, 0
        self._low[row] = (first_t, seq, rising + 1)
        if rising + 1 >= RESTART_BEATS and now - first_t >= RESTART_SECONDS:
            del self._low[row]
            return True
        return False

    def _maintenance(self, signal: Signal, payload: Payload, now: float) -> None:
        row = self.cluster.row.get(signal.node or "")
        if row is None:
            return
        if signal.value == "on":
            self.arrivals.judged[row] = False
            self.arrivals.late[row] = False
        else:
            self.rules.node_repaired(self.cluster.nodes[row], observed_t(signal, payload, now))
            # The time-out starts again: silence during the maintenance does not count.
            self.arrivals.judged[row] = (
                self.arrivals.count[row] >= self.policy.heartbeats_before_judging
            )
            if self.arrivals.judged[row]:
                self.arrivals.last[row] = now
                self.wake_at(now + self.arrivals.floor)

    # --- time ---

    def advance(self, now: float) -> None:
        """Report the nodes that have become late."""
        rows = self.arrivals.newly_late(now)
        if rows:
            late = [LateNode(row, f"{self._boot[row]}", self._seq[row]) for row in rows]
            self.rules.nodes_late(late, now)
        # Rounded up, so that many nodes that fall silent within a second share a few sweeps.
        due = self.arrivals.next_late()
        if due < inf:
            self.wake_at(max(due, ceil(due / SWEEP_SECONDS) * SWEEP_SECONDS))

    # --- the witness itself ---

    def witness_stalled(self, seconds: float, now: float) -> None:
        """Count all heartbeats as later by the stall."""
        self.arrivals.shift(seconds, now)
        self._due = self.arrivals.next_late()

    def fleet_changed(self, rows_before: Sequence[int | None], now: float) -> None:
        """Move what is known of each node to its new row."""
        self.arrivals.move_rows(rows_before)
        self._boot = moved(self._boot, rows_before, None)
        self._start = moved(self._start, rows_before, None)
        self._seq = moved(self._seq, rows_before, 0)
        self._old_boots = moved(self._old_boots, rows_before, ())
        low = self._low
        self._low = {row: low[old] for row, old in enumerate(rows_before) if old in low}

    def remember(self, memory: EngineMemory) -> None:
        """Add the nodes whose heartbeats are regular."""
        for row, judged in enumerate(self.arrivals.judged):
            if judged:
                known = KnownNode(self._boot[row], self.arrivals.timeout_of(row))
                memory.nodes[self.cluster.nodes[row]] = known

    def recall(self, memory: EngineMemory, now: float) -> None:
        """Count every known node as heard now: the time without a witness is not silence."""
        for name, node in memory.nodes.items():
            row = self.cluster.row.get(name)
            if row is not None and self.arrivals.count[row] == 0:
                self._boot[row] = node.boot
                self.arrivals.expect(row, node.timeout_seconds, now)
                self.rules.node_booted(name, node.boot, False, now)
        self._due = self.arrivals.next_late()


def _older(start: object, known: object) -> bool:
    return isinstance(start, int | float) and isinstance(known, int | float) and start < known

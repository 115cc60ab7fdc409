"""Heartbeats of all nodes of a cell, and the outages that stop or delay them.

Heartbeats are generated in blocks of time and sorted by arrival. An outage specifies which hosts,
agents or network paths are down when.
"""

from dataclasses import dataclass
from math import inf
from typing import Literal

import numpy as np

from drills.simulate.jitter import Jitter
from outrider.signals import Signal

OutageKind = Literal[
    "agent_stopped",
    "agent_dead",
    "processes_stopped",
    "host_frozen",
    "host_dead",
    "path_cut",
    "unreachable",
]

#: What a prober on another node finds; the first kind that applies decides.
PROBE_ANSWERS: dict[OutageKind, str] = {
    "host_dead": "none",
    "host_frozen": "none",
    "unreachable": "none",
    "agent_dead": "refused",
    "processes_stopped": "mute",
    "agent_stopped": "mute",
    "path_cut": "reply",
}
#: Outages that stop the node's ranks, and with them the whole job.
STOPS_RANKS = frozenset({"processes_stopped", "host_frozen", "host_dead"})
#: Outages after which the agent sends what waited in it or in its spool.
KEEPS_SIGNALS = frozenset(
    {"agent_stopped", "processes_stopped", "host_frozen", "path_cut", "unreachable"}
)
#: Arrival time, index of the witness, signal.
Heartbeat = tuple[float, int, Signal]
#: A resumed agent sends its overdue heartbeat after one turn of its loop.
RESUME_SECONDS = 0.02
#: The agent of a machine that boots starts this long after the kernel.
BOOT_AGENT_SECONDS = 20.0
#: Boot id and start number of an agent's process; its heartbeats are numbered within it.
Incarnation = tuple[str, int]
FIRST: Incarnation = ("b1", 1)


@dataclass(frozen=True, slots=True)
class NodeOutage:
    """One node is out from `start` until `end`.

    `witnesses`: indices of the witnesses that do not receive its signals; None: all of them.
    """

    node: str
    kind: OutageKind
    start: float
    end: float = inf
    witnesses: frozenset[int] | None = None


class NodeOutages:
    """All outages of an episode, by node."""

    def __init__(self) -> None:
        self.by_node: dict[str, list[NodeOutage]] = {}

    def add(self, outage: NodeOutage) -> None:
        """Add an outage."""
        self.by_node.setdefault(outage.node, []).append(outage)

    def active(self, node: str, now: float) -> list[NodeOutage]:
        """Return the node's outages at `now`."""
        return [outage for outage in self.by_node.get(node, ()) if outage.start <= now < outage.end]

    def probe_answer(self, node: str, now: float) -> str:
        """Return what a probe of the node finds at `now`."""
        kinds = {outage.kind for outage in self.active(node, now)}
        return next((answer for kind, answer in PROBE_ANSWERS.items() if kind in kinds), "reply")

    def send_time(self, node: str, now: float) -> float | None:
        """Return when the agent can send what it observes at `now`; None if it is lost."""
        active = self.active(node, now)
        if not active:
            return now
        if any(
            outage.kind not in KEEPS_SIGNALS or outage.witnesses is not None for outage in active
        ):
            return now if all(outage.witnesses is not None for outage in active) else None
        end = max(outage.end for outage in active)
        return None if end == inf else end


class Heartbeats:
    """Generates the heartbeats of `names`, each node with its own phase within the interval.

    Attributes:
        arrivals: node -> arrival times at the first witness, for the baselines.
        sent: node -> when its newest heartbeat was sent.
        until: heartbeats up to here have been generated.
    """

    def __init__(
        self,
        names: tuple[str, ...],
        witnesses: int,
        jitter: Jitter,
        outages: NodeOutages,
        rng: np.random.Generator,
        start: float,
    ) -> None:
        self.until = start
        self.arrivals: dict[str, list[float]] = {name: [] for name in names}
        self.sent: dict[str, float] = {}
        self._names = names
        self._witnesses = witnesses
        self._jitter = jitter
        self._outages = outages
        self._rng = rng
        self._phase = start + rng.random(len(names)) * jitter.heartbeat
        self._seq = [0] * len(names)
        self._incarnations: dict[str, Incarnation] = {}
        #: Sent in an earlier block and not arrived yet.
        self._in_flight: list[Heartbeat] = []

    def block(self, until: float) -> list[Heartbeat]:
        """Return the heartbeats that arrive before `until`, in order; call with growing times."""
        start = self.until
        self.until = until
        rows, times = self._regular(start, until)
        out = self._in_flight
        for row, name in enumerate(self._names):
            if name in self._outages.by_node:
                self._send_disturbed(row, start, until, out)
        delays = self._jitter.delays(self._rng, (self._witnesses, len(times)))
        for column, (row, sent) in enumerate(zip(rows, times, strict=True)):
            self._send(row, sent, delays[:, column].tolist(), out, frozenset(), FIRST)
        out.sort(key=lambda heartbeat: (heartbeat[0], heartbeat[1], heartbeat[2].node))
        split = len(out)
        while split and out[split - 1][0] >= until:
            split -= 1
        self._in_flight = out[split:]
        return out[:split]

    def _regular(self, start: float, until: float) -> tuple[list[int], list[float]]:
        """Return (rows, send times) of the nodes without any outage, in order of time."""
        undisturbed = np.array(
            [row for row, name in enumerate(self._names) if name not in self._outages.by_node],
            dtype=int,
        )
        if not undisturbed.size:
            return [], []
        interval = self._jitter.heartbeat
        phase = self._phase[undisturbed]
        first = np.ceil((start - phase) / interval)
        count = np.arange(int((until - start) / interval) + 2)
        times = phase[:, None] + (first[:, None] + count) * interval
        rows = np.broadcast_to(undisturbed[:, None], times.shape)
        chosen = (times >= start) & (times < until)
        times = times[chosen]
        rows = rows[chosen]
        order = np.argsort(times, kind="stable")
        return rows[order].tolist(), times[order].tolist()

    def _send_disturbed(self, row: int, start: float, until: float, out: list[Heartbeat]) -> None:
        """Add the heartbeats of a node that has outages."""
        name = self._names[row]
        outages = sorted(self._outages.by_node[name], key=lambda outage: (outage.start, outage.end))
        times = self._disturbed_times(row, outages, start, until)
        delays = self._jitter.delays(self._rng, (self._witnesses, len(times)))
        for column, t in enumerate(times):
            active = [outage for outage in outages if outage.start <= t < outage.end]
            if any(outage.witnesses is None for outage in active):
                continue
            incarnation = self._incarnation(outages, t)
            if incarnation is None:
                continue
            if self._incarnations.get(name, FIRST) != incarnation:
                self._seq[row] = 0
            self._incarnations[name] = incarnation
            unreached = frozenset(
                index for outage in active if outage.witnesses for index in outage.witnesses
            )
            self._send(row, t, delays[:, column].tolist(), out, unreached, incarnation)

    def _disturbed_times(
        self, row: int, outages: list[NodeOutage], start: float, until: float
    ) -> list[float]:
        """Return the regular send times, and those of agents that resume after a stop.

        A resumed agent sends at once, and then at its regular times again.
        """
        interval = self._jitter.heartbeat
        phase = float(self._phase[row])
        number = int(np.ceil((start - phase) / interval))
        times = set()
        while (t := phase + number * interval) < until:
            times.add(t)
            number += 1
        for outage in outages:
            if outage.kind in KEEPS_SIGNALS and outage.kind != "path_cut":
                resumed = outage.end + RESUME_SECONDS
                if start <= resumed < until:
                    times.add(resumed)
        return sorted(times)

    @staticmethod
    def _incarnation(outages: list[NodeOutage], t: float) -> Incarnation | None:
        """Return the agent's incarnation at `t`; None while it does not run yet."""
        boots = [outage.end for outage in outages if outage.kind == "host_dead" and outage.end <= t]
        starts = [
            outage.end for outage in outages if outage.kind == "agent_dead" and outage.end <= t
        ]
        if boots and t < max(boots) + BOOT_AGENT_SECONDS:
            return None
        return f"b{1 + len(boots)}", 1 + len(starts)

    def _send(
        self,
        row: int,
        sent: float,
        delays: list[float],
        out: list[Heartbeat],
        unreached: frozenset[int],
        incarnation: Incarnation,
    ) -> None:
        """Add one heartbeat for each witness that receives it."""
        name = self._names[row]
        boot, start = incarnation
        self._seq[row] += 1
        self.sent[name] = sent
        data = {"boot": boot, "start": start, "seq": self._seq[row], "sent_s": sent, "lag_s": 0.0}
        for witness, delay in enumerate(delays):
            if delay == np.inf or witness in unreached:
                continue
            arrival = sent + delay
            if witness == 0:
                self.arrivals[name].append(arrival)
            signal = Signal(t=arrival, kind="heartbeat", node=name, source="agent", data=data)
            out.append((arrival, witness, signal))

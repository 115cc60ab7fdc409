"""Play one episode: the real engines, the real council and a virtual job in virtual time.

Times in an episode are its own: the first event happens at `T0`. The network, the ledger, the
probers and the job are virtual; their delays are the constants below.
"""

from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from math import inf
from typing import Any, Final

import msgspec
import numpy as np

from detectors.core.leader.council import Council
from detectors.core.witness.engine import Engine
from detectors.replay.runner import COUNCIL_KINDS
from drills.simulate.cell import JOB, Cell
from drills.simulate.heartbeats import (
    STOPS_RANKS,
    Heartbeat,
    Heartbeats,
    NodeOutage,
    NodeOutages,
    OutageKind,
)
from drills.simulate.jitter import Jitter
from drills.simulate.options import Options
from drills.simulate.record import EpisodeRecord, InjectedFault
from outrider.config.agent import AgentSection
from outrider.config.ledger import LedgerSection
from outrider.config.policy import Policy
from outrider.incidents import (
    Action,
    ActionResult,
    CopyRequest,
    Decision,
    IncidentChange,
    ProbeRequest,
    Vote,
    WitnessView,
)
from outrider.signals import Signal, SignalData

#: Steps reported before the episode, so that the median step and the usual loss are known.
STEPS_BEFORE: Final = 64
#: The emergency snapshot and the orders take this long before a new attempt is announced, seconds.
SNAPSHOT_SECONDS: Final = 3.0
#: After a recovery an episode lasts this many more steps, so that later decisions are recorded too.
STEPS_AFTER: Final = 3
#: Why the job is stopped: (what, node or switch or "").
Reason = tuple[str, str]
#: When the first event happens; the steps before it teach the engines the job's rhythm.
T0: Final = 1_000.0
#: Heartbeats begin this long before; an engine watches a node after three.
LEAD_SECONDS: Final = 8.0
#: Heartbeats are generated in blocks of this length.
BLOCK_SECONDS: Final = 30.0
#: From an agent's observation through the network and the witness's queue.
SIGNAL_SECONDS: Final = (0.005, 0.1)
#: A vote's way into the ledger (a commit takes 2 to 3 ms) and to the leader, who polls it.
VOTE_SECONDS: Final = (0.005, 0.04 + LedgerSection().poll_seconds)
#: An order's way through the ledger to an agent that waits for one.
ORDER_SECONDS: Final = (0.01, 0.08 + LedgerSection().poll_seconds)
#: How long a prober waits where nothing answers.
PROBE_SECONDS: Final = AgentSection().probe_seconds
#: How long an episode continues after a fault; scripts of slow faults extend it.
AFTER_FAULT_SECONDS: Final = 90.0


class EventQueue:
    """Scheduled calls in order of time; calls for the same time run in the order of scheduling.

    Attributes:
        now: the current time, seconds; only the episode's main loop moves it.
        end: when the episode ends.
    """

    def __init__(self, start: float, end: float) -> None:
        self.now = start
        self.end = end
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    def at(self, t: float, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call."""
        self._count += 1
        heappush(self._heap, (t, self._count, call, arguments))

    def extend(self, t: float) -> None:
        """Let the episode last until `t` at least."""
        self.end = max(self.end, t)

    def next_time(self) -> float:
        """Return the time of the next call; infinity if there is none."""
        return self._heap[0][0] if self._heap else inf

    def run_next(self) -> None:
        """Run the next call."""
        _, _, call, arguments = heappop(self._heap)
        call(*arguments)


class VirtualJob:
    """The one job of an episode. It steps unless there is a reason to hold it.

    Attributes:
        slots: (node, GPU) of each rank in the current attempt.
        slowdown: factor on the time of a step.
        holds: reasons for which the job is stopped.
        step_data: what a fault adds to the data of every step.
        rank_data: what a fault adds to each rank's own step; None: all ranks report as one.
    """

    def __init__(
        self,
        cell: Cell,
        options: Options,
        queue: EventQueue,
        outages: NodeOutages,
        record: EpisodeRecord,
        rng: np.random.Generator,
        start: float,
        deliver: Callable[[Signal], None],
    ) -> None:
        self.slots = list(cell.fleet.jobs[0].slots)
        self.attempt = 1
        self.slowdown = 1.0
        self.holds: set[Reason] = set()
        self.step_data: Callable[[int], SignalData] = lambda _step: {}
        self.rank_data: Callable[[int], SignalData] | None = None
        self._groups = cell.fleet.jobs[0].groups
        self._options = options
        self._queue = queue
        self._outages = outages
        self._record = record
        self._rng = rng
        self._deliver = deliver
        self._step = 0
        self._next_step = start + float(rng.random()) * options.step
        #: Seconds of the current step that are left when the job continues.
        self._remaining = 0.0
        #: Grows whenever the time of the next step changes; a step planned under an old number is
        #: void.
        self._plan = 0
        self._restarting = False
        self._steps_after = 0

    # --- steps ---

    def earlier_steps(self) -> list[Signal]:
        """Return the signals of the steps before the episode.

        The engines need the job's rhythm, but not every heartbeat of the hour before.
        """
        step_seconds = self._options.step
        signals = [
            self._step_signal(
                self._next_step - step_seconds * (STEPS_BEFORE - step), step, step_seconds
            )
            for step in range(STEPS_BEFORE)
        ]
        self._step = STEPS_BEFORE
        return signals

    def plan_step(self) -> None:
        """Schedule the end of the next step."""
        self._queue.at(self._next_step, self._finish_step, self._plan)

    def _finish_step(self, plan: int) -> None:
        if plan != self._plan or self.holds:
            return
        now = self._queue.now
        noise = float(np.exp(0.01 * self._rng.standard_normal()))
        step_seconds = self._options.step * self.slowdown * noise
        signal = self._step_signal(now, self._step, step_seconds)
        if self.rank_data is None:
            self._deliver(signal)
        else:
            for rank in range(len(self.slots)):
                data = {**signal.data, **self.rank_data(rank)}
                self._deliver(msgspec.structs.replace(signal, rank=rank, data=data))
        self._step += 1
        if self.attempt > 1:
            self._steps_after += 1
            if self._record.recovered_t is None:
                self._record.recovered_t = now
            if self._steps_after == STEPS_AFTER:
                self._queue.end = min(self._queue.end, now + 2.0)
        self._next_step = now + step_seconds
        self.plan_step()

    def _step_signal(self, t: float, step: int, step_seconds: float) -> Signal:
        """Return the report of a step that ended at `t`."""
        data = {
            "attempt": self.attempt,
            "step_s": step_seconds,
            "age_s": 0.0,
            "loss": 2.0 + 0.02 * float(self._rng.standard_normal()),
            **self.step_data(step),
        }
        return Signal(t=t, kind="step", job=JOB, value=step, source="sdk", data=data)

    # --- stops ---

    def hold(self, reason: Reason) -> None:
        """Stop the job until the reason is released.

        A fault of a node is released when the node leaves the job, `app` by a restart.
        """
        if not self.holds:
            self._record.held_since = self._queue.now
        self._stop_clock(reason)

    def release(self, reasons: Iterable[Reason]) -> None:
        """Remove reasons; the job continues when none is left."""
        held = bool(self.holds)
        self.holds.difference_update(reasons)
        if held and not self.holds:
            self._next_step = self._queue.now + self._remaining
            self._plan += 1
            self.plan_step()

    def _stop_clock(self, reason: Reason) -> None:
        if not self.holds:
            self._remaining = max(0.0, self._next_step - self._queue.now)
            self._plan += 1
        self.holds.add(reason)

    # --- attempts ---

    def restart(self, action: Action) -> None:
        """Start the next attempt, as a scheduler would; orders that come meanwhile do nothing."""
        if self._restarting:
            return
        self._restarting = True
        moved = {item.from_: item.to for item in action.replace if item.to}
        self._queue.at(self._queue.now + SNAPSHOT_SECONDS, self._announce_attempt, moved)

    def _announce_attempt(self, moved: dict[str, str]) -> None:
        now = self._queue.now
        self.slots = [(moved.get(node, node), gpu) for node, gpu in self.slots]
        self.attempt += 1
        data = {
            "slots": [list(slot) for slot in self.slots],
            "groups": self._groups,
            "synchronous": True,
        }
        self._deliver(Signal(t=now, kind="job", job=JOB, value=self.attempt, data=data))
        phase = {"attempt": self.attempt}
        self._deliver(Signal(t=now, kind="phase", job=JOB, value="init", data=phase))
        start_seconds = max(self._options.restart - SNAPSHOT_SECONDS, 0.1)
        self._queue.extend(now + start_seconds + self._options.step * (STEPS_AFTER + 1) + 5.0)
        self._queue.at(now + start_seconds, self._start_attempt)

    def _start_attempt(self) -> None:
        self._restarting = False
        nodes = {node for node, _ in self.slots}
        ended = [
            (what, where)
            for what, where in self.holds
            if what == "app"
            or where not in nodes
            or (what == "outage" and not self._outages.active(where, self._queue.now))
        ]
        starting = ("start", "")
        self._stop_clock(starting)
        self._remaining = self._options.step
        self.release([*ended, starting])


class Episode:
    """One episode: fault scripts prepare it, `run` plays it.

    Attributes:
        job: the training job.
        record: faults and decisions so far.
    """

    def __init__(
        self, cell: Cell, policy: Policy, options: Options, jitter: Jitter, rng: np.random.Generator
    ) -> None:
        self.cell = cell
        self.options = options
        self.rng = rng
        self.witnesses = cell.fleet.witnesses
        self.engines = [Engine(cell.fleet, policy, name, self.witnesses) for name in self.witnesses]
        self.council = Council(cell.fleet, policy, self.witnesses)
        self._machines: tuple[Engine | Council, ...] = (*self.engines, self.council)
        #: Next deadline of each machine, and the machines whose deadline may have changed.
        self._deadlines = [inf] * len(self._machines)
        self._changed = set(range(len(self._machines)))
        self.outages = NodeOutages()
        self.record = EpisodeRecord()
        start = T0 - LEAD_SECONDS
        self._queue = EventQueue(start, end=T0)
        names = tuple(node.node for node in cell.fleet.nodes)
        self._heartbeats = Heartbeats(
            names, len(self.witnesses), jitter, self.outages, rng, start=start
        )
        self.job = VirtualJob(
            cell, options, self._queue, self.outages, self.record, rng, T0, self.deliver
        )
        #: Times at which injected faults may bring nodes down.
        self._injections: list[float] = []
        #: (witness, start, end, votes too): witnesses that are cut off from the network.
        self._cuts: list[tuple[int, float, float, bool]] = []
        #: (witness, start, end): witnesses whose process is stopped.
        self._stalls: list[tuple[int, float, float]] = []
        self._stalled: set[int] = set()
        self._stop_when: str | None = None
        self._probed: set[str] = set()

    @property
    def now(self) -> float:
        """The current time."""
        return self._queue.now

    # --- for fault scripts ---

    def at(self, t: float, call: Callable[..., None], *arguments: Any) -> None:
        """Call something at `t`."""
        self._queue.at(t, call, *arguments)

    def inject(self, t: float, script: Callable[..., None], *arguments: Any) -> None:
        """Run a script at `t` that may bring nodes down from then on."""
        self._injections.append(t)
        self.extend(t + 1.0)
        self.at(t, script, *arguments)

    def outage(
        self,
        node: str,
        kind: OutageKind,
        start: float,
        seconds: float = inf,
        witnesses: frozenset[int] | None = None,
    ) -> None:
        """Bring a node down; if that stops its ranks the job is held."""
        end = start + seconds
        self.outages.add(NodeOutage(node, kind, start, end, witnesses))
        if kind in STOPS_RANKS and node in self.cell.members:
            self.at(start, self.job.hold, ("outage", node))
            if end < inf and kind != "host_dead":  # processes do not outlive a reboot
                self.at(end, self.job.release, [("outage", node)])

    def send(self, t: float, by: str, kind: str, /, **fields: Any) -> None:
        """Have the agent of node `by` observe something at `t` and report it when it can."""
        self.at(t, self._send, by, kind, fields)

    def send_direct(self, t: float, kind: str, /, **fields: Any) -> None:
        """Deliver a signal that comes through no node's agent, such as a console log."""
        self.at(t, self.deliver, Signal(t=t, kind=kind, **fields))

    def cut_witness(self, index: int, start: float, seconds: float, *, votes: bool) -> None:
        """Cut a witness off from all nodes; it receives later what was sent meanwhile.

        Args:
            votes: its own votes do not reach the ledger either.
        """
        for node in self.cell.fleet.nodes:
            self.outage(node.node, "path_cut", start, seconds, frozenset({index}))
        self._cuts.append((index, start, start + seconds, votes))

    def stall_witness(self, index: int, start: float, seconds: float) -> None:
        """Stop a witness's process for a while; then it reads all that has waited."""
        end = start + seconds
        self._stalls.append((index, start, end))
        self.at(start, self._stall, index)
        # Later than all signals that waited until `end`.
        self.at(end + 1e-6, self._resume, index, seconds)

    def rank_exit(self, t: float, rank: int, code: int, reason: str | None = None) -> None:
        """End a rank's process; its launcher reports it."""
        node = self.job.slots[rank][0]
        data = {"attempt": self.job.attempt} | ({"reason": reason} if reason else {})
        self.send(
            t, node, "process_exit", job=JOB, rank=rank, value=code, data=data, source="launcher"
        )
        first = self.record.first_exit
        if code not in (0, -15) and (first is None or t < first[0]):
            self.record.first_exit = (t, node)
        self.at(t, self.job.hold, ("app", ""))

    def add_fault(self, fault: InjectedFault) -> None:
        """Record what was injected, and continue until a decision can be expected."""
        self.record.faults.append(fault)
        self.extend(fault.t + AFTER_FAULT_SECONDS)

    def extend(self, t: float) -> None:
        """Let the episode last until `t` at least."""
        self._queue.extend(t)

    def uniform(self, low: float, high: float) -> float:
        """Return a random number between `low` and `high`."""
        return float(self.rng.uniform(low, high))

    # --- main loop ---

    def run(self, stop_when: str | None = None) -> EpisodeRecord:
        """Play until the end, or until the job has recovered and made its next steps.

        Args:
            stop_when: fault class whose confirmation ends the episode.
        """
        self._stop_when = stop_when
        for signal in self.job.earlier_steps():
            for engine in self.engines:
                engine.observe(signal, signal.t)
        self.job.plan_step()
        queue = self._queue
        block: list[Heartbeat] = []
        position = 0
        while queue.now < queue.end:
            for index in self._changed:
                due = self._machines[index].next_deadline()
                self._deadlines[index] = inf if due is None or index in self._stalled else due
            self._changed.clear()
            used_up = position == len(block)
            heartbeat = self._heartbeats.until if used_up else block[position][0]
            event = queue.next_time()
            deadline = min(self._deadlines)
            queue.now = now = max(queue.now, min(heartbeat, event, deadline))
            if deadline <= now:
                index = self._deadlines.index(deadline)
                self._changed.add(index)
                self._carry_out(self._machines[index].advance(now))
            elif event <= now:
                queue.run_next()
            elif used_up:
                block = self._heartbeats.block(self._block_end(now))
                position = 0
            else:
                _, witness, signal = block[position]
                self._receive_heartbeat(witness, signal)
                position += 1
        self.record.end = queue.now
        self.record.arrivals = self._heartbeats.arrivals
        self.record.sent = self._heartbeats.sent
        return self.record

    def _block_end(self, now: float) -> float:
        """End a block where a fault is injected: its outages change the heartbeats after it."""
        later = (t for t in self._injections if t > now)
        return min([self._queue.end, now + BLOCK_SECONDS, *later])

    # --- witnesses ---

    def deliver(self, signal: Signal) -> None:
        """Deliver a signal to every witness, and to the council what it needs."""
        self.record.signals += 1
        for index in range(len(self.engines)):
            self._receive(index, signal)
        if signal.kind in COUNCIL_KINDS:
            self._observe_in_council(signal)

    def _receive(self, index: int, signal: Signal) -> None:
        """Have one witness observe a signal, now or when it can."""
        available = self._stall_end(index)
        if signal.kind != "heartbeat":
            cut = (
                end
                for witness, start, end, _ in self._cuts
                if witness == index and start <= self.now < end
            )
            available = max([available, *cut])
        if available > self.now:
            self.at(available, self._receive, index, signal)
            return
        self._changed.add(index)
        self._carry_out(self.engines[index].observe(signal, self.now))

    def _receive_heartbeat(self, witness: int, signal: Signal) -> None:
        self.record.heartbeats += 1
        if self._stalls and self._stall_end(witness):
            self._receive(witness, signal)
            return
        decisions = self.engines[witness].observe(signal, self.now)
        if decisions:
            self._carry_out(decisions)
        if decisions or self.now < T0:
            # Otherwise a heartbeat only puts deadlines off: the old one costs an idle `advance`.
            self._changed.add(witness)

    def _stall_end(self, index: int) -> float:
        """Return when the witness's stall ends; 0 if it is not stalled."""
        ends = (
            end
            for witness, start, end in self._stalls
            if witness == index and start <= self.now < end
        )
        return max(ends, default=0.0)

    def _stall(self, index: int) -> None:
        self._stalled.add(index)
        self._changed.add(index)

    def _resume(self, index: int, seconds: float) -> None:
        # Like the real service: it reads its sockets and notes the stall before it advances time.
        self._stalled.discard(index)
        self.engines[index].note_stall(seconds, self.now)
        self._changed.add(index)

    # --- the virtual ledger, probers and actions ---

    def _carry_out(self, decisions: list[Decision]) -> None:
        for decision in decisions:
            match decision:
                case Vote() | WitnessView():
                    if self._cuts and self._votes_are_cut(decision.witness):
                        continue
                    arrival = self.now + self.uniform(*VOTE_SECONDS)
                    self.at(arrival, self._observe_in_council, decision)
                case ProbeRequest():
                    self._order_probes(decision)
                case CopyRequest(stalled=False):
                    self.record.copies.append((self.now, decision))
                case IncidentChange():
                    self.record.changes.append(decision)
                    if decision.event == "confirmed" and decision.fault == self._stop_when:
                        self._queue.end = self.now
                case Action():
                    self._act(decision)

    def _votes_are_cut(self, name: str) -> bool:
        index = self.witnesses.index(name)
        return any(
            votes and witness == index and start <= self.now < end
            for witness, start, end, votes in self._cuts
        )

    def _observe_in_council(self, event: Any) -> None:
        self._changed.add(len(self.engines))
        self._carry_out(self.council.observe(event, self.now))

    def _order_probes(self, request: ProbeRequest) -> None:
        if request.decision_id in self._probed:
            return
        self._probed.add(request.decision_id)
        for prober in request.probers:
            received = self.now + self.uniform(*ORDER_SECONDS)
            self.at(received, self._probe, prober, request.node)

    def _probe(self, prober: str, node: str) -> None:
        if (
            self.outages.send_time(prober, self.now) is None
            or self.outages.probe_answer(prober, self.now) != "reply"
        ):
            return
        answer = self.outages.probe_answer(node, self.now)
        seconds = PROBE_SECONDS if answer in ("none", "mute") else self.uniform(0.0005, 0.003)
        data = {"by": prober, "answer": answer, "seconds": seconds}
        self.send(self.now + seconds, prober, "probe", node=node, data=data)

    def _act(self, action: Action) -> None:
        self.record.actions.append(action)
        if action.refused is not None:
            return
        seconds = SNAPSHOT_SECONDS if action.action == "snapshot" else 0.3
        result = ActionResult(decision_id=action.decision_id, outcome="done")
        self.at(self.now + seconds, self._observe_in_council, result)
        if action.action == "restart" and action.job == JOB:
            self.job.restart(action)

    def _send(self, node: str, kind: str, fields: dict[str, Any]) -> None:
        sent = self.outages.send_time(node, self.now)
        if sent is None:
            return
        source = fields.pop("source", "agent")
        fields.setdefault("node", node)
        if sent > self.now:
            fields["data"] = {**fields.get("data", {}), "observed_s": self.now}
        arrival = sent + self.uniform(*SIGNAL_SECONDS)
        self.at(arrival, self.deliver, Signal(t=arrival, kind=kind, source=source, **fields))

"""The leader's state machine: turn the witnesses' votes into incidents and recovery actions.

Votes, views, results, commands and the schedulers' reports only change facts. The reconciler then
asks the controllers what nodes and jobs need. All that must outlast a leader is in `state`.
"""

from collections.abc import Callable
from math import inf
from typing import Final, get_args, get_type_hints

import msgspec

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.nvlink_domains import NvlinkDomains
from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.stored_votes import with_keys
from detectors.core.cluster.thresholds import HINDSIGHT, LIVE
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.incidents.lifecycle import IncidentLifecycle
from detectors.core.leader.incidents.quorum import Ballot, Quorum, VoteTable
from detectors.core.leader.jobs.job_agenda import ALL_JOBS_MAX, Rotation
from detectors.core.leader.jobs.job_arrivals import JobArrivals
from detectors.core.leader.jobs.job_controller import JobController
from detectors.core.leader.node_checks import NodeChecks
from detectors.core.leader.nodes.node_controller import NodeController
from detectors.core.leader.operator_commands import OperatorCommands
from detectors.core.leader.orders.gate import OrderGate
from detectors.core.leader.orders.pages import Mute, muted_by
from detectors.core.leader.reconciler import Reconciler
from detectors.core.leader.scheduler_view import SchedulerViews
from outrider.config.policy import Policy
from outrider.incidents import ActionResult, Decision, Incident, OperatorEvent, Vote, WitnessView
from outrider.model.fleet import Fleet
from outrider.signals import (
    CommandPayload,
    JobPayload,
    NodeCheckPayload,
    PhasePayload,
    Signal,
    SnapshotPayload,
    validate,
)

#: How often expired votes are dropped, seconds.
SWEEP_SECONDS: Final = 1.0
#: Closed incidents that are kept, to recognize a fault that returns.
CLOSED_MAX: Final = 300
#: Kinds of operator commands, as signals with the source `operator` carry them.
OPERATOR_KINDS: Final = frozenset(get_args(get_type_hints(OperatorEvent)["kind"]))

Event = Vote | WitnessView | ActionResult | Signal | OperatorEvent | SchedulerViews


class Council:
    """Decides for all witnesses together.

    Args:
        witnesses: all configured witnesses; their majority is the quorum.
        state: that of the leader before. The jobs and all valid votes must follow before the first
            `advance`.
        fence: no order gets this fencing number or a lower one.
        hindsight: the votes are on a finished record; see `detectors.core.cluster.thresholds`.
        nvlink: the domains as the leading witness reads them; None: those of the topology.
    """

    def __init__(
        self,
        fleet: Fleet,
        policy: Policy,
        witnesses: tuple[str, ...],
        state: CouncilState | None = None,
        *,
        fence: int = 0,
        hindsight: bool = False,
        closed_max: int = CLOSED_MAX,
        nvlink: NvlinkDomains | None = None,
    ) -> None:
        self.policy = policy
        self.state = state or CouncilState()
        self.state.recovery.fence = max(self.state.recovery.fence, fence)
        self.cluster = ClusterState(fleet)
        self.cluster.nvlink = nvlink or self.cluster.nvlink
        self._thresholds = HINDSIGHT if hindsight else LIVE
        self.quorum = Quorum(witnesses, self._thresholds)
        self.quorum.dissenters = self.state.dissenters
        self.vote_table = VoteTable(witnesses, self.cluster.count)
        self.vote_table.before = dict(self.state.outlived)
        self.store = IncidentStore(self.state, self.cluster, policy, self._thresholds)
        self.lifecycle = IncidentLifecycle(self.quorum, self.vote_table, self.store)
        self.gate = OrderGate(self.state, self.cluster, policy)
        self.nodes = NodeController(self.lifecycle, self.gate)
        self.jobs = JobController(self.lifecycle, self.gate, self.nodes.table)
        self._reconciler = Reconciler(self.store, self.gate, self.nodes, self.jobs)
        self._arrivals = JobArrivals(self.store, self.jobs, self.nodes)
        self._commands = OperatorCommands(self.store, self.jobs, self.nodes)
        self._node_checks = NodeChecks(self.store, self.gate.limiter, self.jobs, self.nodes)
        self._closed_max = closed_max
        self._expiries = Rotation(ALL_JOBS_MAX)
        self._advanced_t = 0.0
        #: A new leader sweeps once it has read all votes: a suspected incident may have none left.
        self._sweep_due = inf if state is None else -inf

    @property
    def incidents(self) -> dict[str, Incident]:
        """All known incidents by id."""
        return self.store.incidents

    @property
    def open(self) -> dict[str, Incident]:
        """Incidents that are not over, oldest first."""
        return self.store.open

    # --- the machine ---

    def observe(self, event: Event, now: float) -> list[Decision]:
        """Handle one event."""
        match event:
            case Vote() | WitnessView():
                return self.observe_votes([event], now)
            case Signal():
                return self._signal(event, now)
            case ActionResult():
                return self._result(event, now)
            case OperatorEvent():
                return self._command(event, now)
            case SchedulerViews():
                self.jobs.agenda.note(event.changed_jobs(self.nodes.table.schedulers))
                self.nodes.table.schedulers = event
                decisions = self._arrivals.note_views(event, now)
                decisions += self.nodes.states.refresh(event.drained, now)
                return decisions + self.nodes.follow_schedulers(now) + self._reconciler.settle(now)

    def observe_votes(self, votes: list[Vote | WitnessView], now: float) -> list[Decision]:
        """Handle votes that arrived together; each ballot is counted once, with all of them."""
        decisions: list[Decision] = []
        ballots: dict[str, Ballot] = {}
        self._sweep_due = min(self._sweep_due, self._next_sweep(now))
        for stored in votes:
            vote = with_keys(stored, self.cluster)
            if isinstance(vote, WitnessView):
                decisions += self._view(vote, now)
            elif (ballot := self.vote_table.add(vote, now)) is not None:
                ballots[ballot.key] = ballot
        for ballot in ballots.values():
            decisions += self.lifecycle.count(ballot, now) + self._reconciler.settle(now)
        return decisions

    def advance(self, now: float) -> list[Decision]:
        """Do what is due at `now`, and run the controllers."""
        self._advanced_t = now
        decisions = self._arrivals.forget_unknown(now)
        for ballot in self.lifecycle.due_ballots(now):
            decisions += self.lifecycle.count(ballot, now) + self._reconciler.settle(now)
        decisions += self.lifecycle.end_host_outages(now)
        self._commands.expire_approvals(now)
        guard = self.state.recovery.guard
        if guard.hold_until is not None and now >= guard.hold_until:
            guard.hold_until = None
            self._reconciler.start_over()
        if self._sweep_due == -inf:
            self._sweep_due = -(-now // SWEEP_SECONDS) * SWEEP_SECONDS
            self.quorum.expect(set(self.state.witnesses), now)
        self.vote_table.before.clear()  # all valid votes were read: any other fault is new
        if now >= self._sweep_due:
            decisions += self.lifecycle.sweep(now)
            is_watching = self.vote_table.ballots or self.quorum.views
            self._sweep_due = self._next_sweep(now) if is_watching else inf
        decisions += self._reconciler.settle(now) + self._reconciler.run_pass(now)
        self._node_checks.advance(now)  # last, so that a spare loses its test when it gets a slot
        self.note_outlived(now)
        self.store.drop_oldest(self._closed_max)
        return decisions

    def note_outlived(self, now: float) -> None:
        """Put the suspicions that outlive their incidents into the state, before that is stored."""
        self.state.outlived = self.vote_table.outlived(self.store.handled_keys(), now)

    def expired_jobs(self, is_gone: Callable[[str, float], bool], now: float) -> list[JobState]:
        """Return the next jobs that witnesses are to forget; see `JobController.has_expired`."""
        jobs, surplus = self.cluster.jobs, self._arrivals.surplus()
        return [
            state
            for key in dict.fromkeys([*self._expiries.take(jobs), *sorted(surplus)])
            if (state := jobs.get(key))
            if key in surplus or self.jobs.has_expired(state, is_gone, now)
        ]

    def muted_by(self, incident: str, now: float) -> Mute | None:
        """Return what keeps an incident from operators now; None: nothing does."""
        if (found := self.incidents.get(incident)) is None:
            return None
        return muted_by(found, self.store, self.gate.limiter, self.nodes.table.schedulers, now)

    def sweep_of(self, incident: str, now: float) -> tuple[str, str] | None:
        """Return the name and the owner of the sweep whose program has failed in an incident."""
        return self.jobs.sweeps.of(incident, now)

    def skip_idle_time(self, seconds: float) -> None:
        """Count all votes and views as renewed for so long, for a replay that skips that time."""
        for ballot in self.vote_table.ballots.values():
            ballot.votes = {
                witness: (vote, arrived + seconds)
                for witness, (vote, arrived) in ballot.votes.items()
            }
        for received in self.quorum.views.values():
            stops = {
                job: msgspec.structs.replace(stop, seconds=stop.seconds + seconds)
                for job, stop in received.view.stops.items()
            }
            received.view = msgspec.structs.replace(received.view, stops=stops)
            received.arrived += seconds
        self._sweep_due += seconds

    def set_fleet(self, fleet: Fleet) -> None:
        """Take other nodes and spares; claims, quarantines and what limits have counted stay."""
        self.cluster.set_fleet(fleet)

    def next_deadline(self) -> float | None:
        """Return when `advance` has something to do."""
        if self.jobs.agenda.has_changes:
            return self._advanced_t
        ordered = self.state.recovery
        due = min(self._sweep_due, ordered.guard.hold_until or inf)
        for times in (self.lifecycle.recount_at, ordered.safety.approvals):
            if times:
                due = min(due, *times.values())
        return None if due == inf else due

    def _next_sweep(self, now: float) -> float:
        """Return a time on the grid of all leaders. A finished record's votes never expire."""
        return (now // SWEEP_SECONDS + 1) * SWEEP_SECONDS if self._thresholds.is_ongoing else inf

    # --- events ---

    def _view(self, view: WitnessView, now: float) -> list[Decision]:
        if view.witness not in self.quorum.witnesses:
            self.cluster.count("vote of an unknown witness")
            return []
        self.jobs.agenda.note(self.quorum.add_view(view, now))
        if view.witness not in self.state.witnesses:
            self.state.witnesses.append(view.witness)
        return self.jobs.note_view(view, now) + self._reconciler.settle(now)

    def _command(self, event: OperatorEvent, now: float) -> list[Decision]:
        decisions = self._commands.handle(event, now)
        if event.target in self.cluster.row:
            decisions += self.nodes.states.refresh([event.target], now)
        self._reconciler.start_over()
        return decisions + self._reconciler.settle(
            now, filter(None, [self.incidents.get(event.target)])
        )

    def _result(self, result: ActionResult, now: float) -> list[Decision]:
        if (action := self.gate.note_result(result, now)) is None:
            self.cluster.count("result of an unknown action")
            return []
        self.nodes.note_result(action, result, now)
        decisions = self.nodes.states.refresh(action.spares, now)
        decisions += self.jobs.note_result(action, result, now)
        return decisions + self._reconciler.settle(
            now, filter(None, [self.incidents.get(action.incident)])
        )

    def _signal(self, received: Signal, now: float) -> list[Decision]:
        signal, payload, _ = validate(self.cluster.keyed(received))
        match payload:
            case None:
                self.cluster.count("malformed")
            case JobPayload():
                return self._job(signal, payload, now)
            case PhasePayload():
                self._arrivals.note_phase(signal, payload, now)
            case SnapshotPayload():
                self._arrivals.note_snapshot(signal, payload)
            case NodeCheckPayload():
                self._node_checks.note_result(signal, payload, now)
            case _ if signal.kind == "maintenance":
                event = OperatorEvent(
                    kind="maintenance_on" if signal.value == "on" else "maintenance_off",
                    target=received.node or received.job or "",
                )
                return self._command(event, now)
            case CommandPayload() if signal.source == "operator" and signal.kind in OPERATOR_KINDS:
                event = OperatorEvent(
                    kind=signal.kind,  # type: ignore[arg-type]
                    target=str(signal.value or ""),
                    who=payload.who,
                    reason=payload.reason,
                )
                return self._command(event, now)
            case _:
                pass
        return []

    def _job(self, signal: Signal, payload: JobPayload, now: float) -> list[Decision]:
        """Note a job's description. One that has started on a broken node leaves it at once."""
        self.gate.follow_fence(payload.fence)
        decisions = self._arrivals.described(signal, payload, now)
        has_all_facts = self._sweep_due != -inf
        nodes = (
            {node for node, _ in payload.slots or ()}
            if has_all_facts and self.state.nodes
            else set()
        )
        names = dict.fromkeys(row.incident for row in self.nodes.table.among(nodes).values())
        return decisions + self._reconciler.settle(now, filter(None, map(self.open.get, names)))

"""The leader's state machine: turn the witnesses' votes into incidents and recovery actions.

It also receives the witnesses' views, action results and operator commands. There is one incident
for each root cause: a suspected fault that a known incident explains is merged into it. So is an
incident that turns out to be a consequence; the recovery of its cause is then updated.
"""

from typing import Any, NotRequired, TypedDict, get_args, get_type_hints

import msgspec

from detectors.core.incident_store import IncidentLifecycle, IncidentStore
from detectors.core.job_controller import JobController
from detectors.core.node_checks import NodeChecks
from detectors.core.node_service import NodeCheck
from detectors.core.operator_commands import OperatorCommands
from detectors.core.outages import OUTAGE_FAULT, Outage
from detectors.core.quorum import Ballot, Quorum, VoteTable
from detectors.core.recovery import Recovery, RecoveryState
from detectors.core.repairs import Repairs, WantedRepair
from detectors.core.restart_plans import is_planned
from detectors.core.scheduler_view import SchedulerViews
from detectors.core.state import ClusterState
from detectors.core.thresholds import HINDSIGHT, LIVE
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.fleet import Fleet
from outrider.formats import check_format
from outrider.incidents import (
    OPEN,
    ActionResult,
    Decision,
    Incident,
    JobCondition,
    OperatorEvent,
    State,
    Vote,
    WitnessView,
    still_faulty,
)
from outrider.rank_environment import is_earlier_launch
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
SWEEP_SECONDS = 1.0
#: Time of the next sweep after `restore`: as soon as the new leader has read all votes, because a
#: suspected incident may have none left.
RESTORED = float("-inf")
#: An incident that no witness has voted on for this long is over, if collectors repeat what they
#: see (every 300 s).
UNVOTED_SECONDS = 660.0
#: Kinds of operator commands, as signals with the source `operator` carry them.
OPERATOR_KINDS = frozenset(get_args(get_type_hints(OperatorEvent)["kind"]))
#: Version of the stored state. Version 1 had none, and other states of incidents. Version 2 had
#: neither the outages of jobs nor their newest restarts. Version 3 lacked the states of jobs, their
#: failure records, the drained nodes, the times of their releases and the tests of nodes.
STATE_VERSION = 4

Event = Vote | WitnessView | ActionResult | Signal | OperatorEvent | SchedulerViews


class CouncilState(TypedDict):
    """A council as the ledger stores it. Older versions wrote only the keys that are required.

    Attributes:
        incidents: as `IncidentStore.snapshot` returns them.
        past: ids of older incidents.
        doubted: suspicions that continue although their incident is handled -> since when.
        shown: witnesses that reported what they see.
        odd: witnesses that alone find many nodes late -> since when.
        starts: job -> its submission and attempt.
        standstills: job -> its `Outage`; `conditions`: its `JobCondition`, unless it trains.
        start_seconds: job -> how long its slowest start took.
        node_checks: node -> its `NodeCheck`.
    """

    incidents: list[Any]
    recovery: RecoveryState
    version: NotRequired[int]
    past: NotRequired[list[str]]
    doubted: NotRequired[dict[str, float]]
    shown: NotRequired[list[str]]
    odd: NotRequired[dict[str, float]]
    spares_moved: NotRequired[bool]
    repairs: NotRequired[dict[str, object]]
    starts: NotRequired[dict[str, tuple[str, int]]]
    standstills: NotRequired[dict[str, object]]
    conditions: NotRequired[dict[str, object]]
    start_seconds: NotRequired[dict[str, float]]
    node_checks: NotRequired[dict[str, object]]


class Council:
    """Decides for all witnesses together.

    Args:
        witnesses: all configured witnesses; their majority is the quorum.
        fence: the last fencing number that was used; every recovery takes a larger one.
        hindsight: the votes are on a finished record; see `detectors.core.thresholds`.
    """

    def __init__(
        self,
        fleet: Fleet,
        policy: Policy,
        witnesses: tuple[str, ...],
        *,
        fence: int = 0,
        hindsight: bool = False,
    ) -> None:
        self.policy = policy
        self.cluster = ClusterState(fleet)
        self._thresholds = HINDSIGHT if hindsight else LIVE
        self.quorum = Quorum(witnesses, self._thresholds)
        self.recovery = Recovery(fleet, policy, self.cluster, fence)
        self.repairs = Repairs(self.recovery)
        self.vote_table = VoteTable(witnesses, self.cluster.count)
        self.store = IncidentStore(self.cluster, policy, self.recovery, self._thresholds)
        self.operator_commands = OperatorCommands(self.store)
        self.lifecycle = IncidentLifecycle(self.quorum, self.vote_table, self.store)
        self.jobs = JobController(self.lifecycle)
        self.node_checks = NodeChecks(self.store, self.jobs.outages)
        self._sweep_due = float("inf")
        #: Suspicions that the stored state has as outliving their incident, and when that was
        #: checked last (see `VoteTable.outlived`).
        self._stored_outlived: set[str] = set()
        self._checked_t = 0.0
        #: Job -> submission and attempt before its next description, if `cluster` lacks them.
        self._stored_starts: dict[str, tuple[str, int]] = {}
        #: Incident -> since when no witness has a vote on it.
        self._unvoted_since: dict[str, float] = {}
        #: Witnesses whose views the previous leader received.
        self._previous_witnesses: set[str] = set()

    @property
    def incidents(self) -> dict[str, Incident]:
        """All known incidents by id."""
        return self.store.incidents

    @property
    def open(self) -> dict[str, Incident]:
        """Incidents that are not over, oldest first."""
        return self.store.open

    @property
    def unsaved(self) -> bool:
        """Whether something changed that no decision reports and a new leader could not learn."""
        return self.store.unsaved

    # --- the machine ---

    def observe(self, event: Event, now: float) -> list[Decision]:
        """Handle one event."""
        match event:
            case Vote():
                self._schedule_sweep(now)
                ballot = self.vote_table.add(event, now)
                return self.lifecycle.count(ballot, now) if ballot is not None else []
            case WitnessView():
                return self._view(event, now)
            case Signal():
                return self._signal(event, now)
            case ActionResult():
                return self._result(event, now)
            case OperatorEvent():
                return self._command(event, now)
            case SchedulerViews():
                return self._schedulers(event, now)

    def observe_votes(self, votes: list[Vote | WitnessView], now: float) -> list[Decision]:
        """Handle votes that arrived together; each ballot is counted once, with all of them."""
        decisions: list[Decision] = []
        ballots: dict[str, Ballot] = {}
        self._schedule_sweep(now)
        for vote in votes:
            if isinstance(vote, WitnessView):
                decisions += self._view(vote, now)
            elif (ballot := self.vote_table.add(vote, now)) is not None:
                ballots[ballot.key] = ballot
        for ballot in ballots.values():
            decisions += self.lifecycle.count(ballot, now)
        return decisions

    def advance(self, now: float) -> list[Decision]:
        """Do what is due at `now`."""
        decisions = self.lifecycle.recount(now)
        if self.recovery.held:
            for incident in self.recovery.no_longer_held(self.incidents, now):
                decisions += self.store.act(incident, now)
        decisions += self.operator_commands.expire_approvals(now)
        self._after_all_votes(now)
        if now >= self._sweep_due:
            decisions += self._sweep(now)
        if self.store.spares_moved:
            decisions += self.store.retry_with_spares(now)
        decisions += self.jobs.advance(now)
        self.node_checks.advance(now)  # last, so that a spare loses its test when it gets a slot
        return decisions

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
        """Take other nodes and spares. Incidents that wait for a spare get it at `advance`."""
        self.cluster.set_fleet(fleet)
        self.recovery.set_fleet(fleet)
        self.store.spares_moved = True

    def next_deadline(self) -> float | None:
        """Return when `advance` has something to do."""
        due = min(self._sweep_due, self.recovery.safety.approvals.next_deadline())
        if self.lifecycle.recount_at:
            due = min(due, *self.lifecycle.recount_at.values())
        if self.recovery.held:
            due = min(due, self.recovery.retry_t(self.incidents))
        return None if due == float("inf") else due

    # --- events ---

    def _view(self, view: WitnessView, now: float) -> list[Decision]:
        """Keep a view, and resolve the incidents whose jobs step again in a new attempt."""
        self._schedule_sweep(now)
        if view.witness not in self.quorum.witnesses:
            self.cluster.count("vote of an unknown witness")
            return []
        self.quorum.add_view(view, now)
        self.recovery.record_progress(view.jobs, now)
        decisions: list[Decision] = []
        for incident in list(self.open.values()):
            if incident.state is State.SUSPECTED:
                continue
            if (
                FAULTS[incident.fault].symptom == "stall"
                and _has_progressed(view, incident)
                and incident.keys[0] not in self.vote_table.ballots
                and not self.store.restart_ordered(incident)
            ):
                decisions += self.store.close(incident, State.RESOLVED, "the job steps again", now)
                continue
            if incident.response != "restart":
                continue
            ballot = self.vote_table.ballots.get(incident.keys[0])
            if incident.details.awaits_verdict and ballot and ballot.is_suspected(now):
                continue  # the job steps, and is in its rerun
            awaits_approval = incident.id in self.recovery.safety.approvals.deadlines
            if awaits_approval and self.store.jobs_on_faulty_gpu(incident):
                continue  # its launcher started the job again, on the same GPU
            if incident.id in self.recovery.held and set(still_faulty(incident)).difference(
                self.recovery.quarantined
            ):
                continue  # its nodes are drained when the pause or the circuit breaker ends
            if incident.jobs and all(
                _has_restarted(view, job, attempt) for job, attempt in incident.jobs.items()
            ):
                decisions += self.store.close(incident, State.RESOLVED, "the job steps again", now)
        return decisions

    def _command(self, event: OperatorEvent, now: float) -> list[Decision]:
        if event.kind == "release":
            # Votes on a node out of service open no incident; from now on they may.
            self.lifecycle.recount_at.update(dict.fromkeys(self.vote_table.ballots, now))
        if event.kind in ("release", "false_alarm"):
            self.repairs.cancel(event.target)
        incident = self.open.get(event.target)
        decisions = self.operator_commands.handle(event, now)
        if event.kind == "false_alarm" and incident is not None:
            decisions += self.jobs.outages.dismissed(incident, now)
        return decisions

    def _result(self, result: ActionResult, now: float) -> list[Decision]:
        action = self.recovery.actions.get(result.decision_id)
        incident = self.incidents.get(action.incident) if action is not None else None
        if action is None or incident is None:
            self.cluster.count("result of an unknown action")
            return []
        results = incident.details.results or {}
        incident.details.results = {**results, action.action: result.outcome}
        self.store.unsaved = True
        if action.action in ("quarantine", "drain") and result.outcome == "done":
            self.repairs.on_out_of_service(str(action.node), incident, action.fence)
            self.recovery.nodes.confirm_out_of_service(
                str(action.node), action.fence, result.detail, now
            )
        if incident.reason_code == "save" and incident.state in OPEN:
            reason = f"the snapshot is {result.outcome.replace('_', ' ')}"
            return self.store.close(incident, State.RESOLVED, reason, now)
        if action.action != "restart":
            return []
        job = str(action.job)
        self.recovery.restart_ended(job, result, now)
        if result.outcome == "failed" and result.detail.reason_code == "spare_unfit":
            self.recovery.reject_spares(action, result.detail.nodes)
        if "job_over" in (result.detail.result, result.detail.reason_code):
            # A person cancelled it, or its time was over. It may have been submitted again since.
            state = self.cluster.jobs.get(job)
            is_meant = state is None or incident.jobs.get(job, 0) >= state.attempt
            return self.jobs.give_up(job, f"{job} has ended", now) if is_meant else []
        if result.outcome == "done":
            self.jobs.suspects.note_placed(job, set(filter(None, result.detail.nodes or ())))
        decisions: list[Decision] = []
        # Another spare follows one that has failed its check.
        has_failed = result.outcome == "failed" and result.detail.reason_code != "spare_unfit"
        is_training = job not in self.jobs.outages.jobs
        if is_planned(incident) and has_failed and is_training and incident.state in OPEN:
            # The job keeps training, and a restart much later would be a surprise.
            self.recovery.restarts.pop(job, None)
            self.recovery.planner.replaced.pop(job, None)
            has_no_spare = result.detail.reason_code == "no_spare"
            reason = "no node is free" if has_no_spare else "the order has failed"
            return self.store.close(incident, State.RESOLVED, reason, now)
        if result.outcome == "done" and incident.state is State.ACTING:
            decisions += self.store.progress(incident, State.RECOVERING, now)
        for name in sorted({job, *incident.jobs}):  # they may share the spare
            decisions += self.jobs.order_restart_if_needed(name, now)
        return decisions

    def _schedulers(self, views: SchedulerViews, now: float) -> list[Decision]:
        """Apply the schedulers' reports. A node that an operator has resumed there is released."""
        self.recovery.nodes.schedulers = views
        self.store.spares_moved = True
        decisions: list[Decision] = []
        for node in self.recovery.nodes.returned_by_hand():
            if not self.repairs.is_under_way(node):
                decisions += self._release_for_scheduler(node, "it is in service there", now)
        return decisions

    def _release_for_scheduler(self, node: str, reason: str, now: float) -> list[Decision]:
        event = OperatorEvent(kind="release", target=node, who="the scheduler", reason=reason)
        return self._command(event, now)

    def _signal(self, received: Signal, now: float) -> list[Decision]:
        signal, payload, _ = validate(received)
        if payload is None:
            self.cluster.count("malformed")
            return []
        match payload:
            case JobPayload():
                return self._job(signal, payload, now)
            case PhasePayload():
                known = self.cluster.jobs.get(signal.job or "")
                before = ("", 0) if known is None else (known.launch, known.attempt)
                if (
                    before[0]
                    and payload.launch
                    and not _is_same_or_later(payload.launch, before[0])
                ):
                    return []  # a new leader gets the last phase again, which may be an old job's
                state = self.cluster.phase(signal, payload, now)
                if state is not None and state.phase == "init":
                    self.jobs.touch(state.name)
                if state is not None and state.follows_a_run:
                    # The snapshots of the next run have lower steps, and are progress all the same.
                    state.follows_a_run = False
                    failures = self.recovery.planner.failures.pop(state.name, None)
                    self.store.unsaved |= failures is not None
                if known is not None and before != (known.launch, known.attempt):
                    # A rank of a new start was heard before the job's description, which must
                    # still end what is open about the start before.
                    self._stored_starts.setdefault(str(signal.job), before)
            case SnapshotPayload():
                if (
                    payload.state == "committed"
                    and signal.job
                    and isinstance(signal.value, int | float)
                ):
                    self.store.unsaved |= self.recovery.snapshot_committed(
                        signal.job, int(signal.value)
                    )
            case NodeCheckPayload():
                self.node_checks.note_result(signal, payload, now)
            case _ if signal.kind == "maintenance":
                name = signal.node or signal.job or ""
                self.recovery.limiter.maintenance[name] = signal.value == "on"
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
        """Note where a job's ranks are; a new attempt means that its recovery is under way."""
        known = self.cluster.jobs.get(signal.job or "")
        before = stored = self._stored_starts.pop(signal.job or "", None)
        if known is not None and before is None:
            before = known.launch, known.attempt
        nodes_before = known.slots if known is not None else ()
        epoch_before = payload.epoch if known is None else known.epoch
        self.recovery.follow_fence(payload.fence)
        state = self.cluster.update_job(signal, payload, now)
        self.store.spares_moved = True  # a spare on which a job ran may be free now
        decisions: list[Decision] = []
        if state is not None:
            if before is not None and before[0] and before[0] != state.launch:
                self.recovery.limiter.restarts.pop(state.name, None)
                decisions += self.store.submitted_again(state, "submitted", now)
            elif before is not None and (
                state.epoch > (epoch_before or 0) or (state.epoch and state.attempt < before[1])
            ):
                decisions += self.jobs.job_over(state.name, now)
                decisions += self.store.submitted_again(state, "started", now)
                before = None
            # A new leader reads every job again; the last one has followed those starts already.
            for incident in self.open.values() if stored != (state.launch, state.attempt) else ():
                attempt = incident.jobs.get(state.name, state.attempt)
                if incident.state is State.ACTING and attempt < state.attempt:
                    decisions += self.store.progress(incident, State.RECOVERING, now)
            # Without `slots`, the nodes are those of the attempt before.
            if payload.slots is not None and before != (state.launch, state.attempt):
                decisions += self.jobs.started(state, nodes_before, now)
                for node in self.recovery.returned_by_scheduler(state, now):
                    reason = f"{state.name} was started there"
                    decisions += self._release_for_scheduler(node, reason, now)
                decisions += self.jobs.order_restart_if_needed(state.name, now)
        elif payload.over and signal.job is not None:
            decisions += self.jobs.job_over(signal.job, now)
            decisions += self.store.job_over(signal.job, now)
        return decisions

    # --- periodic work ---

    def _schedule_sweep(self, now: float) -> None:
        self._sweep_due = min(self._sweep_due, self._next_sweep(now))

    def _next_sweep(self, now: float) -> float:
        """Return when to sweep next: never in a finished record, whose votes do not expire."""
        return _next_sweep(now) if self._thresholds.is_ongoing else float("inf")

    def _after_all_votes(self, now: float) -> None:
        """Note that all valid votes were read: a fault without a vote is new if it returns."""
        self._checked_t = now
        if self._sweep_due == RESTORED:
            self._sweep_due = -(-now // SWEEP_SECONDS) * SWEEP_SECONDS
            self.quorum.expect(self._previous_witnesses, now)
        self.vote_table.before.clear()
        over = {key for key in self._stored_outlived if not self.vote_table.is_suspected(key, now)}
        if over:
            self._stored_outlived -= over
            self.store.unsaved = True

    def _sweep(self, now: float) -> list[Decision]:
        """Drop expired votes, close suspected incidents without votes, and check the witnesses."""
        decisions: list[Decision] = []
        self.vote_table.expire(now)
        unvoted: dict[str, float] = {}
        for incident in list(self.open.values()):
            if incident.keys[0] in self.vote_table.ballots or incident.fault == OUTAGE_FAULT:
                continue
            since = unvoted[incident.id] = self._unvoted_since.get(incident.id, now)
            if incident.state is State.SUSPECTED:
                reason = "no witness suspects it any longer"
                decisions += self.store.close(incident, State.REFUTED, reason, now)
            elif (found := self._is_over(incident, since, now)) is not None:
                decisions += self.store.close(incident, State.RESOLVED, found, now)
        self._unvoted_since = unvoted
        decisions += self._check_witnesses(now)
        decisions += self.repairs.advance(now)
        self._sweep_due = (
            self._next_sweep(now) if self.vote_table.ballots or self.quorum.views else float("inf")
        )
        return decisions

    def _is_over(self, incident: Incident, since: float, now: float) -> str | None:
        """Return why a confirmed incident without votes since `since` is over, or None.

        Witnesses retract what they suspected; those that were restarted in the meantime have no
        record of it.
        """
        if self.store.restart_ordered(incident) or incident.response == "drain":
            return None
        ends = FAULTS[incident.fault].ends
        if "heartbeats" in ends and incident.nodes:
            has_heartbeats = self.quorum.majority_receives_heartbeats(incident.nodes, now)
            return "its nodes send heartbeats again" if has_heartbeats else None
        is_of_views = "views" in ends and incident.subject.witness is not None
        if "readings" in ends and not is_of_views and now - since >= UNVOTED_SECONDS:
            return "no witness suspects it any longer"
        return None

    def _check_witnesses(self, now: float) -> list[Decision]:
        """Open or resolve incidents about witnesses that are lost or cut off."""
        decisions: list[Decision] = []
        for witness, found in self.quorum.check_witnesses(now).items():
            for fault in ("monitor.witness_lost", "monitor.blind"):
                known = self.store.open_of(f"{fault}|witness={witness}|")
                is_faulty = found is not None and found[0] == fault
                if found is not None and is_faulty and known is None:
                    others = tuple(other for other in self.quorum.witnesses if other != witness)
                    decisions += self.store.witness_fault(fault, witness, others, found[1], now)
                elif known is not None and not is_faulty:
                    reason = "it agrees with the other witnesses again"
                    decisions += self.store.close(known, State.RESOLVED, reason, now)
        return decisions

    # --- the next leader ---

    def snapshot(self, *, encoded: bool = False) -> CouncilState:
        """Return all that the next leader needs.

        Votes are not included: they are in the ledger.

        Args:
            encoded: open incidents are JSON already, which is several times as fast to store.
        """
        return {
            "version": STATE_VERSION,
            "incidents": self.store.snapshot(encoded=encoded),
            "past": list(self.store.past),
            "recovery": self.recovery.snapshot(),
            "doubted": self.vote_table.outlived(self.store.is_handled, self._checked_t),
            "shown": sorted(self._previous_witnesses | self.quorum.views.keys()),
            "odd": self.quorum.dissenters,
            "repairs": msgspec.to_builtins(self.repairs.wanted),
            "standstills": msgspec.to_builtins(self.jobs.outages.jobs),
            "conditions": msgspec.to_builtins(self.jobs.conditions),
            "start_seconds": dict(self.jobs.starts.longest_seconds),
            "node_checks": msgspec.to_builtins(self.recovery.nodes.checks),
            "spares_moved": self.store.spares_moved,
            "starts": {
                name: (state.launch, state.attempt) for name, state in self.cluster.jobs.items()
            }
            | self._stored_starts,
        }

    def saved(self) -> None:
        """Note that the state that `snapshot` returned last is stored."""
        self.store.unsaved = False
        outlived = self.vote_table.outlived(self.store.is_handled, self._checked_t)
        self._stored_outlived = set(outlived)

    def restore(self, state: CouncilState) -> None:
        """Read what `snapshot` returned. All valid votes must follow before the first `advance`."""
        version = state.get("version", 1)
        check_format(version, STATE_VERSION, "the council's state in the ledger")
        self.store.restore(state["incidents"])
        self.store.past = dict.fromkeys(state.get("past", ()))
        self.recovery.restore(state["recovery"])
        self.repairs.wanted = msgspec.convert(state.get("repairs", {}), dict[str, WantedRepair])
        self.jobs.outages.jobs = msgspec.convert(state.get("standstills", {}), dict[str, Outage])
        self.jobs.conditions = msgspec.convert(state.get("conditions", {}), dict[str, JobCondition])
        self.jobs.starts.longest_seconds = dict(state.get("start_seconds", {}))
        checks = state.get("node_checks", {})
        self.recovery.nodes.checks = msgspec.convert(checks, dict[str, NodeCheck])
        if version < 2:
            self.store.correct_states()
        if version < 3:
            self.recovery.derive_restarts(self.open.values())
        if version < 4:
            self.recovery.derive_causes(self.open.values())
        self.vote_table.before = dict(state.get("doubted", {}))
        self._stored_outlived = set(self.vote_table.before)
        self.store.spares_moved = bool(state.get("spares_moved"))
        self._stored_starts = {
            name: (str(launch), int(attempt))
            for name, (launch, attempt) in state.get("starts", {}).items()
        }
        self._previous_witnesses = set(state.get("shown", ()))
        self.quorum.dissenters = dict(state.get("odd", {}))
        self._sweep_due = RESTORED


def _is_same_or_later(launch: str | None, than: str) -> bool:
    return not launch or than in ("", launch) or is_earlier_launch(than, launch)


def _next_sweep(now: float) -> float:
    """Return the next time to sweep, on a grid that is the same for every leader."""
    return (now // SWEEP_SECONDS + 1) * SWEEP_SECONDS


def _has_progressed(view: WitnessView, incident: Incident) -> bool:
    """Return whether the jobs of an incident made steps since it was found."""
    step = incident.details.step
    return step is not None and all(
        view.jobs.get(job, (attempt, -1)) > (attempt, step)
        for job, attempt in incident.jobs.items()
    )


def _has_restarted(view: WitnessView, job: str, attempt: int) -> bool:
    """Return whether a job has finished a step in an attempt after `attempt`."""
    seen = view.jobs.get(job)
    return seen is not None and seen[0] > attempt and seen[1] >= 0

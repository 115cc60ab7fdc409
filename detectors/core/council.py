"""The leader's half of the core: votes, views, results and commands in; incidents and actions out.

There is one incident for each cause: a suspicion that a known incident explains is merged into it,
and so is an incident that turns out to be a consequence, whose cause then amends its recovery.
"""

from typing import Any, NotRequired, TypedDict, get_args, get_type_hints

import msgspec

from detectors.core.incident_store import IncidentLifecycle, IncidentStore
from detectors.core.quorum import Ballot, Quorum, VoteTable
from detectors.core.recovery import Recovery, RecoveryState, is_commanded, is_pending
from detectors.core.standstills import STANDING, StandingJob, Standstills
from detectors.core.state import ClusterState, JobState
from detectors.core.thresholds import HINDSIGHT, LIVE
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.fleet import Fleet
from outrider.formats import check_format
from outrider.incidents import (
    OPEN,
    Action,
    ActionResult,
    Decision,
    Incident,
    OperatorEvent,
    RepairTarget,
    State,
    Vote,
    WitnessView,
    short_hash,
    taken_out,
)
from outrider.signals import (
    CommandPayload,
    JobPayload,
    PhasePayload,
    Signal,
    SnapshotPayload,
    Subject,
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
#: neither the jobs that stand nor their newest restarts.
STATE_VERSION = 3

Event = Vote | WitnessView | ActionResult | Signal | OperatorEvent


class WantedRepair(msgspec.Struct, kw_only=True):
    """A repair that waits, or was `ordered`. `refused`: the kind of its last recorded refusal."""

    incident: str
    fault: str
    target: RepairTarget
    refused: str = ""
    ordered: bool = False


class Repairs:
    """The repairs of nodes that are out of service.

    Attributes:
        wanted: node -> its repair; at most one until the node is released.
    """

    def __init__(self, recovery: Recovery) -> None:
        self._recovery = recovery
        self.wanted: dict[str, WantedRepair] = {}

    def taken_out(self, node: str, incident: Incident, fence: int) -> None:
        """Note that the scheduler has carried out the order with this fence for a node."""
        recovery = self._recovery
        is_released = fence < recovery.released_fence.get(node, 0)
        is_culprit = incident.subject.node == node and incident.details.false_alarm is None
        if is_culprit and not is_released and incident.repair in recovery.policy.repairs:
            target = RepairTarget(node=node, repair=incident.repair, subject=incident.subject)
            repair = WantedRepair(incident=incident.id, fault=incident.fault, target=target)
            self.wanted.setdefault(node, repair)

    def cancel(self, name: str) -> None:
        """Forget the repair of a released node, or of an incident that was a false alarm."""
        self.wanted = {
            node: one for node, one in self.wanted.items() if name not in (node, one.incident)
        }

    def advance(self, now: float) -> list[Action]:
        """Order the repairs that can begin. One that is refused is tried again."""
        recovery = self._recovery
        actions = []
        for node, repair in self.wanted.items():
            if repair.ordered or recovery.cluster.jobs_on(node):
                continue
            refused = self._refusal(node, repair, now)
            if refused is None:
                repair.ordered = True
                recovery.fence += 1
                recovery.guard.count([], [node], now)
                # Also a node that was only drained: its reboot must open no incident.
                recovery.quarantined.setdefault(node, repair.incident)
            elif (kind := refused.split()[0]) != repair.refused:
                repair.refused = kind
            else:
                continue
            actions.append(
                Action(
                    t=now,
                    decision_id=short_hash("repair", node, recovery.fence, refused),
                    incident=repair.incident,
                    action="repair",
                    target=repair.target,
                    fence=recovery.fence,
                    deadline_seconds=recovery.policy.repair_deadline_seconds,
                    reason=f"{repair.target.repair} after {repair.fault}",
                    refused=refused,
                    dry_run=refused is not None,
                )
            )
        return actions

    def _refusal(self, node: str, repair: WantedRepair, now: float) -> str | None:
        offenders = self._recovery.safety.offenders
        if 0 < offenders.count_max <= (times := offenders.count(node, now)):
            return f"limit: {node} was taken out {times} times recently, so repairs do not help"
        return self._recovery.guard.refuses(
            "repair", incident=repair.incident, fault=repair.fault, jobs=[], nodes=[node], now=now
        )


class CouncilState(TypedDict):
    """A council as the ledger stores it. Older versions wrote only the keys that are required.

    Attributes:
        incidents: as `IncidentStore.snapshot` returns them.
        past: ids of older incidents.
        doubted: suspicions that continue although their incident is over -> since when.
        shown: witnesses that reported what they see.
        odd: witnesses that alone find many nodes late -> since when.
        starts: job -> its submission and attempt.
        standstills: job -> its `StandingJob`.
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
        self.standstills = Standstills(self.lifecycle)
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
        return decisions + self.standstills.advance(now)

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
        self.recovery.note_steps(view.jobs, now)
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
                continue  # the job steps, and is in its replay
            awaits_approval = incident.id in self.recovery.safety.approvals.deadlines
            if awaits_approval and self.store.jobs_on_faulty_gpu(incident):
                continue  # its launcher started the job again, on the same GPU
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
            decisions += self.standstills.dismissed(incident, now)
        return decisions

    def _result(self, result: ActionResult, now: float) -> list[Decision]:
        action = self.recovery.actions.get(result.decision_id)
        incident = self.incidents.get(action.incident) if action is not None else None
        if action is None or incident is None:
            self.cluster.count("result of an unknown action")
            return []
        results = incident.details.results or {}
        incident.details.results = {**results, action.action: result.outcome}
        if action.action == "restart":
            self.recovery.restart_ended(str(action.job), result, now)
        if action.action in ("quarantine", "drain") and result.outcome == "done":
            self.repairs.taken_out(str(action.node), incident, action.fence)
        if result.outcome == "failed" and result.detail.reason_code == "spare_unfit":
            retry = self.recovery.reject_spares(incident, action)
            return self.store.act(incident, now) if retry else []
        answers = (result.detail.result, result.detail.reason_code)
        if action.action == "restart" and "job_over" in answers:
            # A person cancelled it, or its time was over, before it could be restarted.
            job = str(action.job)
            reason = f"{job} has ended"
            decisions = self.standstills.give_up(job, reason, now)
            return decisions + self.store.leave_job([incident], job, reason, None, now)
        if (
            action.action == "restart"
            and result.outcome == "done"
            and incident.state is State.ACTING
        ):
            return self.store.progress(incident, State.RECOVERING, now)
        return []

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
                state = self.cluster.phase(signal, payload, now)
                if state is not None and state.follows_a_run:
                    # The snapshots of the next run have lower steps, and are progress all the same.
                    state.follows_a_run = False
                    self.store.unsaved |= self.recovery.failures.pop(state.name, None) is not None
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
            case _ if signal.kind == "maintenance":
                name = signal.node or signal.job or ""
                self.recovery.guard.maintenance[name] = signal.value == "on"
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
        epoch_before = payload.epoch if known is None else known.epoch
        self.recovery.follow_fence(payload.fence)
        state = self.cluster.update_job(signal, payload, now)
        self.store.spares_moved = True  # a spare on which a job ran may be free now
        decisions: list[Decision] = []
        if state is not None:
            if before is not None and before[0] and before[0] != state.launch:
                decisions += self.store.submitted_again(state, "submitted", now)
            elif before is not None and (
                state.epoch > (epoch_before or 0) or (state.epoch and state.attempt < before[1])
            ):
                decisions += self.standstills.job_over(state.name, now)
                decisions += self.store.submitted_again(state, "started", now)
                before = None
            # A new leader reads every job again; the last one has followed those starts already.
            for incident in self.open.values() if stored != (state.launch, state.attempt) else ():
                attempt = incident.jobs.get(state.name, state.attempt)
                if incident.state is State.ACTING and attempt < state.attempt:
                    decisions += self.store.progress(incident, State.RECOVERING, now)
            if payload.slots is not None:  # otherwise the nodes are those of the attempt before
                decisions += self.store.started_on_faulty(state, now)
            if payload.slots is not None and before != (state.launch, state.attempt):
                decisions += self.standstills.started(state, now)
                for node in self.recovery.given_back(state, now):
                    decisions += self._command(
                        OperatorEvent(
                            kind="release",
                            target=node,
                            who="the scheduler",
                            reason=f"{state.name} was started there",
                        ),
                        now,
                    )
        elif payload.over and signal.job is not None:
            decisions += self.standstills.job_over(signal.job, now)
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
            if incident.keys[0] in self.vote_table.ballots or incident.fault == STANDING:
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

        Witnesses retract what they suspected; those that were restarted in the meantime do not know
        of it.
        """
        if self.store.restart_ordered(incident) or incident.response == "drain":
            return None
        ends = FAULTS[incident.fault].ends
        if "heartbeats" in ends and incident.nodes:
            is_heard = self.quorum.most_hear(incident.nodes, now)
            return "its nodes send heartbeats again" if is_heard else None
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
            "doubted": self.vote_table.outlived(self.store.is_over, self._checked_t),
            "shown": sorted(self._previous_witnesses | self.quorum.views.keys()),
            "odd": self.quorum.odd,
            "repairs": msgspec.to_builtins(self.repairs.wanted),
            "standstills": msgspec.to_builtins(self.standstills.jobs),
            "spares_moved": self.store.spares_moved,
            "starts": {
                name: (state.launch, state.attempt) for name, state in self.cluster.jobs.items()
            }
            | self._stored_starts,
        }

    def saved(self) -> None:
        """Note that the state that `snapshot` returned last is stored."""
        self.store.unsaved = False
        outlived = self.vote_table.outlived(self.store.is_over, self._checked_t)
        self._stored_outlived = set(outlived)

    def restore(self, state: CouncilState) -> None:
        """Read what `snapshot` returned. All valid votes must follow before the first `advance`."""
        version = state.get("version", 1)
        check_format(version, STATE_VERSION, "the council's state in the ledger")
        self.store.restore(state["incidents"])
        self.store.past = dict.fromkeys(state.get("past", ()))
        self.recovery.restore(state["recovery"])
        self.repairs.wanted = msgspec.convert(state.get("repairs", {}), dict[str, WantedRepair])
        standing = state.get("standstills", {})
        self.standstills.jobs = msgspec.convert(standing, dict[str, StandingJob])
        if version < 2:
            self.store.correct_states()
        if version < 3:
            self.recovery.derive_restarts(self.open.values())
        self.vote_table.before = dict(state.get("doubted", {}))
        self._stored_outlived = set(self.vote_table.before)
        self.store.spares_moved = bool(state.get("spares_moved"))
        self._stored_starts = {
            name: (str(launch), int(attempt))
            for name, (launch, attempt) in state.get("starts", {}).items()
        }
        self._previous_witnesses = set(state.get("shown", ()))
        self.quorum.odd = dict(state.get("odd", {}))
        self._sweep_due = RESTORED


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


class OperatorCommands:
    """Applies commands to the incidents and their recovery."""

    def __init__(self, store: IncidentStore) -> None:
        self.store = store
        self.recovery = store.recovery
        self.policy = store.policy

    def handle(self, event: OperatorEvent, now: float) -> list[Decision]:
        """Carry out one command."""
        incident = self.store.incidents.get(event.target)
        guard = self.recovery.guard
        match event.kind:
            case "pause" | "resume":
                guard.paused = event.kind == "pause"
            case "maintenance_on" | "maintenance_off":
                guard.maintenance[event.target] = event.kind == "maintenance_on"
            case "reset_brake":
                guard.hold_until = float("-inf")
                guard.blind = False
            case "release":
                self.store.spares_moved = True
                released = self.recovery.release(event, self.store.incidents, now)
                return [released, *self._close_released(event.target, event.who, now)]
            case "approve" if incident is not None and incident.state in OPEN:
                return self._approve(incident, event.who, now)
            case "restart":
                return self._restart(event, now)
            case "ack" if incident is not None:
                incident.details.acknowledged = event.who
            case "false_alarm" if incident is not None and incident.state in OPEN:
                incident.details.false_alarm = event.who
                state = State.REFUTED if incident.state is State.SUSPECTED else State.RESOLVED
                why = f": {event.reason}" if event.reason else ""
                return self.store.close(
                    incident, state, f"reported as a false alarm by {event.who}{why}", now
                )
            case _:
                pass
        return []

    def _restart(self, event: OperatorEvent, now: float) -> list[Decision]:
        """Snapshot and restart a job, unless an order to do so is still on its way.

        The command is its own approval, and no limit or brake refuses it.
        """
        state = self.store.cluster.jobs.get(event.target)
        if state is None or state.ended:
            return []
        restart = self.recovery.newest_restart(state)
        if restart is not None and is_pending(restart, self.policy, now):
            return []
        decisions: list[Decision] = []
        for earlier in filter(is_commanded, self.store.open_on_job(state.name)):
            decisions += self.store.close(earlier, State.RESOLVED, "it was asked for again", now)
        why = f": {event.reason}" if event.reason else ""
        reason = f"{event.who or 'an operator'} asked for a restart of {state.name}{why}"
        incident = self.store.open_confirmed(
            "job.planned_stop", Subject(job=state.name), "restart", reason, now
        )
        incident.details.members = self._faulty_nodes(state) or None
        self.recovery.guard.approved.add(incident.id)
        # It is not a failure: the job is not in a crash loop, and resumes from its newest snapshot.
        self.recovery.failures.pop(state.name, None)
        decisions += self.store.confirmed(incident, now)
        if not self.store.restart_ordered(incident):  # it must not surprise anyone later
            decisions += self.store.close(incident, State.RESOLVED, "the restart was refused", now)
        return decisions

    def _faulty_nodes(self, state: JobState) -> list[str]:
        """Return the nodes of a job that are out of service, or that an incident wants out."""
        nodes = set(self.recovery.quarantined)
        for incident in self.store.open_on_job(state.name):
            if incident.asked == "restart" and incident.confirmed_t is not None:
                nodes.update(
                    node
                    for node in incident.details.members or taken_out(incident)
                    if self.recovery.released_t.get(node, float("-inf")) < incident.opened_t
                )
        return sorted(nodes & state.node_ranks.keys())

    def _approve(self, incident: Incident, who: str, now: float) -> list[Decision]:
        """Order what waited for approval; a second approval does nothing."""
        if incident.id in self.recovery.safety.approvals.expired:
            incident.details.approval = f"{who} approved too late"
            return []
        if not incident.held_back:
            return []
        self.recovery.safety.approvals.answered(incident.id)
        self.recovery.guard.approved.add(incident.id)
        if incident.state is State.SUSPECTED:
            return []
        incident.jobs.update(self.store.jobs_on_faulty_gpu(incident))
        decisions = self.store.act(incident, now)
        # In mode `observe` nothing is done, and what would be done is recorded already.
        observed = [one for one in decisions if isinstance(one, Action) and one.is_observed]
        if observed:
            incident.details.approval = f"{who} approved in mode observe: nothing was done"
        return [one for one in decisions if one not in observed]

    def _close_released(self, node: str, who: str, now: float) -> list[Decision]:
        """Close incidents about a released node alone; one that restarts a job ends when it steps.

        As long as one is open, the node takes no slot.
        """
        decisions: list[Decision] = []
        for incident in list(self.store.open.values()):
            alone = incident.nodes == [node] and (
                incident.response != "restart" or not incident.jobs
            )
            if alone and incident.state is not State.SUSPECTED:
                reason = f"{node} was released by {who}"
                decisions += self.store.close(incident, State.RESOLVED, reason, now)
        return decisions

    def expire_approvals(self, now: float) -> list[Decision]:
        """Apply the site's default to incidents that no one approved in time."""
        decisions: list[Decision] = []
        for name in self.recovery.safety.approvals.due(now):
            incident = self.store.open.get(name)
            if incident is None:
                continue
            incident.details.approval = f"no answer in time: {self.policy.approval_default}"
            if self.policy.approval_default == "act":
                self.recovery.guard.approved.add(name)
                incident.jobs.update(self.store.jobs_on_faulty_gpu(incident))
            decisions += self.store.act(incident, now)
        return decisions

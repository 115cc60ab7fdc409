"""Typed views of incidents, status and audit entries for notifications, terminal and console.

The ledger and the witness's API return JSON, also of earlier versions; `read_view` decodes it once.
Fields that are missing or malformed have their default.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from math import inf
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from detectors.core.leader.council_state import IncidentOrders, NewestRestart, NodeCheck
from detectors.core.leader.scheduler_view import JobObject, ListedJob
from outrider.catalogue import FAULTS
from outrider.incidents import (
    PROGRAM_FAILED,
    RESTARTING,
    UNSEEN,
    CrashLoop,
    JobCondition,
    JobOutage,
    Lifecycle,
    Replace,
    RerunVerdict,
    ResultDetail,
    shifted,
)
from outrider.incidents.alerts import IncidentAlert
from outrider.incidents.outage_record import OutageRecord
from outrider.model.coverage import Coverage
from outrider.model.job_keys import by_key, job_key, may_be_same, name_of
from outrider.model.node_conditions import NodeCondition, Removal, ServiceState, node_advice
from outrider.model.recovery.restart_budget import FailureCount
from outrider.model.refusals import ActionRefusal, parse_refusal
from outrider.model.restart_phases import RestartPhases
from outrider.model.site_health import SiteHealth
from outrider.model.site_warnings import SiteWarning
from outrider.protocol.wire import UNREADABLE
from outrider.signals import JobOwner, Subject, valid_part


class EvidenceView(msgspec.Struct, frozen=True, kw_only=True):
    """One piece of evidence."""

    t: float = 0.0
    kind: str = ""
    layer: str = ""
    effect: str = ""
    text: str = ""


class TargetView(msgspec.Struct, frozen=True, kw_only=True):
    """What an action was about."""

    job: str | None = None
    launch: str | None = None
    node: str | None = None
    replace: tuple[Replace, ...] = ()


class HistoryLine(msgspec.Struct, frozen=True, kw_only=True):
    """One line of an incident's history.

    Attributes:
        refused: why an action was not done; `gpus`: those of the job, if it was a restart.
        times_removed: how often its node was taken out of service recently, if more than once.
    """

    event: str = ""
    t: float = 0.0
    wall: str = ""
    action: str | None = None
    decision_id: str = ""
    target: TargetView = TargetView()
    fence: int = 0
    refused: str | None = None
    gpus: int | None = None
    times_removed: int = 0
    outcome: str | None = None
    detail: ResultDetail | None = None
    reason: str | None = None
    explanation: str | None = None

    @property
    def refusal(self) -> ActionRefusal | None:
        """Why its action was not done."""
        return parse_refusal(self.refused) if self.refused else None


class DeliveryView(msgspec.Struct, frozen=True, kw_only=True):
    """One row of the outbox."""

    id: str = ""
    decision_id: str = ""
    type: str = ""
    target: str = ""
    state: str = ""
    attempts: int = 0
    error: str = ""


class ApprovalView(msgspec.Struct, frozen=True, kw_only=True, rename={"actions": "for"}):
    """Actions that wait for an operator. `default`: what happens at `until` without one."""

    actions: tuple[str, ...] = ()
    until: str | None = None
    default: str = "refuse"


class DetailsView(msgspec.Struct, frozen=True, kw_only=True):
    """What is known of an incident beyond its subject."""

    nodes: tuple[str, ...] | None = None
    jobs: tuple[str, ...] | dict[str, int] | None = None
    crash_loop: CrashLoop | None = None
    approval: str | None = None
    false_alarm: str | None = None
    merged_into: str | None = None
    verdict: RerunVerdict | None = None
    job_keys: tuple[str, ...] | None = None
    bystanders: tuple[str, ...] | None = None
    left_to_owner: bool | None = None
    paused_s: float | None = None


class IncidentView(msgspec.Struct, frozen=True, kw_only=True, rename={"details": "extra"}):
    """One incident. Lists have no `history` and `actions`; `others`: see `fold_incidents`."""

    incident: str = ""
    fault: str = ""
    culprit: str = "unknown"
    subject: Subject = Subject()
    state: str = "unknown"
    response: str = "unknown"
    repair: str = ""
    explanation: str = ""
    opened: str = ""
    votes: dict[str, str] = {}
    evidence: tuple[EvidenceView, ...] = ()
    details: DetailsView = DetailsView()
    times: dict[str, float] = {}
    detection: dict[str, float] | None = None
    recovery: dict[str, float] | None = None
    restart_phases: dict[str, RestartPhases] = {}
    outages: tuple[OutageRecord, ...] = ()
    approval: ApprovalView | None = None
    standstills: dict[str, JobOutage] = {}
    stood: str | None = None
    out_of_service: tuple[str, ...] = ()
    batch_jobs: dict[str, tuple[str, ...]] = {}
    alerts: tuple[IncidentAlert, ...] | None = None
    acknowledged: str | None = None
    false_alarm: str | None = None
    history: tuple[HistoryLine, ...] = ()
    actions: tuple[DeliveryView, ...] = ()
    others: dict[str, int] = {}

    @property
    def needs_attention(self) -> bool:
        """Whether it is confirmed and its response is page, drain or restart."""
        return self.state != "suspected" and self.response in ("page", "drain", "restart")

    @property
    def is_over(self) -> bool:
        """Whether it needs no one any more: a broken node does until its release."""
        return self.state in ("resolved", "refuted") and not self.out_of_service

    def all_alerts(self) -> tuple[IncidentAlert, ...]:
        """Return its alerts; of a record without any, the one that releases up to 0.3 post."""
        if self.alerts is not None:
            return self.alerts
        entry = FAULTS.get(self.fault)
        jobs = list(self.details.jobs or ())
        alert = IncidentAlert(
            incident=self.incident,
            fault=self.fault,
            severity="critical" if self.stood else entry.severity if entry else "warning",
            subject=self.subject,
            job=self.subject.job or (jobs[0] if len(jobs) == 1 else ""),
            standing=self.stood or "",
            is_over=self.is_over,
        )
        return (alert,)


class WitnessStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One witness. `up` None: unknown."""

    up: bool | None = None


class SavingCosts(msgspec.Struct, frozen=True, kw_only=True):
    """The highest values among a job's ranks, as in `StepPayload`; None: not reported."""

    overhead: float | None = None
    rank_risk_steps: int | None = None
    node_risk_steps: int | None = None


class JobStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One job.

    Attributes:
        ended: `ended` or `failed`; None: it runs, or that is unknown.
        shrunk_from: the most ranks that an elastic job has had; None: it has no fewer now.
        heard_s: seconds since a running rank was heard; None: never.
        spares: nodes that wait in its allocation.
        id: its scheduler's; empty: it has none. `user`: the number of its user.
        lifecycle: its state, or `unknown` if its ranks are not heard; `advice`: what helps.
        mode: its own, where that is not the site's.
        state: its state in the words of releases up to 0.3: `running`, `standing`, `restarting`,
            `ended`, `failed`, `queued`, `suspended` or `unknown`.
        condition: its state with the reason and the time limit; absent: it simply trains.
        standstill: since when it is down, why, and what helps; absent: it is not.
        began: when its run was first seen, seconds since 1970.
        goodput: share of its GPU time since then that was training; None: it reports no steps.
        saving: what saving costs it, and what a fault would; absent: its ranks do not report that.
        protection: whether it is saved and in how much memory, or why not, in rank 0's words.
    """

    attempt: int = 1
    ranks: int | None = None
    shrunk_from: int | None = None
    ended: str | None = None
    state: str = "unknown"
    heard_s: float | None = None
    spares: tuple[str, ...] = ()
    condition: JobCondition | UnsetType = UNSET
    standstill: JobOutage | UnsetType = UNSET
    began: float | None = None
    goodput: float | None = None
    saving: SavingCosts | UnsetType = UNSET
    protection: str | UnsetType = UNSET
    name: str = ""
    id: str = ""
    user: int | None = None
    owner: JobOwner = JobOwner()
    lifecycle: str = ""
    advice: str = ""
    mode: str = ""

    @property
    def key(self) -> str:
        """Its key in the leader's state."""
        return job_key(self.name, self.id)

    @property
    def is_over(self) -> bool:
        """Whether it has stopped, and is not expected back."""
        is_awaited = self.standstill is not UNSET and self.standstill.reason_code != PROGRAM_FAILED
        return self.state in ("ended", "failed") and not is_awaited


class TrainingTotals(msgspec.Struct, frozen=True, kw_only=True):
    """Whether training runs: jobs and their GPUs. `idle`: in jobs that are down or restart."""

    jobs_running: int = 0
    jobs_idle: int = 0
    jobs_unknown: int = 0
    gpus_running: int = 0
    gpus_idle: int = 0

    @staticmethod
    def of(jobs: Iterable[JobStatus]) -> TrainingTotals:
        """Count jobs. One that has failed is idle while it waits to be started again."""
        running, idle, unknown = [], [], 0
        for job in jobs:
            if job.state == "running":
                running.append(job.ranks or 0)
            elif job.standstill is not UNSET and job.state != "ended" and not job.is_over:
                idle.append(job.ranks or 0)
            else:
                unknown += job.state == "unknown"
        return TrainingTotals(
            jobs_running=len(running),
            jobs_idle=len(idle),
            jobs_unknown=unknown,
            gpus_running=sum(running),
            gpus_idle=sum(idle),
        )


class JobLine(msgspec.Struct, frozen=True, kw_only=True):
    """One job as the console lists it.

    Attributes:
        loss: may be text: "NaN", "Infinity".
        step_s: duration of the last reported step; `wall`: when it was reported, since 1970.
        phase: of a job that does not run, its state as in `JobStatus`; it has no `step_s` then.
        standing: since when it is down, why, and what helps, as text; None: it is not.
        condition: the same of a job that is not down, and does not simply train.
        state, lifecycle, key, began, goodput, saving: as in `JobStatus`.
        sweep: the name and the counts of the sweep for which this job stands; empty: none.
    """

    job: str
    attempt: int = 1
    phase: str | None = None
    step: int | None = None
    ranks: int | None = None
    nodes: int | None = None
    loss: float | str | None = None
    step_s: float | None = None
    wall: float | None = None
    standing: str | None = None
    condition: str | None = None
    state: str = "unknown"
    began: float | None = None
    goodput: float | None = None
    saving: SavingCosts | None = None
    lifecycle: str = ""
    key: str = ""
    sweep: str = ""


class NodeStatus(NodeCondition, frozen=True, omit_defaults=True):
    """A node that is not simply in service, with what brings it back."""

    advice: str = ""
    #: `drain` or `quarantine`; empty: neither was ordered.
    action: str = ""


class OutOfService(msgspec.Struct, frozen=True, kw_only=True):
    """Why a node is in quarantine. `fault` and `repair` are empty if the incident is not recent."""

    incident: str = ""
    fault: str = ""
    repair: str = ""


class PauseView(msgspec.Struct, frozen=True, kw_only=True):
    """Who has paused all actions, and why. `wall`: ISO time; empty: unknown."""

    who: str = ""
    reason: str = ""
    wall: str = ""


class StatusView(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of `/v1/status`. `coverage` or `health` None: the witness is too old for it."""

    site: str = ""
    mode: str = ""
    paused: bool = False
    pause: PauseView | None = None
    witnesses: dict[str, WitnessStatus] = {}
    leader: str | None = None
    deliverer: bool = False
    nodes: int = 0
    spares: tuple[str, ...] = ()
    jobs: dict[str, JobStatus] = {}
    other_jobs: list[ListedJob] = []
    maintenance: tuple[str, ...] = ()
    out_of_service: dict[str, OutOfService] = {}
    node_states: dict[str, NodeStatus] = {}
    open: tuple[IncidentView, ...] = ()
    warnings: tuple[str, ...] = ()
    health: SiteHealth | None = None
    planned_maintenance: dict[str, str] = {}
    coverage: Coverage | None = None

    @property
    def is_blind(self) -> bool:
        """Whether something that should be watched is not."""
        return self.coverage is not None and not self.coverage.is_complete


class SiteStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The whole answer of `/v1/status`, as the witness writes it; `StatusView` is what is read.

    Attributes:
        leader: name of the leading witness, `term` its term.
        warnings: the sentences of `warning_details`.
        spares: those that are free.
        other_jobs: those that a scheduler has listed, and of which no ranks are known.
        node_states: the node controller's table; `out_of_service`: those that were taken out.
        incidents: state -> number of incidents.
        open: JSON of the open incidents; the console has its own list.
        heartbeats, refused, signals: received by this witness since its start.
        lag_seconds: longest delay of its event loop; `stalls`: how often it was too long.
        planned_maintenance: the ISO time at which each window begins.
    """

    site: str = ""
    mode: str | None = None
    witness: str = ""
    version: str = ""
    leader: str | None = None
    term: int = 0
    deliverer: bool = False
    witnesses: dict[str, WitnessStatus] = {}
    warnings: list[str] = []
    warning_details: list[SiteWarning] = []
    nodes: int = 0
    coverage: Coverage | None = None
    spares: list[str] = []
    jobs: dict[str, JobStatus] = {}
    other_jobs: list[ListedJob] = []
    training: TrainingTotals = TrainingTotals()
    incidents: dict[str, int] = {}
    open: list[msgspec.Raw] | UnsetType = UNSET
    paused: bool = False
    pause: PauseView | None = None
    maintenance: list[str] = []
    out_of_service: dict[str, OutOfService] = {}
    node_states: dict[str, NodeStatus] = {}
    heartbeats: int = 0
    refused: dict[str, int] = {}
    signals: dict[str, int] = {}
    lag_seconds: float = 0.0
    stalls: int = 0
    health: SiteHealth | None = None
    planned_maintenance: dict[str, str] = {}


class AuditView(msgspec.Struct, frozen=True, kw_only=True):
    """One audit entry: who did what, and why."""

    wall: str = ""
    who: str = ""
    what: str = ""
    incident: str | None = None
    action: str | None = None
    type: str | None = None
    target: str = ""
    why: str = ""


class _Guard(msgspec.Struct):
    maintenance: dict[str, bool] = {}
    hold_until: float | None = None
    blind: bool = False
    paused: bool = False


class _Safety(msgspec.Struct):
    approvals: dict[str, float] = {}
    unfit_spares: list[str] = []


class _OldRestart(NewestRestart, kw_only=True):
    refused: str | None = None


class _Recovery(msgspec.Struct):
    fence: int = 0
    requests: dict[str, IncidentOrders] = {}
    quarantined: dict[str, str] = {}
    drained: dict[str, str] = {}
    confirmed_t: dict[str, float] = {}
    released_t: dict[str, float] = {}
    claimed: dict[str, str] = {}
    refilled: dict[str, str] = {}
    restarts: dict[str, _OldRestart] = {}
    guard: _Guard = msgspec.field(default_factory=_Guard)
    safety: _Safety = msgspec.field(default_factory=_Safety)


class _JobOutage(msgspec.Struct):
    shown: JobOutage | None = None
    quiet_until: float = 0.0
    incarnation: str = ""


class _Incident(msgspec.Struct):
    fault: str = ""
    state: str = ""


class _JobRecord(msgspec.Struct):
    condition: JobCondition | None = None
    listed: ListedJob | None = None
    listed_by: str = ""
    epoch: int = 0
    attempt: int = 0
    began_t: float = 0.0
    is_inactive: bool = False
    is_attached: bool = False
    continues: str = ""
    namespace: str = ""
    jobset: str = ""
    object: JobObject | None = None
    restart: NewestRestart | None = None
    failures: FailureCount = msgspec.field(default_factory=FailureCount)


#: `JobStatus.state` of a job without an outage, where its ranks alone would suggest another.
_PLANNED_STATES: Final = {
    Lifecycle.QUEUED: "queued",
    Lifecycle.WAITING: "queued",
    Lifecycle.SUSPENDED: "suspended",
    Lifecycle.FINISHED: "ended",
}


def _with_state(
    job: JobStatus, condition: JobCondition | None, outage: JobOutage | None
) -> JobStatus:
    """Return a job with its controller's state, and the older field that follows from it."""
    by_ranks = {"running": job.lifecycle or Lifecycle.RUNNING, "ended": Lifecycle.FINISHED}
    lifecycle = by_ranks.get(job.state, job.state)
    if condition is not None and not condition.reason_code:
        # Its ranks may have shown more since the controller's last pass.
        unjudged = {"running": condition.state, "finished": Lifecycle.FINISHING}
        lifecycle = unjudged.get(lifecycle, lifecycle)
        condition = None
    state = job.state
    if outage is not None:
        is_restarting = outage.reason_code == RESTARTING
        lifecycle = outage.state or (Lifecycle.RECOVERING if is_restarting else Lifecycle.FAILED)
        state = job.ended or ("restarting" if is_restarting else "standing")
    elif condition is not None and condition.reason_code == UNSEEN:
        lifecycle = state = "unknown"
    elif condition is not None and condition.state is not Lifecycle.TRAINING:
        lifecycle = condition.state
        has_failed = condition.reason_code == PROGRAM_FAILED
        state = "failed" if has_failed else _PLANNED_STATES.get(condition.state_of_ranks, state)
    return msgspec.structs.replace(
        job,
        lifecycle=str(lifecycle),
        advice=found.advice if (found := outage or condition) else "",
        state=state,
        condition=condition or UNSET,
        standstill=outage or UNSET,
    )


class CouncilView(msgspec.Struct):
    """The fields of the leader's state that status and console show."""

    recovery: _Recovery = msgspec.field(default_factory=_Recovery)
    #: A state before version 5 has a list.
    incidents: dict[str, _Incident] | list[_Incident] = {}
    node_faults: dict[str, list[str]] = {}
    standstills: dict[str, _JobOutage] = {}
    conditions: dict[str, JobCondition] = {}
    node_checks: dict[str, NodeCheck] = {}
    nodes: dict[str, NodeCondition] = {}
    jobs: dict[str, _JobRecord] = {}
    version: int = 1

    def __post_init__(self) -> None:
        self.conditions = by_key(self.conditions, lambda condition: condition.launch)
        for key, record in self.jobs.items():
            if record.condition is not None and record.condition.reason_code:
                self.conditions[key] = record.condition
        self.standstills = by_key(
            self.standstills, lambda outage: outage.incarnation.rpartition("/")[0]
        )
        # A state before version 5 has no table of nodes.
        for node in self.recovery.safety.unfit_spares:
            self.nodes.setdefault(node, NodeCondition(ServiceState.NO_NEW_JOBS, "failed its check"))
        for node, incident in (self.recovery.drained | self.recovery.quarantined).items():
            row = NodeCondition(ServiceState.BROKEN, incident=incident, removal=Removal.DONE)
            self.nodes.setdefault(node, row)

    def suspected_silences(self) -> set[str]:
        """Return the incidents of silent nodes that are not decided yet."""
        incidents = self.incidents if isinstance(self.incidents, dict) else {}
        return {
            name
            for name, incident in incidents.items()
            if incident.state == "suspected" and incident.fault in ("node.lost", "agent.lost")
        }

    def ordered_restart(self, job: str) -> NewestRestart | None:
        """Return the newest restart of a job, unless it was refused."""
        if (old := self.recovery.restarts.get(name_of(job))) is not None:
            return None if old.refused else old
        restart = self.jobs[job].restart if job in self.jobs else None
        return restart if restart is not None and restart.refusal is None else None

    def node_statuses(self) -> dict[str, NodeStatus]:
        """Return the table of nodes as `status` has it."""
        actions = dict.fromkeys(self.recovery.drained, "drain")
        actions |= dict.fromkeys(self.recovery.quarantined, "quarantine")
        return {
            node: NodeStatus(
                **msgspec.structs.asdict(row),
                advice=node_advice(node, row),
                action=actions.get(node, ""),
            )
            for node, row in sorted(self.nodes.items())
        }

    @property
    def has_job_controller(self) -> bool:
        """Whether the state has the conditions of jobs, as it does from version 4."""
        return self.version >= 4

    def condition_of(self, job: str) -> JobCondition | None:
        """Return a job's condition. Before version 6, a job that needs nothing has none."""
        record = self.jobs.get(job)
        return (record and record.condition) or self.conditions.get(job)

    def is_withdrawn(self, job: str, attempt: int, decision_id: str) -> bool:
        """Return whether a job's record has another restart or none, or a new attempt works."""
        newest = self.ordered_restart(job)
        if newest is not None and newest.decision_id not in ("", decision_id):
            return True
        record = self.jobs.get(job)
        if record is None or (found := record.condition) is None:
            return False
        if (restart := record.restart) is None:
            return True
        # The release of a node that it was to leave can be what has let its scheduler start it.
        times = (self.recovery.released_t.get(move.from_, -inf) for move in restart.moves)
        may_stay = (
            found.state is Lifecycle.STARTING and max(times, default=-inf) > restart.decided_t
        )
        has_trained = (first := record.failures.first_step) is not None and first.attempt > attempt
        return 0 < attempt < found.attempt and (may_stay or has_trained or not found.reason_code)

    def is_repeated(self, incident: str, topic: str, decision_id: str) -> bool:
        """Return whether a later order has taken the place of one about a node."""
        answer = self.recovery.requests.get(incident, IncidentOrders()).answers.get(topic)
        return answer is not None and answer.decision_id not in ("", decision_id)

    def wants(self, action: str, about: str, attempt: int) -> bool:
        """Return whether the record of a node or a job still asks for an order."""
        if not self.has_job_controller or action not in ("quarantine", "drain", "restart"):
            return True
        if action != "restart":
            return about in self.nodes and self.nodes[about].is_removed
        keys = (key for key in (*self.jobs, *self.conditions) if may_be_same(key, about))
        return not all(
            (found.state is Lifecycle.TRAINING and found.reason_code != UNSEEN)
            or (found.state is Lifecycle.RUNNING and found.attempt > attempt)
            or (found.state is Lifecycle.FINISHED and found.reason_code == "cancelled")
            for found in filter(None, map(self.condition_of, keys))
        )

    def down_hosts(self) -> set[str]:
        """Return the broken nodes on which nothing runs."""
        return {node for node, row in self.nodes.items() if row.is_host_down}

    def jobs_without_ranks(self) -> list[ListedJob]:
        """Return them with their states. Kubernetes keeps listing a lost host's pods."""
        down = self.down_hosts()
        jobs = []
        for record in self.jobs.values():
            if (job := record.listed) is not None and (found := record.condition) is not None:
                is_lost = bool(job.nodes) and down.issuperset(job.nodes)
                is_unseen = found.state in (Lifecycle.RUNNING, Lifecycle.FINISHING) and is_lost
                lifecycle = "unknown" if is_unseen else str(found.state)
                jobs.append(msgspec.structs.replace(job, lifecycle=lifecycle))
        return jobs

    def down_jobs(self, now: float, wall: float) -> dict[str, JobOutage]:
        """Return the jobs that are down. `now`: the ledger's clock; `wall`: seconds since 1970."""
        return {
            job: shifted(outage.shown, wall - now)
            for job, outage in self.standstills.items()
            if outage.shown is not None
        }

    def with_conditions(
        self, jobs: Mapping[str, JobStatus], now: float, wall: float
    ) -> dict[str, JobStatus]:
        """Return what a witness has seen of its jobs, with what their controller has derived."""
        down = self.down_jobs(now, wall)
        found = {}
        hidden = self._earlier_revisions() - down.keys()
        for label, job in jobs.items():
            if job.key in hidden:
                continue
            condition, outage = self.condition_of(job.key), down.get(job.key)
            found[label] = _with_state(
                job,
                shifted(condition, wall - now)
                if condition and condition.attempt == job.attempt
                else None,
                outage if outage and outage.attempt == job.attempt else None,
            )
        return found

    def _earlier_revisions(self) -> set[str]:
        """Return the ended jobs whose top owner, such as a Deployment, runs under another id."""
        tops = {key: (name_of(key), job.object) for key, job in self.jobs.items() if job.object}
        ends = (Lifecycle.FINISHED, Lifecycle.FAILED)
        ended = {key for key, found in self.conditions.items() if found.state in ends}
        running = {top for key, top in tops.items() if key not in ended}
        return {key for key in ended if tops.get(key) in running}

    def predecessors(self) -> dict[str, str]:
        """Return for each job the one that it continues, or "", as far as that is decided."""
        return {
            key: record.continues
            for key, record in self.jobs.items()
            if record.continues
            or (record.condition and record.condition.state is Lifecycle.TRAINING)
        }

    def finished_jobs(self) -> set[str]:
        """Return the jobs that have ended, or that no one wants back."""
        return {
            job
            for job, condition in self.conditions.items()
            if condition.state_of_ranks is Lifecycle.FINISHED
            or condition.reason_code == PROGRAM_FAILED
        }

    def awaited(self, now: float) -> set[str]:
        """Return the jobs that are expected back: down and not dismissed, or in a queue."""
        queued = (Lifecycle.QUEUED, Lifecycle.SUSPENDED)
        in_queue = {job for job, condition in self.conditions.items() if condition.state in queued}
        return in_queue | {
            job
            for job, outage in self.standstills.items()
            if outage.shown is not None and now >= outage.quiet_until
        }


_decoder = msgspec.json.Decoder(CouncilView)


@lru_cache(maxsize=1)
def read_leader_state(council: bytes | None) -> CouncilView:
    """Decode the leader's state; empty if it is missing or invalid. Callers share the result."""
    if council is None:
        return CouncilView()
    try:
        return _decoder.decode(council)
    except UNREADABLE:
        return CouncilView()


def read_view[V: msgspec.Struct](kind: type[V], stored: Mapping[str, Any] | msgspec.Raw) -> V:
    """Return a JSON object, decoded or not, as a view."""
    if isinstance(stored, msgspec.Raw):
        try:
            return msgspec.json.decode(stored, type=kind)
        except msgspec.ValidationError:
            stored = msgspec.json.decode(stored, type=dict)
    try:
        return msgspec.convert(stored, kind)
    except msgspec.ValidationError:
        return msgspec.convert(valid_part(kind, stored), kind)


def read_views[V: msgspec.Struct](kind: type[V], stored: Iterable[Mapping[str, Any]]) -> list[V]:
    """Return a list of JSON objects as views."""
    return [read_view(kind, record) for record in stored]

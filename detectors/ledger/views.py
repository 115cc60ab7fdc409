"""Typed views of incidents, status and audit entries for notifications, terminal and console.

The ledger and the witness's API return JSON, also of earlier versions; `read_view` decodes it once.
Fields that are missing or malformed have their default.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from detectors.core.node_service import NodeCheck
from detectors.core.recovery import NewestRestart
from outrider.coverage import Coverage
from outrider.incidents import (
    CrashLoop,
    JobCondition,
    JobOutage,
    Lifecycle,
    Replace,
    RerunVerdict,
    ResultDetail,
    shifted,
)
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Subject, valid_part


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
    node: str | None = None
    replace: tuple[Replace, ...] = ()


class HistoryLine(msgspec.Struct, frozen=True, kw_only=True):
    """One line of an incident's history.

    Attributes:
        refused: why an action was not done; `gpus`: those of the job, if it was a restart.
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
    outcome: str | None = None
    detail: ResultDetail | None = None
    reason: str | None = None
    explanation: str | None = None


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


class IncidentView(msgspec.Struct, frozen=True, kw_only=True, rename={"details": "extra"}):
    """One incident. `history` and `actions` are absent in lists."""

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
    approval: ApprovalView | None = None
    standstills: dict[str, JobOutage] = {}
    stood: str | None = None
    out_of_service: tuple[str, ...] = ()
    acknowledged: str | None = None
    false_alarm: str | None = None
    history: tuple[HistoryLine, ...] = ()
    actions: tuple[DeliveryView, ...] = ()

    @property
    def needs_attention(self) -> bool:
        """Whether it is confirmed and its response is page, drain or restart."""
        return self.state != "suspected" and self.response in ("page", "drain", "restart")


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
        heard_s: seconds since a running rank was heard; None: never.
        spares: nodes that wait in its allocation.
        state: `running`, `standing`, `restarting`, `ended`, `failed`, `queued`, `suspended` or
            `unknown`.
        condition: its state as its controller derives it; absent: it simply trains.
        standstill: since when it is down, why, and what helps; absent: it is not.
        began: when its run was first seen, seconds since 1970.
        goodput: share of its GPU time since then that was training; None: it reports no steps.
        saving: what saving costs it, and what a fault would; absent: its ranks do not report that.
    """

    attempt: int = 1
    ranks: int | None = None
    ended: str | None = None
    state: str = "unknown"
    heard_s: float | None = None
    spares: tuple[str, ...] = ()
    condition: JobCondition | UnsetType = UNSET
    standstill: JobOutage | UnsetType = UNSET
    began: float | None = None
    goodput: float | None = None
    saving: SavingCosts | UnsetType = UNSET


class TrainingTotals(msgspec.Struct, frozen=True, kw_only=True):
    """Whether training runs: jobs and their GPUs. `idle`: in jobs that are down or restart."""

    jobs_running: int = 0
    jobs_idle: int = 0
    jobs_unknown: int = 0
    gpus_running: int = 0
    gpus_idle: int = 0

    @staticmethod
    def of(jobs: Iterable[JobStatus]) -> "TrainingTotals":
        """Count jobs. One that has failed is idle while it waits to be started again."""
        running, idle, unknown = [], [], 0
        for job in jobs:
            if job.state == "running":
                running.append(job.ranks or 0)
            elif job.standstill is not UNSET and job.state != "ended":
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
        state, began, goodput, saving: as in `JobStatus`.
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
    """The answer of `/v1/status`. `coverage` None: the witness is older, and does not report it."""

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
    maintenance: tuple[str, ...] = ()
    out_of_service: dict[str, OutOfService] = {}
    open: tuple[IncidentView, ...] = ()
    warnings: tuple[str, ...] = ()
    coverage: Coverage | None = None

    @property
    def is_blind(self) -> bool:
        """Whether something that should be watched is not."""
        return self.coverage is not None and not self.coverage.is_complete


class SiteStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The whole answer of `/v1/status`, as the witness writes it; `StatusView` is what is read.

    Attributes:
        leader: name of the leading witness, `term` its term.
        spares: those that are free.
        incidents: state -> number of incidents.
        open: JSON of the open incidents; the console has its own list.
        heartbeats, refused, signals: received by this witness since its start.
        lag_seconds: longest delay of its event loop; `stalls`: how often it was too long.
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
    nodes: int = 0
    coverage: Coverage | None = None
    spares: list[str] = []
    jobs: dict[str, JobStatus] = {}
    training: TrainingTotals = TrainingTotals()
    incidents: dict[str, int] = {}
    open: list[msgspec.Raw] | UnsetType = UNSET
    paused: bool = False
    pause: PauseView | None = None
    maintenance: list[str] = []
    out_of_service: dict[str, OutOfService] = {}
    heartbeats: int = 0
    refused: dict[str, int] = {}
    signals: dict[str, int] = {}
    lag_seconds: float = 0.0
    stalls: int = 0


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


class _Recovery(msgspec.Struct):
    quarantined: dict[str, str] = {}
    drained: dict[str, str] = {}
    confirmed_t: dict[str, float] = {}
    claimed: dict[str, str] = {}
    refilled: dict[str, str] = {}
    restarts: dict[str, NewestRestart] = {}
    guard: _Guard = msgspec.field(default_factory=_Guard)
    safety: _Safety = msgspec.field(default_factory=_Safety)


class _JobOutage(msgspec.Struct):
    shown: JobOutage | None = None
    quiet_until: float = 0.0


#: `JobStatus.state` of a job without an outage, where its ranks alone would suggest another.
_PLANNED_STATES: Final = {
    Lifecycle.QUEUED: "queued",
    Lifecycle.WAITING: "queued",
    Lifecycle.SUSPENDED: "suspended",
    Lifecycle.FINISHED: "ended",
}


class CouncilView(msgspec.Struct):
    """The fields of the leader's state that status and console show."""

    recovery: _Recovery = msgspec.field(default_factory=_Recovery)
    standstills: dict[str, _JobOutage] = {}
    conditions: dict[str, JobCondition] = {}
    node_checks: dict[str, NodeCheck] = {}
    version: int = 1

    @property
    def has_job_controller(self) -> bool:
        """Whether the leader stores the conditions of jobs; one of an earlier release does not."""
        return self.version >= 4

    def is_training(self, job: str) -> bool:
        """Return whether a job makes steps, and needs nothing from its controller."""
        condition = self.conditions.get(job)
        return condition is None or condition.state is Lifecycle.TRAINING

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
        found = dict(jobs)
        for name in self.conditions.keys() & jobs.keys():
            job, condition = jobs[name], self.conditions[name]
            if condition.attempt == job.attempt:
                state = _PLANNED_STATES.get(condition.state) if job.standstill is UNSET else None
                found[name] = msgspec.structs.replace(
                    job, condition=shifted(condition, wall - now), state=state or job.state
                )
        return found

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


def read_leader_state(council: bytes | None) -> CouncilView:
    """Decode the leader's state from the ledger; empty if it is missing or invalid."""
    if council is None:
        return CouncilView()
    try:
        return _decoder.decode(council)
    except UNREADABLE:
        return CouncilView()


V = TypeVar("V", bound=msgspec.Struct)


def read_view(kind: type[V], stored: Mapping[str, Any] | msgspec.Raw) -> V:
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


def read_views(kind: type[V], stored: Iterable[Mapping[str, Any]]) -> list[V]:
    """Return a list of JSON objects as views."""
    return [read_view(kind, record) for record in stored]

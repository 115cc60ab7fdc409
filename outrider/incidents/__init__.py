"""Incidents, and the evidence, votes and actions that belong to them.

Each is one typed record, and an incident has one state machine (`State`, `MOVES`). Ledger rows,
webhooks, pages and findings are made from these records. In JSON the field `details` is called
`extra`, as stored ledgers and recorded decisions have it.

The other inputs and outputs of the detector's core (`detectors.core`) are at the end.
"""

import hashlib
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, Any, Final, Literal

import msgspec

from outrider.catalogue.faults import MACHINE_CULPRITS
from outrider.model.job_keys import id_of, job_key, name_of
from outrider.model.node_conditions import NodeChange
from outrider.model.refusals import ActionRefusal, RefusalKind
from outrider.protocol.wire import Placement, RerunPlan
from outrider.signals import KINDS, Subject

Effect = Literal["confirm", "veto", "neutral"]
ActionName = Literal[
    "snapshot", "quarantine", "drain", "restart", "page", "agent_restart", "release", "repair"
]

StopKind = Literal["quiet", "hang", "failed", "dead", "stopped", "cancelled", "finished"]

#: `JobOutage.reason_code` of a job whose restart is under way: no one has to do anything.
RESTARTING = "restarting"
#: `JobOutage.reason_code` of a job that waits for a file system that hangs.
STORAGE_HANGS = "storage"
#: How the reason codes of errors on a disk's own PCIe link begin.
DISK_LINK: Final = "pcie_disk"
#: `JobOutage.reason_code` of a job that its own error has ended: that is its owner's matter.
PROGRAM_FAILED = "program_failed"
#: Reason code of a job that its scheduler still runs, after its ranks have ended without a failure.
BETWEEN_PROGRAMS = "between_programs"
WITHOUT_RANKS = (PROGRAM_FAILED, BETWEEN_PROGRAMS)
#: `JobCondition.reason_code` of a job whose steps cannot be seen.
UNSEEN = "unseen"
#: `ResultDetail.reason_code` of a restart for which the job's launchers have started no attempt.
NO_START = "no_start"
#: The fault of a job that is down while no other incident is open for it.
OUTAGE_FAULT = "job.standing"
#: Evidence layers in the order in which they are listed.
LAYERS = ("hardware", "communication", "application", "operator")
#: Evidence kept with an incident.
EVIDENCE_MAX = 40
#: Actions by which nothing is done about the fault.
WITHOUT_EFFECT = ("page", "release")
#: Exit codes after a SIGKILL; also as shells write it.
KILLED_CODES = frozenset({-9, 137})


class Verdict(StrEnum):
    """One witness's opinion on one suspected fault."""

    FAULTY = "faulty"
    CLEAR = "clear"
    ABSTAIN = "abstain"


class State(StrEnum):
    """State of an incident.

    `acting` means that at least one action on a job, node or agent was ordered. An incident whose
    actions were all refused, or that only paged someone, stays `confirmed`.
    """

    SUSPECTED = "suspected"
    CONFIRMED = "confirmed"
    ACTING = "acting"
    RECOVERING = "recovering"
    RESOLVED = "resolved"
    REFUTED = "refuted"


#: Allowed transitions. `acting` follows `recovering` when a second fault amends the recovery.
MOVES: dict[State, tuple[State, ...]] = {
    State.SUSPECTED: (State.CONFIRMED, State.REFUTED),
    State.CONFIRMED: (State.ACTING, State.RESOLVED),
    State.ACTING: (State.RECOVERING, State.RESOLVED),
    State.RECOVERING: (State.ACTING, State.RESOLVED),
    State.RESOLVED: (),
    State.REFUTED: (),
}
#: States of an incident that is not over.
OPEN = (State.SUSPECTED, State.CONFIRMED, State.ACTING, State.RECOVERING)
#: States of an incident that a quorum confirmed and that is not over.
CONFIRMED = (State.CONFIRMED, State.ACTING, State.RECOVERING)


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """One piece of evidence.

    Attributes:
        t: seconds on the witness's clock.
        layer: evidence layer of the signal behind it.
    """

    t: float
    kind: str
    subject: Subject
    effect: Effect
    text: str
    layer: str = "hardware"


def confirmation(t: float, kind: str, subject: Subject, text: str) -> Evidence:
    """Return evidence that confirms a fault; its layer is that of the kind of signal."""
    return Evidence(t=t, kind=kind, subject=subject, effect="confirm", text=text, layer=KINDS[kind])


class RerunVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """What a rerun showed of the `step` that went wrong. `data` includes the program."""

    cause: Literal["hardware", "data"]
    sure: bool
    step: int


class FaultDetails(msgspec.Struct, kw_only=True, omit_defaults=True):
    """Details of a fault beyond its subject. None: unknown, or does not apply.

    Attributes:
        attempt: attempt of the job in which the fault occurred.
        step: the newest step that a hanging job had finished.
        nodes: affected nodes, where the subject names none.
        members: nodes of a lost rack or switch that must be replaced together.
        jobs: affected jobs, where the subject names none.
        bystanders: keys of the jobs on a broken part's node that are not known to use that part.
        clients: number of nodes that a file system does not answer.
        dead_ranks: job -> ranks whose memory is lost.
        codes: Xid codes of the fault; `root` is the one that explains the others.
        lines: number of kernel log lines, rounded up to a power of two.
        leaf: leaf switch of a network port.
        ports: number of affected network ports.
        exit_code: of a process; negative for a signal.
        last_seq: number of the last heartbeat.
        silent_since: when the node's last heartbeat arrived, seconds on the witness's clock.
        sticky: the fault does not pass by itself.
        replay: the steps that the job's restart runs again, or skips.
        verdict: of the rerun that found the fault.
        paused_s: how long a job that seemed to hang took to continue by itself.
        may_stop_jobs: its evidence is enough for a drain, and a second layer would restart jobs.
    """

    attempt: int | None = None
    step: int | None = None
    nodes: list[str] | None = None
    members: list[str] | None = None
    jobs: list[str] | None = None
    bystanders: list[str] | None = None
    clients: int | None = None
    dead_ranks: dict[str, list[int]] | None = None
    codes: list[int] | None = None
    root: int | None = None
    lines: int | None = None
    leaf: str | None = None
    ports: int | None = None
    exit_code: int | None = None
    last_seq: float | None = None
    silent_since: float | None = None
    sticky: bool | None = None
    replay: RerunPlan | None = None
    verdict: RerunVerdict | None = None
    paused_s: float | None = None
    may_stop_jobs: bool | None = None

    @property
    def awaits_verdict(self) -> bool:
        """Whether the fault asks for a rerun, whose verdict is to replace it."""
        return self.replay is not None and self.verdict is None

    def update(self, newer: FaultDetails) -> bool:
        """Take over every value that `newer` has. Return whether one changed."""
        changed = False
        for name in self.__struct_fields__:
            value = getattr(newer, name, None)
            if value is None or value is False or value == ():
                continue
            if getattr(self, name) != value:
                setattr(self, name, value)
                changed = True
        return changed


class VoteDetails(FaultDetails, kw_only=True, omit_defaults=True):
    """Details of a vote; those that only the council needs do not become part of the incident.

    Attributes:
        sure: this witness alone would act on its evidence.
        since: when this witness began to suspect the fault, seconds on its clock.
        silence: the evidence is the silence of one node; a witness that receives its heartbeats
            vetoes.
        silence_group: the same for a group of nodes.
        replaces: keys of earlier votes that this one replaces.
        job_keys: from a witness up to 0.5.0, how the vote names a job -> the job's key.
    """

    sure: bool = False
    since: float | None = None
    silence: bool = False
    silence_group: bool = False
    replaces: tuple[str, ...] | str = ()
    job_keys: dict[str, str] = {}


class CrashLoop(msgspec.Struct, frozen=True, kw_only=True):
    """A job that fails again and again. `committed`: step of its newest snapshot, -1: none."""

    job: str
    failures: int
    committed: int = -1


class SweepFailures(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How many jobs of one name and owner have `failed` alike; the last one at `last_t`.

    `is_certain`: a job other than the first is known not to have been cancelled.
    """

    name: str
    owner: str
    failed: int
    last_t: float
    is_certain: bool = False


class IncidentDetails(FaultDetails, kw_only=True, omit_defaults=True):
    """Details of an incident: those of its votes, and what happened to it since.

    Attributes:
        short_of_spares: why actions were refused that need more spares than are free.
        crash_loop: the job that is not restarted again.
        approval: what an approval came to, where it did not release the actions.
        results: action -> outcome of the newest one.
        acknowledged, false_alarm: who marked it so.
        released: those of its nodes that were returned to service since it began.
        outage: the incident with which its job's outage began; that one has the alert.
        unconfirmed: why the last count of its votes did not confirm it.
        explained_by: the rule of causality by which it was merged into its cause.
        explains: fault class that was merged into it -> by which rule.
        left_to_owner: it is the error of a program that has not asked to be restarted.
        sweep: such errors that it counts; `counted_in`: the incident that counts this one.
        leaves_suspect: no restart cures this error, but it may be that of a node.
        has_faulty_part: a fault that was merged into it needs a new part, so that is its repair.
        tenant: the `namespace`, `user` and `account` that all of its jobs have.
    """

    short_of_spares: str | None = None
    crash_loop: CrashLoop | None = None
    approval: str | None = None
    results: dict[str, str] | None = None
    acknowledged: str | None = None
    false_alarm: str | None = None
    released: list[str] | None = None
    outage: str | None = None
    unconfirmed: str | None = None
    explained_by: str | None = None
    explains: dict[str, str] | None = None
    left_to_owner: bool | None = None
    sweep: SweepFailures | None = None
    counted_in: str | None = None
    leaves_suspect: bool | None = None
    has_faulty_part: bool | None = None
    tenant: dict[str, str] | None = None

    @property
    def is_sweep(self) -> bool:
        """Whether it counts the failures of several jobs, and so outlasts its own."""
        return self.sweep is not None and self.sweep.failed > 1


class ChangeDetails(IncidentDetails, kw_only=True, omit_defaults=True):
    """Details of an incident when it changed.

    Attributes:
        merged_into: the incident that explains it.
        job_keys: `jobs` with their ids, as `NAME@ID`; None: they have none.
    """

    incarnation: str
    state: State
    since: float
    decisive: bool
    merged_into: str | None = None
    job_keys: list[str] | None = None


class Vote(msgspec.Struct, frozen=True, kw_only=True):
    """One witness's opinion on one suspected fault; it is written to the ledger and expires.

    A witness votes again when its opinion or its evidence changes, and before the vote expires.

    Attributes:
        key: fault, subject and incarnation as one string; votes with the same key are counted
            together.
        decisive: the evidence needs no second layer.
        t: seconds on the witness's clock.
    """

    key: str
    witness: str
    verdict: Verdict
    fault: str
    culprit: str
    subject: Subject
    incarnation: str
    response: str
    repair: str
    layers: tuple[str, ...]
    evidence: tuple[Evidence, ...]
    reason: str
    reason_code: str
    t: float
    expires_seconds: float
    decisive: bool = False
    details: VoteDetails = msgspec.field(name="extra", default_factory=VoteDetails)

    def replaces(self) -> tuple[str, ...]:
        """Return the keys of the votes that this one replaces."""
        keys = self.details.replaces
        return (keys,) if isinstance(keys, str) else keys

    def shifted(self, seconds: float) -> Vote:
        """Return the vote with its times on a clock that is `seconds` ahead."""
        since = self.details.since
        silent_since = self.details.silent_since
        details = msgspec.structs.replace(
            self.details,
            since=None if since is None else since + seconds,
            silent_since=None if silent_since is None else silent_since + seconds,
        )
        evidence = tuple(replace(piece, t=piece.t + seconds) for piece in self.evidence)
        return msgspec.structs.replace(self, t=self.t + seconds, evidence=evidence, details=details)


class JobStop(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why one attempt of a job makes no progress, as one witness sees it.

    Attributes:
        kind: `quiet`: within the limit of its phase; `hang`: beyond it; `failed`: a rank has, and
            the others wait; `dead`: all have ended after that; `stopped`: by signals or their
            launcher, which may be for a restart; `cancelled`: on purpose; `finished`: well.
        seconds: for how long.
        step_seconds: its usual step; 0: unknown.
        ranks_left: of a job that ends, how many ranks have not exited yet; None: unknown.
        is_unseen: all of its agents are silent, so it may be making steps. If it has ended: it is
            not known how.
        has_seen_progress: if not, `quiet` counts from when the witness first heard of the attempt.
        launchers_left: the launchers of all ranks have left on a signal.
        limit_seconds, limit_reason: of a stall. 0: none, if there is a reason; else its phase's.
        is_expected: they work, or have come out of such a pause before.
    """

    kind: StopKind
    incarnation: str
    seconds: float
    step_seconds: float = 0.0
    ranks_left: int | None = None
    is_unseen: bool = False
    has_seen_progress: bool = True
    launchers_left: bool = False
    limit_seconds: float = 0.0
    limit_reason: str = ""
    is_expected: bool = False

    @property
    def is_end(self) -> bool:
        """Whether its ranks have ended."""
        return self.kind not in ("quiet", "hang", "failed") and not self.ranks_left


class Lifecycle(StrEnum):
    """The state of a job, as its controller derives it. docs/explanation/job-states.md has all."""

    QUEUED = "queued"
    STARTING = "starting"
    RUNNING = "running"
    TRAINING = "training"
    STALLED = "stalled"
    SAVING = "saving"
    RECOVERING = "recovering"
    WAITING = "waiting"
    SUSPENDED = "suspended"
    FINISHING = "finishing"
    FINISHED = "finished"
    FAILED = "failed"


class Turn(StrEnum):
    """Who has to make the next move for a job."""

    NOBODY = "nobody"
    SITE = "site"
    LAUNCHERS = "launchers"
    SCHEDULER = "scheduler"
    PERSON = "person"


class JobCondition(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one attempt of a job, with its reason and its time limit.

    Attributes:
        launch: the scheduler's id of the submission; empty: unknown.
        reason_code: why it is in this state, in one word; `why`: the same as a sentence.
        advice: the command that helps; empty: none is needed.
        since: when it last trained, or started; `until`: the end of this state's time limit, None:
            it has none. Seconds; on the leader's clock in the council, since 1970 in answers.
        needs_person: it is down, and will not come back by itself.
        turn: who has to move before `until`.
        wanted_attempt: an attempt with at least this number is to run; None: `attempt` may stay.
    """

    state: Lifecycle
    launch: str = ""
    attempt: int = 1
    reason_code: str = ""
    why: str = ""
    advice: str = ""
    since: float = 0.0
    until: float | None = None
    needs_person: bool = False
    turn: Turn = Turn.NOBODY
    wanted_attempt: int | None = None

    @property
    def state_of_ranks(self) -> Lifecycle:
        """Its state, but `finished` if only its allocation or its pods go on."""
        has_ended = self.reason_code in ("stopped", "finished", BETWEEN_PROGRAMS)
        may_go_on = self.state in (Lifecycle.RUNNING, Lifecycle.FINISHING)
        return Lifecycle.FINISHED if has_ended and may_go_on else self.state


class JobOutage(msgspec.Struct, frozen=True, kw_only=True):
    """A job that is down, as operators see it.

    Attributes:
        since: seconds; on the leader's clock in the council, since 1970 in records and answers.
        reason_code: why it is not back, in one word; `why`: the same as a sentence.
        advice: the command that helps; empty: none is needed.
        incident: the confirmed incident that carries it; empty: none yet.
        state, until, launch: as in `JobCondition`; empty and None from an earlier release.
    """

    job: str
    attempt: int
    gpus: int
    since: float
    reason_code: str
    why: str
    advice: str = ""
    incident: str = ""
    state: str = ""
    until: float | None = None
    launch: str = ""


def shifted[Timed: (JobCondition, JobOutage)](state: Timed, seconds: float) -> Timed:
    """Return a job's state with its times on a clock that is `seconds` ahead."""
    until = state.until and round(state.until + seconds, 3)
    return msgspec.structs.replace(state, since=round(state.since + seconds, 3), until=until)


@dataclass(frozen=True, slots=True, kw_only=True)
class OutageChange:
    """A job's outage has changed in an incident. `standstill` None: the job is no longer down.

    `job` is its key. `pages`: operators must learn of it, also if they know of the incident.
    """

    t: float
    incident: str
    job: str
    standstill: JobOutage | None = None
    pages: bool = False


class ViewBase(msgspec.Struct, frozen=True, kw_only=True):
    """The earlier view that has all jobs of a witness, and is written in `parts`.

    Attributes:
        part: which of them this view is; None: it is a later view, and has the `changed` jobs.
        seconds: how much later it is.
    """

    number: int
    parts: int
    part: int | None = None
    seconds: float = 0.0
    changed: tuple[str, ...] = ()


class WitnessView(msgspec.Struct, frozen=True, kw_only=True):
    """What one witness sees of all nodes and jobs, published once a second.

    It shows the council that a witness without a vote on a silent node is up and receives the
    node's heartbeats.

    Attributes:
        t: seconds on the witness's clock.
        quiet: nodes without a heartbeat for half a time-out; at most 2,000 are named, `quiet_count`
            counts all.
        unheard: nodes for which the witness has no data, because it has just started, they have
            never sent a heartbeat, or its fleet lacks them; the same holds for their number.
        late_count: nodes without a heartbeat for a whole time-out.
        known: nodes whose heartbeats are regular enough to be judged.
        abstains: the witness itself was stalled, so its view proves nothing.
        jobs: running job -> its attempt and newest step.
        moving: jobs that make progress; `stops`: those that do not. Of others nothing is known,
            or the leader has recorded their end.
        job_keys: as in `VoteDetails`.
        epochs: key of a job -> how often it has started again without a new attempt number, unless
            that is 0. None from a witness up to 0.4.
        base: only in the ledger, where a view of many jobs has its changes alone.
    """

    witness: str
    t: float
    expires_seconds: float
    quiet: tuple[str, ...] = ()
    quiet_count: int = 0
    unheard: tuple[str, ...] = ()
    unheard_count: int = 0
    late_count: int = 0
    known: int = 0
    abstains: bool = False
    jobs: dict[str, tuple[int, int]] = {}
    moving: tuple[str, ...] = ()
    stops: dict[str, JobStop] = {}
    epochs: dict[str, int] | None = None
    job_keys: dict[str, str] = {}
    base: ViewBase | None = None

    @property
    def key(self) -> str:
        """Key under which the ledger keeps the newest view of this witness, or a part of a base."""
        base = self.base
        part = "" if base is None or base.part is None else f"{base.number % 2}.{base.part}"
        return f"view|witness={self.witness}|{part}"


class IncidentChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change of an incident that is published: one line of the trace output."""

    t: float
    event: Literal["suspected", "confirmed", "refuted", "resolved"]
    incident: str
    fault: str
    culprit: str
    subject: Subject
    response: str
    repair: str
    layers: tuple[str, ...]
    votes: dict[str, str]
    evidence: tuple[Evidence, ...]
    explanation: str
    details: ChangeDetails = msgspec.field(name="extra")


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """An open incident moved to `acting` or `recovering`; it is recorded, not published."""

    t: float
    incident: str
    state: State


class Replace(msgspec.Struct, frozen=True, kw_only=True, rename={"from_": "from"}):
    """A slot that moves to another node.

    `to` is null if no spare was free: the scheduler chooses a node.
    """

    slot: Annotated[int, msgspec.Meta(ge=0)]
    from_: str
    to: str | None = None


class Resume(msgspec.Struct, frozen=True, kw_only=True):
    """The snapshot from which the next attempt resumes.

    `rule` is `newest` (the newest complete snapshot) or `last_good` (the newest one from before
    the model's state was corrupted).
    """

    step: int | None = None
    manifest: str | None = None
    rule: str = "newest"


class NodeTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Target of `quarantine`, `drain`, `release` and `agent_restart`.

    Attributes:
        unstarted: jobs that wait to start on the node and must leave it, as `namespace/name`.
        idle: those of them whose pods there run, with a launcher that starts no rank.
    """

    node: str
    unstarted: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    idle: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


class RepairTarget(NodeTarget, frozen=True, kw_only=True):
    """Target of `repair`.

    Attributes:
        repair: `reset_gpu` or `reboot_node`.
        subject: the faulty part.
        needs_check: the node must pass the test of spares before its release.
    """

    repair: str
    subject: Subject
    needs_check: bool | msgspec.UnsetType = msgspec.UNSET


class SnapshotTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Target of `snapshot`: the ranks that can still save their state. `step` None: the newest."""

    job: str
    attempt: int
    ranks: tuple[int, ...]
    step: int | None = None
    launch: str | msgspec.UnsetType = msgspec.UNSET
    user: int | msgspec.UnsetType = msgspec.UNSET


class RestartTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Target of `restart`.

    Attributes:
        attempt: the attempt to end.
        launch: the submission that it belongs to; None: unknown.
        user: number of the user that the job runs as; None: unknown.
        outside_pods: that is an ordinary user of a host, who can claim any namespace.
        namespace: of the job in Kubernetes, if it is known.
        replay: the steps that the next attempt runs again, or skips.
        placement: the rest of the decision.
        checked: its spares that need no check now.
        only_if_running: it stays ended if its scheduler has ended it by now.
        end_first: no fence stops its ranks, so all must have ended before the next attempt starts.
    """

    job: str
    attempt: int
    launch: str | None = None
    user: int | None = None
    outside_pods: bool | msgspec.UnsetType = msgspec.UNSET
    namespace: str | msgspec.UnsetType = msgspec.UNSET
    replace: tuple[Replace, ...] = ()
    resume: Resume = Resume()
    replay: RerunPlan | msgspec.UnsetType = msgspec.UNSET
    placement: Placement | msgspec.UnsetType = msgspec.UNSET
    checked: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    only_if_running: bool | msgspec.UnsetType = msgspec.UNSET
    end_first: bool | msgspec.UnsetType = msgspec.UNSET


class PageTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Target of `page`: what operators are notified of."""

    fault: str
    subject: Subject


ActionTarget = NodeTarget | SnapshotTarget | RestartTarget | PageTarget
#: Action -> record of its target.
TARGETS: Final[dict[ActionName, type[ActionTarget]]] = {
    "snapshot": SnapshotTarget,
    "quarantine": NodeTarget,
    "drain": NodeTarget,
    "restart": RestartTarget,
    "page": PageTarget,
    "agent_restart": NodeTarget,
    "release": NodeTarget,
    "repair": RepairTarget,
}


class ResultDetail(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is known of the outcome of an action, beside done or failed. None: does not apply.

    Attributes:
        status: HTTP status of the receiver; `said`: its answer in one line.
        reason_code: why it failed, a stable word; `error`: the same as a sentence.
        would_send: body of a dry run; `to`: the names of its targets.
        result: a scheduler's answer: `done`, `failed`, or why there was nothing left to do;
            `attempt`, `nodes`, `kind`, `pods`, `kueue`: what it started.
        members: URL of each Alertmanager -> its answer.
        alerts: each alert that a notification service has received -> whether its end too.
        step, manifest, path: the snapshot that was committed.
    """

    status: int | None = None
    said: str | None = None
    reason_code: str | None = None
    error: str | None = None
    note: str | None = None
    dry_run: bool = False
    would_send: str | None = None
    to: tuple[str, ...] | None = None
    result: str | None = None
    attempt: int | None = None
    nodes: tuple[str | None, ...] | None = None
    kind: str | None = None
    pods: int | None = None
    kueue: bool | None = None
    members: dict[str, str] | None = None
    alerts: dict[str, bool] | None = None
    step: int | float | None = None
    manifest: str | None = None
    path: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Action:
    """An action that the council ordered, or the recorded refusal of one (`refusal` is set).

    Attributes:
        fence: fencing number; it only grows over the life of the cluster.
        after: decision ids that must be done, failed or past their deadline first.
        times_removed: how often its node was taken out of service recently, this time included.
    """

    t: float
    decision_id: str
    incident: str
    action: ActionName
    target: ActionTarget
    fence: int
    deadline_seconds: float
    after: tuple[str, ...] = ()
    reason: str = ""
    refusal: ActionRefusal | None = None
    dry_run: bool = False
    times_removed: int = 0

    @property
    def refused(self) -> str | None:
        """The sentence of its refusal."""
        return self.refusal.text if self.refusal else None

    @property
    def job_key(self) -> str | None:
        """The key of the job that it is about."""
        target = self.target
        if isinstance(target, SnapshotTarget | RestartTarget):
            return job_key(target.job, target.launch)
        return None

    @property
    def job(self) -> str | None:
        """The name of the job that it is about."""
        target = self.target
        return target.job if isinstance(target, SnapshotTarget | RestartTarget) else None

    @property
    def node(self) -> str | None:
        """The node that it is about."""
        return self.target.node if isinstance(self.target, NodeTarget) else None

    @property
    def replace(self) -> tuple[Replace, ...]:
        """The slots that it moves to other nodes."""
        return self.target.replace if isinstance(self.target, RestartTarget) else ()

    @property
    def is_carried_out(self) -> bool:
        """Whether something is done about the fault: a page or a release is not."""
        return not (self.refusal or self.dry_run or self.action in WITHOUT_EFFECT)

    @property
    def is_observed(self) -> bool:
        """Whether it was refused because the mode is `observe`."""
        return self.refusal is not None and self.refusal.kind is RefusalKind.OBSERVE

    @property
    def needs_approval(self) -> bool:
        """Whether it was refused until an operator approves it."""
        return self.refusal is not None and self.refusal.kind is RefusalKind.ADVISE


class Incident(msgspec.Struct, kw_only=True):
    """One incident. It names jobs by their keys. Times are the leader's clock, seconds.

    Attributes:
        since: when the first witness began to suspect it, seconds on the witness's clock.
        keys: keys of the votes that belong to it, its own first.
        jobs: affected job -> its attempt at that time.
        asked: response that the witnesses asked for, before the site's policy changed it.
        actions: decision ids of what was ordered.
        restarted: job whose restart was ordered -> the attempt that the restart ends.
        merged_into: the incident that explains this one.
    """

    id: str
    fault: str
    culprit: str
    subject: Subject
    incarnation: str
    response: str
    repair: str
    layers: tuple[str, ...]
    decisive: bool
    explanation: str
    reason_code: str
    state: State
    opened_t: float
    changed_t: float
    since: float
    confirmed_t: float | None = None
    keys: list[str] = []
    votes: dict[str, str] = {}
    evidence: list[Evidence] = []
    jobs: dict[str, int] = {}
    nodes: list[str] = []
    asked: str = "watch"
    fence: int = 0
    actions: list[str] = []
    restarted: dict[str, int] = {}
    merged_into: str | None = None
    details: IncidentDetails = msgspec.field(name="extra", default_factory=IncidentDetails)

    def move(self, state: State, now: float) -> None:
        """Change the state; a transition that `MOVES` does not list is a bug."""
        assert state in MOVES[self.state], (
            f"incident {self.id} ({self.fault} {self.subject}) cannot go {self.state} -> {state}"
        )
        self.state = state
        self.changed_t = now

    def add(self, evidence: tuple[Evidence, ...] | list[Evidence]) -> None:
        """Add evidence that is not known yet; beyond the limit drop pieces from the middle."""
        merge_evidence(self.evidence, evidence, EVIDENCE_MAX)
        self.layers = confirming_layers(self.evidence)

    def change(self, now: float, event: str, response: str | None = None) -> IncidentChange:
        """Return the change to publish, in which jobs have their names."""
        dead_ranks = self.details.dead_ranks
        details: dict[str, Any] = {
            name: getattr(self.details, name) for name in IncidentDetails.__struct_fields__
        }
        details |= {
            "incarnation": self.incarnation,
            "state": self.state,
            "since": self.since,
            "decisive": self.decisive,
            "jobs": sorted(set(map(name_of, self.jobs))),
            "job_keys": sorted(self.jobs) if any(map(id_of, self.jobs)) else None,
            "dead_ranks": dead_ranks and {name_of(job): ranks for job, ranks in dead_ranks.items()},
            "merged_into": self.merged_into,
        }
        return IncidentChange(
            t=now,
            event=event,  # type: ignore[arg-type]
            incident=self.id,
            fault=self.fault,
            culprit=self.culprit,
            subject=with_job_name(self.subject),
            response=response or self.response,
            repair=self.repair,
            layers=self.layers,
            votes=dict(self.votes),
            evidence=tuple(self.evidence),
            explanation=self.explanation,
            details=ChangeDetails(**details),
        )


def merge_evidence(known: list[Evidence], newer: Iterable[Evidence], limit: int) -> None:
    """Add the pieces that are not known yet; beyond `limit` drop some from the middle."""
    seen = {(piece.kind, piece.effect, piece.text) for piece in known}
    known += [piece for piece in newer if (piece.kind, piece.effect, piece.text) not in seen]
    if len(known) > limit:
        del known[limit // 2 : len(known) - limit // 2]


def confirming_layers(evidence: list[Evidence]) -> tuple[str, ...]:
    """Return the layers with confirming evidence, in a fixed order."""
    found = {piece.layer for piece in evidence if piece.effect == "confirm"}
    return tuple(layer for layer in LAYERS if layer in found)


def with_job_name(subject: Subject) -> Subject:
    """Return a subject with its job's name, or else its id, in place of the key."""
    if subject.job is None or (name := name_of(subject.job) or id_of(subject.job)) == subject.job:
        return subject
    return msgspec.structs.replace(subject, job=name)


def vote_key(fault: str, subject: Subject, incarnation: str) -> str:
    """Return the key under which votes on one suspected fault are counted together.

    It has a job's id once, so it is the same at witnesses of earlier releases.
    """
    if subject.job is not None and id_of(subject.job) == incarnation.rpartition("/")[0]:
        subject = with_job_name(subject)
    return f"{fault}|{subject}|{incarnation}"


def short_hash(*parts: object) -> str:
    """Return 16 hexadecimal digits that identify `parts`."""
    return hashlib.sha256("\x1f".join(map(str, parts)).encode()).hexdigest()[:16]


def spread(*parts: object) -> int:
    """Return a number from 0 to 2**32 - 1 that breaks ties fairly and deterministically."""
    return zlib.crc32("\x1f".join(map(str, parts)).encode())


def incident_id(vote: Vote) -> str:
    """Return the same id for the same fault, subject and attempt, at every leader and in every run.

    The subject is read from the vote's key: what is learnt later of the same part does not make
    another incident.
    """
    return short_hash("incident", vote.fault, vote.key.split("|", 2)[1], vote.incarnation)


def open_incident(vote: Vote, votes: dict[str, str], now: float) -> Incident:
    """Return a new incident, made from the most complete vote on it."""
    since = vote.details.since
    incident = Incident(
        id=incident_id(vote),
        fault=vote.fault,
        culprit=vote.culprit,
        subject=vote.subject,
        incarnation=vote.incarnation,
        response=vote.response,
        repair=vote.repair,
        layers=vote.layers,
        decisive=vote.decisive,
        explanation=vote.reason,
        reason_code=vote.reason_code,
        state=State.SUSPECTED,
        opened_t=now,
        changed_t=now,
        since=vote.t if since is None else since,
        keys=[vote.key],
        votes=votes,
        asked=vote.response,
    )
    incident.add(vote.evidence)
    return incident


def nodes_to_remove(incident: Incident) -> list[str]:
    """Return the machines that the incident's response drains or quarantines.

    Of a lost rack or switch these are the nodes that the job lost with it needs.
    """
    if incident.fault == "domain.lost":
        members = incident.details.members or ()
        return sorted(members) if incident.response == "restart" else []
    return incident.nodes if incident.culprit in MACHINE_CULPRITS and not is_spent(incident) else []


def is_spent(incident: Incident) -> bool:
    """Return whether a GPU's error has ended a process, and left nothing to repair."""
    return (incident.fault, incident.repair) == ("gpu.ecc_contained", "none")


def not_released(incident: Incident, nodes: Iterable[str]) -> list[str]:
    """Return those of an incident's nodes that were not returned to service since it began."""
    return [node for node in nodes if node not in (incident.details.released or ())]


def still_faulty(incident: Incident) -> list[str]:
    """Return the machines that an incident drains or quarantines, unless they were released."""
    return not_released(incident, nodes_to_remove(incident))


def is_bystander(incident: Incident, job: str) -> bool:
    """Return whether a job only shares a node with an incident's broken part."""
    return job in (incident.details.bystanders or ()) and job not in incident.jobs


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeRequest:
    """Ask the agents of `probers` to probe `node` over UDP, and with `by_witness` the witness."""

    decision_id: str
    node: str
    probers: tuple[str, ...]
    reason: str
    by_witness: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyRequest:
    """Ask the ranks of `job` to copy their last finished state early; this needs no quorum.

    `stalled`: the job is stalled, so its ranks have made their copies. Ask where they are instead.
    """

    decision_id: str
    job: str
    reason: str
    stalled: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ActionResult:
    """Outcome of an action, as delivered to the council."""

    decision_id: str
    outcome: Literal["done", "failed", "timed_out"]
    detail: ResultDetail = field(default_factory=ResultDetail)


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorEvent:
    """A command of an operator.

    Attributes:
        kind: `ack`: seen, being worked on. `approve`: carry out what waits for approval. `pause`,
            `resume`: stop and start all actions. `release`: a drained or quarantined node may be
            used again. `false_alarm`: close the incident and count it as wrong. `reset_brake`:
            reset the mass-failure circuit breaker. `maintenance_on`, `maintenance_off`: of a node
            or a job. `restart`: snapshot and restart a job. `move`: the same, without `node`.
            `save`: take a snapshot of a job.
        target: an incident's id, a node or a job; empty for everything.
    """

    kind: Literal[
        "ack",
        "approve",
        "pause",
        "resume",
        "release",
        "restart",
        "move",
        "save",
        "false_alarm",
        "reset_brake",
        "maintenance_on",
        "maintenance_off",
    ]
    target: str = ""
    who: str = ""
    reason: str = ""
    node: str = ""


Decision = (
    Vote
    | WitnessView
    | ProbeRequest
    | CopyRequest
    | IncidentChange
    | Progress
    | OutageChange
    | NodeChange
    | Action
)

"""All that a leader knows beyond the votes, the jobs' descriptions and the schedulers' reports.

It is one value. The parts of the council work on it directly, the leader stores it whenever it
differs from the stored one, and the next leader starts from it. So a fact that must last needs
only a field here. Nothing in it changes while all jobs train.

Jobs are named by their keys. Times are seconds on the ledger's clock. A field that is renamed
keeps its name in JSON, which stored states have.
"""

from typing import Any, Final, Literal

from msgspec import Struct, field

from detectors.core.leader.scheduler_view import JobObject, ListedJob
from outrider.incidents import (
    NO_START,
    ActionName,
    Incident,
    JobCondition,
    JobOutage,
    JobStop,
    RepairTarget,
    Replace,
)
from outrider.model.node_conditions import NodeCondition
from outrider.model.recovery.failure_record import FailureRecord
from outrider.model.recovery.restart_budget import FailureCount
from outrider.model.refusals import ActionRefusal, RefusalKind
from outrider.signals import CheckOccasion

#: `stored_state` reads the earlier versions.
STATE_VERSION: Final = 13


# --- orders ---


class OrderedAction(Struct, frozen=True, array_like=True):
    """What later decisions need of an order; its whole target may list thousands of ranks.

    Attributes:
        about: its node, or the key of its job; empty for a page.
        spares: the nodes to which a restart moves ranks.
    """

    incident: str
    action: ActionName
    about: str
    t: float
    fence: int
    spares: tuple[str, ...] = ()


class Answer(Struct, kw_only=True, omit_defaults=True):
    """What came of the last request for one action on one node or job.

    Attributes:
        t: when it was ordered or refused, or when its `outcome` came.
        attempt: of its job.
        repeats: how often it had been ordered before.
        error_code: why it has failed.
    """

    t: float
    refused: RefusalKind | None = None
    decision_id: str = ""
    attempt: int = 0
    repeats: int = 0
    outcome: str | None = None
    error_code: str = ""

    @property
    def is_under_way(self) -> bool:
        """Whether it was ordered, and has no outcome yet."""
        return bool(self.decision_id) and self.outcome is None


class IncidentOrders(Struct, kw_only=True, omit_defaults=True):
    """The requests that were made on behalf of one incident.

    Attributes:
        answers: by action and its node or job.
        is_counted: the mass-failure circuit breaker has counted it.
        is_page_due: operators are to be paged for it.
    """

    answers: dict[str, Answer] = {}
    approval: Literal["given", "expired"] | None = None
    is_counted: bool = False
    is_page_due: bool = False


class Guard(Struct, kw_only=True):
    """What holds actions back in the whole cluster.

    Attributes:
        removal_times: when incidents took nodes out of service.
        maintenance: the nodes and jobs under maintenance; a job by its name or its key.
        blind: so many nodes are silent at once that monitoring itself has probably failed.
        hold_until: until when the mass-failure circuit breaker is open; None: it is closed.
        node_lost_t: when a node last failed so that its jobs must leave it.
    """

    removal_times: list[float] = field(name="drastic", default_factory=list)
    maintenance: dict[str, bool] = {}
    paused: bool = False
    blind: bool = False
    hold_until: float | None = None
    node_lost_t: float | None = None


class Safety(Struct, kw_only=True):
    """What holds actions back for single racks, nodes and incidents.

    Attributes:
        domains, offenders: rack or switch, and node -> when nodes were taken out of service.
        approvals: incident -> until when an operator may approve.
        unfit_spares: nodes that failed the site's check; unused until their release.
    """

    domains: dict[str, list[float]] = {}
    offenders: dict[str, list[float]] = {}
    approvals: dict[str, float] = {}
    unfit_spares: list[str] = []


class RecoveryRecord(Struct, kw_only=True):
    """What has been ordered.

    Attributes:
        fence: the last fencing number that was used.
        actions: by decision id; `requests`: by incident.
        quarantined, drained: node -> the incident for which that was ordered.
        confirmed_t: such a node -> when a scheduler reported that it has taken it out.
        moved_off: such a node -> the unstarted jobs that were ordered to leave it.
        released_t, released_fence: node -> when and with which fence it was last released.
        claimed: spare -> the incident that uses it.
        refilled: repaired node that is a spare now -> the spare that took its slot.
        lost: when the mass-failure circuit breaker counted recent incidents.
    """

    fence: int = 0
    actions: dict[str, OrderedAction] = {}
    requests: dict[str, IncidentOrders] = {}
    quarantined: dict[str, str] = {}
    drained: dict[str, str] = {}
    confirmed_t: dict[str, float] = {}
    moved_off: dict[str, list[str]] = {}
    released_t: dict[str, float] = {}
    released_fence: dict[str, int] = field(name="released", default_factory=dict)
    claimed: dict[str, str] = {}
    refilled: dict[str, str] = {}
    lost: list[float] = []
    guard: Guard = field(default_factory=Guard)
    safety: Safety = field(default_factory=Safety)


# --- nodes ---


class NodeCheck(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The tests of a node that the site tests while it is idle.

    Attributes:
        result, result_t: of the last one, on the leader's clock; empty: there was none.
        order: identifies the test that should be running; empty: none. Nodes with the same order
            are tested together.
    """

    result: str = ""
    result_t: float = 0.0
    order: str = ""
    occasion: CheckOccasion = "spare"


class WantedRepair(Struct, kw_only=True):
    """A repair that waits, or was `ordered`."""

    incident: str
    fault: str
    target: RepairTarget
    ordered: bool = False


class WantedRelease(Struct, frozen=True):
    """A release that no scheduler has confirmed yet."""

    incident: str
    reason: str


# --- jobs ---


class NewestRestart(Struct, kw_only=True, omit_defaults=True):
    """The newest restart of a job that was ordered or refused.

    Attributes:
        attempt: the one that it ends; `wanted`: it also ends all later ones below this number.
        decided_t, outcome_t: when it was decided, and when its `outcome` came.
        error: why it failed; `error_code`: the same as one word.
        causes: the incidents for which a restart of this attempt was ordered, now or before.
        moves, shrinks, in_allocation, can_stay: what the last order for this attempt does.
        lacks_nodes: no scheduler had enough nodes for an order for this attempt.
        repeats: how often the same order was given before without effect.
    """

    attempt: int
    incident: str
    decided_t: float
    wanted: int = 0
    outcome_t: float = 0.0
    decision_id: str = ""
    refusal: ActionRefusal | None = None
    outcome: str | None = None
    error: str = ""
    error_code: str = ""
    causes: tuple[str, ...] = ()
    moves: tuple[Replace, ...] = ()
    shrinks: bool = False
    in_allocation: bool = False
    can_stay: bool = False
    lacks_nodes: bool = False
    repeats: int = 0

    def is_handed_over(self, incident: str) -> bool:
        """Return whether the launchers have let their turn pass. Each fault gives them one."""
        return self.error_code == NO_START and incident in self.causes


class Outage(Struct, kw_only=True, omit_defaults=True):
    """One attempt of a job that is down.

    Attributes:
        kind: as in `JobStop`.
        shown: what operators see of it; None: nothing yet, or it is dismissed.
        incident: the open incident that carries it; empty: none.
        uncovered_t: since when no confirmed incident carries it; None: one does.
        given_up: no one wants this attempt back; `quiet_until`: the same for a while.
        left_to_owner_t: since when the job is over through its own error.
    """

    incarnation: str
    kind: str
    since: float
    shown: JobOutage | None = None
    incident: str = ""
    uncovered_t: float | None = None
    given_up: bool = False
    quiet_until: float = 0.0
    left_to_owner_t: float | None = None


class JobRecord(Struct, kw_only=True, omit_defaults=True):
    """The state and the history of one job.

    Attributes:
        condition: what runs, what is wanted, and whose turn it is; None: it was not derived yet.
        listed: as its scheduler has listed it; None: its ranks have described it.
        listed_by: the scheduler that has listed such a job as running; empty: none has.
        described, epoch: the attempt of its last description, and its epoch; -1: unknown.
        attempt, began_t: its newest attempt, and when that was first heard of.
        is_starting, is_inactive: of that attempt, at the controller's last look.
        end: when and how its ranks have ended, once it has been inactive.
        stopped_by: the incident that has cost that attempt ranks, and has asked for its restart.
            The restart stays wanted when the incident is closed.
        continues: the job whose run, charts and account it has taken over; empty: none.
        is_attached: it has used the SDK or `outrider run`.
        namespace, jobset: where it is in Kubernetes, as its ranks report it.
        object: the owner of its pods; None: no deliverer has found that yet.
        first_failures: which of its nodes failed first.
        newcomers: the nodes that have replaced others with its present attempt.
        restart_times, snapshot_times: of recent orders.
    """

    condition: JobCondition | None = None
    listed: ListedJob | None = None
    listed_by: str = ""
    described: int = 0
    epoch: int = 0
    attempt: int = 0
    began_t: float = 0.0
    is_starting: bool = False
    is_inactive: bool = False
    end: tuple[float, JobStop] | None = None
    stopped_by: str = ""
    continues: str = ""
    is_attached: bool = False
    namespace: str = ""
    jobset: str = ""
    object: JobObject | None = None
    restart: NewestRestart | None = None
    failures: FailureCount = field(default_factory=FailureCount)
    first_failures: FailureRecord | None = None
    newcomers: list[str] = []
    restart_times: list[float] = []
    snapshot_times: list[float] = []

    def restart_of(self, attempt: int) -> NewestRestart | None:
        """Return what was decided last on a restart of an attempt."""
        restart = self.restart
        ends_it = restart and restart.attempt <= attempt < max(restart.wanted, restart.attempt + 1)
        return restart if ends_it else None


class CouncilState(Struct, kw_only=True):
    """The whole value.

    Attributes:
        incidents: by id, the open ones and the newest closed ones; `past`: ids of older ones.
        outlived: key of a suspicion that continues although its incident is handled -> since when.
        unvoted: open incident -> since when no witness has a vote on it.
        witnesses: those that have sent a view.
        dissenters: witness that alone finds many nodes late -> since when.
        node_faults: node -> the incidents that have broken it, oldest first.
        nodes: the state of each node, unless it is simply in service.
        older_conditions: empty, except in a state before version 6; see `stored_state`.
        start_seconds: run -> how long the slowest start of its jobs took.
        stopped_runs: run -> its last job, which is over and which no other has continued yet.
        commands: kind, key and body of the operators' commands in force. The leader keeps them.
    """

    version: int = STATE_VERSION
    incidents: dict[str, Incident] = {}
    past: list[str] = []
    outlived: dict[str, float] = field(name="doubted", default_factory=dict)
    unvoted: dict[str, float] = {}
    witnesses: list[str] = field(name="shown", default_factory=list)
    dissenters: dict[str, float] = field(name="odd", default_factory=dict)
    recovery: RecoveryRecord = field(default_factory=RecoveryRecord)
    node_faults: dict[str, list[str]] = {}
    nodes: dict[str, NodeCondition] = {}
    node_checks: dict[str, NodeCheck] = {}
    repairs: dict[str, WantedRepair] = {}
    releases: dict[str, WantedRelease] = {}
    jobs: dict[str, JobRecord] = {}
    older_conditions: dict[str, JobCondition] = field(name="conditions", default_factory=dict)
    outages: dict[str, Outage] = field(name="standstills", default_factory=dict)
    start_seconds: dict[str, float] = {}
    stopped_runs: dict[str, str] = {}
    commands: list[tuple[str, str, Any]] = field(name="standing", default_factory=list)

    def job(self, key: str) -> JobRecord:
        """Return the history of a job, which begins with this call if it has none."""
        return self.jobs.get(key) or self.jobs.setdefault(key, JobRecord())

    def is_brought_back(self, key: str) -> bool:
        """Return whether Outrider restarts a job: it is attached, or a restart was decided on."""
        record = self.jobs.get(key)
        return record is not None and (record.is_attached or record.restart is not None)

    def trouble_of(self, key: str) -> JobCondition | None:
        """Return the condition of a job, unless it simply trains or runs."""
        condition = record.condition if (record := self.jobs.get(key)) else None
        return condition if condition is not None and condition.reason_code else None

    @property
    def conditions(self) -> dict[str, JobCondition]:
        """The conditions of all jobs that do not simply train or run."""
        jobs = self.jobs.items()
        return {key: found for key, job in jobs if (found := job.condition) and found.reason_code}

    def orders_of(self, incident: str) -> IncidentOrders:
        """Return the requests on behalf of an incident."""
        requests = self.recovery.requests
        return requests.get(incident) or requests.setdefault(incident, IncidentOrders())

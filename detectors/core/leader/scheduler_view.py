"""The schedulers' latest reports on nodes, on new jobs, and on jobs that are not training.

The deliverer polls each scheduler and stores its newest report in the ledger. A report is a
complete state, not a delta, so one that is lost or repeated does no harm.
"""

from collections.abc import Container, Iterable, Mapping
from typing import Final, Literal, Protocol

import msgspec

from detectors.core.cluster.job_state import JobState
from outrider.model.job_keys import from_short_form, id_of, job_id_of, job_key, name_of

#: `partial`: some of its pods run, and hold their GPUs while the others wait. `cancelled`: by a
#: person, a time limit or a deletion. `gone`: the scheduler has forgotten it, or cannot start it
#: again. `ending`: its processes are being ended, and the scheduler does not yet show why.
#: `starting`: nothing keeps its pods from running, but not all run yet. `unknown`: the scheduler
#: has not answered, or with a state that Outrider does not know.
SchedulerState = Literal[
    "running",
    "pending",
    "partial",
    "held",
    "suspended",
    "cancelled",
    "completed",
    "failed",
    "gone",
    "ending",
    "starting",
    "unknown",
]
#: `failed_to_start`: its scheduler holds it for that. `held`: for any other reason.
ListedState = Literal[
    "running",
    "pending",
    "held",
    "failed_to_start",
    "suspended",
    "ending",
    "completed",
    "cancelled",
    "failed",
]
LISTED_ENDS: Final = ("completed", "cancelled", "failed")
#: How long a job without ranks keeps its record after it has left its nodes, seconds.
LISTED_SECONDS: Final = 600.0
#: How long a scheduler's word on a job's exits is waited for, seconds.
ANSWER_SECONDS: Final = 15.0
#: The same while it answers, and the job's turn to be read has not come.
BACKLOG_SECONDS: Final = 600.0


class JobObject(msgspec.Struct, frozen=True, array_like=True):
    """The object of a job in Kubernetes: the topmost owner of its pods."""

    api_version: str
    kind: str
    namespace: str
    name: str
    uid: str


class ScheduledJob(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job in its scheduler.

    Attributes:
        reason: why it waits, in the scheduler's words.
        launch, attempt: the submission and attempt that the scheduler was asked about.
        problem: why the scheduler cannot be asked now; the state is then its last answer.
        is_by_scheduler: it is held because it failed to start, and not by a person.
        is_blocked: it is pending for a reason that no free node would remove.
        is_purged: it is `gone` from the scheduler that has run it. Otherwise, the id may be that of
            another scheduler's job.
        is_pinned: it is pending, and still tied to the nodes that its last restart asked for.
        reported_t: when a webhook receiver reported this, on the ledger's clock. It is about
            whichever attempt ran then. None: the scheduler was asked.
        start: how often the scheduler has started it; 0: it replaces launchers without counting.
        is_evicted: a person or a queue has had its processes ended, and it may be started again.
        switched_wall: when it was last suspended or resumed, seconds since 1970; 0: never.
        ran_seconds: how long it had run until then; None: unknown.
        question: number of the witnesses' request that this answers; 0: they have made none.
        can_restart: False if its owner has forbidden a requeue.
        gpus: node -> the indices of the GPUs that it was given there. A view has only broken nodes.
    """

    state: SchedulerState
    reason: str = ""
    launch: str = ""
    attempt: int = 0
    problem: str = ""
    is_by_scheduler: bool = False
    is_blocked: bool = False
    is_purged: bool = False
    is_pinned: bool = False
    reported_t: float | None = None
    start: int = 0
    is_evicted: bool = False
    switched_wall: float = 0.0
    ran_seconds: float | None = None
    question: int = 0
    can_restart: bool = True
    gpus: dict[str, tuple[int, ...]] = {}

    def is_reported_since(self, began_t: float) -> bool:
        """Return whether a webhook receiver has reported this of the attempt that began then."""
        return self.reported_t is not None and self.reported_t >= began_t

    @property
    def is_stopped(self) -> bool:
        """Whether its scheduler keeps it from working. Ranks that save at their end do not hang."""
        return self.has_no_ranks or self.state in ("suspended", "ending") or self.is_evicted

    @property
    def has_no_ranks(self) -> bool:
        """Whether it has left its nodes."""
        return self.has_failed or self.is_purged or self.state in ("completed", "pending", "held")

    @property
    def has_ended(self) -> bool:
        """Whether it has come to an end that no person has asked for."""
        return self.state in ("failed", "completed", "gone")

    @property
    def has_failed(self) -> bool:
        """Whether its scheduler counts it as failed, even if it cannot start it again."""
        return self.state == "failed" or (self.state == "gone" and bool(self.reason))


class ListedJob(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job in its scheduler's list.

    Attributes:
        nodes: those on which it may use GPUs.
        parts: the ids under which its ranks are reported, if not `id`: its pods' nearest owners,
            or the job that has requested it as a spare.
        scheduler: the name of the target that has listed it.
        gpus: how many whole ones it has on each node at least; 0: unknown.
        reason: why its scheduler has ended it, unless a person has; or why only a part of it runs.
        has_left: the list no longer has it. It is `ending` until it is read by itself.
        lifecycle: the state in its record; only answers to operators have it.
    """

    name: str
    id: str
    nodes: tuple[str, ...] = ()
    user: str = ""
    namespace: str = ""
    scheduler: str = ""
    lifecycle: str = ""
    state: ListedState = "running"
    parts: tuple[str, ...] = ()
    has_left: bool = False
    gpus: int = 0
    reason: str = ""

    @property
    def has_ended(self) -> bool:
        """Whether it neither runs nor waits any more."""
        return self.state in LISTED_ENDS

    @property
    def key(self) -> str:
        """That of its record until its ranks are found, which may give it another name."""
        return job_key("", self.id)

    def is_on(self, fleet: Container[str]) -> bool:
        """Return whether it has one of these nodes, or none at all."""
        return not self.nodes or any(node in fleet for node in self.nodes)

    @property
    def aliases(self) -> set[str]:
        """What the ranks of this job may be known by; see `aliases_of`."""
        return aliases_of(self.id, self.namespace, self.name).union(self.parts)


def aliases_of(launch: str, namespace: str, name: str) -> set[str]:
    """Return a job's id and its `namespace/name`. Ranks in pods may report an id of their own."""
    return {job_id_of(launch), namespace and f"{namespace}/{name}"} - {""}


class _Record(Protocol):
    listed: ListedJob | None
    namespace: str
    is_inactive: bool


def without_record(jobs: Iterable[ListedJob], records: Mapping[str, _Record]) -> list[ListedJob]:
    """Return those of a scheduler's jobs that no record shows as they are."""
    shown = {record.listed for record in records.values()}
    taken: set[str] = set()
    for key, record in records.items():
        if record.listed is None:
            namespace = "" if record.is_inactive else record.namespace  # its name can pass on
            taken |= aliases_of(id_of(key), namespace, name_of(key))
    return [job for job in jobs if job not in shown and taken.isdisjoint(job.aliases)]


class SchedulerView(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of one scheduler.

    Attributes:
        drained: node that someone other than Outrider has drained -> the reason.
        maintained: those of them on which nothing runs; None: the scheduler does not show that.
        returned: node that Outrider has drained, and that is in service -> when that was read,
            seconds on the ledger's clock.
        down: broken nodes that get no job there, for whatever reason.
        dead: those of them that it does not take for alive.
        bound: node that Outrider has drained -> the jobs that still have pods there, as
            `namespace/name` -> whether those run.
        objects: key of a job whose object the leader has not stored yet -> that object.
        new_jobs: the listed ones whose record is missing or outdated.
        own_jobs: keys of jobs with ranks that it runs, until their records name a scheduler.
        shared: the nodes that have several jobs.
        has_backlog: it answers, but some jobs in trouble have not been read yet.
    """

    name: str = ""
    drained: dict[str, str] = {}
    maintained: tuple[str, ...] | None = None
    returned: dict[str, float] = {}
    down: tuple[str, ...] = ()
    dead: tuple[str, ...] = ()
    bound: dict[str, dict[str, bool]] = {}
    jobs: dict[str, ScheduledJob] = {}
    objects: dict[str, JobObject] = {}
    new_jobs: tuple[ListedJob, ...] = ()
    own_jobs: tuple[str, ...] = ()
    shared: tuple[str, ...] = ()
    has_backlog: bool = False


class SchedulerViews:
    """The answers of all schedulers together; an event for the council."""

    def __init__(self, views: Iterable[SchedulerView] = ()) -> None:
        self.drained: dict[str, str] = {}
        self.returned: dict[str, float] = {}
        self.down: set[str] = set()
        self.dead: set[str] = set()
        self.bound: dict[str, dict[str, bool]] = {}
        self.objects: dict[str, JobObject] = {}
        self.new_jobs: list[ListedJob] = []
        self.listed_by: dict[str, str] = {}
        self.names: set[str] = set()
        self.has_scheduler = False
        self._has_backlog = False
        self._jobs: dict[str, ScheduledJob] = {}
        for view in views:
            self.drained |= view.drained
            self.returned |= view.returned
            self.down.update(view.down)
            self.dead.update(view.dead)
            self.bound |= view.bound
            self.objects |= view.objects
            self.new_jobs += view.new_jobs
            self.listed_by |= dict.fromkeys(view.own_jobs, view.name)
            self.names.add(view.name)
            self._has_backlog |= view.has_backlog
            self.has_scheduler |= all(job.reported_t is None for job in view.jobs.values())
            for form, job in view.jobs.items():
                key = from_short_form(form, job.launch)
                is_found = job.state not in ("gone", "unknown")  # it may be another scheduler's
                if is_found or key not in self._jobs:
                    self._jobs[key] = job

    def changed_jobs(self, before: SchedulerViews) -> list[str]:
        """Return the keys of the jobs about which these answers differ from earlier ones."""
        keys = self._jobs | before._jobs
        return [key for key in keys if self._jobs.get(key) != before._jobs.get(key)]

    def has_stopped(self, state: JobState) -> bool:
        """Return whether a person or its scheduler has ended a job's ranks on purpose."""
        job = self.job(state)
        return job is not None and (job.state == "cancelled" or job.is_evicted)

    def is_awaited(self, state: JobState) -> bool:
        """Return whether a scheduler has yet to say what has become of a job."""
        job = self.job(state)
        is_open = job is None or bool(job.problem) or job.state == "ending"
        return self.has_scheduler and bool(job_id_of(state.launch)) and is_open

    def is_still_awaited(self, state: JobState, seconds: float) -> bool:
        """Return whether that word is worth waiting for, so long after the job's exits."""
        limit = BACKLOG_SECONDS if self._has_backlog and not self.job(state) else ANSWER_SECONDS
        return seconds < limit and self.is_awaited(state)

    def may_be_reported(self, state: JobState, seconds: float) -> bool:
        """Return whether a webhook receiver may yet report a job's end, so long after its exits."""
        job = self.job(state)
        is_open = job.state in ("running", "gone") if job else bool(job_id_of(state.launch))
        return is_open and seconds < LISTED_SECONDS

    def job(self, state: JobState) -> ScheduledJob | None:
        """Return what its scheduler reports of a job's present attempt; None: nothing."""
        job = self._jobs.get(state.key)
        if job is not None and job.reported_t is not None:
            return job if job.is_reported_since(state.attempt_start_t) else None
        return job if job is not None and job.attempt == state.attempt else None

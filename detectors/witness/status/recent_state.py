"""What one witness saw recently, for display: job histories, events of nodes, newest heartbeats.

A job's state and its end are in the leader's record. It is only noted here when ranks were heard.
All of it is kept in memory only, and every part is bounded.
"""

import math
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final
from weakref import WeakValueDictionary

import msgspec

from detectors.core.cluster.job_state import RANK_SOURCES, JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.table_quotas import eviction_candidates, job_capacity
from detectors.ledger.views import JobStatus, read_view
from detectors.witness.intake.job_descriptions import Slots
from detectors.witness.status.chart_data import (
    ErrorSeries,
    GaugeSeries,
    HighestCosts,
    RankWork,
    finite,
)
from outrider.base.system.clock import Clock
from outrider.incidents import JobCondition, Lifecycle
from outrider.model.fleet import Fleet
from outrider.model.job_keys import id_of, name_of
from outrider.protocol.restart_summaries import NodeRanks
from outrider.protocol.step_summaries import NodeSteps
from outrider.protocol.wire import Heartbeat
from outrider.signals import JobOwner, Signal, as_metric_value, is_writing, reported_key

#: Steps kept of one job: enough for a plot as wide as a screen; older ones are thinned out.
POINTS_MAX = 2_000
#: Jobs kept, or more in a large fleet, with fewer steps each. The longest silent one goes first.
JOBS_MAX = 1024
#: Events of all nodes together, about 1 kB each.
EVENTS_MAX = 20_000
#: Newest readings of counters and clocks of all nodes together.
READINGS_MAX = 20_000
#: Nodes that were displayed recently, and the readings kept for each beyond `READINGS_MAX`.
WATCHED_MAX = 64
WATCHED_READINGS_MAX = 256
#: In a fleet up to this size the gauges of all nodes are kept, else those of displayed ones.
CHARTED_NODES_MAX = 256
CHARTED_GPUS_MAX = 16
#: Starts, snapshots and exits kept of one job.
JOB_EVENTS_MAX = 200
#: A job whose record is gone is listed until so long after its end, seconds.
SHOWN_SECONDS = 600.0
#: Silence of all ranks after which a job's state is unknown, seconds: three reports of the agents,
#: which come every five minutes.
UNHEARD_SECONDS = 900.0
#: The same if its nodes send no heartbeats either; a node counts as lost after 35 s.
QUIET_SECONDS = 60.0

#: A node without heartbeats for this long is silent: a few are lost now and then.
SILENT_SECONDS = 10.0
#: Agents report running ranks every five minutes: after this long without a report none run.
UNREPORTED_SECONDS = 330.0

#: Kinds of which only the newest signal of each part is kept.
READINGS: Final = frozenset(
    {"gpu_state", "port_counters", "ecc", "row_remap", "nvlink", "pcie", "gpu_count", "storage"}
)
#: Kinds that make up a job's history.
HISTORY: Final = frozenset({"step", "phase", "job", "snapshot", "process_exit"})
#: Characters that are kept of a job's statement on how it is saved.
PROTECTION_LENGTH_MAX: Final = 500
_NO_AGENT: Final = "its SDK has no agent, so Outrider cannot order a snapshot: set OUTRIDER_AGENT"


@dataclass(slots=True)
class StepPoint:
    """One finished step.

    Attributes:
        wall: seconds since 1970.
        loss: may be NaN or infinite; None: unknown.
        step_s: duration, seconds; None: unknown.
    """

    wall: float
    step: int
    loss: float | None
    step_s: float | None


class JobEvent(msgspec.Struct, kw_only=True):
    """A start, snapshot or exit in a job's history; `count`: reports of the same."""

    wall: float
    kind: str
    step: Any
    text: str
    cause: str
    rank: int | None
    count: int = 1


@dataclass(slots=True, weakref_slot=True)
class JobHistory:
    """The charts of one job. Times are the witness's clock, seconds.

    Attributes:
        job: how lists and metrics name it: its key if another job had its name when it began.
        source: who described the job: `site` (the configuration), else the signal's source.
        epoch: how often it has begun to count its attempts again.
        ranks_max: the most ranks that it has had since it began to count, if it is elastic.
        timeouts: node -> time-outs of collectives that its ranks reported.
        shed: number of points that were thinned out.
        seen: what the engine knows of its ranks; None: it was not described yet.
        heard_t: when a running rank was heard last.
        reporter: the node that described it last, or else named it first.
        continues: the job whose charts it has taken over; `began_wall`: when its own begin.
        attempt_wall: when its attempt began; None: it is the first that was seen.
    """

    key: str
    job: str
    attempt: int = 1
    slots: tuple[tuple[str, int], ...] = ()
    user: int | None = None
    owner: JobOwner = field(default_factory=JobOwner)
    spares: tuple[str, ...] = ()
    source: str = "site"
    epoch: int = 0
    ranks_max: int = 0
    phase: str | None = None
    step: int = -1
    points: list[StepPoint] = field(default_factory=list)
    shed: int = 0
    work: RankWork = field(default_factory=RankWork)
    costs: HighestCosts = field(default_factory=HighestCosts)
    protection: str = ""
    events: deque[JobEvent] = field(default_factory=lambda: deque(maxlen=JOB_EVENTS_MAX))
    seen: JobState | None = None
    timeouts: Counter[str] = field(default_factory=Counter)
    heard_t: float = -math.inf
    reporter: str | None = None
    continues: str = ""
    began_wall: float = 0.0
    attempt_wall: float | None = None

    @property
    def exits(self) -> Collection[int]:
        """The ranks of this attempt that have ended."""
        return self.seen.exits if self.seen else ()

    @property
    def ended(self) -> str | None:
        """`JobStatus.ended`."""
        if self.seen is None or not self.seen.has_no_ranks:
            return None
        return "ended" if self.seen.has_ended_well else "failed"

    def has_point(self, steps: NodeSteps) -> bool:
        """Return whether steps add only the work of their ranks to the newest point."""
        return (
            bool(self.points)
            and steps.step == self.step
            and steps.shared.attempt == self.attempt
            and not self.exits
            and (not steps.each.loss or self.points[-1].loss is not None)
            and self.work.ends_with(steps.step)
        )

    def running_nodes(self) -> set[str]:
        """Return the nodes of ranks that have neither exited nor been lost in a reboot."""
        ended = self.seen.lost_at_boot.keys() | self.exits if self.seen else ()
        return {node for rank, (node, _) in enumerate(self.slots) if rank not in ended}


class RecentState:
    """Recent state of jobs and nodes. `cluster` is the engine's, which gets each signal first.

    Attributes:
        heard: node -> time of its newest heartbeat, on the clock of `now`.
        agentless: the nodes that are watched through Prometheus, with what it measures of them.
        jobs: histories by key, the job heard last at the end.
        started_t: since when this witness listens.
        on_step: called once for each finished step of a job.
    """

    def __init__(self, fleet: Fleet, clock: Clock, cluster: ClusterState | None = None) -> None:
        self._key_of = cluster.key_of if cluster else reported_key
        self._seen: Mapping[str, JobState] = cluster.jobs if cluster else {}
        self.fleet = fleet
        self._capacity = job_capacity(fleet)
        self.started_t = clock.monotonic()
        self.heard: dict[str, float] = {}
        self.agentless: Mapping[str, Collection[str]] = {}
        self.jobs: OrderedDict[str, JobHistory] = OrderedDict()
        for job in fleet.jobs:
            self.jobs[job.key] = JobHistory(job.key, job.job, job.attempt, job.slots)
        #: Name -> the job that was last listed by it.
        self._named = WeakValueDictionary({job.job: job for job in self.jobs.values()})
        self.on_step: Callable[[JobHistory, StepPoint], None] = lambda history, point: None
        self._clock = clock
        #: Job whose record is gone -> until when it is listed.
        self._shown_until: dict[str, float] = {}
        #: When a running job was last dropped for want of room.
        self._running_evicted_t = -math.inf
        #: The jobs that were dropped last: their successors take over their charts.
        self._dropped: deque[JobHistory] = deque(maxlen=WATCHED_MAX)
        self._known = frozenset(node.node for node in fleet.nodes)
        #: Node -> its boot, and when it was first heard after another boot (monotonic seconds).
        self._boots: dict[str, tuple[Any, float]] = {}
        self._events: deque[tuple[float, Signal]] = deque(maxlen=EVENTS_MAX)
        #: Ports whose last report was that they are down or slow.
        self._bad_links: OrderedDict[tuple[object, ...], bool] = OrderedDict()
        self._readings: dict[str, dict[tuple[str, Any], tuple[float, Signal]]] = {}
        self._readings_count = 0
        #: Node -> GPU -> its recent gauges.
        self.gauges: dict[str, dict[int, GaugeSeries]] = {}
        #: Node -> its recent error counts.
        self.errors: dict[str, ErrorSeries] = {}
        self._watched: OrderedDict[str, None] = OrderedDict()

    def set_fleet(self, fleet: Fleet) -> None:
        """Take other nodes, and drop what is kept of those that have left."""
        self.fleet = fleet
        self._capacity = job_capacity(fleet)
        before, self._known = self._known, frozenset(node.node for node in fleet.nodes)
        for node in before - self._known:
            self._readings_count -= len(self._readings.pop(node, ()))
            for table in (self.heard, self._boots, self.gauges, self.errors, self._watched):
                table.pop(node, None)

    def now(self) -> float:
        """Return monotonic seconds, the clock of `heard`."""
        return self._clock.monotonic()

    # --- input ---

    def on_heartbeat(self, node: str, boot: str | None = None) -> None:
        """Note a heartbeat; those of unknown nodes are ignored."""
        if node not in self._known:
            return
        now = self.heard[node] = self._clock.monotonic()
        before = self._boots.get(node)
        if before is None or before[0] != boot:
            self._boots[node] = boot, (-math.inf if before is None else now)

    def on_heartbeats(self, beats: Iterable[Heartbeat]) -> None:
        """Note heartbeats that were received together."""
        now, heartbeat_times, boots = self._clock.monotonic(), self.heard, self._boots
        for beat in beats:
            if (known := boots.get(beat.node)) is not None and known[0] == beat.boot:
                heartbeat_times[beat.node] = now
            else:
                self.on_heartbeat(beat.node, beat.boot)

    def on_members(self, signal: Signal) -> None:
        """Note a node's report on a job's ranks: they are running."""
        history = self.jobs.get(self._key_of(signal))
        if history is not None:
            history.heard_t = self._clock.monotonic()

    def on_signal(self, signal: Signal) -> None:
        """Note any other signal."""
        if signal.kind == "link":
            self._add_reading(signal)
        if signal.kind in HISTORY:
            if signal.job is not None and not is_writing(signal):
                self._add_to_history(signal)
        elif signal.kind in READINGS:
            self._add_reading(signal)
        elif signal.kind == "link" and self._repeats_good_link(signal):
            return
        elif signal.node is not None or signal.switch is not None:
            self._events.append((self._clock.wall(), signal))
            if signal.kind == "collective_timeout" and signal.node in self._known:
                self._count_timeout(signal)

    def _repeats_good_link(self, signal: Signal) -> bool:
        """Return whether a port of a large fleet is well, as before. That would displace events."""
        port, data = (signal.node, signal.nic, signal.port), signal.data
        if signal.source != "ports" or len(self._known) <= CHARTED_NODES_MAX:
            return False
        if data.get("state") == "up" and data.get("rate_gbps") == data.get("rate_max_gbps"):
            return not self._bad_links.pop(port, False)
        self._bad_links[port] = True
        if len(self._bad_links) > EVENTS_MAX:
            self._bad_links.popitem(last=False)
        return False

    def on_node_steps(self, steps: NodeSteps) -> None:
        """Note the steps of a node's ranks, none of which `on_signal` has got."""
        history = self.jobs.get(self._key_of(steps.first))
        if history is not None and history.has_point(steps):
            history.heard_t = self._clock.monotonic()
        else:
            self.on_signal(steps.first)
            history = self.jobs.get(self._key_of(steps.first))
            if history is None or not self._check_attempt(history, steps.first):
                return
        history.work.add_others(steps)
        history.costs.add_others(steps)

    def on_node_ranks(self, ranks: NodeRanks) -> None:
        """Note the other ranks of a report of which `on_signal` has got the first."""
        first, others = ranks.first, ranks.ranks[1:]
        history = self.jobs.get(self._key_of(first))
        if history is None or not self._check_attempt(history, first):
            return
        if first.kind != "phase":
            self._add_event(history, first, len(others))

    def _count_timeout(self, signal: Signal) -> None:
        if (history := self.jobs.get(self._key_of(signal))) is not None:
            history.timeouts[str(signal.node)] += 1

    # --- jobs ---

    def listed(self) -> list[JobHistory]:
        """Return the jobs with known ranks, the most recently updated first."""
        for key, until in list(self._shown_until.items()):
            if self.now() >= until:
                del self._shown_until[key]
                self.jobs.pop(key, None)
        return [history for history in reversed(self.jobs.values()) if history.slots]

    def slurm_names(self) -> set[str]:
        """Return the names of the jobs that run under Slurm, and not in pods."""
        jobs = self.jobs.values()
        return {job.job for job in jobs if job.owner.partition and not job.owner.namespace}

    def find(self, job: str) -> JobHistory | None:
        """Return the job that lists show by this word, or whose key it is."""
        named = self._named.get(job)
        is_listed = named and named.job == job and named.slots and self.jobs.get(named.key) is named
        return named if is_listed else self.jobs.get(job)

    def pass_on_names(self, finished: Container[str]) -> None:
        """List another job by the name of one that its controller has as finished.

        A witness that has started since did not see it end, and takes it for running.
        """
        histories = [history for history in self.jobs.values() if history.slots]
        others = {name_of(job.key): job for job in histories if job.key not in finished}
        for history in (history for history in histories if history.key in finished):
            if heir := others.get(history.job):
                heir.job, history.job = history.job, history.key
                self._named[heir.job] = heir

    def drop(self, key: str) -> None:
        """Stop showing a job that has made way for another."""
        self._dropped.extend(filter(None, [self.jobs.pop(key, None)]))

    def note_over(self, key: str) -> None:
        """Note that a job's record is gone."""
        if history := self.jobs.get(key):
            ended_t = history.seen.ended_t if history.seen and history.ended else -math.inf
            self._shown_until[key] = ended_t + SHOWN_SECONDS

    def continue_charts(self, old: str, new: str) -> None:
        """Put the steps and events of a job before those of the one that continues it, once."""
        history = self.jobs.get(new)
        if history is None or history.continues:
            return
        history.continues = old
        dropped = (found for found in self._dropped if found.key == old)
        if (before := self.jobs.get(old) or next(dropped, None)) is not None:
            history.points[:0] = before.points
            history.shed += before.shed + 1  # consoles then load all points again
            start = self._add_job_event("attempt", None, "1")
            start.wall = history.began_wall
            history.events = deque([*before.events, start, *history.events], JOB_EVENTS_MAX)

    def job_states(self) -> dict[str, JobStatus]:
        """Return what the ranks of each listed job show, for `CouncilView.with_conditions`."""
        now = self._clock.monotonic()
        return {
            history.job: JobStatus(
                attempt=history.attempt,
                ranks=len(history.slots),
                shrunk_from=history.ranks_max if history.ranks_max > len(history.slots) else None,
                ended=history.ended,
                spares=history.spares,
                state=history.ended or ("running" if self.is_running(history.key) else "unknown"),
                lifecycle=Lifecycle.TRAINING if history.step >= 0 else Lifecycle.RUNNING,
                name=name_of(history.key),
                id=id_of(history.key),
                user=history.user,
                owner=history.owner,
                saving=(history.ended is None and history.costs.maximum()) or msgspec.UNSET,
                protection=(history.ended is None and history.protection) or msgspec.UNSET,
                heard_s=(
                    round(now - history.heard_t, 1) if math.isfinite(history.heard_t) else None
                ),
            )
            for history in self.listed()
        }

    def busy_spares(self, conditions: Mapping[str, JobCondition]) -> set[str]:
        """Return the spares of the configuration on which a job runs or waits."""
        spares = set(self.fleet.spares)
        waiting = {
            key
            for key, job in conditions.items()
            if (job.state is Lifecycle.WAITING and job.reason_code != "held")
            or job.reason_code in ("failed", "no_effect")  # only its restart has failed
        }
        jobs = self.jobs.items() if spares else ()
        running = (job for key, job in jobs if self.is_running(key) or key in waiting)
        held = ({*job.spares, *(node for node, _ in job.slots)} for job in running)
        return {node for nodes in held for node in nodes & spares}

    def is_running(self, job: str) -> bool:
        """Return whether running ranks of a job send signals to this witness."""
        history = self.jobs.get(job)
        if history is None or history.ended:
            return False
        now = self.now()
        nodes = (
            node not in self._known or now - self.heard.get(node, -math.inf) < QUIET_SECONDS
            for rank, (node, _) in enumerate(history.slots)
            if rank not in history.exits
        )
        silence = now - history.heard_t
        return silence < QUIET_SECONDS or (silence < UNHEARD_SECONDS and any(nodes))

    def is_silent(self, node: str) -> bool:
        """Return whether a node sends no heartbeats; one not heard yet may, right after a start."""
        heartbeat_t = self.heard.get(node, self.started_t)
        return self._clock.monotonic() - heartbeat_t >= SILENT_SECONDS

    def is_gone(self, job: str) -> bool:
        """Return whether a job no longer runs on the nodes where its ranks were."""
        history = self.jobs.get(job)
        if history is None:
            return self._clock.monotonic() - self._running_evicted_t >= UNREPORTED_SECONDS
        if history.ended:
            return True
        if self._clock.monotonic() - max(history.heard_t, self.started_t) >= UNREPORTED_SECONDS:
            return True
        return bool(history.slots) and all(
            self.is_silent(node) or self._has_booted_since(node, history.heard_t)
            for node in history.running_nodes()
        )

    def _has_booted_since(self, node: str, t: float) -> bool:
        return node in self._boots and self._boots[node][1] > t

    def has_vanished(self, job: str, seconds: float) -> bool:
        """Return whether no rank of a job was heard for so long, although it would have been."""
        now = self.now()
        if (history := self.jobs.get(job)) is None:
            return now - max(self._running_evicted_t, self.started_t) >= seconds
        if now - max(history.heard_t, self.started_t) < seconds:
            return False
        return bool(history.ended) or not self._may_be_running(history, now)

    def _may_be_running(self, history: JobHistory, now: float) -> bool:
        """Return whether a silent job may run: its silence may have another reason."""
        nodes = history.running_nodes()
        beating = {node for node, at in self.heard.items() if now - at < QUIET_SECONDS}
        if not beating or 2 * len(beating - nodes) < len(self._known - nodes):
            return True  # this witness hears less than half of the other nodes
        if history.source in RANK_SOURCES:
            return False  # agents report running ranks again and again
        if history.source == "site":
            return bool(history.slots)  # the configuration has it until it is changed
        return not all(self._has_booted_since(node, history.heard_t) for node in beating & nodes)

    def _evict(self) -> None:
        """Drop the oldest histories of ended jobs, or else one of a running job."""
        names = eviction_candidates({name: job.reporter for name, job in self.jobs.items()})
        histories = (self.jobs[name] for name in names)
        idle = (history.key for history in histories if not history.slots or history.ended)
        # Several, because this looks at all of them.
        for key in list(islice(idle, max(1, len(names) // 100))) or names[:1]:
            if not self.jobs.pop(key).ended:
                self._running_evicted_t = self._clock.monotonic()

    def _add_to_history(self, signal: Signal) -> None:
        key = self._key_of(signal)
        history = self.jobs.get(key)
        if history is None:
            if len(self.jobs) >= max(JOBS_MAX, self._capacity):
                self._evict()
            history = self.jobs[key] = JobHistory(
                key, key, reporter=signal.node, began_wall=self._clock.wall()
            )
        self.jobs.move_to_end(key)
        if not self._check_attempt(history, signal):
            return
        if (seen := self._seen.get(key)) is not None:
            history.seen = seen
            self._shown_until.pop(key, None)
        # Agents save dead ranks too.
        if signal.value != "end" and signal.kind not in ("snapshot", "process_exit"):
            history.heard_t = self._clock.monotonic()
        match signal.kind:
            case "job":
                history.reporter = signal.node
                history.source = signal.source or history.source
                history.user = signal.data.get("user", history.user)
                if owner := signal.data.get("owner"):
                    history.owner = read_view(JobOwner, owner)
                if history.protection in ("", _NO_AGENT):
                    history.protection = _NO_AGENT if signal.data.get("lacks_agent") else ""
                if not history.slots:
                    self._label(history)
                self._set_slots(history, signal.data.get("slots"))
                if signal.data.get("nodes_min"):
                    history.ranks_max = max(history.ranks_max, len(history.slots))
                spares = signal.data.get("spares")
                history.spares = tuple(map(str, spares)) if isinstance(spares, list | tuple) else ()
            case "step":
                self._add_step(history, signal)
            case "phase":
                history.phase = str(signal.value)
                if history.phase == "init":  # another run of the same process counts from 0
                    history.step = -1
            case "snapshot" if signal.data.get("state") == "protection":
                history.protection = (signal.text or "")[:PROTECTION_LENGTH_MAX]
            case _:
                self._add_event(history, signal)

    def _label(self, history: JobHistory) -> None:
        """List a new job by its name, unless another job runs under that or another user has it."""
        name = name_of(history.key)
        holder = self.find(name)
        if holder is not None and holder.slots:
            has_stopped = bool(holder.exits) or not self.is_running(holder.key)
            is_over = holder.ended == "ended"
            owners = {(job.user, job.owner.namespace) for job in (holder, history)}
            if not (is_over or (has_stopped and len(owners) == 1)):
                return
            holder.job = holder.key
            if holder.key in self._shown_until:
                self.drop(holder.key)
        history.job = name
        self._named[name] = history

    def _check_attempt(self, history: JobHistory, signal: Signal) -> bool:
        """Begin a new attempt if the signal belongs to one. Return False if it is of an old one."""
        attempt = signal.value if signal.kind == "job" else signal.data.get("attempt")
        if not isinstance(attempt, int):
            return True
        # A job that ended and is started again may count its attempts from the beginning.
        epoch = int(signal.data.get("epoch") or 0) if signal.kind == "job" else 0
        has_ended = history.key in self._shown_until and signal.kind == "job"
        started_again = has_ended or epoch > history.epoch
        history.epoch = epoch if has_ended else max(history.epoch, epoch)
        if attempt < history.attempt and not started_again:
            return False
        if attempt > history.attempt or started_again:
            if attempt <= history.attempt:
                history.ranks_max = 0
            history.attempt = attempt
            history.step = -1
            history.phase = None
            history.costs = HighestCosts()
            history.protection = ""
            history.events.append(self._add_job_event("attempt", None, str(attempt)))
            history.attempt_wall = history.events[-1].wall
        return True

    @staticmethod
    def _set_slots(history: JobHistory, slots: Any) -> None:
        if isinstance(slots, Slots):
            history.slots = slots
        elif isinstance(slots, list | tuple):
            pairs = [
                slot
                for slot in slots
                if isinstance(slot, list | tuple) and len(slot) == 2 and isinstance(slot[1], int)
            ]
            history.slots = tuple((str(node), gpu) for node, gpu in pairs)

    def _finished_wall(self, step: Signal) -> float:
        """Return when a step was finished: its report may have waited at the agent, or here."""
        observed = finite(step.data.get("observed_s"))  # 0: before its node's last boot
        waited = max(0.0, self._clock.monotonic() - observed) if observed else 0.0
        return self._clock.wall() - waited - (finite(step.data.get("age_s")) or 0.0)

    def _add_step(self, history: JobHistory, signal: Signal) -> None:
        if not isinstance(signal.value, int | float) or not math.isfinite(signal.value):
            return
        step = int(signal.value)
        wall = self._finished_wall(signal)
        if signal.rank is not None:
            history.work.add(signal.rank, len(history.slots), step, wall, signal.data)
        history.costs.add(wall, signal.data)
        loss = as_metric_value(signal.data.get("loss"))
        if step < history.step and history.phase == "end":
            history.step = -1
        if step <= history.step:
            if step == history.step and loss is not None and history.points:
                point = history.points[-1]
                # One rank's NaN counts for the whole step, whichever rank reports first.
                if point.loss is None or not math.isfinite(loss):
                    point.loss = loss
            return
        history.step = step
        history.phase = "train"
        history.points.append(StepPoint(wall, step, loss, finite(signal.data.get("step_s"))))
        self.on_step(history, history.points[-1])
        if len(history.points) > min(POINTS_MAX, POINTS_MAX * JOBS_MAX // len(self.jobs)):
            half = len(history.points) // 2
            history.points[:half] = history.points[:half:2]
            history.shed += half - half // 2

    def _add_event(self, history: JobHistory, signal: Signal, count: int = 1) -> None:
        """Add a snapshot's state or a rank's end; the same report of many ranks is one event."""
        if signal.kind == "snapshot":
            text = str(signal.data.get("state", ""))
        else:
            text = str(signal.data.get("reason") or signal.value)
        for event in islice(reversed(history.events), 4):
            if (event.kind, event.text, event.step) == (signal.kind, text, signal.value):
                event.count += count
                return
        cause = str(signal.data.get("cause", ""))
        history.events.append(
            self._add_job_event(signal.kind, signal.value, text, cause, signal.rank)
        )

    def _add_job_event(
        self, kind: str, step: Any, text: str, cause: str = "", rank: int | None = None
    ) -> JobEvent:
        return JobEvent(
            wall=self._clock.wall(), kind=kind, step=step, text=text, cause=cause, rank=rank
        )

    # --- nodes ---

    def watch(self, node: str) -> list[tuple[float, Signal]]:
        """Return the newest readings of a node, and keep all of them for a while from now on.

        Returns:
            (seconds since 1970, signal) pairs.
        """
        if not self._is_charted(node):
            for wall, signal in self._readings.get(node, {}).values():
                if signal.kind in ErrorSeries.KINDS:
                    self._add_errors(wall, signal)
        self._watched[node] = None
        self._watched.move_to_end(node)
        if len(self._watched) > WATCHED_MAX:
            oldest, _ = self._watched.popitem(last=False)
            if not self._is_charted(oldest):
                self.gauges.pop(oldest, None)
                self.errors.pop(oldest, None)
        return list(self._readings.get(node, {}).values())

    def events(self, node: str, limit: int = 50) -> list[tuple[float, Signal]]:
        """Return (seconds since 1970, signal) of a node's newest events, newest first."""
        found = []
        for entry in reversed(self._events):
            if entry[1].node == node:
                found.append(entry)
                if len(found) == limit:
                    break
        return found

    def _is_charted(self, node: str) -> bool:
        return len(self._known) <= CHARTED_NODES_MAX or node in self._watched

    def _add_errors(self, wall: float, signal: Signal) -> None:
        self.errors.setdefault(str(signal.node), ErrorSeries()).add(wall, signal)

    def _add_reading(self, signal: Signal) -> None:
        if signal.node is None or signal.node not in self._known:
            return
        gpu = signal.gpu if signal.kind == "gpu_state" else None
        if gpu is not None and 0 <= gpu < CHARTED_GPUS_MAX and self._is_charted(signal.node):
            series = self.gauges.setdefault(signal.node, {}).setdefault(gpu, GaugeSeries())
            series.add(self._clock.wall(), signal.data)
        if signal.kind in ErrorSeries.KINDS and self._is_charted(signal.node):
            self._add_errors(self._clock.wall(), signal)
        readings = self._readings.setdefault(signal.node, {})
        part = (signal.nic, signal.port, signal.mount) if signal.gpu is None else signal.gpu
        part_key = (signal.kind, part)
        if part_key not in readings:
            if signal.node in self._watched:
                has_space = len(readings) < WATCHED_READINGS_MAX
            else:
                has_space = self._readings_count < READINGS_MAX
            if not has_space:
                return
            self._readings_count += 1
        readings[part_key] = (self._clock.wall(), signal)

"""State of the cluster as signals report it: its nodes, its jobs, and which GPUs they use.

The rules read it; it raises no suspicions itself.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Final

import msgspec

from detectors.core.cluster.gpu_index import GPUS_MAX, Gpu, GpuIndex
from detectors.core.cluster.job_starts import (
    DescribedStart,
)
from detectors.core.cluster.job_state import JobState, observed_t
from detectors.core.cluster.node_names import NodeNames
from detectors.core.cluster.nvlink_domains import NvlinkDomains
from detectors.core.cluster.table_quotas import eviction_candidates, job_capacity
from detectors.core.cluster.topology import Topology, topology_of
from detectors.core.cluster.window import NEVER
from outrider.model.fleet import Fleet, Job, Node
from outrider.model.fleet_change import FleetChange
from outrider.model.job_keys import is_pod, job_key, name_of
from outrider.signals import (
    NUMBER,
    PHASES,
    CollectiveErrorPayload,
    JobPayload,
    Payload,
    PhasePayload,
    Signal,
    SnapshotPayload,
    StepPayload,
    Subject,
)

#: Larger attempt numbers are ignored as errors: all later ones would look old.
ATTEMPT_MAX = 1_000_000
#: Sources that read steps from a log or a scrape, possibly after the rank has ended.
INDIRECT_SOURCES: Final = frozenset({"logs", "trainer"})
#: Jobs kept beyond those that the fleet can run. Ended ones are dropped first, then the smallest.
JOBS_MAX = 1024
#: Jobs of one node whose ranks' GPUs are kept.
NODE_JOBS_MAX = 64


@dataclass(frozen=True, slots=True)
class JobGpus:
    """The UUIDs of a job's GPUs on one node: that of each rank, and further ones that they use."""

    of_rank: dict[int, str]
    others: tuple[str, ...] = ()


_NO_GPUS: Final = JobGpus({})


class ClusterState:
    """Nodes and jobs as known now.

    A node's index in `nodes` is its row in every array, until the fleet changes. `row` has the
    nodes of the fleet; `node` also has those that have left, because rules remember their parts.
    """

    def __init__(self, fleet: Fleet, now: float = 0.0) -> None:
        self.node: dict[str, Node] = {}
        self._topology: Topology | None = None
        self.nvlink = NvlinkDomains()
        self._index_nodes(fleet)
        #: Node outside the fleet -> its last heartbeat. Other witnesses may have it already.
        self.outsiders: dict[str, float] = {}
        #: Empty nodes that others have drained in their scheduler; None: no scheduler reports that.
        self.drained: frozenset[str] | None = None
        #: Nodes that fell silent in such a maintenance, and have not been heard since.
        self.shut_down: set[str] = set()
        #: Nodes on which a scheduler runs several jobs, with or without ranks.
        self.shared_nodes: frozenset[str] = frozenset()
        #: Node -> when a job was last heard to have moved off it.
        self.left_t: dict[str, float] = {}
        #: By key; see `outrider.model.job_keys`.
        self.jobs: dict[str, JobState] = {}
        #: Node, or name -> the keys of its jobs, the one that started last at the end.
        self.node_jobs: dict[str, tuple[str, ...]] = {}
        self._named: dict[str, dict[str, None]] = {}
        #: Node -> the keys of its jobs that only their scheduler knows. The leader keeps this.
        self.listed_on: dict[str, set[str]] = {}
        #: Job whose GPUs a later one has got -> its last attempt. Late reports of that are ignored.
        self.replaced: dict[str, int] = {}
        self._configured = {job.job: job for job in fleet.jobs}
        for job in fleet.jobs:
            self._add(JobState(job, now))
        #: Called with each job that is forgotten.
        self.on_forget: list[Callable[[JobState], None]] = []
        #: Reason -> number of signals that could not be used; exported as a metric.
        self.counted: dict[str, int] = {}
        self._attempt_began: Callable[[str, bool], None] = lambda job, is_new_launch: None
        #: Node -> job -> its GPUs there. They may precede the job's members.
        self._job_gpus: dict[str, dict[str, JobGpus]] = {}

    @cached_property
    def gpus(self) -> GpuIndex:
        """All GPUs that are known."""
        return GpuIndex(self.fleet)

    @property
    def topology(self) -> Topology:
        """What the nodes and ports share."""
        if self._topology is None:
            self._topology = topology_of(self.fleet)
        return self._topology

    def _index_nodes(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self._capacity = JOBS_MAX + job_capacity(fleet)
        self.nodes = [node.node for node in fleet.nodes]
        self.row = {name: row for row, name in enumerate(self.nodes)}
        self.node.update(zip(self.nodes, fleet.nodes, strict=True))
        self.rack = {node.node: node.rack for node in fleet.nodes}
        self.names = NodeNames(fleet)
        self.nvlink.set_fleet(fleet)
        self._topology = None

    def set_fleet(self, fleet: Fleet) -> list[int | None]:
        """Replace the nodes and keep the jobs. Return each node's old row; None if it is new."""
        before = self.row
        self._index_nodes(fleet)
        self.gpus.set_fleet(fleet)
        for name in self._job_gpus.keys() - self.row.keys():
            del self._job_gpus[name]
        return [before.get(name) for name in self.nodes]

    def split_change(self, change: FleetChange) -> tuple[FleetChange, FleetChange]:
        """Return the part of a change that can be made now, and the part that must wait.

        A node stays while a job has ranks on it: if it is gone, the job has lost it.
        """
        busy = {name: None for name in change.removed if self.jobs_on(name)}
        idle = tuple(name for name in change.removed if name not in busy)
        return msgspec.structs.replace(change, removed=idle), FleetChange(removed=tuple(busy))

    def watch_attempts(self, began: Callable[[str, bool], None]) -> None:
        """Have `began` called with each job that begins an attempt, and whether it is a new job."""
        self._attempt_began = began

    def count(self, reason: str) -> None:
        """Count a signal that is not used."""
        self.counted[reason] = self.counted.get(reason, 0) + 1

    # --- jobs ---

    def begin(self, now: float) -> None:
        """Start the clocks of jobs that were configured before any signal."""
        for state in self.jobs.values():
            if not state.reported:
                state.hang_clock_start_t = state.phase_t = now

    def find_key(self, name: str, job_id: object = None, node: str | None = None) -> str:
        """Return the key of the job that a report from a node is about, known or not.

        Logs and exporters give no id: they mean the newest job of that name, if possible on their
        node. A job that is known without an id, as from the configuration, takes any.
        """
        key = job_key(name, job_id)
        if key in self.jobs:
            return key
        named = self._named.get(name, {})
        if job_id:
            return job_key(name) if job_key(name) in named else key
        on_node = [other for other in self.node_jobs.get(node or "", ()) if other in named]
        return next(reversed(on_node or named), key)

    def key_of(self, signal: Signal) -> str:
        """Return the key of a signal's job; empty: it names none."""
        if not signal.job:
            return ""
        return self.find_key(signal.job, signal.data.get("launch"), signal.node)

    def keyed(self, signal: Signal) -> Signal:
        """Return a signal as rules read it: with its job's key in place of the name."""
        key = self.key_of(signal)
        return signal if key in ("", signal.job) else msgspec.structs.replace(signal, job=key)

    def named(self, name: str, newest: int | None = None) -> list[JobState]:
        """Return the jobs of one name, or so many of them; the one that started last at the end."""
        keys = islice(reversed(self._named.get(name, {})), newest)
        return [self.jobs[key] for key in keys][::-1]

    def sharing_nodes(self, state: JobState) -> list[JobState]:
        """Return the other jobs of a job's name that have slots on its nodes, also ended ones."""
        keys = {key: None for node in state.node_ranks for key in self.node_jobs.get(node, ())}
        others = map(self.jobs.__getitem__, keys)
        return [other for other in others if other.name == state.name and other is not state]

    def jobs_on(self, node: str) -> list[JobState]:
        """Return the jobs with a slot on `node`, except ended ones."""
        states = map(self.jobs.__getitem__, self.node_jobs.get(node, ()))
        return [state for state in states if not (state.ended or state.is_inactive)]

    def latest_on(self, node: str, since: float = NEVER) -> list[JobState]:
        """Return those whose ranks had not all ended by `since`, or before another job began."""
        states = self.jobs_on(node)
        newest_t = max([since, *(state.attempt_start_t for state in states)])
        return [state for state in states if not (state.has_no_ranks and state.ended_t < newest_t)]

    def running_on(self, node: str) -> list[JobState]:
        """Return those of them that have ranks left, and so can be held up by the node."""
        return [state for state in self.jobs_on(node) if state.outcome is None]

    def has_ranks_on(self, node: str) -> bool:
        """Return whether a node has a rank that is not known to have ended."""
        return any(set(job.node_ranks[node]).difference(job.exits) for job in self.running_on(node))

    def is_maintained(self, node: str) -> bool:
        """Return whether others have drained a node, and no rank shows that this is outdated."""
        return node in (self.drained or ()) and not self.has_ranks_on(node)

    def allocated_spares(self) -> set[str]:
        """Return the nodes that wait as spares in the allocations of jobs."""
        states = (state for state in self.jobs.values() if state.job.spares)
        running = (state for state in states if not (state.ended or state.is_inactive))
        return {node for state in running for node in state.job.spares}

    def set_rank_gpus(
        self, node: str, job: str, uuids: Iterable[tuple[int, str]], others: tuple[str, ...] = ()
    ) -> None:
        """Note on which GPUs a job's ranks on a node train."""
        if node in self.row:
            jobs = self._job_gpus.setdefault(node, {})
            before = jobs.pop(job, _NO_GPUS)  # a rank's own report names no further GPUs
            jobs[job] = JobGpus(dict(list(uuids)[:GPUS_MAX]), others[:GPUS_MAX] or before.others)
            if len(jobs) > NODE_JOBS_MAX:
                del jobs[next(iter(jobs))]

    def gpus_of(self, state: JobState, node: str) -> JobGpus:
        """Return the GPUs of a node that a job is known to use."""
        jobs = self._job_gpus.get(node, {})
        return jobs.get(state.key) or jobs.get(state.name, _NO_GPUS)  # stored journals may lack ids

    def _uuid_of(self, state: JobState, rank: int) -> str | None:
        return self.gpus_of(state, state.slots[rank][0]).of_rank.get(rank)

    def slot_of(self, state: JobState, rank: int) -> tuple[str, int | None]:
        """Return a rank's node and its GPU's index: by the UUID, else from the job's slots."""
        node, index = state.slots[rank]
        uuid = self._uuid_of(state, rank)
        return node, index if uuid is None else self.gpus.index_of(node, uuid)

    def rank_subject(self, state: JobState, rank: int) -> Subject:
        """Return a rank with its node, and with its GPU unless that is a guess."""
        node, index = self.slot_of(state, rank)
        uuid = self._uuid_of(state, rank)
        gpu = None if uuid is None and self._is_guess(state, node) else index
        return Subject(job=state.key, node=node, gpu=gpu, uuid=uuid, rank=rank)

    def _is_guess(self, state: JobState, node: str) -> bool:
        """Return whether a job's slots on a node may be local ranks, and not indices of GPUs.

        They are the same where the job has all GPUs, or all that other jobs do not name.
        """
        job_gpus = {state.slots[rank][1] for rank in state.node_ranks[node]}
        if job_gpus != set(range(len(job_gpus))):
            return False
        taken = {
            self.slot_of(other, rank)[1]
            for other in self.jobs_on(node)
            if other is not state
            for rank in other.node_ranks[node]
        }
        count = self.node[node].gpus if node in self.node else 0
        return len(job_gpus) < count and not job_gpus | taken >= set(range(count))

    def rank_on(self, node: str, index: int | None, uuid: str | None = None) -> Subject:
        """Return the job and rank that run on a GPU, if they are known."""
        for state in self.latest_on(node):
            for rank in state.node_ranks.get(node, ()):
                own = self._uuid_of(state, rank)
                if own is not None and uuid is not None:
                    is_its = own == uuid
                else:
                    is_its = index is not None and self.slot_of(state, rank)[1] == index
                if is_its and (own is not None or not self._is_guess(state, node)):
                    return Subject(job=state.key, rank=rank)
        return Subject()

    def gpu_subject(self, gpu: Gpu) -> Subject:
        """Return a GPU's names with the rank that runs on it."""
        return gpu.subject() | self.rank_on(gpu.node, gpu.index, gpu.uuid)

    def update_job(self, signal: Signal, payload: JobPayload, now: float) -> JobState | None:
        """Apply a `job` signal: the members of an attempt (`value`), or the end of the job.

        Returns:
            The job; None if the signal is old or the job has ended.
        """
        if signal.job is None or not isinstance(signal.value, int | float):
            self.count("job without a name or an attempt")
            return None
        attempt = int(signal.value)
        if attempt > ATTEMPT_MAX:
            self.count("malformed")
            return None
        name = name_of(signal.job)
        key = job_key(name, payload.launch) if payload.launch else signal.job
        state = self.jobs.get(key)
        if payload.over:
            if state is not None and (attempt >= state.attempt or state.ended):
                self._forget(state)
            return None
        t = observed_t(signal, payload, now)
        if state is not None:
            state = self._described_again(state, attempt, payload, t, now)
        elif attempt > self.replaced.get(key, -1):
            state = self._described_first(name, attempt, signal, payload, now)
        if state is None:
            self.count("old attempt")
            return None
        state.is_adopted &= signal.source == "processes"
        state.in_script |= payload.in_script
        if payload.launcher:
            fence = payload.fence or state.described.fence
            state.described = DescribedStart(attempt, fence, t)
            state.batch_host = payload.batch_host
            state.nodes_min = payload.nodes_min
            state.requests_nodes = payload.requests_nodes
            state.fast_attempt = attempt if payload.fast_start else state.fast_attempt
        if payload.user is not None:
            state.user = payload.user
            state.is_login = (
                payload.user != 0 and bool(payload.tenant) and not is_pod(payload.tenant)
            )
        state.owner = payload.owner or state.owner
        return state

    def _described_first(
        self, name: str, attempt: int, signal: Signal, payload: JobPayload, now: float
    ) -> JobState | None:
        """Add a job. It replaces one of its name without an id, and its owner's on its GPUs.

        Returns:
            None if one of those came after it: its report has waited in an agent's spool.
        """
        unidentified = self.jobs.get(job_key(name))
        base = unidentified.job if unidentified else self._configured.get(name, Job(job=name))
        base = msgspec.structs.replace(base, launch=payload.launch or "")
        state = JobState(self._merged(base, attempt, payload), now, signal.node, payload.epoch or 0)
        state.is_adopted = name not in self._configured
        t = observed_t(signal, payload, now)
        state.first_seen_t = NEVER if payload.observed_s is None else t
        earlier = name in self._named
        namespace = payload.owner.namespace if payload.owner else ""
        rivals = [
            other
            for other in self.sharing_nodes(state)
            if other is not unidentified and other.user in (None, payload.user)
            if not namespace or other.owner.namespace in ("", namespace)
            if self._has_gpus_of(state, other)
        ]
        if any(t < other.first_seen_t for other in rivals):
            return None
        if unidentified is not None:
            self._forget(unidentified)
        for other in rivals:
            self.replaced[other.key] = other.attempt
            self._forget(other)
        self.replaced.pop(state.key, None)
        self._make_room()
        self._add(state)
        if earlier:
            self._attempt_began(state.key, True)
        return state

    def _described_again(
        self, state: JobState, attempt: int, payload: JobPayload, t: float, now: float
    ) -> JobState | None:
        epoch = state.epoch_of(attempt, payload, t)
        # A job that is started again after its end may count its attempts from 1 again.
        counts_again = epoch > state.epoch or (state.ended and state.planned in ("", "end"))
        if (attempt < state.attempt or epoch < state.epoch) and not counts_again:
            return None
        job = self._merged(state.job, attempt, payload)
        state.epoch = epoch
        if attempt > state.attempt or counts_again or state.slots != job.slots:
            before = state.node_ranks.keys() & self.row.keys()
            self._unlist(state)
            state.set_members(job)
            self.left_t.update(dict.fromkeys(before - state.node_ranks.keys(), now))
            self._add(state)
            state.begin(attempt, now)
            self._attempt_began(state.key, False)
        else:
            state.job = job
        return state

    def _merged(self, base: Job, attempt: int, payload: JobPayload) -> Job:
        return msgspec.structs.replace(
            base,
            slots=payload.slots or base.slots,
            groups=self._groups(payload, base),
            limits=payload.limits or base.limits,
            synchronous=base.synchronous if payload.synchronous is None else payload.synchronous,
            attempt=attempt,
            launcher=payload.launcher,
            spares=payload.spares,
        )

    def in_the_way_of(self, state: JobState) -> JobState | None:
        """Return a later job whose ranks leave too few GPUs for this one on one of its nodes."""
        beside = {other.key: other for node in state.node_ranks for other in self.jobs_on(node)}
        later = (
            other for other in beside.values() if other.attempt_start_t > state.attempt_start_t
        )
        return next((other for other in later if self._has_gpus_of(other, state)), None)

    def _has_gpus_of(self, state: JobState, other: JobState) -> bool:
        """Return whether two jobs need more GPUs of a node than it has.

        Their slots do not show that: in its own cgroup, each job counts its GPUs from 0.
        """
        return any(
            len(state.node_ranks[node]) + len(other.node_ranks[node]) > self.node[node].gpus > 0
            for node in state.node_ranks.keys() & other.node_ranks.keys() & self.row.keys()
        )

    @staticmethod
    def _groups(payload: JobPayload, base: Job) -> dict[str, tuple[tuple[int, ...], ...]]:
        """Return the process groups, except those with a rank outside the job."""
        size = len(payload.slots or base.slots)
        reported = payload.groups or base.groups
        return {
            name: tuple(tuple(group) for group in groups if all(0 <= rank < size for rank in group))
            for name, groups in reported.items()
        }

    def add_without_ranks(self, launch: str, now: float) -> JobState | None:
        """Add a job that only its scheduler knows. It has no name, so no signal can mean it.

        Returns:
            None if there is no room: it displaces no other job.
        """
        if len(self.jobs) >= self._capacity:
            return None
        state = JobState(Job(job="", launch=launch), now)
        self.jobs[state.key] = state
        return state

    def surplus(self) -> int:
        """Return how many jobs must go to keep an eighth of the table free for new ones."""
        return max(0, len(self.jobs) - self._capacity * 7 // 8)

    def _make_room(self) -> None:
        while len(self.replaced) > JOBS_MAX:
            del self.replaced[next(iter(self.replaced))]
        if len(self.jobs) >= self._capacity:
            keys = eviction_candidates({key: job.reporter for key, job in self.jobs.items()})
            states = [self.jobs[key] for key in keys]
            ended = [state for state in states if state.ended or state.is_inactive]
            for state in ended or [min(states, key=lambda state: state.size)]:
                self._forget(state)

    def _add(self, state: JobState) -> None:
        self.jobs[state.key] = state
        self._named.setdefault(state.name, {})[state.key] = None
        for node in state.node_ranks:
            self.node_jobs[node] = (*self.node_jobs.get(node, ()), state.key)

    def _unlist(self, state: JobState) -> None:
        self._named.get(state.name, {}).pop(state.key, None)
        if not self._named.get(state.name):
            self._named.pop(state.name, None)
        for node in state.node_ranks:
            if others := tuple(key for key in self.node_jobs.pop(node, ()) if key != state.key):
                self.node_jobs[node] = others

    def _forget(self, state: JobState) -> None:
        del self.jobs[state.key]
        self._unlist(state)
        state.ended = True
        for listener in self.on_forget:
            listener(state)

    def job_of(self, signal: Signal, payload: Payload, now: float) -> JobState | None:
        """Return the job of a signal; None, and count it, for unknown jobs and old attempts.

        A newer attempt is begun.
        """
        state = self.jobs.get(signal.job or "")
        if state is None:
            self.count("unknown job")
            return None
        attempt = payload.attempt
        if signal.rank is not None and not 0 <= signal.rank < state.size:
            self.count("unknown rank")
            return None
        if attempt is not None and attempt != state.attempt:
            # An earlier epoch may have had attempts with higher numbers.
            is_late = state.epoch > 0 and observed_t(signal, payload, now) < state.attempt_start_t
            if is_late or not state.attempt < attempt <= ATTEMPT_MAX:
                self.count("old attempt")
                return None
            state.begin(attempt, now)
            self._attempt_began(state.key, False)
        return state

    def note_snapshot(self, signal: Signal, payload: SnapshotPayload) -> JobState | None:
        """Apply a snapshot's report; return its job if it was committed."""
        state = self.jobs.get(signal.job or "")
        if state is None or payload.state != "committed":
            return None
        if not isinstance(signal.value, int | float):
            return None
        state.committed_step = int(signal.value)
        return state

    def step(self, signal: Signal, payload: StepPayload, now: float) -> JobState | None:
        """Apply a finished step; return its job, or None if the signal cannot be used."""
        state = self.job_of(signal, payload, now)
        value = signal.value
        if state is None or not isinstance(value, NUMBER):
            return None
        step = int(value)
        rank = signal.rank
        if state.exits and signal.source not in INDIRECT_SOURCES:
            self._withdraw_exits(state, signal, payload, step, now)
        if rank is not None and (state.behind or step < state.rank_step[rank]):
            if state.is_behind(rank, now) and 0 <= state.behind[rank] <= step:
                return None
            state.behind.pop(rank, None)
            if step < state.rank_step[rank] and state.rank_phase.get(rank) == "end":
                state.start_over(rank, now)  # its phase `init` was too short to be seen
        seconds, observed = payload.step_s, payload.observed_s
        finished = min(signal.t, now, now if observed is None else observed) - (
            payload.age_s or 0.0
        )
        before = state.step_t if step > state.step else finished
        began = before if seconds is None else finished - seconds
        if rank is not None:
            if step > state.rank_step[rank]:
                state.rank_step[rank], state.rank_alive_t[rank] = step, began
        elif signal.node is not None and signal.node in state.node_ranks:
            for member in state.node_ranks[signal.node]:
                state.rank_step[member], state.rank_alive_t[member] = step, began
        state.is_new_step = step > state.step
        if state.is_new_step:
            if seconds is not None:
                seconds = payload.pace_s or seconds + (payload.data_s or 0.0)
            state.finish_step(step, finished, began, seconds, now)
        return state

    def _withdraw_exits(
        self, state: JobState, signal: Signal, payload: StepPayload, step: int, now: float
    ) -> None:
        """Discard the reported exit of each rank that has started a step since then.

        Either the exit of another process was attributed to the rank, or the rank was restarted
        without a new attempt number. If the job had ended or its step is lower than before, the
        attempt's state is reset instead.
        """
        began = observed_t(signal, payload, now) - (payload.age_s or 0.0) - (payload.step_s or 0.0)
        own = state.node_ranks.get(signal.node or "", ()) if signal.rank is None else (signal.rank,)
        alive = [rank for rank in own if rank in state.exits and began > state.exits[rank][1]]
        if not alive:
            return
        if state.ended or state.outcome is not None or step < state.rank_step[alive[0]]:
            state.begin(state.attempt, now)
            self._attempt_began(state.key, False)
            return
        for rank in alive:
            del state.exits[rank]

    def phase(self, signal: Signal, payload: PhasePayload, now: float) -> JobState | None:
        """Apply a phase, or progress within one; return its job, or None if it cannot be used."""
        state = self.job_of(signal, payload, now)
        if state is None or signal.value not in PHASES:
            return None
        return state if state.apply_phase(signal, payload, now) else None

    # --- names ---

    def failed_peer(self, signal: Signal, payload: CollectiveErrorPayload) -> str | None:
        """Return the node at the other end of a collective error.

        The error may name it, its address, or the peer's rank. None if it names none of them.
        """
        for peer in (payload.peer_node, payload.peer):
            if not isinstance(peer, int) and (found := self.names.node_at(peer)) is not None:
                return found
        state = self.jobs.get(signal.job or "")
        if payload.by == "ras" and payload.ranks_of != "job":
            return None
        for rank in (payload.peer_rank, payload.peer):
            if isinstance(rank, int) and state is not None and 0 <= rank < state.size:
                return str(state.slots[rank][0])
        return None

    def node_of(self, signal: Signal) -> str | None:
        """Return the node that a signal comes from: its own field, or the slot of its rank."""
        if signal.node is not None and signal.node in self.row:
            return signal.node
        state = self.jobs.get(signal.job or "")
        if state is not None and signal.rank is not None and 0 <= signal.rank < state.size:
            return str(state.slots[signal.rank][0])
        return None

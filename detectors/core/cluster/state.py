"""State of the cluster as signals report it: nodes, GPUs, jobs and their progress.

The rules read it; it raises no suspicions itself.

A GPU has three identifiers, which `GpuIndex` joins: index, PCI address and UUID.
A collector may have only one of them. Identity comes from configuration, from signals that carry
two identifiers at once, and from two collectors that report the same code on the same node at the
same time. A lost GPU keeps the identifiers it had.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from itertools import zip_longest
from typing import Any, Final

import msgspec

from detectors.core.cluster.engine_memory import KnownJob
from detectors.core.cluster.exit_keys import ExitKeys
from detectors.core.cluster.job_starts import (
    DescribedStart,
    follows_an_end,
    has_later_fence,
    incarnation_of,
)
from detectors.core.cluster.table_quotas import eviction_candidates, job_capacity
from detectors.core.cluster.topology import Topology, topology_of
from detectors.core.cluster.window import NEVER, Median
from outrider.base.pci_addresses import normal_pci
from outrider.config.policy import Policy
from outrider.incidents import StopKind
from outrider.model.fleet import Fleet, Job, Node
from outrider.model.fleet_change import FleetChange
from outrider.model.job_keys import job_key, name_of
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import (
    NUMBER,
    PHASES,
    CollectiveErrorPayload,
    GpuPayload,
    JobOwner,
    JobPayload,
    Payload,
    PhasePayload,
    Signal,
    SnapshotPayload,
    StepPayload,
    Subject,
)

#: Number of step durations whose median is a job's usual step: few enough to follow a drift, many
#: enough that a slow save does not matter.
STEP_WINDOW = 64
#: Steps after which a job has a usual step time; the first ones are slow (up to 5.6 times the
#: median).
STEP_TIME_WINDOW = 5
#: An attempt may compile in so many steps: in the first, again for other shapes, and when it
#: captures graphs after a warm-up.
FIRST_STEPS = 5
_DEFAULT_POLICY = Policy()
#: Larger attempt numbers are ignored as errors: all later ones would look old.
ATTEMPT_MAX = 1_000_000
#: So long after one rank has started over, the others may still report their last steps before.
STARTING_OVER_SECONDS = 60.0
#: A GPU's fault is reported within this time of the exits that it causes, seconds.
ENDED_SECONDS = 60.0
#: Sources that read steps from a log or a scrape, possibly after the rank has ended.
INDIRECT_SOURCES: Final = frozenset({"logs", "trainer"})
#: Sources that report a job by its running ranks.
RANK_SOURCES: Final = frozenset({"processes", "agent"})
#: Jobs kept beyond those that the fleet can run. Ended ones are dropped first, then the smallest.
JOBS_MAX = 1024

#: Jobs of one node whose ranks' GPUs are kept.
NODE_JOBS_MAX = 64
#: GPUs kept of one node, half-known ones included; no machine has so many, a flood of invented
#: addresses may.
GPUS_MAX: Final = 128
#: The same code reported of two half-known GPUs of one node within this time is about one GPU. An
#: exporter is scraped every 15 s, and its scrape may be late by as much.
JOIN_SECONDS: Final = 35.0


def _limit_key(phase: str) -> str:
    return f"{phase}_seconds" if hasattr(_DEFAULT_POLICY, f"{phase}_seconds") else "init_seconds"


def observed_t(signal: Signal, payload: Payload, now: float) -> float:
    """Return when the fact of a signal was observed; it may have been delivered much later."""
    return min(signal.t, now, now if payload.observed_s is None else payload.observed_s)


@dataclass(slots=True, eq=False)
class Gpu:
    """One GPU of a node.

    `codes`: code -> when it was last reported, by which half-known GPUs are joined.
    """

    node: str
    index: int | None = None
    pci: str | None = None
    uuid: str | None = None
    codes: dict[int, float] = field(default_factory=dict)
    merged: Gpu | None = None

    def subject(self) -> Subject:
        """Return every name that is known."""
        return Subject(node=self.node, gpu=self.index, pci=self.pci, uuid=self.uuid)

    def key(self) -> Subject:
        """Return the subject of votes on this GPU: its address, else its index, else its UUID."""
        if self.pci is not None:
            return Subject(node=self.node, pci=self.pci)
        if self.index is not None:
            return Subject(node=self.node, gpu=self.index)
        return Subject(node=self.node, uuid=self.uuid)

    def is_unnamed(self) -> bool:
        """Return whether nothing but the node is known."""
        return self.index is None and self.pci is None and self.uuid is None


@dataclass(frozen=True, slots=True)
class JobGpus:
    """The UUIDs of a job's GPUs on one node: that of each rank, and further ones that they use."""

    of_rank: dict[int, str]
    others: tuple[str, ...] = ()


_NO_GPUS: Final = JobGpus({})


class GpuIndex:
    """All GPUs that are known, by each of their names."""

    def __init__(self, fleet: Fleet) -> None:
        self._by_node: dict[str, list[Gpu]] = {}
        self._by_uuid: dict[str, Gpu] = {}
        self._by_pci: dict[tuple[str, str], Gpu] = {}
        self._by_index: dict[tuple[str, int], Gpu] = {}
        self._nodes: dict[str, Node] = {}
        self.set_fleet(fleet)

    def set_fleet(self, fleet: Fleet) -> None:
        """Replace the nodes with those of a fleet. Unchanged nodes keep their GPUs' records."""
        before, self._nodes = self._nodes, {node.node: node for node in fleet.nodes}
        for name in before.keys() - self._nodes.keys():
            self._forget(name)
        for node in fleet.nodes:
            if (old := before.get(node.node)) is not None:
                if (old.pcis, old.uuids) == (node.pcis, node.uuids):
                    continue
                self._forget(node.node)
            for index in range(max(len(node.pcis), len(node.uuids))):
                pci = node.pcis[index] if index < len(node.pcis) else None
                uuid = node.uuids[index] if index < len(node.uuids) else None
                self._add(Gpu(node.node, index, normal_pci(pci) if pci else None, uuid or None))

    def _forget(self, node: str) -> None:
        for gpu in self._by_node.pop(node, ()):
            if gpu.uuid is not None and self._by_uuid.get(gpu.uuid) is gpu:
                del self._by_uuid[gpu.uuid]
            if gpu.pci is not None:
                self._by_pci.pop((node, gpu.pci), None)
            if gpu.index is not None:
                self._by_index.pop((node, gpu.index), None)

    def find(self, signal: Signal, payload: GpuPayload) -> Gpu | None:
        """Return the GPU that a signal is about, if need be a new one; None without any name."""
        uuid = signal.uuid or payload.uuid or None
        pci = signal.pci or payload.pci or None
        if pci is not None and (signal.node, pci) not in self._by_pci:
            pci = normal_pci(pci)
        index, node = signal.gpu, signal.node if signal.node in self._nodes else None
        gpu = self._by_uuid.get(uuid) if uuid else None
        if gpu is not None and node is not None and gpu.node != node:
            # The GPU was moved, or a node names another's: the report is about its own node.
            own = self._by_node.get(node, ())
            gpu = next((gpu for gpu in own if gpu.uuid == uuid and gpu.merged is None), None)
        if gpu is not None:
            node = gpu.node
        if node is None and pci is not None:
            fits = [gpu for (_, address), gpu in self._by_pci.items() if address == pci]
            node = fits[0].node if len(fits) == 1 else None
        if node is None:
            return None
        if gpu is None and pci is not None:
            gpu = self._by_pci.get((node, pci))
        if gpu is None and index is not None:
            gpu = self._by_index.get((node, index))
        if gpu is None:
            if uuid is None and pci is None and index is None:
                return None
            if len(self._by_node.get(node, ())) >= GPUS_MAX:
                return None
            gpu = Gpu(node)
        return self._learn(gpu, index, pci, uuid)

    def has_address(self, node: str | None, pci: str) -> bool:
        """Whether a PCI address of a node is known as a GPU's."""
        return (node, normal_pci(pci)) in self._by_pci

    def addresses(self, node: str) -> list[str]:
        """Return the PCI addresses of a node's GPUs that are known."""
        return [gpu.pci for gpu in self._by_node.get(node, ()) if gpu.pci and gpu.merged is None]

    def at(self, node: str, index: int | None) -> Gpu | None:
        """Return the GPU of a slot."""
        return None if index is None else self._by_index.get((node, index))

    def index_of(self, node: str, uuid: str) -> int | None:
        """Return the index of a node's GPU; None if no signal has had both names."""
        gpu = self._by_uuid.get(uuid)
        return gpu.index if gpu is not None and gpu.node == node else None

    def unnamed(self, node: str) -> Gpu:
        """Return the GPU of a node that is reported without any name."""
        known = self._by_node.setdefault(node, [])
        for gpu in known:
            if gpu.is_unnamed() and gpu.merged is None:
                return gpu
        known.append(Gpu(node))
        return known[-1]

    def join_by_code(self, gpu: Gpu, code: int, now: float) -> Gpu:
        """Return the GPU that an error code is about, after merging duplicate records of it.

        A collector that reports only the address and one that reports only the UUID report one GPU:
        their names do not contradict each other, and the same code twice within seconds on two GPUs
        of one node is far rarer.
        """
        if now - gpu.codes.get(code, float("-inf")) <= JOIN_SECONDS:
            gpu.codes[code] = now
            return gpu
        for other in self._by_node.get(gpu.node, ()):
            if (
                other is gpu
                or other.merged is not None
                or abs(now - other.codes.get(code, float("-inf"))) > JOIN_SECONDS
            ):
                continue
            if all(
                getattr(gpu, name) is None or getattr(other, name) is None
                for name in ("index", "pci", "uuid")
            ):
                other.codes[code] = now
                return self.join(other, gpu)
        gpu.codes[code] = now
        return gpu

    def join(self, gpu: Gpu, other: Gpu) -> Gpu:
        """Merge the names of a duplicate record into a GPU's record, and return that."""
        if other is gpu:
            return gpu
        if not other.is_unnamed():  # one without names is used for the next such report, too
            other.merged = gpu
        return self._learn(gpu, other.index, other.pci, other.uuid)

    def _learn(self, gpu: Gpu, index: int | None, pci: str | None, uuid: str | None) -> Gpu:
        changed = (gpu.index is None and index is not None) or (gpu.pci is None and pci is not None)
        changed = changed or (gpu.uuid is None and uuid is not None)
        if changed:
            gpu.index = index if gpu.index is None else gpu.index
            gpu.pci, gpu.uuid = gpu.pci or pci, gpu.uuid or uuid
            self._add(gpu)
        return gpu

    def _add(self, gpu: Gpu) -> None:
        known = self._by_node.setdefault(gpu.node, [])
        if gpu not in known:
            known.append(gpu)
        if gpu.uuid is not None:
            self._by_uuid[gpu.uuid] = gpu
        if gpu.pci is not None:
            self._by_pci[gpu.node, gpu.pci] = gpu
        if gpu.index is not None:
            self._by_index[gpu.node, gpu.index] = gpu


class JobState:
    """Members and progress of a job in its newest attempt.

    All times are in seconds on the witness's clock.
    """

    def __init__(self, job: Job, now: float, reporter: str | None = None, epoch: int = 0) -> None:
        self.key = job.key
        self.name = job.job
        #: The node that described the job first.
        self.reporter = reporter
        self.steps = Median(STEP_WINDOW)
        #: Whether any rank reports steps: only then their absence has a meaning.
        self.stepping = False
        self.attempt = job.attempt
        #: The scheduler's id; empty: unknown.
        self.launch = job.launch
        #: How often it has begun to count its attempts again; see `job_starts`.
        self.epoch = epoch
        self.described = DescribedStart()
        #: When its first description was made, if that says so.
        self.first_seen_t = NEVER
        #: Number of the user that it runs as; None: unknown.
        self.user: int | None = None
        self.owner = JobOwner()
        #: Whether only an agent's look at its processes has described it.
        self.is_adopted = False
        #: What its launchers have reported; see `JobPayload`.
        self.batch_host = ""
        self.nodes_min = 0
        self.requests_nodes = False
        #: The last attempt that has used standbys or received caches.
        self.fast_attempt = -1
        #: The step of its newest snapshot; -1: none is known.
        self.committed_step = -1
        self.set_members(job)
        self.begin(job.attempt, now)

    def set_members(self, job: Job) -> None:
        """Replace slots, groups and limits."""
        self.job = job
        self.slots = job.slots
        self.limits, self.groups, self.synchronous = job.limits, job.groups, job.synchronous
        self.size = len(job.slots)
        ranks: dict[str, list[int]] = {}
        for rank, (node, _) in enumerate(job.slots):
            ranks.setdefault(node, []).append(rank)
        self.node_ranks = {node: tuple(node_ranks) for node, node_ranks in ranks.items()}

    def begin(self, attempt: int, now: float) -> None:
        """Begin a new attempt: reset all progress."""
        self.attempt = attempt
        #: Identity of this start among all starts of jobs with this name. Rules read it each step.
        self.incarnation = incarnation_of(self.launch, attempt, self.epoch)
        self.phase: str | None = None
        self.began_t = now
        self.phase_t = now
        self.step = -1
        self.step_t = NEVER
        #: When the newest finished step began: all members of a synchronous job were alive then.
        self.began = NEVER
        #: Last progress of any kind: a finished step, a counter that grew, another phase.
        self.moved_t = now
        #: When the newest progress was made, however late it was reported. What was observed of
        #: the ranks before is not evidence of a hang.
        self.progress_t = NEVER
        self.steps_seen = 0
        #: Of its `FIRST_STEPS`. Fast steps are not all reported, so their numbers count.
        self.first_steps_left = FIRST_STEPS
        self.stepping = False
        #: Whether any progress was reported; until then the job is not monitored.
        self.reported = False
        #: Whether the latest signal was the first one about its step.
        self.newest = False
        self.ended = False
        self.planned = ""
        self.rank_step = [-1] * self.size
        self.rank_began = [NEVER] * self.size
        self.progress: dict[int, Any] = {}
        self.rank_phase: dict[int, str] = {}
        #: Ranks that have finished no step for some time -> the step that they are in; None: they
        #: are between two steps, where a script loads data.
        self.stalled: dict[int, int | None] = {}
        #: Phase that was last reported for all ranks together; None: a rank reported its own since.
        self.common_phase: str | None = None
        self.rank_phase_t: dict[int, float] = {}
        #: rank -> (exit code, when).
        self.exits: dict[int, tuple[int, float]] = {}
        #: Ranks that have ended with an unknown code, and when the last of them was reported.
        self.unseen_exits: set[int] = set()
        self.unseen_exit_t = NEVER
        #: Ranks whose nodes have booted since: they have ended, and no exit is reported.
        self.lost_at_boot: set[int] = set()
        #: Ranks whose launchers have left on a signal.
        self.without_launcher: set[int] = set()
        #: False if some may have been reported before the witness was restarted.
        self.knows_exits = True
        #: Ranks that report phases, and have neither ended their run well nor exited with 0.
        self.unfinished: set[int] = set()
        self.exit_keys = ExitKeys(self.key)
        #: When a rank failed, if the job has made no step since.
        self.failed_t: float | None = None
        #: How the attempt ended, and when; None: it has ranks left.
        self.outcome: StopKind | None = None
        self.ended_t = NEVER
        #: When the first rank that was stopped on purpose was observed to end.
        self.planned_t = NEVER
        #: Whether its record says that it is over, so that no fault of a node concerns it.
        self.is_inactive = False
        #: When a witness has first known that it is over.
        self.left_t: float | None = None
        #: Whether it hung when the witness was restarted, and has not moved since.
        self.recalled_hang = False
        #: Whether the steps began again within this attempt, and whether a run had ended before.
        self.started_over = False
        self.follows_a_run = False
        #: Ranks that have not started over yet, as others have -> their last step before.
        self.behind: dict[int, int] = {}

    def start_over(self, rank: int, now: float) -> None:
        """Reset the step count within the attempt, as after another `attach`.

        Args:
            rank: the first that has reported the new count; -1: the job as a whole.
        """
        follows_a_run = "end" in (self.phase, self.rank_phase.get(rank))
        behind = dict(enumerate(self.rank_step)) if rank >= 0 else {}
        behind.pop(rank, None)
        self.begin(self.attempt, now)
        self.reported = self.started_over = True
        self.follows_a_run = follows_a_run
        self.behind = behind
        if follows_a_run:
            self.steps.clear()  # the next run may have another step time

    def has_reached(self, steps: NodeSteps) -> bool:
        """Return whether ranks report a step that the job has reached already in this attempt.

        This is False if one of them has exited, or has reported a later step before.
        """
        shared, ranks = steps.shared, steps.ranks
        return (
            shared.attempt in (None, self.attempt)
            and not self.behind
            and (not self.exits or self.exits.keys().isdisjoint(ranks))
            and min(ranks) >= 0
            and max(ranks) < self.size
            and max(map(self.rank_step.__getitem__, ranks)) <= steps.step <= self.step
        )

    def record_steps_fast_path(self, steps: NodeSteps, now: float) -> None:
        """Apply steps for which `has_reached` holds, as `ClusterState.step` applies each."""
        reported = observed_t(steps.first, steps.shared, now)
        per_rank = steps.each
        for rank, age, seconds in zip_longest(
            steps.ranks, per_rank.age_s, per_rank.step_s, fillvalue=0
        ):
            if steps.step > self.rank_step[rank]:
                self.rank_step[rank] = steps.step
                self.rank_began[rank] = reported - age - seconds
        self.newest = False

    def is_behind(self, rank: int | None, now: float) -> bool:
        """Return whether a rank's reports may still predate the last `start_over`."""
        return rank in self.behind and now - self.began_t < STARTING_OVER_SECONDS

    @property
    def has_no_ranks(self) -> bool:
        """Whether every rank of this attempt has ended, so that it cannot hang."""
        return 0 < self.size == len(self.exits)

    @property
    def has_ended_unseen(self) -> bool:
        """Whether all ranks that report progress have ended, and it is not known how."""
        return (
            self.reported
            and self.progress_t <= self.unseen_exit_t
            and (self.outcome, self.failed_t) == (None, None)
            and 0 < self.size <= len(self.unseen_exits) + len(self.exits)
            and self.size == len(self.unseen_exits.union(self.exits))
        )

    @property
    def has_ended_well(self) -> bool:
        """Whether every rank of this attempt has ended with status 0."""
        return self.has_no_ranks and not any(code for code, _ in self.exits.values())

    @property
    def launchers_left(self) -> bool:
        """Whether the launchers of all ranks have left on a signal."""
        return 0 < self.size == len(self.without_launcher)

    @property
    def is_busy(self) -> bool:
        """Whether it reports its progress, and is in a phase that makes some."""
        return self.reported and self.phase not in ("idle", "end")

    @property
    def is_watched(self) -> bool:
        """Whether progress is expected: this attempt has reported some, or one before it has."""
        return self.reported or (self.attempt > 1 and len(self.steps) > 0)

    @property
    def run(self) -> str:
        """What successive jobs of one training have in common: the name and the owner."""
        return f"{self.owner.namespace}/{self.user or 0}/{self.name}"

    def epoch_of(self, attempt: int, payload: JobPayload, t: float) -> int:
        """Return the epoch that a report of this job's ranks, made at `t`, belongs to."""
        if payload.epoch is not None:
            return payload.epoch
        if attempt > self.attempt:
            return self.epoch
        outcome = self.outcome if self.has_no_ranks else None
        is_again = has_later_fence(self.described, attempt, payload)
        is_next = follows_an_end(self.described, outcome, attempt, payload, t)
        return self.epoch + (is_again or is_next)

    def has_new_processes(self, report: Signal, payload: JobPayload, t: float) -> bool:
        """Return whether ranks that ran at `t` have replaced the known ones, under no new number.

        So it is with the next step of an allocation, and with a scheduler that counts no attempts.
        """
        is_recalled_end = self.is_inactive and self.outcome is not None and not self.knows_exits
        if (self.has_ended_well or is_recalled_end) and t > self.ended_t:
            return not 0 < payload.fence == self.described.fence
        if report.source not in RANK_SOURCES or self.job.launcher:
            return False
        # With `base`, another node of the same torchrun is about to report the next number.
        is_dead = self.has_no_ranks and self.outcome == "dead" and "base" not in report.data
        if is_dead and t > self.ended_t:
            return True
        if self.lost_at_boot and len(self.lost_at_boot.union(self.exits)) == self.size:
            return t > self.began_t
        nodes = {node for node, _ in payload.slots or ()}
        if not (nodes and self.size) or report.value != self.attempt:
            return False
        is_over = is_dead or self.has_ended_well
        # Nodes report one by one. Only the first change finds steps or exits.
        has_run = (self.stepping or bool(self.exits)) and t > self.began_t and not is_over
        return nodes.isdisjoint(self.node_ranks) or (has_run and nodes != self.node_ranks.keys())

    def recall(self, known: KnownJob, now: float) -> None:
        """Continue with the progress that the engine before this one had recorded."""
        self.phase, self.phase_t, self.moved_t = known.phase, now, now
        self.knows_exits = known.stop is None and known.phase != "end"
        self.step = known.step
        self.reported = known.step >= 0 or known.phase is not None
        self.recalled_hang = known.stop == "hang"
        if known.left_seconds is not None:
            self.left_t = now - known.left_seconds
            self.is_inactive = known.left_seconds >= ENDED_SECONDS
        if known.stop in ("failed", "dead"):
            self.failed_t = now
        if known.stop not in (None, "hang", "failed"):
            self.outcome = known.stop
            self.ended_t = now
        if known.launchers_left:
            self.without_launcher = set(range(self.size))
        self.stepping = known.step >= 0
        self.first_steps_left = known.first_steps_left if self.stepping else FIRST_STEPS
        if known.step_seconds is not None:
            for _ in range(STEP_TIME_WINDOW):
                self.steps.add(known.step_seconds)
            self.steps_seen = 1

    def limit(self, phase: str, default: float) -> float:
        """Return the seconds without progress that the job allows in a phase."""
        return float(self.limits.get(f"{phase}_s", default))

    def phase_limit(self, phase: str, policy: Policy, *, in_first_steps: bool = False) -> float:
        """Return the seconds without progress in a phase after which the site restarts the job.

        Args:
            in_first_steps: the attempt has not finished its `FIRST_STEPS`. They may compile, and so
                may the start of a job that reports no phases, unless a rank has ended.
        """
        # Only the SDK writes snapshots, and it reports a phase before the first step.
        is_unannounced = self.phase is None and self.committed_step < 0
        may_compile = in_first_steps and (phase == "train" or is_unannounced) and not self.exits
        limit = self.limit(phase, getattr(policy, _limit_key(phase)))
        own = policy.jobs.get(self.name)
        if own is not None and own.hang_seconds is not None and phase in ("train", "data"):
            limit = own.hang_seconds
        if may_compile:
            return max(limit, self.phase_limit("compile", policy))
        return limit

    def has_own_limit(self, phase: str, policy: Policy) -> bool:
        """Return whether the site or the job has chosen the limit of a phase."""
        own = policy.jobs.get(self.name)
        if own is not None and own.hang_seconds is not None and phase in ("train", "data"):
            return True
        return f"{phase}_s" in self.limits or policy.is_set(_limit_key(phase))

    def life_of(self, node: str) -> float:
        """Return the latest time at which the job's ranks on `node` were certainly alive, or NEVER.

        That is when one of them began a step that it finished, or made other progress. In a
        synchronous job any rank's step counts, because none can finish without all members.
        """
        ranks = self.node_ranks.get(node, ())
        own = max((self.rank_began[rank] for rank in ranks), default=NEVER)
        return max(own, self.began) if self.synchronous and ranks else own


class ClusterState:
    """Nodes and jobs as known now.

    A node's index in `nodes` is its row in every array, until the fleet changes. `row` has the
    nodes of the fleet; `node` also has those that have left, because rules remember their parts.
    """

    def __init__(self, fleet: Fleet, now: float = 0.0) -> None:
        self.node: dict[str, Node] = {}
        self._topology: Topology | None = None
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
        self._named: dict[str, tuple[str, ...]] = {}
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
        self.names = Names(fleet)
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
                state.moved_t = state.phase_t = now

    def find_key(self, name: str, job_id: object = None, node: str | None = None) -> str:
        """Return the key of the job that a report from a node is about, known or not.

        Logs and exporters give no id: they mean the newest job of that name, if possible on their
        node. A job that is known without an id, as from the configuration, takes any.
        """
        key = job_key(name, job_id)
        if key in self.jobs:
            return key
        named = self._named.get(name, ())
        if job_id:
            return job_key(name) if job_key(name) in named else key
        on_node = [other for other in self.node_jobs.get(node or "", ()) if other in named]
        return (on_node or named or (key,))[-1]

    def key_of(self, signal: Signal) -> str:
        """Return the key of a signal's job; empty: it names none."""
        if not signal.job:
            return ""
        return self.find_key(signal.job, signal.data.get("launch"), signal.node)

    def keyed(self, signal: Signal) -> Signal:
        """Return a signal as rules read it: with its job's key in place of the name."""
        key = self.key_of(signal)
        return signal if key in ("", signal.job) else msgspec.structs.replace(signal, job=key)

    def named(self, name: str) -> list[JobState]:
        """Return the jobs of one name, the one that started last at the end."""
        return [self.jobs[key] for key in self._named.get(name, ())]

    def jobs_on(self, node: str) -> list[JobState]:
        """Return the jobs with a slot on `node`, except ended ones."""
        states = map(self.jobs.__getitem__, self.node_jobs.get(node, ()))
        return [state for state in states if not (state.ended or state.is_inactive)]

    def latest_on(self, node: str, since: float = NEVER) -> list[JobState]:
        """Return those whose ranks had not all ended by `since`, or before another job began."""
        states = self.jobs_on(node)
        newest_t = max([since, *(state.began_t for state in states)])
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
        return jobs.get(state.key) or jobs.get(state.name, _NO_GPUS)  # older agents: no id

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
        if payload.launcher:
            fence = payload.fence or state.described.fence
            state.described = DescribedStart(attempt, fence, t)
            state.batch_host = payload.batch_host
            state.nodes_min = payload.nodes_min
            state.requests_nodes = payload.requests_nodes
            state.fast_attempt = attempt if payload.fast_start else state.fast_attempt
        if payload.user is not None:
            state.user = payload.user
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
        earlier = self.named(name)
        namespace = payload.owner.namespace if payload.owner else ""
        rivals = [
            other
            for other in earlier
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
        later = (other for other in beside.values() if other.began_t > state.began_t)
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
        self._named[state.name] = (*self._named.get(state.name, ()), state.key)
        for node in state.node_ranks:
            self.node_jobs[node] = (*self.node_jobs.get(node, ()), state.key)

    def _unlist(self, state: JobState) -> None:
        for index, names in ((self._named, [state.name]), (self.node_jobs, state.node_ranks)):
            for name in names:
                if others := tuple(key for key in index.pop(name, ()) if key != state.key):
                    index[name] = others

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
            is_late = state.epoch > 0 and observed_t(signal, payload, now) < state.began_t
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
                state.rank_step[rank], state.rank_began[rank] = step, began
        elif signal.node is not None and signal.node in state.node_ranks:
            for member in state.node_ranks[signal.node]:
                state.rank_step[member], state.rank_began[member] = step, began
        state.newest = step > state.step
        if state.newest:
            if seconds is not None:
                seconds = payload.pace_s or seconds + (payload.data_s or 0.0)
            self._advance(state, step, finished, began, seconds, now)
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

    def _advance(
        self,
        state: JobState,
        step: int,
        finished: float,
        began: float,
        seconds: float | None,
        now: float,
    ) -> None:
        if seconds is None and state.step >= 0 and step == state.step + 1:
            seconds = finished - state.step_t
        if seconds is not None and seconds > 0:
            state.steps.add(seconds)
        advanced = step - state.step if state.step >= 0 else 1
        state.first_steps_left = max(0, state.first_steps_left - advanced)
        state.step, state.step_t = step, finished
        state.began = max(state.began, began)
        state.steps_seen += 1
        state.stalled.clear()
        state.stepping = state.reported = True
        state.moved_t = now
        state.progress_t = max(state.progress_t, finished)
        state.recalled_hang = False
        if state.failed_t is not None and began > state.failed_t:
            state.failed_t = None
        if state.outcome is not None and began > state.ended_t and not state.ended:
            # Its ranks were started again without a new attempt.
            state.outcome = None
            state.exits.clear()
            state.exit_keys = ExitKeys(state.key)
        if state.phase not in ("train", None):
            state.phase, state.phase_t = "train", now

    def phase(self, signal: Signal, payload: PhasePayload, now: float) -> JobState | None:
        """Apply a phase, or progress within one; return its job, or None if it cannot be used."""
        state = self.job_of(signal, payload, now)
        if state is None or signal.value not in PHASES:
            return None
        phase, rank = str(signal.value), -1 if signal.rank is None else signal.rank
        state.reported = True
        if state.is_behind(rank, now):
            if phase == "end":
                return None
            if phase == "init":
                del state.behind[rank]
        elif phase == "init" and (state.stepping or state.phase not in ("init", None)):
            state.start_over(rank, now)
        progress = payload.progress
        progress_t = max(state.progress_t, observed_t(signal, payload, now))
        # A rank in trouble reports a counter that has grown since its last phase, but long ago.
        moves = payload.situation not in ("stalled", "exception")
        if moves and progress is not None and state.progress.get(rank) != progress:
            state.progress[rank] = progress
            state.moved_t = now
            state.progress_t = progress_t
            if rank >= 0:
                state.rank_began[rank] = max(state.rank_began[rank], min(signal.t, now))
        known = state.common_phase if rank < 0 else state.rank_phase.get(rank)
        if known != phase:
            state.rank_phase[rank], state.rank_phase_t[rank] = phase, now
            if moves:
                state.moved_t = now
                state.progress_t = progress_t
        if state.progress_t > state.began_t:
            state.recalled_hang = False
        state.common_phase = phase if rank < 0 else None
        has_failed = phase == "end" and payload.situation == "exception"
        if phase == "end" and not has_failed:
            state.unfinished.discard(rank)
        else:
            state.unfinished.add(rank)
        is_of_job = rank <= 0 or phase not in ("train", "end")
        if phase != state.phase and is_of_job and not has_failed:
            state.phase, state.phase_t = phase, now
            if phase in ("init", "train"):
                state.progress.clear()
        if rank < 0:
            state.rank_phase.clear()
            state.unfinished.clear()
        elif payload.situation == "stalled":
            state.stalled[rank] = payload.open_step
        else:
            state.stalled.pop(rank, None)
        return state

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


_ADDRESS = re.compile(r"\d{1,3}(?:\.\d{1,3}){3}|[0-9a-fA-F]*:[0-9a-fA-F:]+:[0-9a-fA-F:]*")


class Names:
    """Names and addresses of a fleet's nodes."""

    def __init__(self, fleet: Fleet) -> None:
        self._nodes = frozenset(node.node for node in fleet.nodes)
        self._by_address = {node.address: node.node for node in fleet.nodes if node.address}

    def node_at(self, text: Any) -> str | None:
        """Return the node with this name or address, with or without a port; None if unknown."""
        if text is None:
            return None
        name = str(text)
        if name in self._nodes:
            return name
        if name in self._by_address:
            return self._by_address[name]
        for part in _ADDRESS.findall(name):
            if part in self._by_address:
                return self._by_address[part]
        head = re.split(r"[<:\[\]/\s]", name.strip("[]<> "), maxsplit=1)[0]
        return head if head in self._nodes else None

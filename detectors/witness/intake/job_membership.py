"""Assemble job membership from per-node agent reports.

Under torchrun, and in Kubernetes, a rank's environment gives how many ranks there are and which are
on this node, but not where the others are. Once every rank was reported by some node, the job is
known.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec

from detectors.core.cluster.job_state import RANK_SOURCES
from detectors.core.cluster.table_quotas import eviction_candidates
from detectors.witness.intake.job_descriptions import MEMBERS_MAX, Slots
from outrider.base.rank_environment import WORLD_MAX
from outrider.model.fleet import Job
from outrider.signals import JobPayload, Signal, reported_key, validate

#: Jobs remembered, or the `capacity` of a large fleet. The one reported least recently goes first.
JOBS_MAX = 1024
ATTEMPT_MAX = 1 << 30
#: How often an unchanged job is published again, seconds; its nodes report as often.
REFRESH_SECONDS = 300.0
#: Pause after a large job was published, seconds for each rank above the first 500. Publishing
#: 10,000 ranks costs a witness about 15 ms, and a restart can be a thousand changes within seconds.
PAUSE_SECONDS_PER_RANK = 2e-4
PAUSE_RANKS_FREE = 500


_DECLARED = frozenset(JobPayload.__struct_fields__)
_Index = Annotated[int, msgspec.Meta(ge=0)]


class _Members(msgspec.Struct, array_like=True, gc=False):
    """Rank and GPU of a node's ranks. Unlike that of a bare list, a struct's type is read once."""

    pairs: Annotated[list[tuple[_Index, _Index]], msgspec.Meta(max_length=MEMBERS_MAX)]


@dataclass
class _Membership:
    """The known ranks of one job.

    Attributes:
        start: the start of the job that its nodes share.
        floor: lowest possible attempt: above that of the start before.
        reporter: the node that reported this start first.
        locations: rank -> (node, index among the node's GPUs).
        nodes: node -> its ranks, as in `locations`.
        reported_t: node -> when it last reported them.
        attempts: node -> restarts counted there since `start`; `total`: their sum.
        has_sdk: a rank has reported itself, and was not only found among the processes.
        in_script: any node has reported that.
        pending: the newest change, published after the pause.
    """

    world: int
    start: int = 0
    floor: int = 0
    reporter: str | None = None
    locations: dict[int, tuple[str, int]] = field(default_factory=dict)
    nodes: dict[str, dict[int, int]] = field(default_factory=dict)
    reported_t: dict[str, float] = field(default_factory=dict)
    attempts: dict[str, int] = field(default_factory=dict)
    total: int = 0
    changed: bool = True
    has_sdk: bool = False
    in_script: bool = False
    published_t: float = float("-inf")
    pending: Signal | None = None

    def update(self, node: str, members: dict[int, int], attempt: int) -> None:
        """Take over one node's report; the cost does not depend on the size of the job."""
        before = self.nodes.get(node, {})
        if before != members:
            self.changed = True
            for rank in before.keys() - members.keys():
                del self.locations[rank]
            for rank, gpu in members.items():
                other = self.locations.get(rank)
                if other is not None and other[0] != node:
                    # The rank moved here. The other node's restarts still count.
                    del self.nodes[other[0]][rank]
                self.locations[rank] = (node, gpu)
            self.nodes[node] = dict(members)
        if self.attempts.get(node) != attempt:
            self.changed = True
            self.total += attempt - self.attempts.get(node, 0)
            self.attempts[node] = attempt

    @property
    def attempt(self) -> int:
        """Attempt of the job.

        The agents of torchrun count restarts independently and may disagree, so the restarts of all
        nodes are added: the attempt grows whenever any count does.
        """
        return max(self.start, self.floor) + self.total

    @property
    def is_complete(self) -> bool:
        """Whether the placement of every rank is known."""
        return len(self.locations) == self.world

    @property
    def pause_ends(self) -> float:
        """When the job may be published again, seconds."""
        return self.published_t + max(0, self.world - PAUSE_RANKS_FREE) * PAUSE_SECONDS_PER_RANK

    def publish(self, signal: Signal) -> Signal:
        """Return the signal of the whole job, made from one node's report."""
        self.changed = False
        self.published_t = signal.t
        self.pending = None
        data = {
            key: value
            for key, value in signal.data.items()
            if key not in ("members", "world", "base")
        }
        data["slots"] = [list(self.locations[rank]) for rank in range(self.world)]
        data["attempt"] = self.attempt
        if self.in_script:
            data["in_script"] = True
        source = "agent" if self.has_sdk else signal.source
        return msgspec.structs.replace(signal, value=self.attempt, data=data, source=source)


class JobAssembler:
    """Turns reports of single nodes into signals of whole jobs."""

    def __init__(self) -> None:
        self.capacity = 0
        self._jobs: OrderedDict[str, _Membership] = OrderedDict()

    def add(self, signal: Signal) -> Signal | None:
        """Add a node's report: a `job` signal with `data.members`.

        Returns:
            The whole job with `data.slots`; None: ranks are missing, or nothing changed.
        """
        world = signal.data.get("world")
        attempt = signal.value
        members = _members(signal.data.get("members"))
        if (
            signal.job is None
            or signal.node is None
            or not members
            or type(world) is not int
            or type(attempt) is not int
        ):
            return None
        if not (
            len(members) <= world <= WORLD_MAX
            and max(members) < world
            and 0 <= attempt <= ATTEMPT_MAX
        ):
            return None
        start = signal.data.get("base", attempt)
        if type(start) is not int or not 0 <= start <= attempt:
            return None
        key = reported_key(signal)
        job = self._jobs.get(key)
        if job is not None and job.world == world and start < job.start:
            return None  # a rank of an older start that has not ended yet
        if job is None or (job.world, job.start) != (world, start):
            # Another start: nothing is known of its ranks.
            counts_on = job is not None and job.total and "base" in signal.data
            floor = job.attempt + 1 if job is not None and counts_on else 0
            job = self._jobs[key] = _Membership(world, start, floor, signal.node)
            while len(self._jobs) > max(JOBS_MAX, self.capacity):
                reporters = {name: job.reporter for name, job in self._jobs.items()}
                del self._jobs[eviction_candidates(reporters)[0]]
        self._jobs.move_to_end(key)
        if signal.source == "agent" and not job.has_sdk:
            job.has_sdk = job.changed = True
        if signal.data.get("in_script") and not job.in_script:
            job.in_script = job.changed = True
        job.update(signal.node, members, attempt - start)
        job.reported_t[signal.node] = signal.t
        is_due = job.changed or signal.t - job.published_t >= REFRESH_SECONDS
        if not job.is_complete or not is_due:
            return None
        if signal.t < job.pause_ends:
            job.pending = signal
            return None
        return job.publish(signal)

    def due(self, now: float) -> list[Signal]:
        """Return the jobs that changed during their pause, which is over."""
        ready = [
            job for job in self._jobs.values() if job.pending is not None and now >= job.pause_ends
        ]
        published = [
            job.publish(msgspec.structs.replace(job.pending, t=now))
            for job in ready
            if job.pending is not None and job.is_complete
        ]
        for job in ready:
            job.pending = None
        return published

    def next_due(self) -> float | None:
        """Return when `due` has something to return, seconds."""
        return min(
            (job.pause_ends for job in self._jobs.values() if job.pending is not None), default=None
        )

    def start_over(self, job: str, ended_t: Mapping[str, float]) -> None:
        """Forget a job's old ranks. A node that has reported since theirs ended has new ones."""
        if (old := self._jobs.pop(job, None)) is None:
            return
        new = _Membership(old.world, old.start, reporter=old.reporter, in_script=old.in_script)
        for node, t in old.reported_t.items():
            if t > ended_t.get(node, t):
                new.update(node, old.nodes[node], old.attempts[node])
                self._jobs[job] = new

    def forget(self, job: str) -> None:
        """Forget a job that ended; the next one with its name may count attempts from 0."""
        self._jobs.pop(job, None)


def restarted_in_place(described: Signal | None, part: Signal) -> Signal | None:
    """Return a description with the later attempt that one of its nodes has counted, if it has."""
    if described is None or described.source != part.source:
        return None
    if any(described.data.get(key) != part.data.get(key) for key in ("launch", "base")):
        return None
    known, attempt = described.value, part.value
    if "base" not in part.data or type(known) is not int or type(attempt) is not int:
        return None
    data = {**described.data, "attempt": attempt, "observed_s": part.data.get("observed_s", part.t)}
    return msgspec.structs.replace(part, data=data) if attempt > known else None


class _TypedData(dict[str, Any]):
    """The `data` that `typed_job` has made, which need not be checked again."""


def typed_job(signal: Signal) -> Signal | None:
    """Return a `job` signal with only well-typed data; None if attempt or ranks are malformed.

    Keys that `JobPayload` does not declare are kept if they hold text or an integer.
    """
    if isinstance(signal.data, _TypedData):
        return signal
    slots = signal.data.get("slots")
    if isinstance(slots, Slots) and "members" not in signal.data:
        rest = typed_job(msgspec.structs.replace(signal, data={**signal.data, "slots": ()}))
        return rest and msgspec.structs.replace(rest, data={**rest.data, "slots": slots})
    valid, payload, _ = validate(signal)
    if payload is None or ("slots" in signal.data and "slots" not in valid.data):
        return None
    data = {
        key: value
        for key, value in valid.data.items()
        if key in _DECLARED or isinstance(value, str | int)
    }
    if "members" in signal.data:
        if not _members(signal.data["members"]):
            return None
        data["members"] = signal.data["members"]
        data.pop("slots", None)
    return msgspec.structs.replace(signal, data=_TypedData(data))


def _members(raw: Any) -> dict[int, int]:
    """Return rank -> GPU index; empty if the report is malformed."""
    try:
        found = dict(msgspec.convert((raw,), _Members).pairs)
    except msgspec.ValidationError:
        return {}
    return found if len(found) == len(raw) else {}


class LauncherPrecedence:
    """Prefers the description of a launcher or the configuration to reports of nodes.

    A launcher also reports groups and limits, nodes only report where ranks are. So reports of
    nodes count only for attempts after the newest one that a launcher described.

    Args:
        jobs: those of the configuration.
    """

    def __init__(self, jobs: Iterable[Job]) -> None:
        self.capacity = 0
        #: Job -> the attempt that was described last.
        self._starts = OrderedDict((job.key, job.attempt) for job in jobs)
        self._reporters: dict[str, str | None] = {}

    def filter(self, signal: Signal) -> Signal | None:
        """Return the part of a whole job's signal that counts; None: nothing."""
        job = reported_key(signal)
        attempt = signal.value
        if not job or type(attempt) is not int:
            return signal
        launched = self._starts.get(job)
        if signal.source in RANK_SOURCES:
            launched = self._starts.get(job, self._starts.get(str(signal.job)))  # without an id
            if launched is None:
                return signal
            if attempt <= launched:
                return None
            data = {key: value for key, value in signal.data.items() if key != "synchronous"}
            return msgspec.structs.replace(signal, data=data)
        if signal.source == "launcher":
            if launched is None or attempt > launched:
                self._starts[job] = attempt
                self._reporters[job] = signal.node
            self._starts.move_to_end(job)
            while len(self._starts) > max(JOBS_MAX, self.capacity):
                reporters = {name: self._reporters.get(name) for name in self._starts}
                self.forget(eviction_candidates(reporters)[0])
        return signal

    def forget(self, job: str) -> None:
        """Forget a job that ended; the next one with its name may count attempts from 0."""
        self._starts.pop(job, None)
        self._reporters.pop(job, None)

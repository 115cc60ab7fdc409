"""Write a rank's copies to the shared folder, and wait until the snapshot is complete."""

import contextlib
import errno
import math
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final, cast

from outrider.protocol.area import CopyArea, Label
from outrider.snapshots import node_files
from outrider.snapshots.commit_watch import (
    GROWTH_SECONDS,
    CommitState,
    CommitWatch,
    NodeCommitWatch,
)
from outrider.snapshots.delta_shards import base_digest, delta_of
from outrider.snapshots.digest import digest
from outrider.snapshots.errors import (
    DifferentStateError,
    LeftOutError,
    NotFiniteError,
    SnapshotError,
    UnknownReplicaError,
)
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import FORMAT_WITHOUT_DELTAS, delta_name, lease_name, shard_name
from outrider.snapshots.manifest import FOR_EXPORT, ShardEntry, to_json
from outrider.snapshots.node_files import NodeFiles
from outrider.snapshots.node_poller import NodePoller, folder_topic
from outrider.snapshots.publish import LEFT_OUT, SnapshotSpec, has_written, write_entry, write_shard
from outrider.snapshots.rank_states import RankStates
from outrider.snapshots.retention import KEEP_MIN, prune
from outrider.snapshots.shard import checksums, read_facts, read_header, readable_digest
from outrider.snapshots.shard_digests import shard_digests
from outrider.snapshots.validation import check_changed, why_not_finite
from outrider.snapshots.work_lease import WorkLease

_POLL_SECONDS = 0.02
#: Thousands of nodes may be reading the same file. The rank that completes the snapshot looks ten
#: times as often.
_POLL_SECONDS_A_RANK = 0.00025
_POLL_SECONDS_MAX = 0.5
#: All shards are there, but it is not known yet whether one rank's state can replace another's.
_REPLICA_POLL_SECONDS = 0.2
#: Shortest time between two notes of progress: each one writes a file of the shared folder.
_NOTE_SECONDS = 0.05
#: The note of a rank that has written the shard for its replicas.
_WRITTEN: Final = b"written"


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteRequest:
    """A copy to write.

    Attributes:
        deadline: monotonic seconds.
        patience_seconds: how long to wait for ranks that do not write.
        stuck_seconds: the deadline moves while a rank has made progress within this time.
        keep: snapshots to keep.
        number: of the agent's command; 0 or below: there was none.
        has_replicas: other ranks may be about to write the same bits.
        fetch: returns the copy of a step that the rank's node holds for sending, or None.
        node: writes the entry of `label`, if the node's expected ranks all write one now.
        lost_slot: returns a slot whose state nobody will write any more, or None.
    """

    label: Label
    spec: SnapshotSpec
    slot: int
    cause: str
    incident: str = ""
    deadline: float
    patience_seconds: float
    stuck_seconds: float = 30.0
    keep: int
    number: int = 0
    has_replicas: bool = False
    fetch: Callable[[int], memoryview | None] | None = None
    node: NodeFiles | None = None
    lost_slot: Callable[[], int | None] | None = None


class WriteProgress:
    """The progress of a write, or of the ranks that it waits for.

    Attributes:
        until: monotonic seconds at which the write counts as stuck, unless it advances before.
        advanced_at: when this rank's own shard made progress last.
        is_needless: returns whether a restart from memory waits for the write to end.
    """

    def __init__(self, request: WriteRequest, is_needless: Callable[[], bool] = bool) -> None:
        self.request = request
        self.is_needless = is_needless
        self.advanced_at = time.monotonic()
        self.until = self.advanced_at + request.stuck_seconds
        self._others: Collection[tuple[str, int]] = ()
        self._others_until = 0.0

    def advanced(self) -> None:
        """Note progress of this rank's own shard."""
        self.advanced_at = time.monotonic()
        self.until = self.advanced_at + self.request.stuck_seconds

    def written(self) -> None:
        """Note that this rank has nothing more to write."""
        self.until = self._others_until

    def others_write(self, now: float, unfinished: Collection[tuple[str, int]]) -> bool:
        """Return whether other ranks' shards, given with their sizes, are growing."""
        if unfinished != self._others:
            self._others = unfinished
            self._others_until = now + self.request.stuck_seconds if unfinished else 0.0
        self.until = self._others_until
        return now < self.until


def write(
    area: CopyArea,
    request: WriteRequest,
    began: float,
    *,
    check: Callable[[ShardEntry, memoryview], None] | None = None,
    progress: WriteProgress | None = None,
) -> Path:
    """Write a copy, and wait until the snapshot is complete.

    The ranks may have finished steps k and k-1, and one that was lost has copies of these at most.
    So the area's other copy is written too if its step is one that another rank has written.

    Args:
        area: has the copies.
        request: which of them.
        began: when, monotonic seconds.
        check: raises SnapshotError for a state that must not be saved.
        progress: for other threads to read.

    Raises:
        SnapshotError: a shard could not be written, was lost with its rank, or was missing at the
            deadline.
        OSError: the storage is full, read-only or unreachable.
    """
    progress = progress or WriteProgress(request)
    spec = request.spec
    shards = _Shards(area, check, progress)
    shards.write(request.label)
    # The other ranks may need as long for their shards.
    written_at = time.monotonic()
    deadline = written_at + request.deadline - began
    if request.node is not None:  # the entry has waited for the node's ranks, perhaps a dead one
        deadline -= min(written_at - progress.advanced_at, node_files.GATHER_SECONDS)
    half_time = max(0.0, request.deadline - began) / 2
    wait_until = began + min(request.patience_seconds, half_time)
    watch = CommitWatch(spec, request.label.step, request.cause, defers=_defers(request))
    node_watch = NodeCommitWatch(watch, spec, request.label.step, request.cause)
    # Entries of a node appear together, so each of its ranks would complete the snapshot.
    wrote = request.node is None
    try:
        while True:
            now = time.monotonic()
            state = node_watch.poll(
                now, timed_out=now >= wait_until, at_once=wrote or now >= deadline
            )
            if state.manifest is not None:
                node_watch.close()
                if request.slot == min(spec.expected, default=request.slot):
                    _prune(request, request.keep)
                return state.manifest
            if state.error is not None and not _may_be_transient(state, progress, now - written_at):
                raise state.error
            shards.check_useful()
            if request.cause == "emergency" and progress.others_write(now, state.unfinished):
                deadline = max(deadline, now + 2 * GROWTH_SECONDS)
            if now >= deadline:
                watch.leave()
                late = f"step {request.label.step}: not complete before the deadline"
                raise state.error or SnapshotError(late)
            if not (wrote := shards.write_more(state.begun, now)):
                share = _POLL_SECONDS_A_RANK * spec.world / (10 if watch.reads_entries else 1)
                pause = _REPLICA_POLL_SECONDS if state.error else _POLL_SECONDS
                time.sleep(max(pause, min(_POLL_SECONDS_MAX, share)))
    except OSError as error:
        watch.leave()
        _make_room(request, error)  # for the next snapshot
        raise
    finally:
        node_watch.close()
        shards.close()


def _defers(request: WriteRequest) -> bool:
    """Return whether the commit is left to the first writer's node. No restart waits for it."""
    if request.cause != "periodic" or request.node is None:
        return False
    return min(request.spec.expected) not in request.node.slots


def write_copy(area: CopyArea, progress: WriteProgress) -> None:
    """Write the shard of `progress.request`, and wait for no other. Raises as `write` does."""
    _Shards(area, None, progress).write(progress.request.label)


def _may_be_transient(state: CommitState, progress: WriteProgress, waited_seconds: float) -> bool:
    """Return whether a missing state may still come, of a lost or a diverged rank."""
    if not isinstance(state.error, DifferentStateError):
        return isinstance(state.error, UnknownReplicaError)
    request = progress.request
    return (
        request.cause != "periodic"
        or waited_seconds < request.stuck_seconds
        or progress.others_write(time.monotonic(), state.unfinished)
    )


class _Shards:
    """Writes the copies of one rank, except those of which a replica writes the same bytes."""

    def __init__(
        self,
        area: CopyArea,
        check: Callable[[ShardEntry, memoryview], None] | None,
        progress: WriteProgress,
    ) -> None:
        self._area = area
        self._check = check
        self._progress = progress
        self._request = progress.request
        self._steps: set[int] = set()
        self._asked: set[int] = set()
        self._node = self._request.node
        #: Copies that are left to another rank for as long as it makes progress.
        self._left: dict[Label, tuple[ShardEntry, WorkLease]] = {}
        self._pollers: dict[Label, NodePoller] = {}
        self._lost_slot = self._request.lost_slot

    def close(self) -> None:
        """Stop watching the ranks that copies were left to."""
        for poller in self._pollers.values():
            poller.close()

    def check_useful(self) -> None:
        """Raise SnapshotError if the snapshot is needless, or one of its shards is lost.

        A restart from memory waits for this rank, so it must neither write nor wait in vain.
        """
        request = self._request
        step = request.label.step
        if self._progress.is_needless():
            raise LeftOutError(f"step {step}: {LEFT_OUT}the job restarts from memory")
        if self._lost_slot is None or (slot := self._lost_slot()) is None:
            return
        if has_written(request.spec, slot, step):
            self._lost_slot = None
            return
        why = f"rank {slot} has exited, and no other rank holds its state"
        if request.cause == "periodic":  # the emergency snapshot reports it
            raise LeftOutError(f"step {step}: {LEFT_OUT}{why}")
        raise DifferentStateError(why)

    def write(self, label: Label) -> None:
        """Write a copy, or its entry alone."""
        self.check_useful()
        request = self._request
        spec = request.spec
        self._steps.add(label.step)
        with self._area.view(label) as data:
            entry = self._checked_entry(data)
            lease = None
            if request.has_replicas and entry["same_as"]:
                lease = self._lease(label, entry["same_as"])
            if lease and not lease.take(time.monotonic()) and _is_published(entry, data, spec):
                write_entry(spec, entry | {"file": ""}, self._node)
                self._left[label] = entry, lease
            elif "base_digest" in entry:
                self._write_base_or_delta(label, entry, data, lease)
            else:
                self._write_shard(entry, data, lease)
        self._node = None  # the other ranks need not write a further entry when this one does
        self._progress.written()

    def _lease(self, label: Label, bits: str) -> WorkLease:
        """Return the lease for writing what has this digest."""
        spec = self._request.spec
        check_fence(spec.root, spec.job, spec.fence)
        name = lease_name(bits.partition(":")[2], spec.fence)
        return WorkLease(spec.step_folder(label.step) / name)

    def _write_base_or_delta(
        self, label: Label, entry: ShardEntry, data: memoryview, lease: WorkLease | None
    ) -> None:
        """Write the whole shard as the first rank with these parameters, else its delta."""
        base = self._lease(label, entry["base_digest"])
        if base.take(time.monotonic()):
            self._write_shard(entry, data, lease, base)
            return
        delta = delta_of(data)
        delta_entry = entry | {
            "file": delta_name(entry["slot"], entry["fence"]),
            "bytes": len(delta),
            "digest": shard_digests(delta, readable_digest(data)).whole,
            "delta_of": entry["digest"],
        }
        self._write_shard(delta_entry, delta, lease)
        if self._request.cause == "emergency":  # any other snapshot fails with one of its writers
            self._left[label] = entry, base

    def write_more(self, begun: Collection[int], now: float) -> bool:
        """Write a step that other ranks have begun, or one whose writer has stopped, if any."""
        for label in self._area.whole():
            if label in self._left:
                entry, lease = self._left[label]
                if self._takes_over(label, lease, now):
                    del self._left[label]
                    with self._area.view(label) as data:
                        self._write_shard(entry, data, lease)
                    self._progress.written()
                    return True
            is_wanted = label.step in begun and label.step not in self._steps
            if is_wanted and label.attempt == self._request.label.attempt:
                self.write(label)
                return True
        # A lost node's partner has only the steps that were sent.
        for step in sorted(set(begun) - self._steps - self._asked, reverse=True):
            self._asked.add(step)
            if self._request.fetch and (held := self._request.fetch(step)) is not None:
                self._write_shard(self._checked_entry(held), held)
                self._progress.written()
                return True
        return False

    def _takes_over(self, label: Label, lease: WorkLease, now: float) -> bool:
        """Return whether this rank has to write a copy, because the one it was left to stopped."""
        if label not in self._pollers:
            folder = folder_topic(self._request.spec.step_folder(label.step))
            self._pollers[label] = NodePoller(f"{folder} {lease.name}")
        poller = self._pollers[label]
        is_due = poller.should_poll(now) and _WRITTEN not in (lease.note, poller.note)
        if is_due and lease.take(now):
            poller.close()
            return True
        poller.share(_WRITTEN if _WRITTEN in (lease.note, poller.note) else b"")
        return False

    def _checked_entry(self, data: memoryview) -> ShardEntry:
        # Hashing and checking cannot hang, and take seconds for each GB.
        self._progress.until = math.inf
        entry = _entry(data, self._request)
        if self._check is not None:
            self._check(entry, data)
        if entry.get("is_replicated") and len(self._request.spec.expected) > 1:
            entry["base_digest"] = base_digest(data, entry["checksums"], readable_digest(data))
        self._progress.advanced()
        check_changed(self._request.spec.folder, entry)
        return entry

    def _write_shard(self, entry: ShardEntry, data: memoryview, *leases: WorkLease | None) -> None:
        held = [lease for lease in leases if lease is not None]
        note_at = 0.0

        def advanced() -> None:
            nonlocal note_at
            self._progress.advanced()
            if time.monotonic() >= note_at:
                self.check_useful()
                for lease in held:
                    lease.advance()
                note_at = time.monotonic() + _NOTE_SECONDS

        try:
            advanced()
            try:
                write_shard(self._request.spec, entry, data, advanced, self._node)
            except OSError as error:
                if not _make_room(self._request, error):
                    raise
                write_shard(self._request.spec, entry, data, advanced, self._node)
        except OSError:
            for lease in held:
                lease.give_up()
            raise
        for lease in held:
            lease.advance(_WRITTEN)


def _is_published(entry: ShardEntry, data: memoryview, spec: SnapshotSpec) -> bool:
    """Return whether the shared folder has all that a shard has of its rank's own state."""
    tensors, _, start = read_header(data, "copy")
    own = {
        name.removeprefix("loop/"): data[start:][slice(*entry["data_offsets"])].tobytes()
        for name, entry in tensors.items()
        if name.startswith("loop/")
    }
    states = RankStates(spec.folder, entry["slot"])
    kept = states.published(entry["step"], entry.get("held", {}), spec.timeline)
    return "end" in own and own.items() <= kept.items()


def check_finite(entry: ShardEntry, data: memoryview) -> None:
    """Refuse a state with NaN or infinity: it would replace a valid snapshot.

    Raises:
        NotFiniteError: the step's loss or a parameter is not a finite number.
    """
    if why := why_not_finite(entry, data):
        raise NotFiniteError(f"{why}: older snapshots are kept instead")


def _make_room(request: WriteRequest, error: OSError) -> bool:
    """Remove all snapshots that can be spared if the storage is full; return whether it is."""
    if is_full := error.errno in (errno.ENOSPC, errno.EDQUOT):
        _prune(request, KEEP_MIN)
    return is_full


def _prune(request: WriteRequest, keep: int) -> None:
    """Remove old snapshots. What cannot be removed now is removed after the next one."""
    spec = request.spec
    step = request.label.step
    with contextlib.suppress(OSError, SnapshotError):
        prune(spec.root, spec.job, spec.fence, keep=keep, step=step, timeline=spec.timeline)


def _entry(data: memoryview, request: WriteRequest) -> ShardEntry:
    facts = read_facts(data)
    for key in (*FOR_EXPORT, "takes_any_rng"):
        cast(dict[str, object], facts).pop(key, None)
    kind = readable_digest(data)
    # The agent also writes copies of the last release's SDK, whose ranks then read the entry.
    digests = shard_digests(data, kind) if "run" in facts else None
    same = [
        digests and digests.state,
        *map(facts.get, ("held", "position", "overwritten", "frozen")),
    ]
    return {
        **facts,  # type: ignore[typeddict-item]  # the keys of a delta are added later
        "same_as": digest(memoryview(to_json(same)), kind) if digests else "",
        "format": FORMAT_WITHOUT_DELTAS if digests else 1,
        "job": request.spec.job,
        "fence": request.spec.fence,
        "cause": request.cause,
        "incident": request.incident,
        "slot": request.slot,
        "file": shard_name(request.slot, request.spec.fence),
        "bytes": len(data),
        "digest": digests.whole if digests else digest(data, kind),
        "checksums": digests.checksums
        if digests
        else checksums(data, ("model/", "masters/", "optimizer/"), kind),
        "wall_time": time.time(),
    }

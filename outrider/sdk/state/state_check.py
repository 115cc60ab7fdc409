"""Check whether the state of a job can be saved by a copy during the training.

There are two questions. Can this rank's state be read at all without touching a module or starting
a collective (`why_not_saved`)? And do the ranks hold the same state, so that a lost one can be
recovered from another (`fingerprint`, compared by `ReplicaCheck`)? If either answer is no, the job
is watched but not saved. All functions run on the training thread; `ReplicaCheck` has its own,
because shared storage may hang.
"""

import contextlib
import ctypes
import hashlib
import queue
import secrets
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from outrider.base.system.threads import checked_thread
from outrider.sdk.log import warn_once
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state.checksums import checksums
from outrider.sdk.state.optimizers import AttachedOptimizer
from outrider.sdk.state.sharding import named_parameters
from outrider.snapshots import files, replicas
from outrider.snapshots.errors import SnapshotError, UnknownReplicaError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.fixed_size import FixedSize, write_fixed_size
from outrider.snapshots.holders_watch import HoldersWatch
from outrider.snapshots.layout import first_run_of, job_folder
from outrider.snapshots.node_files import Batch, CommonSnapshot, NodeFiles, Replace, final_batch
from outrider.snapshots.replicas import shared_position
from outrider.snapshots.shard import ShardLayout, lay_out

#: Wrappers that shard a module's parameters. Reading them gathers or moves parameters.
_SHARDING_MODULES: Final = {
    "FullyShardedDataParallel": "FullyShardedDataParallel (FSDP)",
}
#: Pauses between two comparisons while ranks have not recorded their state yet. Seconds.
_FIRST_PAUSE: Final = 0.1
_LONGEST_PAUSE: Final = 60.0
#: Longest pause between two notes among the ranks of a node that wait for a comparison.
_NODE_SECONDS: Final = 0.25
#: Least time in which all ranks are expected to read the result of a comparison.
_NOTICE_SECONDS: Final = 2.0


def why_not_saved(models: Iterable[Any], optimizers: Iterable[AttachedOptimizer]) -> str:
    """Return why this rank's state cannot be saved; empty: it can.

    Args:
        models: modules without DistributedDataParallel around them.
        optimizers: of these modules.
    """
    known: set[int] = set()
    for model in models:
        for module in model.modules():
            for kind in type(module).__mro__:
                if kind.__name__ in _SHARDING_MODULES:
                    return f"the model is sharded by {_SHARDING_MODULES[kind.__name__]}"
        known.update(map(id, named_parameters(model).values()))
    return next(filter(None, (optimizer.why_not_saved(known) for optimizer in optimizers)), "")


def fingerprint(layout: ShardLayout, buffers: Collection[str]) -> str:
    """Return a digest that is equal on two ranks only if they hold the same state.

    It covers the names, types, shapes and bytes of all tensors, and all plain values. Each tensor
    is read twice on its device; `next_record_step` limits how often.

    Args:
        layout: of a shard with the state to compare, and nothing that belongs to this rank alone.
        buffers: names of tensors to leave out: batch statistics differ between replicas.
    """
    found = hashlib.blake2b(layout.head, digest_size=16)
    by_device: dict[Any, list[Any]] = {}
    for placed in layout.tensors:
        if placed.size and placed.name not in buffers:
            by_device.setdefault(placed.tensor.device, []).append(placed.tensor)
    for vector in [checksums(tensors) for tensors in by_device.values()]:
        together = vector.cpu()
        size = together.numel() * together.element_size()
        found.update(ctypes.string_at(together.data_ptr(), size))
    return found.hexdigest()


def position_digest(data: Any) -> str:
    """Return a digest of a data position, equal on ranks that read the same data.

    Raises:
        SnapshotError: the position has values that cannot be saved.
    """
    return fingerprint(lay_out({"data": shared_position(data)}), ())


def next_record_step(step: int, first: int) -> int:
    """Return the step after `step` at whose end all ranks record what they hold.

    These are steps 0, 1, 3, 7, 15, .., counted from the attempt's `first`: ranks that begin with
    equal states may diverge later. They also record at periodic snapshots.
    """
    return first + (1 << (step - first + 1).bit_length()) - 1


class StateHolders:
    """Ranks with the same state, from the last comparison. For any thread.

    Args:
        slot: of this rank.
        world: ranks of the job.
        differ: whether the ranks are known to hold different states, before they are compared.

    Attributes:
        found: the last comparison; it is replaced as a whole.
    """

    def __init__(self, slot: int, world: int, *, differ: bool) -> None:
        self.found = replicas.Holders()
        self._writers: tuple[tuple[int, ...], frozenset[int]] = (), frozenset()
        self._slot = slot
        self._world = world
        self.expect(differ=differ)

    def expect(self, *, differ: bool) -> None:
        """Set what is assumed until the ranks are compared."""
        self._expected = tuple(range(self._world)) if differ else (0,) * self._world

    @property
    def _first(self) -> tuple[int, ...]:
        return self.found.first or self._expected

    def writers(self) -> frozenset[int]:
        """Return one slot for each different state: they write periodic snapshots."""
        first = self._first
        if self._writers[0] is not first:  # it may be asked at every step
            self._writers = first, frozenset(first)
        return self._writers[1]

    def replica(self) -> int:
        """Return the slot that writes this rank's state; it may be its own."""
        return self._first[self._slot]

    def has_no_replica(self, slot: int) -> bool:
        """Return whether a comparison has shown that no other rank holds this slot's state."""
        first = self.found.first
        return slot < len(first) and first.count(first[slot]) == 1

    def own_and_others(self) -> frozenset[int]:
        """Return this rank's slot, and one for each state that it does not hold."""
        return frozenset({self._slot} | (self.writers() - {self.replica()}))


class ReplicaCheck:
    """Records what this rank holds, and learns which ranks hold the same.

    Slot 0 compares the records of all ranks and writes the result, which the others read. Every
    snapshot is checked again when it is completed (`outrider.snapshots.publish`).

    Args:
        identity: of this rank.
        root: folder of all snapshots.
        info: describes this rank.
        on_compared: called with each new result.
        plan: see `PeriodicSnapshots.plan`.
        node_files: writes the records that all ranks make for a snapshot.

    Attributes:
        gathers_until: until when the last step's record may wait for others, monotonic seconds.
    """

    def __init__(
        self,
        identity: RankIdentity,
        root: Path,
        *,
        info: Callable[[], replicas.RankInfo],
        on_compared: Callable[[replicas.Holders], None],
        plan: Callable[[replicas.SnapshotSchedule, float], replicas.SnapshotSchedule],
        node_files: NodeFiles,
    ) -> None:
        self.thread = checked_thread("replicas", self.run)
        self._identity = identity
        self._root = root
        self._folder = job_folder(root, identity.job)
        self._info = info
        self._on_compared = on_compared
        self._node_files = node_files
        self._records: queue.SimpleQueue[tuple[replicas.StateRecord, Replace] | None] = (
            queue.SimpleQueue()
        )
        self._recorded = -1
        self._recorded_at = 0.0
        self._plan = plan
        self._copies_key = secrets.token_hex(16)
        self._holders = replicas.Holders()
        self._watch = HoldersWatch(self._folder, identity.slot, identity.fence)
        self._poll_at = 0.0
        self._poll_seconds = _FIRST_PAUSE
        self.gathers_until = 0.0

    def add(self, record: replicas.StateRecord, snapshot: CommonSnapshot | None = None) -> None:
        """Queue a record of this rank's state.

        Args:
            snapshot: for which the node's other ranks do so too; None: they do not.
        """
        name = f"records {record.step}"
        batch = Batch(name, None, lambda _: not self._records.empty())
        if snapshot == "final":
            batch = final_batch(
                name, lambda slot: record.step in replicas.records(self._folder, slot)
            )
            self.gathers_until = time.monotonic() + batch.longest_wait_seconds
        self._records.put((record, self._node_files.replacer(batch) if snapshot else files.replace))

    def end(self) -> None:
        """End the thread when its queue is empty."""
        self._records.put(None)

    def run(self) -> None:
        """Write queued records; look after each for the result of the comparison."""
        self._write(None)
        is_waiting = False
        with contextlib.closing(self._watch):
            while True:
                try:
                    queued = self._records.get(timeout=self._pause() if is_waiting else None)
                except queue.Empty:
                    pass
                else:
                    if queued is None:
                        return
                    self._write(*queued)
                    self._poll_seconds = _FIRST_PAUSE
                    self._poll_at = 0.0  # with short steps the next record comes within a pause
                is_waiting = not self._update()

    def _pause(self) -> float:
        """Return the time until the next poll, or until this rank looks for its node's result."""
        return min(max(0.0, self._poll_at - time.monotonic()), _NODE_SECONDS)

    def _write(self, record: replicas.StateRecord | None, write: Replace = files.replace) -> None:
        """Write a record; None: remove those of the attempt before, which may differ."""
        try:
            check_fence(self._root, self._identity.job, self._identity.fence)
            if record is None:
                replicas.remove_records(self._folder, self._identity.slot)
            else:
                replicas.record(self._folder, self._identity.slot, record, self._info(), write)
                self._recorded = record.step
                self._recorded_at = time.monotonic()
        except (OSError, SnapshotError) as error:
            warn_once(
                "replicas",
                f"this rank's state cannot be recorded, so no other rank can replace it: {error}",
            )

    def _compare(self) -> replicas.Holders:
        found = replicas.compare(self._folder, self._identity.world)
        schedule = self._holders.schedule
        if found.step != self._holders.step:
            # The others double their pauses, so they may take as long again.
            schedule = self._plan(schedule, _NOTICE_SECONDS + time.monotonic() - self._recorded_at)
        return replace(found, copies_key=self._copies_key, schedule=schedule)

    def _record_size(self, why_fixed: str) -> None:
        if self._holders.step < 0 or why_fixed != self._holders.why_fixed_size:
            size = FixedSize(self._identity.world, why_fixed) if why_fixed else None
            write_fixed_size(first_run_of(self._folder)[0], size)

    def _update(self) -> bool:
        """Return whether the newest recorded step has been compared on all ranks."""
        now = time.monotonic()
        if is_due := now >= self._poll_at:
            self._poll_at = now + self._poll_seconds
            self._poll_seconds = min(2 * self._poll_seconds, _LONGEST_PAUSE)
        if self._identity.slot:
            found = self._watch.look(now, self._holders, is_due=is_due)
        else:
            found = self._publish() if is_due else self._holders
        if found.step >= 0 and found != self._holders:
            self._holders = found
            self._on_compared(found)
        if is_compared := self._holders.step >= self._recorded:
            self._watch.close()
        return is_compared

    def _publish(self) -> replicas.Holders:
        """Compare the records, and write the result if it is new."""
        try:
            found = self._compare()
            if found != self._holders:
                self._record_size(found.why_fixed_size)
                replicas.write_holders(self._folder, found)
        except UnknownReplicaError, OSError:
            return self._holders
        return found

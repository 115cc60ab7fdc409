"""Choose the state from which all ranks resume, and where each one reads it.

1. Copies in memory of a step that is newer than all snapshots (`memory_finder`): the ranks were
   lost together, the storage failed, or the restart did not wait for it.
2. The newest valid snapshot. A shard is read from disk only if neither node has the same bytes.
3. The newest valid snapshot of the archive, if the shared folder has none.
"""

import contextlib
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from outrider.protocol.area import SharedFile
from outrider.sdk.log import warn_once
from outrider.sdk.restore.collectives import (
    all_reduce_min_max,
    has_process_group,
    on_all_ranks,
)
from outrider.sdk.restore.late_copies import NO_NODE, AgentStatus, OwnNode
from outrider.sdk.restore.memory_finder import MemoryFinder
from outrider.sdk.restore.old_shards import old_slots, with_slot
from outrider.sdk.restore.saved_state import SavedState, Source, agree_on_step
from outrider.sdk.save.snapshotter import NotifySnapshot
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.archive import Archive, ArchiveError
from outrider.snapshots.errors import RestoreError, SnapshotError, StaleFenceError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.holders import LAST_HOLDERS, remove_holders
from outrider.snapshots.layout import job_folder
from outrider.snapshots.manifest import RankFacts
from outrider.snapshots.rank_states import RankStates
from outrider.snapshots.restore import SnapshotSet, check_fit, usable_sets, why_unfit
from outrider.snapshots.rollback import Rollbacks
from outrider.snapshots.shard_digests import shard_matches
from outrider.snapshots.validation import (
    check_contents,
    find_repeated,
    mark_invalid,
    why_invalid,
)

_NO_ROLLBACKS: Final = Rollbacks()


class StateFinder(contextlib.ExitStack):
    """Finds the state to resume from. What it returns is valid until its context ends.

    Args:
        identity: of this rank; `root` must be set.
        facts: of this rank; None: it loads nothing, but takes part in the collectives.
        notify: notifies the agent of damaged snapshots.
        previous: the copy area of this slot's last attempt on this node; empty: none.
        rollbacks: of the job; no state that they abandon is found.
        node: what the rank can learn on its node.

    Attributes:
        memory: finds the copies of the last attempt.
    """

    def __init__(
        self,
        identity: RankIdentity,
        facts: RankFacts | None,
        notify: NotifySnapshot,
        previous: SharedFile,
        *,
        rollbacks: Rollbacks = _NO_ROLLBACKS,
        node: OwnNode = NO_NODE,
    ) -> None:
        super().__init__()
        self._rollbacks = rollbacks
        assert identity.root is not None
        self._identity = identity
        self._root = identity.root
        self._folder = job_folder(identity.root, identity.job)
        self._facts = facts
        self._notify = notify
        together = has_process_group(identity.world)
        #: Whose shards this rank checks: all, if it cannot ask the others.
        self._slots = [identity.slot] if together else list(range(identity.world))
        self._damaged: list[str] = []
        self._verified: dict[Path, SavedState] = {}
        self._sets: Sequence[SnapshotSet] = ()
        self._archived_steps: list[int] = []
        fits = None if facts is None else lambda saved: not why_unfit(saved, facts)
        self.memory = MemoryFinder(identity, fits, previous, rollbacks, node)

    def find(self, limit: int = sys.maxsize) -> SavedState | None:
        """Return the newest valid state up to step `limit`; None: nothing was ever saved.

        All ranks return the same step. Collective, if there is a process group.

        Raises:
            RestoreError: there are snapshots, but they do not fit this job or all are damaged.
            StaleFenceError: a newer attempt has replaced this one.
        """
        sets = self._sets = self._list()
        newest = sets[0].step if sets else -1
        if (found := self.memory.find(newest, limit)) is not None:
            return found
        if self._identity.slot == 0:  # later attempts must not return to those copies
            with contextlib.suppress(OSError):
                remove_holders(self._folder, LAST_HOLDERS)
        found = self._agree(
            lambda last: self._first_valid(
                (snapshot for snapshot in sets if snapshot.step <= last), "disk"
            ),
            limit,
        )
        if found is None and self._identity.archive:
            found = self._agree(
                lambda last: self._first_valid(self._archived(last), "archive"), limit
            )
        if found is None and not on_all_ranks(not self._damaged, self._identity.world):
            reasons = "; ".join(self._damaged) or "other ranks found damage in theirs"
            raise RestoreError(f"all snapshots are damaged: {reasons}")
        return found

    def can_roll_back(self, steps: range, fence: int) -> bool:
        """Return whether to resume after one of these steps, by an order with this fence.

        Not if there is no such state, nor if the job has saved a later step since. Collective.
        """
        world = self._identity.world
        sets = self._list()
        later = [snapshot for snapshot in sets if snapshot.step >= steps.stop]
        if not on_all_ranks(all(snapshot.fence < fence for snapshot in later), world):
            return False
        valid = self._agree(
            lambda last: self._first_valid(
                (snapshot for snapshot in sets if snapshot.step <= last), "disk"
            ),
            steps.stop - 1,
        )
        if valid is None:  # a job without any snapshot begins again
            return on_all_ranks(not sets and not self._identity.archive, world) and -1 in steps
        return valid.step in steps

    def later_steps(self, limit: int) -> list[int]:
        """Return the steps after `limit` that this rank has found anywhere, oldest first."""
        steps = {saved.step for saved in self._sets} | {copy.step for copy in self.memory.at_hand}
        return sorted(step for step in steps.union(self._archived_steps) if step > limit)

    @property
    def skipped(self) -> bool:
        """Whether a snapshot was passed over because it is damaged."""
        return bool(self._damaged)

    def _list(self) -> tuple[SnapshotSet, ...]:
        try:
            check_fence(self._root, self._identity.job, self._identity.fence)
        except StaleFenceError:
            raise
        except SnapshotError:
            pass  # the listing reports that, and which snapshots are trusted then
        slot = _only_slot(self._identity)
        found = usable_sets(self._root, self._identity.job, slot=slot, rollbacks=self._rollbacks)
        if found.fence_damage:
            warn_once("fence damage", found.fence_damage)
        for _, reason in (*found.damaged, *found.untrusted):
            warn_once(reason, f"snapshot skipped: {reason}")
        if self._facts is not None:
            self._damaged += [damaged.reason for damaged in found.damaged]
        return found.sets

    def _agree(self, newest: Callable[[int], SavedState | None], limit: int) -> SavedState | None:
        """Lower the limit until `newest` finds the same step on all ranks."""
        find_newest = newest if self._facts is not None else lambda _: None
        return agree_on_step(
            find_newest, limit, lambda step: all_reduce_min_max(step, self._identity.world)
        )

    def _first_valid(self, candidates: Iterable[SnapshotSet], source: Source) -> SavedState | None:
        assert self._facts is not None
        slot = self._identity.slot
        rng_kinds = {"python", "torch", "numpy", *self._facts["rng_kinds"]}
        for snapshot in candidates:
            if snapshot.folder in self._verified:
                return self._verified[snapshot.folder]
            is_other_world = snapshot.manifest["world_size"] != self._identity.world
            if is_other_world and source == "disk":
                if found := self._verify_for_resharding(snapshot):
                    return self._verified.setdefault(snapshot.folder, found)
                continue
            known = [slot for slot in self._slots if slot < snapshot.manifest["world_size"]]
            copy = self._same_in_memory(snapshot) if slot in known else None
            why = find_repeated(snapshot, known) if copy else why_invalid(snapshot, known)
            if why is None:
                check_fit(snapshot, self._facts, slot=slot, rng_kinds=rng_kinds)
                path = snapshot.folder / snapshot.shard(slot)["file"]
                found = copy or SavedState(
                    snapshot.step, source, path, base=snapshot.base_path(slot)
                )
                return self._verified.setdefault(snapshot.folder, found._replace(snapshot=snapshot))
            self._skip(snapshot.step, why)
            mark_invalid(snapshot.folder, why)
        return None

    def _verify_for_resharding(self, snapshot: SnapshotSet) -> SavedState | None:
        """Check this rank's share of the old shards, and return the first; None: one is damaged."""
        if why := _why_share_invalid(snapshot, self._identity):
            self._skip(snapshot.step, why)
            mark_invalid(snapshot.folder, why)
            return None
        slot = _share_of(snapshot, self._identity)[0]
        snapshot = with_slot(snapshot, slot)
        path = snapshot.folder / snapshot.shard(slot)["file"]
        return SavedState(
            snapshot.step, "disk", path, snapshot, is_resharded=True, base=snapshot.base_path(slot)
        )

    def _skip(self, step: int, why: str) -> None:
        if why not in self._damaged:
            self._damaged.append(why)
            warn_once(why, f"snapshot of step {step} skipped: {why}")
            self._notify("failed", step, why, cause="restore")

    def _same_in_memory(self, snapshot: SnapshotSet) -> SavedState | None:
        """Return a valid copy with the bytes of this slot's shard, or that was compared with it."""
        slot = self._identity.slot
        shard = snapshot.shard(slot)
        for copy in self.memory.copies_of(range(snapshot.step, snapshot.step + 1)):
            assert isinstance(copy.shard, memoryview)
            if shard_matches(copy.shard, shard.get("compared", shard["digest"])):
                return None if check_contents(snapshot, slot, copy.shard, values=True) else copy
        return None

    def _archived(self, limit: int) -> Iterator[SnapshotSet]:
        """Download snapshots of the archive one by one, newest first."""
        archive = Archive(self._identity.archive, self._identity.job)
        try:
            archived = archive.snapshots(self._rollbacks)
            self._archived_steps = [step for step, _ in archived]
            for step, timeline in archived:
                if step > limit:
                    continue
                self._folder.mkdir(parents=True, exist_ok=True)
                name = tempfile.TemporaryDirectory(dir=self._folder, prefix=".download-")
                folder = Path(self.enter_context(name))
                try:
                    if (slot := _only_slot(self._identity)) is None:
                        yield archive.download(step, self._slots, folder, timeline)
                    else:
                        yield archive.download_slot(step, slot, folder, timeline)
                except RestoreError as damage:
                    self._skip(step, str(damage))
        except (ArchiveError, OSError) as error:
            raise RestoreError(f"there is no snapshot here, and no access to {error}") from None


def _share_of(snapshot: SnapshotSet, identity: RankIdentity) -> range:
    return old_slots(identity.slot, identity.world, snapshot.manifest["world_size"])


def _why_share_invalid(snapshot: SnapshotSet, identity: RankIdentity) -> str | None:
    """Return what is wrong with this rank's share of another world's shards; None: nothing."""
    checked = set()
    for slot in _share_of(snapshot, identity):
        part = with_slot(snapshot, slot)
        if part.owner(slot) not in checked and (why := why_invalid(part, [slot])):
            return why
        checked.add(part.owner(slot))
    return None


def _only_slot(identity: RankIdentity) -> int | None:
    """Return the slot whose part of a MANIFEST this rank reads; None: it checks all of it."""
    return identity.slot if identity.slot and has_process_group(identity.world) else None


def newest_valid_step(
    identity: RankIdentity,
    agent: Callable[[], AgentStatus] = AgentStatus,
    rollbacks: Rollbacks = _NO_ROLLBACKS,
) -> int | None:
    """Return the step of the newest valid snapshot or copy, before there is a state to load.

    What `rollbacks` abandon does not count.

    Collective, if there is a process group: then each rank reads its own shard only.
    """
    if identity.root is None:
        return None
    together = has_process_group(identity.world)

    def is_sound(snapshot: SnapshotSet) -> bool:
        if snapshot.manifest["world_size"] != identity.world and together:
            return not _why_share_invalid(snapshot, identity)
        slots = range(snapshot.manifest["world_size"])
        return not why_invalid(
            snapshot, [at for at in slots if at == identity.slot or not together]
        )

    slot = _only_slot(identity)
    sets = usable_sets(identity.root, identity.job, slot=slot, rollbacks=rollbacks).sets
    step = sys.maxsize
    largest = None
    while step != largest:
        own = next(
            (snapshot.step for snapshot in sets if snapshot.step <= step and is_sound(snapshot)), -1
        )
        step, largest = all_reduce_min_max(own, identity.world)
    states = RankStates(job_folder(identity.root, identity.job), identity.slot)
    node = OwnNode(agent=agent, last_step=states.last_step())
    memory = MemoryFinder(
        identity, lambda saved: saved["world_size"] == identity.world, "", rollbacks, node
    )
    if (copy := memory.find(step, sys.maxsize)) is not None:
        step = copy.step
    if step < 0 and identity.archive:
        archived = Archive(identity.archive, identity.job).snapshots(rollbacks)
        own = max((found for found, _ in archived), default=-1)
        step, _ = all_reduce_min_max(own, identity.world)
    return step if step >= 0 else None

"""Choose the state from which all ranks resume, and where each one reads it.

1. Copies in memory, if every rank has one of a step that is newer than all snapshots: the ranks
   were lost together, or the storage failed. A rank asks its own node first, then its partners.
2. Such copies of a replica, for the ranks that have none (`from_replicas`).
3. The newest valid snapshot. A shard is read from disk only if neither node has the same bytes.
4. The newest valid snapshot of the archive, if the shared folder has none.
"""

import contextlib
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple, cast

from outrider.protocol.area import CopyArea, SharedFile
from outrider.protocol.copy_wire import fetch_copy
from outrider.sdk.log import warn_once
from outrider.sdk.restore.collectives import (
    all_reduce_max,
    all_reduce_min_max,
    has_process_group,
    on_all_ranks,
)
from outrider.sdk.restore.from_replicas import share_newest, state_classes
from outrider.sdk.restore.resharding import old_slots, with_slot
from outrider.sdk.save.snapshotter import NotifySnapshot
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.archive import Archive, ArchiveError
from outrider.snapshots.errors import RestoreError, SnapshotError, StaleFenceError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.holders import LAST_HOLDERS, Holders, read_holders, remove_holders
from outrider.snapshots.layout import job_folder
from outrider.snapshots.manifest import RankFacts
from outrider.snapshots.replicas import RankInfo, read_last_attempt
from outrider.snapshots.restore import SnapshotSet, check_fit, usable_sets, why_unfit
from outrider.snapshots.rollback import Rollbacks
from outrider.snapshots.shard import read_facts
from outrider.snapshots.shard_digests import shard_matches
from outrider.snapshots.validation import (
    check_contents,
    find_repeated,
    mark_invalid,
    why_invalid,
    why_not_finite,
)

Source = Literal["memory", "partner", "replica", "disk", "archive"]
#: Instead of a step, from a rank that a snapshot does not fit.
_REFUSED: Final = -2
_NO_ROLLBACKS: Final = Rollbacks()


class SavedState(NamedTuple):
    """A rank's state at the end of a step.

    Attributes:
        snapshot: that the shard belongs to; None: the step was in memory only.
        is_resharded: the snapshot is of another number of ranks, and `shard` one of theirs.
        infos: of this slot and of the replica that has sent `shard`; None: none has.
    """

    step: int
    source: Source
    shard: Path | memoryview
    snapshot: SnapshotSet | None = None
    is_resharded: bool = False
    infos: tuple[RankInfo, RankInfo] | None = None

    def own_seeds(self, slot: int) -> Mapping[str, int] | None:
        """Return a slot's seeds, where the shard may be a replica's; None: the shard has them."""
        if self.infos is not None:
            return self.infos[0].seeds
        seeds = self.snapshot.manifest.get("seeds") if self.snapshot else None
        return seeds[slot] if seeds else None

    def same_random(self, slot: int) -> list[str]:
        """Return the kinds of generators that drew the same numbers on the shard's rank."""
        if self.infos is not None:
            own, replica = self.infos
            return sorted(kind for kind, _ in own.drawn.items() & replica.drawn.items())
        return self.snapshot.shard(slot).get("same_random", []) if self.snapshot else []

    def differs(self, slot: int) -> bool:
        """Return whether a slot may have held another state than slot 0."""
        if self.snapshot is None or self.is_resharded:
            return True
        classes = self.snapshot.manifest.get("classes", ())
        return slot < len(classes) and classes[slot] != 0


class StateFinder(contextlib.ExitStack):
    """Finds the state to resume from. What it returns is valid until its context ends.

    Args:
        identity: of this rank; `root` must be set.
        facts: of this rank; None: it loads nothing, but takes part in the collectives.
        notify: notifies the agent of damaged snapshots.
        previous: the copy area of this slot's last attempt on this node; empty: none.
        reshards: this job can load the snapshot of another number of ranks.
        rollbacks: of the job; no state that they abandon is found.
    """

    def __init__(
        self,
        identity: RankIdentity,
        facts: RankFacts | None,
        notify: NotifySnapshot,
        previous: SharedFile,
        *,
        reshards: bool = False,
        rollbacks: Rollbacks = _NO_ROLLBACKS,
    ) -> None:
        super().__init__()
        self._rollbacks = rollbacks
        self._reshards = reshards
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
        self._copies: list[SavedState] = []
        self._sets: Sequence[SnapshotSet] = ()
        self._archived_steps: list[int] = []
        self._last = Holders()
        # A first attempt may be meant to roll back, after someone removed the newest snapshots.
        if identity.attempt > 1 and len(self._slots) == 1:
            self._last = read_holders(self._folder, LAST_HOLDERS, slot=identity.slot)
            self._copies = _copies_in((previous, identity.copies), identity, rollbacks)
        home = self._last.homes.get(identity.slot, "") if self._last.send_every else ""
        holders = (self._last.partner_addresses, self._last.second_partner_addresses)
        addresses = [keeper_of.get(identity.slot, "") for keeper_of in holders]
        #: Nodes that may have copies of this slot. A rank that has moved may have lost its own.
        self._copy_addresses = list(
            filter(None, [home, *addresses] if self._copies else [*addresses, home])
        )

    def find(self, limit: int = sys.maxsize) -> SavedState | None:
        """Return the newest valid state up to step `limit`; None: nothing was ever saved.

        All ranks return the same step. Collective, if there is a process group.

        Raises:
            RestoreError: there are snapshots, but they do not fit this job or all are damaged.
            StaleFenceError: a newer attempt has replaced this one.
        """
        sets = self._sets = self._list()
        newest = sets[0].step if sets else -1
        found = self._agree(lambda last: self._in_memory(range(newest + 1, last + 1)), limit)
        found = found or self._from_replicas(range(newest + 1, limit + 1))
        if found is not None:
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
        steps = {saved.step for saved in self._sets} | {saved.step for saved in self._copies}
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

    def _copies_of(self, steps: range) -> Iterator[SavedState]:
        """Yield this slot's copies of these steps: those at hand, then those that nodes keep."""
        yield from [copy for copy in self._copies if copy.step in steps]
        for address in list(self._copy_addresses):
            yield from self._fetch(address, steps)

    def _fetch(self, address: str, steps: range) -> Iterator[SavedState]:
        identity = self._identity
        while steps:
            try:
                data = fetch_copy(
                    address, self._last.copies_key, identity.job, identity.slot, steps
                )
            except (OSError, ValueError) as error:
                warn_once(f"partner {address}", f"no copy from the node at {address}: {error}")
                self._copy_addresses.remove(address)
                return
            if data is None:
                return
            facts = read_facts(data)
            copy = SavedState(facts["step"], "partner", data)
            if not self._rollbacks.abandoning(copy.step, facts.get("timeline", 0)):
                self._copies.append(copy)
                yield copy
            steps = range(steps.start, min(copy.step, steps.stop - 1))

    def _in_memory(self, steps: range) -> SavedState | None:
        """Return the newest valid copy that the last attempt made after one of these steps."""
        is_alone = self._identity.world == 1  # then no other rank's copy has to match
        series = None if is_alone else self._last.series
        copies = self._copies_of(steps) if self._last.copied or is_alone else ()
        return next((copy for copy in copies if self._is_usable(copy, series)), None)

    def _is_usable(self, copy: SavedState, series: str | None) -> bool:
        """Return whether a copy is this rank's, fits and is valid. `series` None: of any."""
        assert self._facts is not None and isinstance(copy.shard, memoryview)
        try:
            facts = read_facts(copy.shard)
            if series not in (None, facts.get("series", "")) or why_unfit(facts, self._facts):
                return False
            if (facts["step"], facts["rank"]) != (copy.step, self._identity.rank):
                return False
            why = why_not_finite(facts, copy.shard, moments=True)
        except (RestoreError, ValueError, KeyError):
            why = "it is not a shard"
        if why is not None:
            warn_once(why, f"copy of step {copy.step} skipped: {why}")
        return why is None

    def _from_replicas(self, steps: range) -> SavedState | None:
        """Return the newest of these steps that a replica of every rank has in memory."""
        identity = self._identity
        if not has_process_group(identity.world):
            return None
        is_saved = self._facts is not None
        usable = [
            copy
            for copy in self._copies
            if is_saved and copy.step in steps and self._is_usable(copy, None)
        ]
        attempts = [read_facts(cast(memoryview, copy.shard))["attempt"] for copy in usable]
        # Copies of different attempts may belong to different lines of steps.
        attempt, is_unsaved = all_reduce_max(
            [max(attempts, default=0), not is_saved], identity.world
        )
        if not attempt or is_unsaved:
            return None
        own = {copy.step: copy for copy, of in zip(usable, attempts, strict=True) if of == attempt}
        recorded = read_last_attempt(self._folder, identity.slot)
        classes = state_classes(identity, recorded.held)
        shards = {step: cast(memoryview, copy.shard) for step, copy in own.items()}
        if classes is None or (shared := share_newest(identity, classes, shards)) is None:
            return None
        step, shard = shared
        if step in own:
            return own[step]
        replica = read_last_attempt(self._folder, read_facts(shard)["slot"])
        return SavedState(step, "replica", shard, infos=(recorded.info, replica.info))

    def _first_valid(self, candidates: Iterable[SnapshotSet], source: Source) -> SavedState | None:
        assert self._facts is not None
        slot = self._identity.slot
        rng_kinds = {"python", "torch", "numpy", *self._facts["rng_kinds"]}
        for snapshot in candidates:
            if snapshot.folder in self._verified:
                return self._verified[snapshot.folder]
            is_other_world = snapshot.manifest["world_size"] != self._identity.world
            if is_other_world and self._reshards and source == "disk":
                if found := self._verify_for_resharding(snapshot):
                    return self._verified.setdefault(snapshot.folder, found)
                continue
            known = [slot for slot in self._slots if slot < snapshot.manifest["world_size"]]
            copy = self._same_in_memory(snapshot) if slot in known else None
            why = find_repeated(snapshot, known) if copy else why_invalid(snapshot, known)
            if why is None:
                check_fit(snapshot, self._facts, slot=slot, rng_kinds=rng_kinds)
                path = snapshot.folder / snapshot.shard(slot)["file"]
                found = copy or SavedState(snapshot.step, source, path)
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
        return SavedState(snapshot.step, "disk", path, snapshot, is_resharded=True)

    def _skip(self, step: int, why: str) -> None:
        if why not in self._damaged:
            self._damaged.append(why)
            warn_once(why, f"snapshot of step {step} skipped: {why}")
            self._notify("failed", step, why, cause="restore")

    def _same_in_memory(self, snapshot: SnapshotSet) -> SavedState | None:
        """Return a valid copy with the bytes of this slot's shard, or that was compared with it."""
        slot = self._identity.slot
        shard = snapshot.shard(slot)
        for copy in self._copies_of(range(snapshot.step, snapshot.step + 1)):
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


def agree_on_step(
    newest: Callable[[int], SavedState | None],
    limit: int,
    of_all_ranks: Callable[[int], tuple[int, int]],
) -> SavedState | None:
    """Return this rank's state of the newest step up to `limit` that every rank has.

    Args:
        newest: returns this rank's newest state up to a step.
        of_all_ranks: returns the lowest and the highest of the values that the ranks give it.
    """
    while True:
        try:
            own = newest(limit)
        except RestoreError:
            of_all_ranks(_REFUSED)  # the other ranks wait for this one's answer
            raise
        limit, largest = of_all_ranks(-1 if own is None else own.step)
        if limit == _REFUSED:
            raise RestoreError("another rank cannot load the snapshot: its log says why")
        if limit == largest:
            return own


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


def _copies_in(
    files: Iterable[SharedFile], identity: RankIdentity, rollbacks: Rollbacks
) -> list[SavedState]:
    """Return the copies that this run made in the last attempt that made any, newest first."""
    found = []
    for file in files:
        with contextlib.suppress(OSError, ValueError, KeyError, RestoreError):
            area = CopyArea.open(file)
            for label in area.whole():
                facts = read_facts(area.view(label))
                run = facts.get("run")
                if (
                    label.attempt < identity.attempt
                    and (run["number"] if run else 1) == identity.run
                    and not rollbacks.abandoning(label.step, facts.get("timeline", 0))
                ):
                    found.append(
                        (label.attempt, SavedState(label.step, "memory", area.view(label)))
                    )
    last = max((attempt for attempt, _ in found), default=0)
    return sorted(
        (candidate for attempt, candidate in found if attempt == last),
        key=lambda snapshot: -snapshot.step,
    )


def newest_valid_step(
    identity: RankIdentity, previous: SharedFile = "", rollbacks: Rollbacks = _NO_ROLLBACKS
) -> int | None:
    """Return the step of the newest valid snapshot, before there is a state to load it into.

    For a single process, a copy in its launcher's area or in the agent's, `previous`, counts too.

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
    if identity.world == 1 and identity.attempt > 1:
        for copy in _copies_in([previous, identity.copies], identity, rollbacks):
            assert isinstance(copy.shard, memoryview)
            facts = read_facts(copy.shard)
            if facts["world_size"] == 1 and not why_not_finite(facts, copy.shard, moments=True):
                step = max(step, copy.step)
    if step < 0 and identity.archive:
        archived = Archive(identity.archive, identity.job).snapshots(rollbacks)
        own = max((found for found, _ in archived), default=-1)
        step, _ = all_reduce_min_max(own, identity.world)
    return step if step >= 0 else None

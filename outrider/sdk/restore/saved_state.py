"""A rank's saved state, and how the ranks agree on its step."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Literal, NamedTuple

from outrider.snapshots.errors import RestoreError
from outrider.snapshots.replicas import RankInfo
from outrider.snapshots.restore import SnapshotSet

Source = Literal["memory", "partner", "replica", "disk", "archive"]
#: Instead of a step, from a rank that a snapshot does not fit.
_REFUSED: Final = -2


class SavedState(NamedTuple):
    """A rank's state at the end of a step.

    Attributes:
        snapshot: that the shard belongs to; None: the step was in memory only.
        is_resharded: the snapshot is of another number of ranks, and `shard` one of theirs.
        infos: of this slot and of the replica that has sent `shard`; None: none has.
        base: has the rest, if `shard` is a delta.
    """

    step: int
    source: Source
    shard: Path | memoryview
    snapshot: SnapshotSet | None = None
    is_resharded: bool = False
    infos: tuple[RankInfo, RankInfo] | None = None
    base: Path | None = None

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

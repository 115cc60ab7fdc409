"""Follow the site's order to rerun or skip training steps in a new attempt of the job.

Agents pass the order on. A node may not have got it, so the ranks take the newest that any has. An
agent keeps an order permanently, so the job's folder records which one was carried out.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from outrider.protocol.local_socket.rank import RerunOrder
from outrider.sdk.log import info, warn_once
from outrider.sdk.restore.collectives import all_reduce_max, has_process_group
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.rollback import Rollbacks
from outrider.snapshots.rollback_history import (
    SET_ASIDE,
    RerunRecord,
    read_reruns,
    set_aside,
    write_reruns,
)

#: Runs of skipped steps that are kept: the newest.
_SKIPS_MAX: Final = 16


class Reruns:
    """What all ranks agree on at a restore. Making it is a collective.

    Args:
        folder: the job's.
        own: the order that this rank's agent has.

    Attributes:
        order: the one to follow; None: there is none.
        skipped: first and last step of each run of steps that are skipped.
    """

    def __init__(
        self, identity: RankIdentity, folder: Path, own: RerunOrder | None, rollbacks: Rollbacks
    ) -> None:
        self._rollbacks = rollbacks
        self._identity = identity
        self._folder = folder
        self.order: RerunOrder | None = None
        self.skipped: list[tuple[int, int]] = []
        world = identity.world
        if world > 1 and not has_process_group(world):
            return
        record = self._read() if identity.slot == 0 else RerunRecord(0, [])
        stored = record.skipped[-_SKIPS_MAX:]
        fence, done, count = all_reduce_max(
            [own.fence if own else 0, record.fence, len(stored)], world
        )
        if count:
            steps = _share_values([step for steps in stored for step in steps], 2 * count, world)
            self.skipped = list(zip(steps[::2], steps[1::2], strict=True))
        if fence > done:
            numbers = list(own) if own and own.fence == fence else []
            *steps, skips = _share_values(numbers, len(RerunOrder._fields), world)
            self.order = RerunOrder._make([*steps, bool(skips)])

    def _read(self) -> RerunRecord:
        try:
            return read_reruns(self._folder)
        except SnapshotError as error:
            warn_once("replays", f"{error}: no step is skipped")
            return RerunRecord(0, [])

    def begin(self, step: int) -> None:
        """Follow the order, now that all ranks have rolled back to this step."""
        order = self.order
        assert order is not None
        if order.skips:
            self.skipped = [*self.skipped, (order.first, order.last)][-_SKIPS_MAX:]
        what = "skipped" if order.skips else "run again"
        self._settle(f"by the site's order, steps {order.first} to {order.last} are {what}", step)

    def decline(self) -> None:
        """Note that the job cannot roll back as it was ordered to."""
        assert self.order is not None
        self._settle(f"the job cannot roll back to before step {self.order.first}: no replay", None)

    def _settle(self, text: str, step: int | None) -> None:
        assert self.order is not None
        if self._identity.slot != 0:
            return
        info(text, always=True)
        try:
            if step is not None and (later := set_aside(self._folder, step, self._rollbacks)):
                info(
                    f"the snapshots of steps {sorted(later)} are now in {self._folder / SET_ASIDE}",
                    always=True,
                )
            write_reruns(self._folder, RerunRecord(self.order.fence, self.skipped))
        except OSError as error:
            warn_once("going back", f"a later start may resume from the wrong step: {error}")


def _share_values(values: Sequence[int], count: int, world: int) -> list[int]:
    """Return the `count` values that some ranks have, and the others do not."""
    return all_reduce_max(values or [-(1 << 62)] * count, world)

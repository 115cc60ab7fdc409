"""Locate the ranks of a stalled job from flight recorder dumps, stack traces and NCCL RAS.

A single sample shows little, because a job that evaluates or saves a checkpoint also has ranks that
wait for others. So the ranks are queried twice. A job whose records differ the second time is
working; only identical records show where a GPU has stopped.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from math import inf

from detectors.core.rules.analysis.collective_waits import Groups, Head, head_of_chain
from detectors.core.rules.analysis.device_positions import STILL_SECONDS, DevicePositions
from outrider.parsers.dumps.stalls import WAITING, Stall, name_ranks
from outrider.signals import GroupRecord

#: Records come one by one; this long after the newest one no more are awaited.
SETTLE_SECONDS = 3.0
#: A rank without a record is suspected only if this share of the others has one: the record may be
#: missing, not the rank.
ENOUGH = 0.5
#: Processes that are kept of RAS's answers.
BEHIND_MAX = 256


@dataclass(slots=True)
class _Record:
    """How far a rank was in its collectives.

    Attributes:
        dump: its newest flight record, and `dump_t` since when it has given that one.
        moved: that record differs from the one before.
    """

    observed_t: float
    groups: dict[str, GroupRecord]
    dump: dict[str, GroupRecord] | None = None
    dump_t: float = inf
    moved: bool = False

    @property
    def is_still(self) -> bool:
        return self.observed_t - self.dump_t >= STILL_SECONDS


@dataclass(frozen=True, slots=True)
class LaggingRanks:
    """A process that RAS names. `rank`: None if it is not known; `waits`: it waits for another."""

    observed_t: float
    rank: int | None
    text: str
    waits: bool = False


class RankPositions:
    """What is known of one job's ranks since its last progress. Times are seconds."""

    def __init__(self, stall: Stall | None = None) -> None:
        self.stall = stall or Stall(-inf)
        self._records: dict[int, _Record] = {}
        self._lagging: dict[object, LaggingRanks] = {}
        self.devices = DevicePositions()
        self._arrived_t = -inf
        #: The result of `head`, until a record changes.
        self._head: list[Head | None] = []

    def forget_before(self, progress_t: float) -> None:
        """Drop what was observed before the job's last progress."""
        if progress_t != self.stall.progress_t:
            self.stall = Stall(progress_t, owner_seconds=self.stall.owner_seconds)
            self._records = {k: v for k, v in self._records.items() if v.observed_t >= progress_t}
            self._lagging = {k: v for k, v in self._lagging.items() if v.observed_t >= progress_t}
            self.devices.forget_before(progress_t)
            self._head.clear()

    # --- records ---

    def add_dump(self, rank: int, groups: dict[str, GroupRecord], t: float, now: float) -> None:
        """Add a flight record that was made at `t`."""
        record = self._record(rank, t, now)
        record.moved = record.dump is not None and record.dump != groups
        record.dump_t = record.dump_t if record.dump == groups else t
        record.dump = groups
        record.groups |= groups

    def add_timeout(self, rank: int, groups: dict[str, GroupRecord], t: float, now: float) -> None:
        """Add what a watchdog logs in one of its two lines."""
        known = self._record(rank, t, now).groups
        for name, group in groups.items():
            known[name] = known[name] | group if name in known else group

    def _record(self, rank: int, observed_t: float, now: float) -> _Record:
        record = self._records.setdefault(rank, _Record(observed_t, {}))
        record.observed_t = observed_t
        self._arrived_t = now
        self._head.clear()
        return record

    def settled_t(self, size: int) -> float:
        """Return the time from which no more records of a job of `size` ranks are awaited."""
        return self._arrived_t + SETTLE_SECONDS if 0 < len(self._records) < size else -inf

    def is_moving(self) -> bool:
        """Return whether a rank has advanced in its collectives between its last two records."""
        return any(record.moved for record in self._records.values())

    def is_still(self, head: Head) -> bool:
        """Return whether a head, and most ranks waiting for it, were unchanged in two samples."""
        still = {rank for rank, record in self._records.items() if record.is_still}
        return still >= set(head.ranks) and len(head.waiting & still) >= ENOUGH * len(head.waiting)

    def lacks_timing(self) -> bool:
        """Return whether devices have unfinished work, and no record shows what they started."""
        groups = [
            position for record in self._records.values() for position in record.groups.values()
        ]
        return any(position.on_device and position.is_pending for position in groups) and all(
            position.transferring is None for position in groups
        )

    def head(self, groups: Groups, size: int) -> Head | None:
        """Return the ranks that all others wait for, by their records."""
        if not self._head:
            records = {rank: record.groups for rank, record in self._records.items()}
            head = None if self.is_moving() else head_of_chain(records, groups, size)
            few = head is not None and head.missing and len(records) < ENOUGH * size
            self._head.append(None if few else head)
        head = self._head[0]
        if head is None or head.stuck or head.desync:
            return head
        # A record may be lost, and a wait in a group of another backend is in none.
        rest = tuple(rank for rank in head.ranks if self.activity(rank) not in WAITING)
        if not rest:
            return None if head.missing else head
        return head if rest == head.ranks else replace(head, ranks=rest, text=_absent_text(rest))

    def has_pending(self, rank: int) -> bool:
        """Return whether a rank's record has an unfinished collective."""
        record = self._records.get(rank)
        return record is not None and any(group.is_pending for group in record.groups.values())

    def is_waiting(self, rank: int) -> bool:
        """Return whether a rank has an unfinished collective, or a stack that waits."""
        answer = self.stall.ranks.get(rank)
        is_pending = self.has_pending(rank) or bool(answer and answer.waits.is_pending)
        return is_pending or self.activity(rank) in WAITING

    # --- stacks ---

    def activity(self, rank: int) -> str | None:
        """Return what a rank does by its stack; None: it was not asked."""
        return answer.place.activity if (answer := self.stall.ranks.get(rank)) else None

    def ranks_in(self, activity: str) -> list[int]:
        """Return the ranks whose stacks show an activity."""
        return sorted(rank for rank in self.stall.ranks if self.activity(rank) == activity)

    # --- RAS ---

    def add_behind(self, process: object, behind: LaggingRanks) -> None:
        """Add a process that has launched less than its peers, or that RAS cannot reach."""
        if process in self._lagging or len(self._lagging) < BEHIND_MAX:
            self._lagging[process] = behind

    def last_process(self) -> LaggingRanks | None:
        """Return the only process that RAS names and that waits for no other.

        RAS counts no sends and receives, so in a pipeline it names one for each stage.
        """
        last = [entry for entry in self._lagging.values() if not entry.waits]
        return last[0] if len(last) == 1 and not self.is_moving() else None


def _absent_text(ranks: Collection[int]) -> str:
    return f"they wait for {name_ranks(ranks)}"

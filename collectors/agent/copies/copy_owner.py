"""Decide how long a node keeps the copies of a job's state, and free them.

The agent owns all copies on its node: those of its own ranks, and those that it keeps for a
partner. They are judged together for each attempt of a job. Beside that, a new process replaces
the files of the slot that it takes over (`collectors.agent.base.slots`).
"""

import enum
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from collectors.agent.base.slots import ConnectedRank, NodeSlots, Slot
from collectors.agent.copies.partner import PartnerCopies
from outrider.model.job_keys import Tenant, addresses, job_key
from outrider.protocol.area import WhyGone

#: Jobs of which it is remembered why their copies are gone.
JOBS_REMEMBERED: Final = 256


class CopyState(enum.Enum):
    """What an attempt's copies are still good for."""

    #: A rank makes them, or they are being written to disk.
    IN_USE = enum.auto()
    #: The job is on this node, and its next attempt may read them.
    AWAITED = enum.auto()
    #: The job has left, but its scheduler may start it again. Other jobs come first.
    EVICTABLE = enum.auto()
    #: The job has finished, or trains in a later attempt.
    OBSOLETE = enum.auto()
    #: The job has been down for longer than it may wait.
    EXPIRED = enum.auto()


class AttemptFacts(NamedTuple):
    """What a node knows of one attempt of a job.

    Attributes:
        is_active: one of its ranks runs here, or a lost rank's copy is being written.
        is_superseded: a later attempt or submission has finished a step here.
        is_present: a launcher or another rank of its submission runs here.
        has_finished: all its ranks here ended their run without an error or an unsaved step.
        idle_seconds: since it was last active.
    """

    is_active: bool
    is_superseded: bool
    is_present: bool
    has_finished: bool
    idle_seconds: float


def copy_state(facts: AttemptFacts, kept_seconds: float) -> CopyState:
    """Return the state of an attempt's copies. `kept_seconds`: the longest time to a restart."""
    if facts.is_active:
        return CopyState.IN_USE
    if facts.is_superseded:
        return CopyState.OBSOLETE
    if facts.idle_seconds >= kept_seconds:
        return CopyState.EXPIRED
    if facts.is_present:  # also if its ranks here have finished: those of another node may fail
        return CopyState.AWAITED
    return CopyState.OBSOLETE if facts.has_finished else CopyState.EVICTABLE


class _Attempt(NamedTuple):
    job: str
    launch: str
    number: int
    tenant: Tenant

    @property
    def key(self) -> str:
        return job_key(self.job, self.launch)

    @classmethod
    def of(cls, rank: ConnectedRank) -> _Attempt:
        return cls(rank.job, rank.job_id, rank.base or rank.attempt, rank.tenant)


@dataclass(slots=True)
class _Copies:
    """An attempt's slots on this node, and its copy areas that are kept for a partner."""

    slots: list[Slot] = field(default_factory=list)
    for_partner: list[Path] = field(default_factory=list)


class CopyOwner:
    """Frees the copies on this node. Runs in the agent's loop.

    Args:
        table: the slots of this node's ranks.
        partner: has the copies of other nodes' ranks.
        monotonic: the clock.
        kept_seconds: the longest time from a job's failure to its restore.
        has_process: returns whether a launcher or rank of a job runs here.
        being_written: returns the lost ranks whose copies are being written to disk.
    """

    def __init__(
        self,
        table: NodeSlots,
        partner: PartnerCopies,
        *,
        monotonic: Callable[[], float],
        kept_seconds: float,
        has_process: Callable[[str], bool],
        being_written: Callable[[], Collection[ConnectedRank]],
    ) -> None:
        self._table = table
        self._partner = partner
        self._monotonic = monotonic
        self._kept_seconds = kept_seconds
        self._has_process = has_process
        self._being_written = being_written
        self._active_t: dict[_Attempt, float] = {}
        self._gone: dict[tuple[str, Tenant], tuple[_Attempt, WhyGone]] = {}

    def free_unneeded(self) -> None:
        """Free what no job needs, and what has left the node if memory is short."""
        held = self._held()
        states = self._states(held)
        is_wanted = self._partner.take_request_for_room()
        for attempt, state in states.items():
            if state is CopyState.OBSOLETE:
                self._free(held[attempt])
            elif state is CopyState.EXPIRED:
                self._give_up(attempt, held[attempt], "expired")
            elif state is CopyState.EVICTABLE and (is_wanted or self._is_in_the_way(held[attempt])):
                self._give_up(attempt, held[attempt], "evicted")

    def make_room(self, rank: ConnectedRank) -> bool:
        """Free one attempt's copies for a rank; return whether memory is about to be released."""
        if self._table.removed.is_freeing():
            return True
        held = self._held()
        states = self._states(held, starting=rank)
        unneeded = (CopyState.OBSOLETE, CopyState.EXPIRED, CopyState.EVICTABLE)
        candidates = [attempt for attempt, state in states.items() if state in unneeded]
        if not candidates:
            return False
        first = min(candidates, key=lambda at: (unneeded.index(states[at]), self._active_t[at]))
        if states[first] is CopyState.OBSOLETE:
            self._free(held[first])
        else:
            self._give_up(first, held[first], "evicted")
        return True

    def discard(self, job: str, launch: str | None, attempt: int) -> None:
        """Keep a job's copies up to this attempt from its later ones, by the site's order."""
        self._table.disown(job, attempt, launch)
        for held_attempt, copies in self._held().items():
            if addresses(job_key(job, launch), held_attempt.key) and held_attempt.number <= attempt:
                self._free(_Copies(for_partner=copies.for_partner))
                if copies.slots and (held_attempt.launch or not launch):
                    self._remember(held_attempt, "discarded")

    def why_gone(self, rank: ConnectedRank) -> WhyGone | None:
        """Return why the copies from which a starting rank would resume are gone, if they are."""
        if (known := self._gone.get((rank.job, rank.tenant))) is None:
            return None
        earlier, why = known
        own = _Attempt.of(rank)
        return why if own.launch == earlier.launch and own.number > earlier.number else None

    def note_first_step(self, slot: Slot) -> None:
        """Free what a rank has resumed from: its job trains again."""
        slot.has_trained = True
        slot.release_previous()
        if self.why_gone(slot.rank):
            del self._gone[slot.rank.job, slot.rank.tenant]

    def note_snapshot(
        self, rank: ConnectedRank, state: object, cause: object, step: object
    ) -> None:
        """Keep the copies of a rank that ends while its last step is in memory only."""
        if state == "committed" or cause == "final":
            for slot in self._table:
                if (slot.rank.job, slot.rank.pid) == (rank.job, rank.pid):
                    slot.has_unsaved_step = state != "committed"
                    if state == "committed" and isinstance(step, int):
                        slot.saved_step = step

    def _held(self) -> dict[_Attempt, _Copies]:
        held: dict[_Attempt, _Copies] = defaultdict(_Copies)
        for slot in self._table:
            held[_Attempt.of(slot.rank)].slots.append(slot)
        for rank, path in self._partner.kept():
            held[_Attempt.of(rank)].for_partner.append(path)
        return held

    def _states(
        self, held: dict[_Attempt, _Copies], starting: ConnectedRank | None = None
    ) -> dict[_Attempt, CopyState]:
        now = self._monotonic()
        running = [slot for slot in self._table if not slot.ended]
        ranks = [slot.rank for slot in running]
        active = set(map(_Attempt.of, [*ranks, *self._being_written()]))
        training = {_Attempt.of(slot.rank) for slot in running if slot.has_trained}
        submissions = {rank.job_key for rank in filter(None, [*ranks, starting])}
        self._active_t = {
            attempt: now if attempt in active else self._active_t.get(attempt, now)
            for attempt in held
        }
        states = {}
        for attempt, copies in held.items():
            is_present = attempt.key in submissions or self._has_process(attempt.key)
            facts = AttemptFacts(
                is_active=attempt in active,
                is_superseded=any(
                    _supersedes(later, attempt, is_present=is_present) for later in training
                ),
                is_present=is_present,
                has_finished=bool(copies.slots)
                and all(slot.finished and not slot.has_unsaved_step for slot in copies.slots),
                idle_seconds=now - self._active_t[attempt],
            )
            states[attempt] = copy_state(facts, self._kept_seconds)
        return states

    def _is_in_the_way(self, copies: _Copies) -> bool:
        """Return whether less memory is free than these copies take: a job without any needs it."""
        return self._table.free_bytes() < sum(slot.size_bytes for slot in copies.slots)

    def _give_up(self, attempt: _Attempt, copies: _Copies, why: WhyGone) -> None:
        self._remember(attempt, why)
        self._free(copies)

    def _remember(self, attempt: _Attempt, why: WhyGone) -> None:
        self._gone.pop((attempt.job, attempt.tenant), None)
        self._gone[attempt.job, attempt.tenant] = attempt, why
        if len(self._gone) > JOBS_REMEMBERED:
            del self._gone[next(iter(self._gone))]

    def _free(self, copies: _Copies) -> None:
        for slot in copies.slots:
            self._table.drop(slot, wait=False)
        for path in copies.for_partner:
            path.with_suffix(".json").unlink(missing_ok=True)
            self._table.removed.add_partner_area(path)


def _supersedes(later: _Attempt, earlier: _Attempt, *, is_present: bool) -> bool:
    """Return whether an attempt continues another: of its job, or of one that has left the node."""
    if later.key == earlier.key:
        return later.number > earlier.number
    return (later.job, later.tenant) == (earlier.job, earlier.tenant) and not is_present

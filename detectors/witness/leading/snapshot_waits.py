"""How long a restart waits for a snapshot that is still being written.

A snapshot action has a short deadline, after which the actions behind it go ahead. At the first
sign that the job's ranks are writing, the leader extends that deadline to the longest wait, and it
ends the wait when the signs stop. So a snapshot costs the ledger two writes however long it takes,
and a restart stays held back while no witness leads. Every witness notes the signs, because it may
be the next leader.

A restart needs no disk if all ranks report that their copies in memory suffice, and spares of the
job's allocation can get the state of each replaced node from a node that stays.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Annotated, Final, NamedTuple

import msgspec

from detectors.core.cluster.table_quotas import eviction_candidates
from detectors.ledger.protocol import OutboxRow
from outrider.config.policy import Policy
from outrider.incidents import Replace
from outrider.model.job_keys import job_key, name_of
from outrider.signals import NUMBER, Signal, needs_disk

#: Snapshots whose last sign of progress is remembered.
SNAPSHOTS_MAX: Final = 10_000
#: Nodes that are remembered for all of them together. One that still writes is noted again.
HOLDERS_MAX: Final = 20_000


class WaitChanges(msgspec.Struct, frozen=True):
    """What a commit changes: see `Commit.waits_extended` and `Commit.waits_ended`."""

    extended: tuple[tuple[str, float], ...] = ()
    ended: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.extended or self.ended)


class _Holder(msgspec.Struct, frozen=True):
    """What the ranks of a node report about the places of their state.

    Attributes:
        partner: the node that keeps its copies.
        states: which of the `state_count` different states it has, also as a partner.
    """

    partner: Annotated[str, msgspec.Meta(max_length=255)] | None = None
    states: Annotated[tuple[int, ...], msgspec.Meta(max_length=256)] = ()
    state_count: int | None = None


class _Writing(NamedTuple):
    """The signs of one snapshot.

    Attributes:
        t, node: of the newest.
        in_memory_t: when the first arrived that its job can restart from memory; None: none has.
        needs_disk: a rank has not reported that it needs no disk.
        needs_own_node: a rank has not reported that another node has its state too.
        holders: the nodes whose ranks have a whole copy.
    """

    t: float
    node: str | None
    holders: dict[str | None, _Holder]
    in_memory_t: float | None = None
    needs_disk: bool = False
    needs_own_node: bool = False


class SnapshotWaits:
    """Decides which waits for snapshots are extended, and when they end.

    All times are seconds on the ledger's clock.

    Attributes:
        started_t: since when this witness receives signals.
    """

    def __init__(self, policy: Policy) -> None:
        self._deadline_seconds = policy.snapshot_deadline_seconds
        self._wait_seconds_max = policy.snapshot_wait_seconds_max
        self.started_t = float("-inf")
        #: By the job's name and the fence, which no two orders share.
        self._writing: dict[tuple[str | None, int], _Writing] = {}
        self._added: deque[tuple[dict[str | None, _Holder], str | None]] = deque()

    def add(self, signal: Signal) -> None:
        """Note a `writing` signal. One that was delayed counts for the time when it was made."""
        fence = signal.data.get("fence")
        if not isinstance(fence, int):
            return
        observed = signal.data.get("observed_s")
        t = min(signal.t, observed) if isinstance(observed, NUMBER) else signal.t
        known = self._writing.pop((signal.job, fence), _Writing(t, None, {}))
        in_memory_t = known.in_memory_t
        if in_memory_t is None and signal.data.get("in_memory") is True:
            in_memory_t = signal.t
        is_rank = signal.source != "agent"
        if is_rank and signal.node not in known.holders:
            self._add_holder(known, signal)
        self._writing[signal.job, fence] = _Writing(
            max(t, known.t),
            signal.node,
            known.holders,
            in_memory_t,
            known.needs_disk or needs_disk(signal),
            known.needs_own_node or (is_rank and signal.data.get("on_other_node") is not True),
        )
        if len(self._writing) > SNAPSHOTS_MAX:
            evictable = eviction_candidates(
                {key: write.node for key, write in self._writing.items()}
            )
            for old in evictable[: 1 + SNAPSHOTS_MAX // 100]:  # several, because the search is slow
                del self._writing[old]

    def _add_holder(self, known: _Writing, signal: Signal) -> None:
        try:
            known.holders[signal.node] = msgspec.convert(signal.data, _Holder)
        except msgspec.ValidationError:
            return
        self._added.append((known.holders, signal.node))
        if len(self._added) > HOLDERS_MAX:
            holders, node = self._added.popleft()
            del holders[node]

    def needless(
        self, rows: Collection[OutboxRow], spares_of: Callable[[str], Collection[str]], now: float
    ) -> list[str]:
        """Return the decision ids of snapshots for which no restart has to wait any longer.

        The other nodes have the usual deadline to report that a rank of theirs needs the disk.

        Args:
            spares_of: returns the spares in a job's own allocation.
        """
        found = []
        for row in rows:
            if not row.awaits_effect:
                continue
            job = job_of_row(row)
            known = self._writing.get((job and name_of(job), row.fence))
            if known is None or known.needs_disk or known.in_memory_t is None:
                continue
            if job is None or now - known.in_memory_t < self._deadline_seconds:
                continue
            moves = _ordered_moves(job, rows)
            if moves is not None and _needs_no_disk(moves, known, spares_of(job)):
                found.append(row.decision_id)
        return found

    def changes(
        self, rows: Iterable[OutboxRow], finished: Collection[str], now: float
    ) -> WaitChanges:
        """Return the waits to extend and to end.

        Args:
            rows: the actions whose outcome was unknown before this turn.
            finished: decision ids of those whose outcome is known now.
        """
        snapshots = [(row, job_of_row(row)) for row in rows if row.awaits_effect]
        # A second fault orders a second snapshot while the ranks are busy with the first, and its
        # restart would end them as well. So progress counts for all snapshots of the job.
        writing_t: dict[str | None, float] = {}
        for row, job in snapshots:
            if (known := self._writing.get((job and name_of(job), row.fence))) is not None:
                writing_t[job] = max(known.t, writing_t.get(job, known.t))
        extended = []
        ended = []
        for row, job in snapshots:
            is_finished = row.decision_id in finished
            if row.deadline_seconds > self._deadline_seconds:
                # A witness that has just started has not heard the ranks yet.
                last_t = max(writing_t.get(job, self.started_t), self.started_t)
                if is_finished or now - last_t >= self._deadline_seconds:
                    ended.append(row.decision_id)
            elif not is_finished and job in writing_t:
                is_writing = now - writing_t[job] < self._deadline_seconds
                if is_writing and 0 < row.deadline_seconds < self._wait_seconds_max:
                    extended.append((row.decision_id, self._wait_seconds_max))
        return WaitChanges(tuple(extended), tuple(ended))


def apply_changes(rows: dict[str, OutboxRow], changes: WaitChanges) -> None:
    """Give rows, by decision id, the `deadline_seconds` that they have after the commit."""
    for decision, seconds in (*changes.extended, *((key, 0.0) for key in changes.ended)):
        rows[decision] = msgspec.structs.replace(rows[decision], deadline_seconds=seconds)


def _ordered_moves(job: str, rows: Iterable[OutboxRow]) -> dict[str, str | None] | None:
    """Return the nodes that a job's restarts replace, with their spares; None: no restart."""
    restarts = (row for row in rows if row.action == "restart" and not row.dry_run)
    own = [data for row in restarts if (data := _body_decoder.decode(row.body).data).key == job]
    return {move.from_: move.to for data in own for move in data.replace} if own else None


def _needs_no_disk(moves: dict[str, str | None], known: _Writing, spares: Collection[str]) -> bool:
    """Return whether the next attempt finds its state in memory after these moves.

    Copies are placed to survive the loss of one node. A job that goes through its scheduler's queue
    may lose all of them.
    """
    if not moves:
        return True
    staying = [holder for node, holder in known.holders.items() if node not in moves]
    if known.needs_own_node or not staying or not set(moves.values()) <= set(spares):
        return False
    # Each node keeps the copies of exactly one other. If those that leave keep copies of nodes
    # that stay, then none of them keeps the copies of another that leaves.
    if len(moves) == 1 or moves.keys() <= {holder.partner for holder in staying}:
        return True
    states = {state for holder in staying for state in holder.states}
    return all(holder.state_count == len(states) for holder in staying)


class _Data(msgspec.Struct):
    job: str | None = None
    launch: str | None = None
    replace: tuple[Replace, ...] = ()

    @property
    def key(self) -> str | None:
        return self.job and job_key(self.job, self.launch)


class _Body(msgspec.Struct):
    data: _Data


_body_decoder = msgspec.json.Decoder(_Body)


def job_of_row(row: OutboxRow) -> str | None:
    """Return the key of the job that an action's webhook names."""
    return _body_decoder.decode(row.body).data.key

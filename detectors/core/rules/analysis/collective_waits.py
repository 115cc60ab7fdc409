"""Find the ranks that a hung job waits for, from each rank's progress in its collectives.

A rank waits in a group if it has joined a collective there that does not end. It waits for the
members that have not joined it. The culprit is a rank that others wait for and that does not wait
itself: the head of the chain. In nested groups (tensor, pipeline, data) most ranks wait for ranks
that wait themselves; counting peer_errors alone names one of those.

Live witnesses (flight records, time-outs) and `outrider inspect` (dumps, watchdog lines) ask the
same functions.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from outrider.parsers.dumps.stalls import Stall
from outrider.signals import (
    CollectiveTimeoutPayload,
    GroupRecord,
    PendingCall,
    RankWaits,
    StackLocation,
    StacksPayload,
)

#: `CollectiveWait.op` of sends and receives, whose numbers each rank counts for itself.
TRANSFER = "send or receive"
#: Collectives in which every rank must bring the same sizes.
EQUAL_SIZES = frozenset(
    {
        "all_reduce",
        "allreduce",
        "broadcast",
        "reduce_scatter",
        "_reduce_scatter_base",
        "all_gather",
        "_all_gather_base",
        "reduce",
    }
)


class CollectiveCall(NamedTuple):
    """One collective call: operation, and sizes if they are known."""

    op: str
    sizes: str = ""


class GroupProgress(NamedTuple):
    """How far a rank is in one group: numbers of its last collectives, -1 where it is not known.

    The host enqueues work far ahead of the device, which starts and completes it. `call` is the
    newest one enqueued; `calls` are all that are known, by number. `final`: the record shows where
    a device stopped, not where it was for a moment. `size`: ranks in the group, if known.
    `peers` and `transferring` are of sends and receives, as in `GroupRecord`.
    """

    enqueued: int
    started: int = -1
    completed: int = -1
    call: CollectiveCall | None = None
    calls: Mapping[int, CollectiveCall] = {}
    final: bool = False
    size: int | None = None
    peers: tuple[int, ...] | None = None
    transferring: bool | None = None

    def call_at(self, number: int) -> CollectiveCall | None:
        """Return the call of that number, if it is known."""
        return self.calls.get(number) or (self.call if number == self.enqueued else None)


@dataclass(frozen=True, slots=True)
class CollectiveWait:
    """A collective that does not end.

    `waiting`: ranks that have joined it; `absent`: ranks that have not; `unknown`: members that
    reported nothing; `stuck`: the absent ones' devices do not come to it, because of what they have
    queued before; `unfinished`: they are stuck in an earlier collective that others completed;
    `running`: those of the waiting whose devices are in it; `mismatch`: how the calls differ, and
    `calls` that of each rank then.
    """

    group: str
    number: int
    op: str
    waiting: tuple[int, ...]
    absent: tuple[int, ...] = ()
    unknown: tuple[int, ...] = ()
    running: tuple[int, ...] = ()
    stuck: bool = False
    unfinished: bool = False
    mismatch: str = ""
    calls: Mapping[int, str] = frozendict()


@dataclass(frozen=True, slots=True)
class Head:
    """The ranks that all others wait for.

    `missing`: they reported nothing at all (dead or unreachable, not "late"); `desync`: they called
    another collective than their group; `stuck`: their devices do not start what they queued;
    `waiting`: the ranks that wait for them.
    """

    ranks: tuple[int, ...]
    missing: bool
    desync: bool
    waiting: frozenset[int]
    text: str
    stuck: bool = False


#: rank -> group name -> how far the rank is in that group.
Records = Mapping[int, Mapping[str, GroupRecord]]
#: Group name -> the groups of that name, each a list of ranks.
Groups = Mapping[str, Sequence[Sequence[int]]]


def head_of_chain(records: Records, groups: Groups, size: int) -> Head | None:
    """Return the ranks that a hung job waits for; None if the records do not show it.

    Args:
        records: what each rank reported; a rank that is not in it reported nothing.
        groups: the members of the groups. Empty: one group of all ranks for each name reported.
        size: number of ranks in the job.
    """
    return head_of(find_waits(read_records(records), groups, size))


def read_records(records: Records) -> dict[int, dict[str, GroupProgress]]:
    """Return records in typed form. Groups that only share a name get names of their own."""
    firsts: dict[str, set[int]] = defaultdict(set)
    for rank_groups in records.values():
        for name, record in rank_groups.items():
            if record.first is not None:
                firsts[name].add(record.first)
    shared = {name for name, ranks in firsts.items() if len(ranks) > 1}
    return {
        rank: {
            f"{name}#{record.first}" if name in shared else name: progress_of(record)
            for name, record in rank_groups.items()
        }
        for rank, rank_groups in records.items()
    }


def find_waits(
    progress: Mapping[int, Mapping[str, GroupProgress]], groups: Groups, size: int
) -> list[CollectiveWait]:
    """Return the operations that do not end: one collective for each group, and transfers.

    Arguments: see `head_of_chain`.
    """
    found = []
    for name, members in _instances(progress, groups, size):
        here = {rank: progress[rank][name] for rank in members if name in progress.get(rank, {})}
        if here and (wait := _wait(name, members, here)) is not None:
            found.append(wait)
        found += _transfers(name, members, here)
    return found


def _transfers(
    name: str, members: Sequence[int], here: Mapping[int, GroupProgress]
) -> list[CollectiveWait]:
    """Return who waits for whom in the sends and receives of one group."""
    waiting_for: dict[int | None, list[int]] = defaultdict(list)
    for rank, position in here.items():
        if position.peers is not None:
            for peer in position.peers or (None,):
                waiting_for[peer].append(rank)
    found = []
    for peer, ranks in waiting_for.items():
        # Where the peers are not named, any member may be one.
        peers = members if peer is None else (peer,)
        absent = tuple(peer for peer in peers if peer in here)
        is_queued = peer in here and here[absent[0]].peers is not None
        found.append(
            CollectiveWait(
                group=name,
                number=-1,
                op=TRANSFER,
                waiting=tuple(ranks),
                absent=absent,
                unknown=tuple(peer for peer in peers if peer not in here),
                running=tuple(rank for rank in ranks if here[rank].transferring is not False),
                stuck=is_queued and here[absent[0]].transferring is False,
            )
        )
    return found


def head_of(waits: Iterable[CollectiveWait]) -> Head | None:
    """Return the ranks that do not wait while others wait for them; None if none."""
    waits = list(waits)
    # A rank that waits is not the cause. Where that leaves no rank, one may only seem to wait: its
    # host has queued the collective, and its device hangs before it.
    waiting = {rank for wait in waits for rank in wait.waiting}
    running = {rank for wait in waits for rank in wait.running}
    blocked = frozenset(
        rank for wait in waits if wait.absent or wait.unknown for rank in wait.waiting
    )
    if bad := [wait for wait in waits if wait.mismatch]:
        outliers = tuple(ranks_in_circle(waits))
        if len(outliers) >= sum(len(wait.calls) for wait in bad):
            outliers = ()  # no call is rarer than another
        first = next((wait for wait in bad if outliers and outliers[0] in wait.calls), bad[0])
        who = f"rank {outliers[0]} calls" if len(outliers) == 1 else "ranks call"
        text = (
            f"{who} another collective {first.number} of {first.group} than the others: "
            f"{first.mismatch}"
        )
        return Head(
            outliers, False, True, frozenset(rank for wait in bad for rank in wait.waiting), text
        )
    absent = {rank for wait in waits for rank in wait.absent}
    heads = sorted(absent - waiting or absent - running)
    if heads:
        # A host that waits for its stuck device is late in its other groups.
        stuck = set(heads) <= {rank for wait in waits if wait.stuck for rank in wait.absent}
        first = next(
            wait for wait in waits if heads[0] in wait.absent and (wait.stuck or not stuck)
        )
        what = "has queued" if stuck else "has not joined"
        end = ", and its device does not start it" if stuck else ""
        text = f"rank {heads[0]} {what} {_name(first)} of {first.group}{end}"
        return Head(tuple(heads), False, False, blocked, text, stuck)
    # Every late rank waits itself, or none is late: the chain ends at a rank that reported
    # nothing.
    silent = sorted({rank for wait in waits if not wait.absent for rank in wait.unknown} - waiting)
    if silent:
        first = next(wait for wait in waits if silent[0] in wait.unknown and not wait.absent)
        text = f"rank {silent[0]} reports nothing while {first.group} waits in {_name(first)}"
        return Head(tuple(silent), True, False, blocked, text)
    return None


def ranks_in_circle(waits: Sequence[CollectiveWait]) -> list[int]:
    """Return the ranks to name if some wait for each other. Calls that differ come first."""
    differing = {rank for wait in waits for rank in wait.calls}
    waiting = {rank for wait in waits for rank in wait.waiting}
    pending: dict[int, list[PendingCall]] = defaultdict(list)
    for index, wait in enumerate(waits):
        absent = () if differing else tuple(sorted(waiting.intersection(wait.absent))[:16])
        calls = wait.calls or dict.fromkeys(set(wait.waiting) - differing, wait.op)
        for rank, op in calls.items():
            pending[rank].append(PendingCall(f"{index} {wait.group}", 1, 0, op, absent))
    answers = tuple(RankWaits(rank=rank, pending=tuple(calls)) for rank, calls in pending.items())
    place = StackLocation(ranks=tuple(pending), activity="collective")
    stall = Stall(0.0)
    stall.add(StacksPayload(places=(place,), waits=answers), pending, 0.0)
    return stall.awaited_ranks(len(pending))


def _name(wait: CollectiveWait) -> str:
    return f"a {TRANSFER}" if wait.op == TRANSFER else f"collective {wait.number}"


def _wait(
    name: str, members: Sequence[int], here: Mapping[int, GroupProgress]
) -> CollectiveWait | None:
    """Return what the members of one group wait for; None: nothing is under way."""
    if any(position.size for position in here.values()):
        # A rank's collectives may have left its recorder's buffer, behind sends and receives.
        here = {
            rank: position
            for rank, position in here.items()
            if position.enqueued >= 0 or position.peers is None
        }
        if not here:
            return None
    # What one member completed all have entered, unless one never came to it: records of the others
    # may only be late.
    least = min(position.enqueued for position in here.values())
    surely = min(least, max(position.completed for position in here.values()))
    completed = {rank: max(position.completed, surely) for rank, position in here.items()}
    queued = [rank for rank, position in here.items() if position.enqueued > completed[rank]]
    if not queued:
        return None
    number = min(completed[rank] for rank in queued) + 1
    absent = [rank for rank, position in here.items() if position.enqueued < number]
    has_device_progress = min(position.started for position in here.values()) >= 0
    running = [rank for rank in queued if here[rank].started > completed[rank]]
    stopped = [
        rank for rank, position in here.items() if position.final and position.completed < surely
    ]
    stuck = False
    if absent:
        waiting = queued
        stuck = set(absent) <= set(stopped)
    elif not has_device_progress:
        absent = stopped
        stuck = bool(absent)
        waiting = running = [rank for rank in queued if rank not in absent]
    else:
        # All have queued it. Hosts run ahead of their devices: who waits, and for whom, only the
        # devices show.
        number = max(position.started for position in here.values())
        waiting = running = [
            rank
            for rank, position in here.items()
            if position.started == number and completed[rank] < number
        ]
        if not waiting:
            return None
        absent = [rank for rank, position in here.items() if position.started < number]
        stuck = bool(absent)
    mismatch, calls = _mismatch({rank: here[rank] for rank in waiting}, number)
    call = next((call for rank in waiting if (call := here[rank].call_at(number))), None)
    return CollectiveWait(
        group=name,
        number=number,
        op=call.op if call else "collective",
        waiting=tuple(sorted(waiting)),
        absent=tuple(sorted(absent)),
        unknown=tuple(rank for rank in members if rank not in here),
        running=tuple(running if has_device_progress else waiting),
        stuck=stuck,
        unfinished=stuck and set(absent) <= set(stopped),
        mismatch=mismatch,
        calls=calls,
    )


def _mismatch(waiting: Mapping[int, GroupProgress], number: int) -> tuple[str, dict[int, str]]:
    """Return how the calls of one number differ, and that of each rank.

    They differ in operation, or in sizes that must be equal.
    """
    if not any(position.calls for position in waiting.values()):
        # Only the newest call of each rank is known: those of one number can be compared.
        number = Counter(position.enqueued for position in waiting.values()).most_common(1)[0][0]
    calls = {
        rank: call
        for rank, position in waiting.items()
        if (call := position.call_at(number)) is not None
    }
    kinds = {rank: _kind(call.op) for rank, call in calls.items()}
    sizes = {
        rank: call.sizes
        for rank, call in calls.items()
        if call.sizes and call.op.lower() in EQUAL_SIZES
    }
    for what, by_rank in (("operations", kinds), ("sizes", sizes)):
        if len(different := sorted(set(by_rank.values()))) > 1:
            return f"{what} {', '.join(different[:4])}", by_rank
    return "", {}


def _kind(op: str) -> str:
    """Return an operation's name; a sender and a receiver call the same."""
    low = op.lower()
    return "send/recv" if "send" in low or "recv" in low else op


def timeout_record(payload: CollectiveTimeoutPayload) -> dict[str, GroupRecord]:
    """Return what a rank's watchdog reports in the form of a flight record.

    Args:
        payload: the number and operation of the collective, or the last ones enqueued and
            completed, or both. The default group has no name, or one of several.
    """
    record = GroupRecord(
        enqueued=payload.last_enqueued,
        completed=payload.last_completed,
        seq=payload.seq,
        op=payload.op,
        shape=None if payload.numel_in is None else str(payload.numel_in),
    )
    return {str(payload.group or "default"): record}


def progress_of(record: GroupRecord) -> GroupProgress:
    """Return the record of one group in typed form."""
    seq = record.seq
    call = CollectiveCall(record.op, str(record.shape or "")) if record.op else None
    enqueued = _number(record.enqueued)
    completed = _number(record.completed)
    if seq is None or record.started is not None:
        return GroupProgress(
            enqueued,
            _number(record.started),
            completed,
            call,
            final=bool(record.on_device),
            size=record.size,
            peers=record.peers,
            transferring=record.transferring,
        )
    # It timed out in this collective: it had joined it, and finished the one before.
    calls = {seq: call} if call is not None else {}
    return GroupProgress(max(enqueued, seq), -1, max(completed, seq - 1), call, calls)


def _number(value: float | None) -> int:
    return -1 if value is None else int(value)


def _instances(
    progress: Mapping[int, Mapping[str, GroupProgress]], groups: Groups, size: int
) -> list[tuple[str, Sequence[int]]]:
    """Return each group that some rank reported, with its members."""
    found: list[tuple[str, Sequence[int]]] = []
    reporters: dict[str, list[int]] = defaultdict(list)
    for rank in sorted(progress):
        for name in progress[rank]:
            reporters[name].append(rank)
    silent = [rank for rank in range(size) if not progress.get(rank)]
    for name, reported in sorted(reporters.items()):
        base, _, index = name.rpartition("_") if name not in groups else (name, "", "")
        if name in groups:
            found += [(name, members) for members in groups[name]]
        elif base in groups and index.isdecimal() and int(index) < len(groups[base]):
            found.append((name, groups[base][int(index)]))
        else:
            positions = [progress[rank][name] for rank in reported]
            count = max(position.size or 0 for position in positions)
            if count == size or (not count and len(reported) >= size / 2):
                found.append((name, range(size)))
                continue
            # After a group's first collective all its members have a record of it, so the others
            # are silent.
            lacks = count - len(reported) == len(silent) and any(
                position.completed > 0 for position in positions
            )
            found.append((name, reported + silent if lacks else reported))
    return found


# --- without records: what the GPUs of a hung job do ---

#: GPUs that must spin, and part of all that are not idle, before an idle one is the one that they
#: wait for.
SPINNING_MIN, SPINNING_PART = 3, 0.8


def is_waiting(spinning: int, working: int) -> bool:
    """Return whether enough GPUs spin to conclude that their job waits in a collective."""
    return spinning >= SPINNING_MIN and spinning >= SPINNING_PART * (spinning + working)

"""Judge a stalled job by its ranks' answers: whom the others wait for, and when it is ended.

Witnesses, launchers and `outrider inspect` share these rules. No clock and no I/O. Only proof and
limits that someone has chosen end a job; docs/explanation/hangs.md gives the reasons.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final, Literal, NamedTuple

from outrider.signals import PendingCall, RankWaits, StackLocation, StacksPayload

#: Activities in which a rank waits for others or for its device.
WAITING: Final = frozenset({"collective", "gpu", "backward"})
#: Activities that may be work, or a wait for room in the device's queue.
UNCLEAR: Final = frozenset({"compute", "unknown"})
#: At most this part of a job's ranks can be the odd ones.
OUTLIER_PART: Final = 0.25
#: Stack locations, and runs of ranks at one location, that are named.
PLACES_SHOWN: Final = 4
RUNS_SHOWN: Final = 4
SITES_MAX: Final = 32
#: Proof needs so long a stall, seconds. InfiniBand retries as long with NCCL's defaults.
PROOF_SECONDS: Final = 29.5
#: A rank must have been seen stopped for this long, and an answer counts for this long, seconds.
STOPPED_SECONDS: Final = 7.0
FRESH_SECONDS: Final = 15.0
#: A job is ended this long before its watchdog would end it, seconds.
WATCHDOG_MARGIN_SECONDS: Final = 8.0
#: Least owner's limit for a start, a compilation or a marked phase, seconds.
UNUSUAL_PHASE_SECONDS: Final = 3600.0
#: Work counts for this long, seconds: single samples also find a working rank in a wait.
WORK_SECONDS: Final = 200.0


class HangLimit(NamedTuple):
    """How long a stall may last, and why. `seen_t`: when the answers behind it were made."""

    seconds: float = inf
    reason: str = "nothing shows that it cannot continue"
    ground: Literal["", "proof", "watchdog", "chosen"] = ""
    seen_t: float = inf

    def is_reached(self, start_t: float, now: float) -> bool:
        """Return whether a job that has been stalled since `start_t` is to be ended now."""
        return start_t + self.seconds <= now <= self.seen_t + FRESH_SECONDS

    def text(self) -> str:
        """Return what will happen."""
        what = f"restarted after {self.seconds:.0f} s" if self.ground else "left running"
        what += " at the latest" if self.ground == "watchdog" else ""
        return f"it is {what}, because {self.reason}"


@dataclass(slots=True)
class _Rank:
    """A rank's newest answer, made at `t`.

    Attributes:
        node: the first rank of its node.
        use: a `ProcessUse`, and `use_t` since when it has shown that.
        free_t: when it was last seen outside a wait for its peers.
    """

    t: float
    node: int
    place: StackLocation
    use: str
    use_t: float
    waits: RankWaits
    free_t: float

    @property
    def is_blocked(self) -> bool:
        """Whether it waits in an operation. A posted receive alone stops no work on a GPU."""
        has_collective = any(call.number for call in self.waits.pending)
        return self.place.activity in (WAITING if has_collective else ("collective",))


@dataclass(slots=True)
class Stall:
    """What a job's ranks have answered since its last progress.

    Attributes:
        owner_seconds: the owner's limit; 0: off; None: not set.
        resumes: whether its launchers have seen it resume; None: they have seen no need to.
        sites: the stacks at which ranks were found that wait for no peer.
        work_t: when a rank last read, wrote or compiled, or its collectives advanced.
        work_after_t: some of that work is known to have been done after this time.
        is_closed: no other thread of a member can release the `circle`.
    """

    progress_t: float
    ranks: dict[int, _Rank] = field(default_factory=dict)
    owner_seconds: float | None = None
    resumes: bool | None = None
    sites: set[str] = field(default_factory=set)
    work_t: float = -inf
    work_after_t: float = -inf
    compile_t: float = -inf
    is_closed: bool = False
    _circle: dict[str, list[int]] | None = None
    _calls: Counter[str] = field(default_factory=Counter)
    _ops: Counter[str] = field(default_factory=Counter)

    def add(self, sample: StacksPayload, of: Collection[int], t: float) -> None:
        """Add a node's answer. `of`: its ranks."""
        began_t = t - sample.uses_s
        uses = {rank: use for use, ranks in sample.uses.items() for rank in ranks}
        answers = {waits.rank: waits for waits in sample.waits}
        self.owner_seconds = self.owner_seconds if sample.hang_s is None else sample.hang_s
        if sample.resumes is not None:
            self.resumes = self.resumes or sample.resumes
        self._circle = None
        node = min(of, default=0)
        for place in sample.places:
            if place.activity not in WAITING and place.frames and len(self.sites) < SITES_MAX:
                self.sites.add(" < ".join(place.frames))
            for number in filter(of.__contains__, place.ranks):
                use = uses.get(number, "") if began_t >= self.progress_t else ""
                waits = answers.get(number) or RankWaits(rank=number)
                before = self.ranks.get(number)
                use_t = before.use_t if before and before.use == use else began_t
                free_t = before.free_t if before else self.progress_t
                free_t = free_t if place.activity in WAITING else t
                self.ranks[number] = _Rank(t, node, place, use, use_t, waits, free_t)
                counts = {before.waits.calls if before else None, waits.calls} - {None}
                if waits.compiles or use == "io" or len(counts) > 1:
                    self.work_t = t
                    after_t = t if waits.compiles else before.t if before else -inf
                    self.work_after_t = max(self.work_after_t, after_t)
                self.compile_t = t if waits.compiles else self.compile_t

    def is_working(self, now: float, *, is_first_step: bool) -> bool:
        """Return whether its ranks have lately done something that a hung job does not."""
        waits = (rank for rank in self.ranks.values() if rank.waits.still_s >= FRESH_SECONDS)
        waited_t = min((rank.t - rank.waits.still_s for rank in waits), default=-inf)
        if is_first_step and self.work_after_t < waited_t:
            return False  # that was the work of its start
        return now < self.work_t + WORK_SECONDS and not self.stopped_ranks()

    def stopped_ranks(self) -> list[int]:
        """Return the ranks that a signal has stopped."""
        return sorted(number for number, rank in self.ranks.items() if rank.use == "stopped")

    def awaited_ranks(self, size: int, pending: Container[int] = ()) -> list[int]:
        """Return the ranks that the others wait for; none if the answers do not show that.

        Args:
            pending: ranks that another source shows to have an unfinished collective.
        """
        if stopped := self.stopped_ranks():
            return stopped
        if circle := self.circle(size):
            rarest = self._rarity(next(iter(circle.values()))[0])
            return sorted(n for same in circle.values() for n in same if self._rarity(n) == rarest)
        ranks = dict(sorted(self.ranks.items()))
        others = {n: rank for n, rank in ranks.items() if rank.place.activity not in WAITING}
        # A host with an unfinished collective may spin anywhere.
        free = {n for n, rank in ranks.items() if not (rank.waits.is_pending or n in pending)}
        odd = [n for n, rank in others.items() if rank.place.activity not in UNCLEAR]
        odd = odd or [n for n in others if n in free]
        places = Counter(rank.place.frames for rank in ranks.values())
        if not others and len(places) == 2 and len(free) == len(ranks) > 2:
            # Only stacks are known, and all but a few are in the same collective.
            [(usual, _)] = places.most_common(1)
            odd = [n for n, rank in ranks.items() if rank.place.frames != usual]
            odd *= all(ranks[n].place.activity == "collective" for n in ranks.keys() - odd)
        is_one_node = len({ranks[n].node for n in odd}) == 1 and 2 * len(odd) < size
        is_few = len(odd) <= max(1, OUTLIER_PART * size) or (is_one_node and bool(others))
        return odd if is_few and 2 * (len(ranks) - len(odd)) >= size else []

    def holds_up_step(self, size: int) -> bool:
        """Return whether ranks have long waited for others in a step, as opposed to a start."""
        return any(
            rank.waits.in_step or rank.place.activity == "backward"
            for rank in self.ranks.values()
            if rank.waits.still_s >= FRESH_SECONDS
        ) and bool(self.awaited_ranks(size))

    def groups(self, first: Collection[int]) -> list[list[int]]:
        """Return the ranks at each of the stack locations that are named.

        Those of the ranks `first` lead, then come the rarest ones, and the commonest is last.
        """
        ranks: dict[tuple[str, ...], list[int]] = defaultdict(list)
        for number, rank in sorted(self.ranks.items()):
            ranks[rank.place.frames].append(number)
        leading = set(first)
        order = sorted(ranks.values(), key=lambda same: (leading.isdisjoint(same), len(same), same))
        return order if len(order) <= PLACES_SHOWN else [*order[: PLACES_SHOWN - 1], order[-1]]

    def locations(self, first: Collection[int]) -> list[tuple[int, str]]:
        """Return the stack locations of `groups` as text, each with one of its ranks."""
        places = ((same, self.ranks[same[0]].place.frames) for same in self.groups(first))
        return [
            (same[0], f"{name_ranks(same)}: {' < '.join(frames) or 'no answer'}")
            for same, frames in places
        ]

    def describe(self, size: int) -> str:
        """Return whom the others wait for, and where the ranks are."""
        odd = self.awaited_ranks(size)
        stacks = "stacks: " + "; ".join(text for _, text in self.locations(odd))
        return f"the others wait for {name_ranks(odd)}; {stacks}" if 0 < len(odd) < size else stacks

    def circle(self, size: int) -> dict[str, list[int]]:
        """Return the ranks that wait for each other, by operation, the rarest first.

        Sets `is_closed`, and prefers such a circle.
        """
        if self._circle is None:
            blocked = {
                number: rank.waits
                for number, rank in sorted(self.ranks.items())
                if rank.waits.pending and rank.is_blocked
            }
            self._ops = Counter(waits.pending[0].op for waits in blocked.values())
            self._calls = Counter(_name_call(waits.pending[0]) for waits in blocked.values())
            may_call = {number for number, waits in blocked.items() if waits.has_threads}
            members = _circle(blocked, size, may_call)
            self.is_closed = bool(members)
            if may_call and not members:
                members = _circle(blocked, size, set())
            self._circle = {}
            for number in sorted(members, key=lambda at: (self._rarity(at), at)):
                self._circle.setdefault(_name_call(blocked[number].pending[0]), []).append(number)
        return self._circle

    def _rarity(self, number: int) -> tuple[int, int]:
        """Return how many ranks wait in a rank's operation: in its group, and in any."""
        call = self.ranks[number].waits.pending[0]
        return self._calls[_name_call(call)], self._ops[call.op]

    def may_prove(self, size: int) -> bool:
        """Return whether further answers may soon prove a hang."""
        ranks = self.ranks.values()
        all_wait = len(ranks) >= size and all(
            rank.waits.is_pending and rank.place.activity in WAITING for rank in ranks
        )
        is_open = any(
            rank.waits.is_pending and rank.waits.still_s < PROOF_SECONDS for rank in ranks
        )
        stopped = (rank for rank in ranks if rank.use == "stopped")
        return (is_open and (all_wait or bool(self.circle(size)))) or any(
            rank.t - rank.use_t < STOPPED_SECONDS for rank in stopped
        )


def _name_call(call: PendingCall) -> str:
    name = "".join(call.group.split()[1:2])
    return call.op + f" of group {name}" * (name != "0")


def _circle(blocked: Mapping[int, RankWaits], size: int, may_call: set[int]) -> set[int]:
    """Return the blocked ranks that wait for each other, whatever all other ranks may do.

    Args:
        may_call: ranks that may still make a missing call. They cannot take back a wrong one.
    """
    while True:
        awaited = _awaited(blocked, size, may_call)
        stuck = {
            number: waits
            for number, waits in blocked.items()
            if all(awaited[call] for call in waits.pending)
        }
        if len(stuck) == len(blocked):
            break
        blocked = stuck
    members = set(blocked)
    while True:  # leave out those for whom no member waits
        calls = {call for number in members for call in blocked[number].pending}
        if (needed := set().union(*(awaited[call] for call in calls))) == members:
            return members
        members = needed


def _awaited(
    blocked: Mapping[int, RankWaits], size: int, may_call: set[int]
) -> dict[PendingCall, set[int]]:
    """Return for each pending operation the blocked ranks without which it cannot complete."""
    joined: dict[str, dict[int, int]] = defaultdict(dict)
    callers: dict[tuple[str, int], dict[int, PendingCall]] = defaultdict(dict)
    for number, waits in blocked.items():
        for group, newest in waits.joined.items():
            joined[group][number] = newest
        for call in waits.pending:
            callers[call.group, call.number][number] = call
    awaited = {}
    for (group, sequence), calls in callers.items():
        arrived = set(calls)
        arrived.update(number for number, newest in joined[group].items() if newest >= sequence)
        for call in set(calls.values()):
            absent = {number for number in (*call.ranks, *joined[group]) if number in blocked}
            absent -= arrived
            if not absent and len(arrived) + size - len(blocked) < call.size:
                absent = blocked.keys() - arrived  # too few others are left to be its members
            absent -= may_call
            if sequence:
                absent.update(number for number, other in calls.items() if other.op != call.op)
            awaited[call] = absent
    return awaited


def hang_limit(
    stall: Stall, size: int, start_t: float, *, is_training: bool, is_awake: bool = False
) -> HangLimit:
    """Return the limit of a stall that began at `start_t`, but for limits that a site has set.

    Args:
        is_training: the attempt has made a step, and is in no phase that its script has marked.
        is_awake: the caller would have been suspended together with the job.
    """
    limits = [HangLimit()]
    if stall.owner_seconds == 0:
        return HangLimit(reason="its owner has turned the limit off")
    if stall.resumes is False:
        return HangLimit(reason="its script shows no sign of resuming")
    if (seconds := stall.owner_seconds) is not None:
        seconds += max(0.0, stall.compile_t - start_t)
        seconds = seconds if is_training else max(seconds, UNUSUAL_PHASE_SECONDS)
        limits.append(HangLimit(seconds, "its owner has set that limit", "chosen"))
    ranks = stall.ranks.values()
    if any(rank.use == "traced" or rank.place.activity == "debugger" for rank in ranks):
        return min([HangLimit(reason="a debugger is attached"), *limits[1:]])
    stopped = stall.stopped_ranks()
    if stopped and (len(stopped) < size or (is_awake and size == 1)):
        first = min((stall.ranks[number] for number in stopped), key=lambda rank: rank.use_t)
        if first.t >= first.use_t + STOPPED_SECONDS:
            reason = f"{name_ranks(stopped)} {'is' if len(stopped) == 1 else 'are'} stopped"
            limits.append(HangLimit(PROOF_SECONDS, reason, "proof", first.t))
    circle = stall.circle(size)
    members = [stall.ranks[number] for numbers in circle.values() for number in numbers]
    if stall.is_closed and all(rank.waits.still_s >= PROOF_SECONDS for rank in members):
        calls = [f"{name_ranks(numbers)} in {op}" for op, numbers in circle.items()]
        reason = f"its ranks wait for each other: {', '.join(calls[:PLACES_SHOWN])}"
        limits.append(HangLimit(PROOF_SECONDS, reason, "proof", min(rank.t for rank in members)))
    for rank in ranks:
        if (timeout := rank.waits.timeout_s) and rank.place.activity in WAITING:
            waited_t = max(rank.free_t, rank.t - rank.waits.still_s)
            seconds = waited_t - start_t + timeout - min(WATCHDOG_MARGIN_SECONDS, timeout / 10)
            reason = f"its process group would time out after {timeout:g} s"
            limits.append(HangLimit(seconds, reason, "watchdog", rank.t))
    return min(limits)


def name_ranks(ranks: Collection[int]) -> str:
    """Return `rank 3`, or `7 ranks (0-2, 4-7)`."""
    runs: list[list[int]] = []
    for rank in sorted(ranks):
        if runs and runs[-1][1] == rank - 1:
            runs[-1][1] = rank
        else:
            runs.append([rank, rank])
    names = [str(low) if low == high else f"{low}-{high}" for low, high in runs[:RUNS_SHOWN]]
    if len(ranks) == 1:
        return f"rank {names[0]}"
    return f"{len(ranks)} ranks ({', '.join(names)}{', ..' if len(runs) > RUNS_SHOWN else ''})"

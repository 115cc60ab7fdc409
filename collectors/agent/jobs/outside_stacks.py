"""Find where the ranks of a job without the SDK are, and their child processes.

Only the names of functions and files, and line numbers, are returned. Every call may block.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Final

from collectors.agent.jobs.rank_work import TreeCounters, use_between
from collectors.runtime.files import read_text
from collectors.runtime.pidfd import process_state
from collectors.runtime.py_spy import Frames, read_threads
from collectors.runtime.types import FoundRank
from outrider.base.rank_environment import WORLD_MAX
from outrider.parsers.dumps.job_stacks import CHILDREN_SHOWN
from outrider.parsers.dumps.stack_locations import activity_by_libraries, is_library, shown_frames
from outrider.parsers.dumps.stalls import UNCLEAR, WAITING
from outrider.signals import ActivityPayload, StackLocation

#: Time for the stacks of a node's ranks, and for those of their children, seconds.
RANKS_SECONDS: Final = 4.0
CHILDREN_SECONDS: Final = 2.0
#: Children that are read on one node.
CHILDREN_READ_MAX: Final = 32
#: Where servers, notebooks and prompts wait: `FILE:FUNCTION`.
_SERVES: Final = re.compile(
    r":(?:serve_forever|run_forever|wait_for_termination)$|/socket\.py:accept$|/asyncio/runners"
    r"|/zmq/|/_pyrepl/|/code\.py:"
)
#: The frames above these are those of the parent at the time of the fork.
_FORK: Final = re.compile(r"/multiprocessing/process\.py$")

type _Place = tuple[str, tuple[str, ...]]


def read_stacks(
    ranks: Sequence[FoundRank], trees: Mapping[int, TreeCounters], spinning: Collection[int] = ()
) -> tuple[ActivityPayload, dict[int, int]]:
    """Return the places of a node's ranks, and for each pid its number in them.

    Args:
        trees: those of `FoundRank.processes`.
        spinning: ranks whose GPUs wait.
    """
    uid = ranks[0].uid
    threads = read_threads((pid for rank in ranks for pid in rank.processes), uid, RANKS_SECONDS)
    places: dict[int, _Place] = {}
    numbers = {}
    for rank in ranks:
        own = {pid: _place(pid, threads.get(pid, [])) for pid in rank.processes}
        if rank.workers is not None:  # Ray's own actors and its launcher run no code of the user
            waiting = {pid for pid, (activity, _) in own.items() if activity in WAITING}
            active = [pid for pid in own if pid in waiting or _own_thread(threads.get(pid, []))]
            workers = [pid for pid in active if pid != rank.program or pid in waiting]
            own = {pid: own[pid] for pid in workers or active}
        for index, (pid, (activity, frames)) in enumerate(own.items()):
            numbers[pid] = rank.rank + index * WORLD_MAX
            # A wait for the device, as in `loss.item()`, has no frame.
            is_waiting = rank.rank in spinning and len(own) == 1 and activity in UNCLEAR
            places[pid] = ("gpu" if is_waiting else activity, frames)
    same: dict[_Place, list[int]] = defaultdict(list)
    for pid, place in places.items():
        if place[0] not in WAITING and pid in trees:
            same[place].append(pid)
    parents = [pids[0] for pids in sorted(same.values(), key=len)]  # one at each place
    children = [(pid, child) for pid in parents for child in trees[pid].io_bytes if child != pid]
    del children[CHILDREN_READ_MAX:]
    threads = read_threads((child for _, child in children), uid, CHILDREN_SECONDS)
    below: dict[int, dict[_Place, None]] = defaultdict(dict)
    for pid, child in children:
        stacks = [_since_fork(frames) for frames in threads.get(child, ())]
        if _own_thread(stacks) or not stacks or process_state(child) in ("D", "T"):
            below[pid][_place(child, stacks)] = None
    named = (
        (numbers[pid], place)
        for pid, found in below.items()
        for place in sorted(found, key=lambda place: ".py:" not in place[1][0])[:CHILDREN_SHOWN]
    )
    payload = ActivityPayload(
        places=_grouped((numbers[pid], place) for pid, place in places.items()),
        children=_grouped(named),
        hang_s=ranks[0].hang_seconds,
        is_answer=True,
    )
    return payload, numbers


def add_uses(
    payload: ActivityPayload,
    numbers: Mapping[int, int],
    before: Mapping[int, TreeCounters],
    after: Mapping[int, TreeCounters],
) -> None:
    """Add what the processes have done between two readings."""
    uses: dict[str, list[int]] = defaultdict(list)
    for pid in numbers.keys() & after:
        if use := use_between(before.get(pid), after[pid]):
            # `blocked` is also the answer for counters that may have missed some work.
            is_unclear = use == "blocked" and not (before[pid].is_blocked and after[pid].is_blocked)
            uses["unclear" if is_unclear else use].append(numbers[pid])
            payload.uses_s = round(after[pid].t - before[pid].t, 3)
    payload.uses = {use: tuple(found) for use, found in uses.items()}


def _place(pid: int, threads: list[Frames]) -> _Place:
    """Return what a process does, and where; without a stack, what the kernel shows."""
    channel = (read_text(f"/proc/{pid}/wchan") or "").strip("0")
    frames = _own_thread(threads) or (threads[0] if threads else [])
    if not frames:
        if (state := process_state(pid)) in ("", "Z", "X"):
            return "unknown", ("a process that has ended",)
        name = _printable(read_text(f"/proc/{pid}/comm") or "?")
        where = f"kernel: {channel[:60]}, " if channel else ""
        return "unknown", (f"{name} ({where}state {state})",)
    activity = activity_by_libraries([frame for frame, _ in frames])
    is_handed_work = frames[0][0].file.endswith(("/threading.py", "/queue.py", "/queues.py"))
    loops = threads if is_handed_work else [frames]
    if activity not in (*WAITING, "data") and is_library(frames[0][0]) and any(map(_serves, loops)):
        activity = "requests"
    elif activity in UNCLEAR and frames is threads[0] and "nanosleep" in channel:
        activity = "sleep"
    return activity, tuple(map(_printable, shown_frames(frames)))


def _serves(frames: Frames) -> bool:
    """Return whether a thread is in a loop that waits for requests, and handles none."""
    inner = takewhile(is_library, (frame for frame, _ in frames))
    return any(_SERVES.search(f"{frame.file}:{frame.function}") for frame in inner)


def _own_thread(threads: list[Frames]) -> Frames:
    """Return the first thread that runs the user's code; empty: none does."""
    return next((found for found in threads if not all(is_library(at) for at, _ in found)), [])


def _since_fork(frames: Frames) -> Frames:
    return list(takewhile(lambda at: not _FORK.search(at[0].file), frames))


def _printable(text: str) -> str:
    return "".join(letter if letter.isprintable() else "?" for letter in text)


def _grouped(places: Iterable[tuple[int, _Place]]) -> tuple[StackLocation, ...]:
    ranks: dict[_Place, list[int]] = defaultdict(list)
    for number, place in places:
        ranks[place].append(number)
    return tuple(
        StackLocation(ranks=tuple(numbers), activity=activity, frames=frames)
        for (activity, frames), numbers in ranks.items()
    )

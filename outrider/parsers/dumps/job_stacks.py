"""Merge the answers of a job's nodes, and say in words where its ranks are. No clock and no I/O."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from outrider.base.hostlist import compress
from outrider.base.rank_environment import WORLD_MAX
from outrider.parsers.dumps.stalls import WAITING, Stall, name_ranks
from outrider.signals import ActivityPayload, StackLocation

#: Characters of a list of nodes, and places of children, that are shown.
NODES_CHARS_MAX: Final = 60
CHILDREN_SHOWN: Final = 2
#: Sources whose lasting traffic may be that of a training.
TRAINING_SOURCES: Final = frozenset({"sockets", "rdma", "nvlink", "power", "ras"})
_STATES: Final = {"stopped": "stopped by a signal ", "blocked": "blocked ", "traced": "traced "}


class JobStacks:
    """One answer of each node.

    Args:
        size: the job's ranks. A rank with several workers, as a node of Ray, counts for each.
        t: when the answers were made.

    Attributes:
        awaited: the ranks that the others wait for.
    """

    def __init__(self, answers: Mapping[str, ActivityPayload], size: int, t: float = 0.0) -> None:
        self._answers = answers
        self.stall = Stall(-inf)
        self.nodes: dict[int, str] = {}
        self._children: dict[int, list[str]] = defaultdict(list)
        units = {n for answer in answers.values() for place in answer.places for n in place.ranks}
        self._has_workers = max(units, default=0) >= WORLD_MAX
        ordered = sorted(units, key=lambda unit: (unit % WORLD_MAX, unit))
        numbers = {unit: at if self._has_workers else unit for at, unit in enumerate(ordered)}
        self.size = len(units) if self._has_workers else size

        def renumbered(ranks: tuple[int, ...]) -> tuple[int, ...]:
            return tuple(numbers[unit] for unit in ranks if unit in numbers)

        for node, answer in answers.items():
            places = tuple(replace(at, ranks=renumbered(at.ranks)) for at in answer.places)
            uses = {use: renumbered(ranks) for use, ranks in answer.uses.items()}
            own = {number for place in places for number in place.ranks}
            self.stall.add(replace(answer, places=places, uses=uses), own, t)
            self.nodes |= dict.fromkeys(own, node)
            for child in answer.children:
                for number in renumbered(child.ranks):
                    self._children[number].append(_frames(child))
        awaited = self.stall.awaited_ranks(self.size)
        self.awaited = awaited if len(awaited) < self.size else []

    @property
    def is_held(self) -> bool:
        """Whether someone holds the job: it is suspended, or a rank is in a debugger."""
        ranks = self.stall.ranks.values()
        is_debugged = any(at.use == "traced" or at.place.activity == "debugger" for at in ranks)
        return is_debugged or {rank.use for rank in ranks} == {"stopped"}

    def fixed_places(self) -> dict[int, tuple[str, ...]]:
        """Return the Python stacks that stay the same in a hang. An awaited rank may loop."""
        awaited = set(self.awaited)
        return {
            number: rank.place.frames
            for number, rank in self.stall.ranks.items()
            if number not in awaited and has_stack(rank.place)
        }

    def looks_like_training(self, worked: Collection[str]) -> bool:
        """Return whether a job that is still looks like a training that waits, not like idleness.

        Args:
            worked: the sources that have shown lasting work.
        """
        ranks = self.stall.ranks
        activities = {rank.place.activity for rank in ranks.values()}
        if not ranks:
            return False
        if any(rank.use == "stopped" for rank in ranks.values()):
            return True
        if ranks[min(ranks)].place.activity == "requests":  # a server's workers wait for its first
            return False
        others = (rank for rank in ranks.values() if rank.place.activity not in WAITING)
        is_busy = any(rank.use in ("cpu", "unclear") for rank in others)
        if self.size > 1 and not activities.isdisjoint(WAITING):
            return not is_busy or not TRAINING_SOURCES.isdisjoint(worked)
        return not is_busy and ("power" in worked or "data" in activities)

    def sentence(self) -> str:
        """Return whom the others wait for, and where; or else where most ranks are."""
        if not self.stall.ranks:
            return "none of its processes runs a program of its own"
        if self.awaited:
            return f"the others wait for {self._who(self.awaited)}, {self._where(self.awaited[0])}"
        groups = self.stall.groups(())
        return "; ".join(
            f"{self._who(ranks)} {self._where(ranks[0])}" for ranks in groups[:1] + groups[1:][-1:]
        )

    def lines(self) -> list[str]:
        """Return the awaited ranks, the rarest places and the commonest, and the sources."""
        said: dict[str, set[str]] = defaultdict(set)
        for answer in self._answers.values():
            for source, motion in answer.sources.items():
                said[source].add(motion)
        lines = [f"The others wait for {self._who(self.awaited)}."] if self.awaited else []
        if any("moving" in motions for motions in said.values()):
            lines = ["The job has moved within the last seconds. Its ranks were here:"]
        groups = self.stall.groups(self.awaited)
        for ranks in groups:
            rank = self.stall.ranks[ranks[0]]
            lines.append(f"{self._who(ranks)}: {_STATES.get(rank.use, '')}".rstrip())
            lines += (f"    {frame}" for frame in rank.place.frames or ("no answer",))
            lines += (f"    child: {child}" for child in self._children[ranks[0]][:CHILDREN_SHOWN])
        if left_out := len(self.stall.ranks) - sum(map(len, groups)):
            lines.append(f"{left_out} more in other places")
        if said:  # sorted, `moving` comes first and `unknown` last
            lines.append(
                "Signs: " + ", ".join(f"{name} {min(said[name])}" for name in sorted(said))
            )
        return lines

    def _who(self, ranks: list[int]) -> str:
        names = name_ranks(ranks)
        nodes = compress({self.nodes[rank] for rank in ranks})
        nodes = nodes if len(nodes) <= NODES_CHARS_MAX else f"{nodes[:NODES_CHARS_MAX]}.."
        return f"{names.replace('rank', 'worker') if self._has_workers else names} on {nodes}"

    def _where(self, number: int) -> str:
        rank = self.stall.ranks[number]
        child = "".join(f", with a child in {child}" for child in self._children[number][:1])
        return f"{_STATES.get(rank.use, '')}in {_frames(rank.place)}{child}"


def has_stack(place: StackLocation) -> bool:
    """Return whether a place is in Python, and not only what the kernel shows."""
    return bool(place.frames) and place.frames[0][:-1].rpartition(":")[2].isdecimal()


def _frames(place: StackLocation) -> str:
    return " < ".join(place.frames)

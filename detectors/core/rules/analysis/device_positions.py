"""Find the GPUs that hold up a stalled job, from the CUDA events that the SDK records.

Ranks that do the same work pass the same events. A GPU can only wait for one that is no further
ahead, so the cause is among those furthest behind. In a pipeline, the last GPU of a stage may also
be waiting for another stage; those that are not waiting stopped inside their own computation.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from outrider.signals import DevicesAt

#: Two equal answers show that a rank is stalled if this much time lies between them.
STILL_SECONDS = 2.0


class LastDevices(NamedTuple):
    """Devices that the others wait for. `is_stuck`: their hosts have queued more work."""

    ranks: list[int]
    is_stuck: bool


class _Seen(NamedTuple):
    at: DevicesAt
    first_t: float
    last_t: float


class DevicePositions:
    """The positions of one job's devices since its last progress. Times are seconds."""

    def __init__(self) -> None:
        self._seen: dict[int, _Seen] = {}

    def forget_before(self, progress_t: float) -> None:
        """Drop what was observed before the job's last progress."""
        self._seen = {
            rank: sighting
            for rank, sighting in self._seen.items()
            if sighting.first_t >= progress_t
        }

    def add(self, positions: Iterable[DevicesAt], of: Collection[int], t: float) -> None:
        """Add the answer of a node. `of`: the ranks that run there."""
        before = {rank: self._seen.pop(rank) for rank in of if rank in self._seen}
        for at in positions:
            for rank in set(at.ranks).intersection(of):
                known = before.get(rank)
                is_same = known is not None and _position(known.at) == _position(at)
                self._seen[rank] = _Seen(at, known.first_t if known and is_same else t, t)

    def last(self, size: int) -> LastDevices | None:
        """Return the devices that hold up the others, once all have answered twice the same."""
        seen = self._seen
        if len(seen) < size or any(x.last_t - x.first_t < STILL_SECONDS for x in seen.values()):
            return None
        peers: dict[tuple[int, int], list[int]] = defaultdict(list)
        for rank, sighting in sorted(seen.items()):
            peers[sighting.at.stage, sighting.at.marks].append(rank)
        found = []
        for ranks in peers.values():
            least = min(_position(seen[rank].at) for rank in ranks)
            last = [rank for rank in ranks if _position(seen[rank].at) == least]
            if len(peers) == 1 or seen[last[0]].at.is_own_work:
                found.append(last)
        if len(found) != 1 or len(found[0]) == size:
            return None
        return LastDevices(found[0], all(seen[rank].at.has_more for rank in found[0]))


def _position(at: DevicesAt) -> tuple[int, int]:
    return at.step, at.passed

"""The agents of a job that reports no steps, for engines and council in virtual time."""

from collections.abc import Mapping
from typing import NamedTuple

from drills.harness.core_cluster import Cluster


class Place(NamedTuple):
    """Where a rank is, and what its processes do."""

    activity: str
    frame: str
    use: str = "idle"


WAIT = Place("collective", "all_reduce (c10d.py:30)")
UPLOAD = Place("sleep", "upload (train.py:7)")


class PlainJob:
    """The cluster's job j1, with one rank on each node."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._slots = cluster.fleet.jobs[0].slots
        self._asked: set[str] = set()
        cluster.stepping = False
        cluster.launch = "17"
        data = cluster.start() | {"slots": self._slots, "synchronous": False, "told_by": "slurm"}
        cluster.signal("job", job="j1", value=1, node="n1", source="processes", data=data)
        self.move()

    def move(self) -> None:
        """Report that all nodes move."""
        self._moved_t = self.cluster.now
        self._is_still = False
        for rank in range(len(self._slots)):
            self._send(rank, "moving", {})
        self.cluster.run(2)

    def stall(
        self,
        seconds: int,
        places: Mapping[int, Place],
        motion: Mapping[int, str | None] = frozendict(),
        **data: object,
    ) -> None:
        """Stay still, and answer each request for stacks.

        Args:
            places: of the ranks that do not wait in a collective.
            motion: of the ranks whose nodes are not still; None: it gives no answer.
        """
        for _ in range(seconds):
            asked = {request.decision_id for request in self.cluster.copies()}
            is_asked = bool(asked - self._asked)
            self._asked = asked
            for rank in range(len(self._slots)) if is_asked or not self._is_still else ():
                at = places.get(rank, WAIT)
                answer = {
                    "is_answer": True,
                    "places": [{"ranks": [rank], "activity": at.activity, "frames": [at.frame]}],
                    "uses": {at.use: [rank]},
                    "uses_s": 15.0,
                }
                value = motion.get(rank, "still")
                if value or not is_asked:
                    found = {"worked": ["sockets"], **data, **(answer if is_asked else {})}
                    self._send(rank, value or "still", found)
            self._is_still = True
            self.cluster.run(1)

    def _send(self, rank: int, value: str, data: Mapping[str, object]) -> None:
        cluster = self.cluster
        found = {"launch": cluster.launch, "still_s": cluster.now - self._moved_t, **data}
        cluster.signal("activity", job="j1", node=self._slots[rank][0], value=value, data=found)

"""The site's pool of spare nodes."""

from collections.abc import Callable, Sized

from detectors.core.cluster.state import ClusterState
from detectors.core.leader.council_state import RecoveryRecord


class Spares:
    """Spare nodes. A spare is claimed once, and is free again only after a release."""

    def __init__(self, ordered: RecoveryRecord, cluster: ClusterState) -> None:
        self.claimed = ordered.claimed
        self._ordered = ordered
        self._cluster = cluster

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes of the pool, in use or not."""
        if not self._ordered.refilled:
            return self._cluster.fleet.spares
        return tuple(dict.fromkeys((*self._cluster.fleet.spares, *self._ordered.refilled)))

    def note_release(
        self, node: str, incident: str, moving_to: Callable[[str], Sized], *, refills: bool
    ) -> None:
        """Let a repaired node make up for a spare that its incident has used.

        Args:
            moving_to: returns the jobs that were ordered to a node, and have not started there.
            refills: nodes that are not of the pool may join it.
        """
        used = [name for name, by in self.claimed.items() if by == incident]
        freed = [node]
        if node in self.names and node not in self.claimed:
            freed += used[:1]  # jobs run on the pool's nodes anyway, so the pool is whole again
        elif refills:
            replaced = set(self._ordered.refilled.values())
            self._refill(node, [name for name in used if name not in replaced])
        for name in freed:
            if not moving_to(name):
                self._end_claim(name)

    def _refill(self, node: str, used: list[str]) -> None:
        """Make a node a spare, in place of the first one that was used."""
        if not used or used[0] == node:
            return
        if node not in self.names:
            self._ordered.refilled[node] = used[0]
        elif node in self.claimed:  # it was a spare in use: its successor owes what it owed
            self.claimed[used[0]] = self.claimed[node]
            self._ordered.refilled = {
                name: used[0] if spare == node else spare
                for name, spare in self._ordered.refilled.items()
            }

    def _end_claim(self, node: str) -> None:
        """End the claim on a spare. An unused node that stood in for it leaves the pool."""
        self.claimed.pop(node, None)
        self._ordered.refilled = {
            name: spare
            for name, spare in self._ordered.refilled.items()
            if spare != node or name in self.claimed
        }

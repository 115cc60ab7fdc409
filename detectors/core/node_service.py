"""Which nodes are in service, and which spares are free."""

from collections.abc import Iterable

import msgspec

from detectors.core.action_limits import Safety
from detectors.core.scheduler_view import SchedulerViews
from detectors.core.state import ClusterState
from outrider.incidents import ResultDetail
from outrider.signals import CheckOccasion


class NodeCheck(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The tests of a node that the site tests while it is idle.

    Attributes:
        result, result_t: of the last one, on the leader's clock; empty: there was none.
        order: identifies the test that should be running; empty: none. Nodes with the same order
            are tested together.
    """

    result: str = ""
    result_t: float = 0.0
    order: str = ""
    occasion: CheckOccasion = "spare"


class Spares:
    """Spare nodes. A spare is claimed once, and is free again only after a release.

    Attributes:
        claimed: spare -> incident that uses it.
        refilled: repaired node that is a spare now -> the spare that took its slot.
    """

    def __init__(self, names: tuple[str, ...]) -> None:
        self.configured = names
        self.claimed: dict[str, str] = {}
        self.refilled: dict[str, str] = {}

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes of the pool, in use or not."""
        if not self.refilled:
            return self.configured
        return tuple(dict.fromkeys((*self.configured, *self.refilled)))

    def refill(self, node: str, incident: str) -> None:
        """Make a repaired node a spare, in place of one that its incident has used up."""
        replaced = set(self.refilled.values())
        used = [
            name for name, by in self.claimed.items() if by == incident and name not in replaced
        ]
        if not used or used[0] == node:
            return
        if node not in self.names:
            self.refilled[node] = used[0]
        elif node in self.claimed:  # it was a spare in use: its successor owes what it owed
            self.claimed[used[0]] = self.claimed[node]
            self.refilled = {
                name: used[0] if spare == node else spare for name, spare in self.refilled.items()
            }

    def end_claim(self, node: str) -> None:
        """End the claim on a spare. An unused node that stood in for it leaves the pool."""
        self.claimed.pop(node, None)
        self.refilled = {
            name: spare
            for name, spare in self.refilled.items()
            if spare != node or name in self.claimed
        }


class NodeService:
    """What Outrider, the schedulers and the operators have decided about nodes.

    Attributes:
        quarantined, drained: node that Outrider has taken out of service -> by which incident.
            Ranks on a drained node go on until their attempt ends.
        confirmed_t: such a node -> when a scheduler reported that it has taken it out.
        released_t, released_fence: node -> when and with which fence it was last released.
        checks: node -> its tests; `detectors.core.node_checks` decides on them.
    """

    def __init__(self, cluster: ClusterState, safety: Safety) -> None:
        self._cluster = cluster
        self._safety = safety
        self.spares = Spares(cluster.fleet.spares)
        self.schedulers = SchedulerViews()
        self.quarantined: dict[str, str] = {}
        self.drained: dict[str, str] = {}
        self.confirmed_t: dict[str, float] = {}
        self.released_t: dict[str, float] = {}
        self.released_fence: dict[str, int] = {}
        self.checks: dict[str, NodeCheck] = {}

    def out_of_service(self, nodes: Iterable[str]) -> set[str]:
        """Return those of the nodes on which no rank may start."""
        tables = (self.quarantined, self.drained, self.schedulers.drained)
        return set().union(*(table.keys() & nodes for table in tables))

    def was_removed_by(self, node: str, incident: str) -> bool:
        """Return whether this incident has quarantined or drained a node that is still out."""
        return incident in (self.quarantined.get(node), self.drained.get(node))

    def unfit(self, spares: Iterable[str], now: float) -> set[str]:
        """Return those of the spares that are out of service, or have failed a check."""
        names = set(spares)
        failed = {name for name in names if self._safety.is_unfit(name, now)}
        return failed | self.out_of_service(names)

    def free_spares(self, unfit: set[str]) -> list[str]:
        """Return the site's spares that can take a slot, best first."""
        return self.best_first(
            name
            for name in self.spares.names
            if name not in self.spares.claimed and name not in unfit and self.is_idle(name)
        )

    def best_first(self, spares: Iterable[str]) -> list[str]:
        """Return spares with those first that have passed their test, and are not in one now."""

        def doubts(node: str) -> tuple[bool, bool]:
            check = self.checks.get(node)
            return (True, False) if check is None else (check.result != "passed", bool(check.order))

        return sorted(spares, key=doubts)

    def is_idle(self, node: str) -> bool:
        """Return whether a node is still in the fleet, and no job runs on it."""
        return node in self._cluster.row and not self._cluster.jobs_on(node)

    def confirm_out_of_service(
        self, node: str, fence: int, answer: ResultDetail, now: float
    ) -> None:
        """Note the answer to the order with this fence to quarantine or drain a node."""
        is_out = node in self.quarantined or node in self.drained
        is_newest = fence > self.released_fence.get(node, 0)
        if is_out and is_newest and answer.result in ("done", "already"):
            self.confirmed_t[node] = now

    def returned_by_hand(self) -> list[str]:
        """Return the nodes that someone has put back into service in their scheduler."""
        return [
            node
            for node, read_t in sorted(self.schedulers.returned.items())
            if self.confirmed_t.get(node, read_t) < read_t
        ]

    def release(self, node: str, fence: int, now: float) -> str:
        """Return a node to service; return the incident that had taken it out, if any."""
        self.released_t[node] = now
        self.released_fence[node] = fence
        self.confirmed_t.pop(node, None)
        self.checks.pop(node, None)
        self._safety.unfit_spares.pop(node, None)
        drained_by = self.drained.pop(node, "")
        return self.quarantined.pop(node, drained_by)

"""Decide whether an action is allowed: modes, approvals, maintenance, circuit breakers, limits."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from detectors.core.cluster.state import ClusterState
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.modes import OwnedJob, mode_of
from detectors.core.leader.orders.requests import OrderRequest
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.incidents import Incident
from outrider.incidents.maintenance import silence_key
from outrider.model.refusals import (
    NEEDS_APPROVAL,
    NOT_APPROVED,
    OBSERVED,
    PAUSED,
    ActionRefusal,
    RefusalKind,
)

#: Actions that touch a job or a node; the others only notify operators or copy memory.
DISRUPTIVE_ACTIONS: Final = frozenset({"quarantine", "drain", "restart", "repair"})
HOUR: Final = 3600.0
DAY: Final = 86_400.0
_BLIND: Final = ActionRefusal(
    RefusalKind.BRAKE, "so many nodes are silent at once that monitoring itself probably failed"
)
_MASS_FAILURE: Final = ActionRefusal(
    RefusalKind.BRAKE, "many nodes were lost at once without a common cause"
)


class ActionLimiter:
    """Counts what was done, and decides what may be done next."""

    def __init__(self, known: CouncilState, cluster: ClusterState, policy: Policy) -> None:
        self.guard = known.recovery.guard
        self._known = known
        self._safety = known.recovery.safety
        self._cluster = cluster
        self._policy = policy

    def refusal(self, request: OrderRequest, now: float) -> ActionRefusal | None:
        """Return why an action is refused; None: it is allowed. Asking changes nothing."""
        if request.action == "release":
            return None
        refusal = self._by_people(request)
        if refusal is None and request.action in DISRUPTIVE_ACTIONS and not request.is_commanded:
            refusal = self._by_breakers(request, now) or self._by_limits(request, now)
        return refusal or request.objection

    def _by_people(self, request: OrderRequest) -> ActionRefusal | None:
        mode = mode_of(self._policy, request.fault, request.jobs, request.nodes, request.hit_jobs)
        # A fault's snapshot changes nothing, and cannot be made up for.
        if self.guard.paused and (request.is_commanded or request.action != "snapshot"):
            return OBSERVED if mode == "observe" and request.takes_nodes else PAUSED
        if request.action == "page":
            return self.notice_refusal(request)
        if mode == "observe":
            return OBSERVED
        orders = self._known.recovery.requests.get(request.incident)
        approval = "given" if request.is_commanded else orders and orders.approval
        if mode == "advise" and approval != "given":
            return NOT_APPROVED if approval == "expired" else NEEDS_APPROVAL
        names = self.maintained(request.jobs, request.nodes) or self.silences(
            request.fault, request.nodes
        )
        return ActionRefusal(RefusalKind.MAINTENANCE, names=names) if names else None

    def notice_refusal(self, request: OrderRequest) -> ActionRefusal | None:
        """Return why operators are not notified of a fault; None: they are."""
        names = self.silences(request.fault, request.nodes)
        is_maintained = all(node in self.guard.maintenance for node in request.nodes)
        if is_maintained and not request.is_reported_once:
            names = tuple(request.nodes)
        if names:
            return ActionRefusal(RefusalKind.MAINTENANCE, names=names)
        mode = mode_of(self._policy, request.fault, request.jobs, request.nodes)
        return OBSERVED if mode == "observe" and not self._policy.notify else None

    def silences(self, fault: str, nodes: Sequence[str]) -> tuple[str, ...]:
        """Return the windows that silence a fault, if they do so on all of its nodes."""
        if not self.guard.maintenance:
            return ()
        keys = tuple(silence_key(node, fault) for node in nodes)
        return keys if all(key in self.guard.maintenance for key in keys) else ()

    def _by_breakers(self, request: OrderRequest, now: float) -> ActionRefusal | None:
        """Refuse during a mass failure. Drained nodes still work: they explain no job's failure."""
        guard = self.guard
        if guard.blind:
            return _BLIND
        if guard.hold_until is None or now >= guard.hold_until:
            return None
        fault = FAULTS[request.fault]
        if request.action == "drain" and fault.decisive and not fault.loses_host:
            return None  # the node itself has reported a broken part
        seconds = self._policy.brake_window_seconds + self._policy.brake_hold_seconds
        has_lost_nodes = guard.node_lost_t is not None and now - guard.node_lost_t <= seconds
        return _MASS_FAILURE if request.takes_nodes or has_lost_nodes else None

    def _by_limits(self, request: OrderRequest, now: float) -> ActionRefusal | None:
        policy = self._policy
        if request.action == "restart" and not request.is_amended:
            window = policy.job_window_seconds
            count = _count_since(self._known.job(request.about).restart_times, now - window)
            if 0 < policy.job_restarts_max <= count:
                text = f"{request.jobs[0].name} was restarted {count} times within {window:.0f} s"
                return ActionRefusal(RefusalKind.LIMIT, text)
        if not request.takes_nodes:
            return None
        limits = {"the cluster": policy.cluster_actions_per_hour} | self._domains(request.nodes)
        for name, limit in limits.items():
            is_all = name == "the cluster"
            times = self.guard.removal_times if is_all else self._safety.domains.get(name, [])
            if 0 < limit <= (count := _count_since(times, now - HOUR)):
                return ActionRefusal(RefusalKind.LIMIT, f"{count} actions in {name} within an hour")
        return None

    def _domains(self, nodes: Iterable[str]) -> dict[str, int]:
        """Return the racks and switches of nodes, each with its limit."""
        found = {}
        for node in filter(None, map(self._cluster.node.get, nodes)):
            for switch in filter(None, (node.switch, *node.nics.values())):
                found[f"switch {switch}"] = self._policy.switch_actions_per_hour
            if node.rack:
                found[f"rack {node.rack}"] = self._policy.rack_actions_per_hour
        return dict(sorted(found.items()))

    def maintained(self, jobs: Iterable[OwnedJob], nodes: Iterable[str]) -> tuple[str, ...]:
        """Return which of these jobs and nodes are being maintained, the jobs first."""
        if not self.guard.maintenance:
            return ()
        names = (*(name for job in jobs for name in (job.name, job.key)), *nodes)
        return tuple(name for name in dict.fromkeys(names) if name in self.guard.maintenance)

    def times_removed(self, node: str, now: float) -> int:
        """Return how often a node was taken out of service within `lemon_days`."""
        return _count_since(
            self._safety.offenders.get(node, []), now - self._policy.lemon_days * DAY
        )

    def is_repeat_offender(self, node: str, now: float) -> bool:
        """Return whether a node fails so often that it is neither a spare nor worth a repair."""
        return 0 < self._policy.lemon_count <= self.times_removed(node, now)

    # --- counting ---

    def count_removal(self, nodes: Iterable[str], now: float) -> None:
        """Count the orders that take one incident's nodes out, once in each domain.

        A node that has already left service within the hour does not count again.
        """
        offenders = self._safety.offenders
        nodes = [node for node in nodes if not _count_since(offenders.get(node, []), now - HOUR)]
        if not nodes:
            return
        add_time(self.guard.removal_times, now, HOUR)
        for name in self._domains(nodes):
            add_time(self._safety.domains.setdefault(name, []), now, HOUR)

    def count_offence(self, node: str, now: float) -> None:
        """Count that a node is taken out of service."""
        add_time(self._safety.offenders.setdefault(node, []), now, self._policy.lemon_days * DAY)

    def count_fault(self, incident: Incident, now: float) -> None:
        """Count an incident that breaks nodes once; many within seconds open the breaker."""
        orders = self._known.orders_of(incident.id)
        if orders.is_counted:
            return
        orders.is_counted = True
        policy = self._policy
        if incident.response == "restart":
            self.guard.node_lost_t = now
        lost = self._known.recovery.lost
        del lost[: bisect_left(lost, now - policy.brake_window_seconds)]
        lost.append(now)
        if len(lost) > max(policy.brake_nodes, policy.brake_nodes_ratio * len(self._cluster.nodes)):
            self.guard.hold_until = now + policy.brake_hold_seconds


def add_time(times: list[float], now: float, window_seconds: float) -> None:
    """Add a time to an ordered list, and drop those that have left its window."""
    del times[: bisect_right(times, now - window_seconds)]
    times.append(now)


def _count_since(times: list[float], since: float) -> int:
    return len(times) - bisect_right(times, since)

"""Decide whether an action is allowed: modes, limits, maintenance, approvals, circuit breakers.

A refusal is a decision too, and it is recorded. Its text begins with a fixed word (`mode`, `limit`,
`brake`, `paused`, `maintenance`, `approval`) that metrics count by.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NotRequired, TypedDict

from outrider.config.policy import Mode, Policy, matches_node
from outrider.fleet import Fleet
from outrider.incidents import NEEDS_APPROVAL, OBSERVED, Incident, nodes_to_remove

#: Modes, most careful first.
MODES: tuple[Mode, ...] = ("observe", "advise", "act")
#: Actions that touch a job or a node; the others only notify operators or copy memory.
DISRUPTIVE_ACTIONS = frozenset({"quarantine", "drain", "restart", "repair"})
HOUR = 3600.0
DAY = 86_400.0
#: Times kept for one node or domain, unless its limit is higher.
TIMES_MAX = 64
#: Expired approvals remembered.
EXPIRED_MAX = 10_000
#: Incidents remembered as counted by the mass-failure circuit breaker, whose window is half a
#: minute.
COUNTED_MAX = 20_000


class DomainLimits:
    """Limits the incidents an hour whose actions touch one rack or one switch."""

    def __init__(self, fleet: Fleet, policy: Policy) -> None:
        self._limits = {
            "rack": policy.rack_actions_per_hour,
            "switch": policy.switch_actions_per_hour,
        }
        self.times: dict[str, list[float]] = {}
        self.set_fleet(fleet)

    def set_fleet(self, fleet: Fleet) -> None:
        """Take the racks and switches of a fleet's nodes; what was counted is kept."""
        self._nodes = {node.node: node for node in fleet.nodes}

    def refuses(self, nodes: list[str], now: float) -> str | None:
        """Return why actions on `nodes` are refused; None: they are allowed."""
        for kind, name in sorted(self._of(nodes)):
            key = f"{kind} {name}"
            recent = [t for t in self.times.get(key, ()) if now - t < HOUR]
            limit = self._limits[kind]
            if limit and len(recent) >= limit:
                return f"limit: {len(recent)} actions in {key} within an hour"
        return None

    def count(self, nodes: list[str], now: float) -> None:
        """Count the actions of one incident once in each domain that they touch."""
        for kind, name in self._of(nodes):
            times = self.times.setdefault(f"{kind} {name}", [])
            times.append(now)
            del times[: -max(TIMES_MAX, self._limits[kind])]

    def _of(self, nodes: list[str]) -> set[tuple[str, str]]:
        domains: set[tuple[str, str]] = set()
        for node in filter(None, map(self._nodes.get, nodes)):
            domains.update(("switch", name) for name in (node.switch, *node.nics.values()) if name)
            if node.rack:
                domains.add(("rack", node.rack))
        return domains


class ActionLimiterState(TypedDict):
    """`ActionLimiter` as the ledger stores it; `hold_until` None: breaker closed."""

    restarts: dict[str, list[float]]
    drastic: list[float]
    maintenance: dict[str, bool]
    paused: bool
    approved: list[str]
    blind: bool
    hold_until: float | None
    drains: NotRequired[list[float]]
    node_lost_t: NotRequired[float | None]


@dataclass(slots=True)
class ActionLimiter:
    """Remembers what was done and decides what may be done next.

    Attributes:
        restarts: job -> when it was restarted, seconds on the leader's clock.
        disruptive_times: when incidents led to disruptive actions, seconds on the leader's clock.
        drains: those of them that only drained a node.
        node_lost_t: when a node last failed so that its jobs must leave it; None: never.
        maintenance: nodes and jobs -> whether maintenance is on.
        approved: incidents that an operator approved; mode `advise` does not hold them back.
        paused: an operator stopped all actions.
        hold_until: until when the mass-failure circuit breaker holds disruptive actions back.
        blind: so many nodes are silent at once that monitoring itself has probably failed.
    """

    policy: Policy
    restarts: dict[str, list[float]] = field(default_factory=dict)
    disruptive_times: list[float] = field(default_factory=list)
    maintenance: dict[str, bool] = field(default_factory=dict)
    approved: set[str] = field(default_factory=set)
    paused: bool = False
    hold_until: float = float("-inf")
    blind: bool = False
    domains: DomainLimits | None = None
    drains: list[float] = field(default_factory=list)
    node_lost_t: float | None = None

    def mode(self, fault: str, jobs: list[str], nodes: list[str]) -> Mode:
        """Return the most careful mode that applies.

        A fault's own mode replaces the site's; those of jobs and groups of nodes can only make it
        more careful.
        """
        policy = self.policy
        rule = policy.faults.get(fault)
        modes: list[Mode] = [
            rule.mode if rule is not None and rule.mode is not None else policy.mode or "observe"
        ]
        for job in jobs:
            scope = policy.jobs.get(job)
            if scope is not None and scope.mode is not None:
                modes.append(scope.mode)
        for scope in policy.groups.values():
            if scope.mode is not None and any(_in_group(node, scope.nodes) for node in nodes):
                modes.append(scope.mode)
        return min(modes, key=MODES.index)

    def maintained(self, jobs: Iterable[str], nodes: Iterable[str]) -> list[str]:
        """Return which of these jobs and nodes are being maintained."""
        return [name for name in dict.fromkeys((*jobs, *nodes)) if self.maintenance.get(name)]

    def refuses(
        self,
        action: str,
        *,
        incident: str,
        fault: str,
        jobs: list[str],
        nodes: list[str],
        now: float,
        in_place: bool = False,
        commanded: bool = False,
        is_amended: bool = False,
    ) -> str | None:
        """Return why an action is refused; None: it is allowed.

        Args:
            in_place: it is a restart that drains no node. A flood of drains does not hold it
                back: drained nodes still work, so they cannot be why the job has failed.
            commanded: an operator asked for it. Circuit breakers and limits are for automatic
                actions.
            is_amended: it replaces an order for the same attempt, and so is no further restart.
        """
        # A fault's snapshot changes nothing, and cannot be made up for.
        if self.paused and (commanded or action != "snapshot"):
            return "paused: an operator stopped all actions"
        mode = self.mode(fault, jobs, nodes)
        if mode == "observe":
            return f"{OBSERVED}: recorded only"
        if mode == "advise" and action != "page" and incident not in self.approved:
            return f"{NEEDS_APPROVAL}: needs an operator's approval"
        maintained = self.maintained(jobs, nodes)
        if maintained and action != "page":
            return f"maintenance of {', '.join(maintained)}"
        if action not in DISRUPTIVE_ACTIONS or commanded:
            return None
        if self.blind:
            return "brake: so many nodes are silent at once that monitoring itself probably failed"
        if now < self.hold_until and (not in_place or self._has_lost_nodes(now)):
            return "brake: many nodes were lost at once without a common cause"
        is_further = action == "restart" and not is_amended
        if is_further and (refused := self._too_many_restarts(jobs, now)) is not None:
            return refused
        for times in (self.disruptive_times, self.drains):
            del times[: bisect_right(times, now - HOUR)]
        count = len(self.disruptive_times) - (len(self.drains) if in_place else 0)
        if 0 < self.policy.cluster_actions_per_hour <= count:
            return f"limit: {count} actions in the cluster within an hour"
        return self.domains.refuses(nodes, now) if self.domains is not None else None

    def _has_lost_nodes(self, now: float) -> bool:
        seconds = self.policy.brake_window_seconds + self.policy.brake_hold_seconds
        return self.node_lost_t is not None and now - self.node_lost_t <= seconds

    def count(self, jobs: list[str], nodes: list[str], now: float, *, drain: bool = False) -> None:
        """Count the disruptive actions of one incident, together once. `jobs`: those restarted."""
        self.disruptive_times.append(now)
        if drain:
            self.drains.append(now)
        if self.domains is not None:
            self.domains.count(nodes, now)
        for job in jobs:
            self.restarts.setdefault(job, []).append(now)

    def snapshot(self) -> ActionLimiterState:
        """Return the state for the next leader."""
        return {
            "restarts": self.restarts,
            "drastic": self.disruptive_times,
            "drains": self.drains,
            "node_lost_t": self.node_lost_t,
            "maintenance": self.maintenance,
            "paused": self.paused,
            "approved": sorted(self.approved),
            "blind": self.blind,
            "hold_until": None if self.hold_until == float("-inf") else self.hold_until,
        }

    def restore(self, state: ActionLimiterState) -> None:
        """Read what `snapshot` returned."""
        self.restarts = {job: list(times) for job, times in state["restarts"].items()}
        self.disruptive_times = list(state["drastic"])
        self.drains = list(state.get("drains", ()))
        self.node_lost_t = state.get("node_lost_t", state["hold_until"])
        self.maintenance = dict(state["maintenance"])
        self.paused = state["paused"]
        self.blind = state["blind"]
        self.approved = set(state["approved"])
        self.hold_until = float("-inf") if state["hold_until"] is None else state["hold_until"]

    def _too_many_restarts(self, jobs: list[str], now: float) -> str | None:
        window = self.policy.job_window_seconds
        limit = self.policy.job_restarts_max
        for job in jobs:
            recent = [t for t in self.restarts.get(job, ()) if now - t < window]
            self.restarts[job] = recent
            if limit and len(recent) >= limit:
                return f"limit: {job} was restarted {len(recent)} times within {window:.0f} s"
        return None


def _in_group(node: str, names: tuple[str, ...]) -> bool:
    return any(matches_node(name, node) for name in names)


@dataclass(slots=True)
class RepeatOffenders:
    """Counts how often each node was removed from service; one that returns often is unusable."""

    count_max: int
    seconds: float
    times: dict[str, list[float]] = field(default_factory=dict)

    def add(self, node: str, now: float) -> None:
        """Count that a node was removed from service."""
        times = self.times.setdefault(node, [])
        times.append(now)
        del times[: -max(TIMES_MAX, self.count_max)]

    def count(self, node: str, now: float) -> int:
        """Return how often a node was removed from service within the window."""
        return sum(now - t < self.seconds for t in self.times.get(node, ()))


@dataclass(slots=True)
class Approvals:
    """Incidents whose actions wait for an operator's approval.

    Attributes:
        seconds: after that the site's default applies; 0: never.
        expired: incidents whose time is over; an approval comes too late.
    """

    seconds: float
    deadlines: dict[str, float] = field(default_factory=dict)
    expired: dict[str, None] = field(default_factory=dict)

    def request(self, incident: str, now: float) -> None:
        """Start the time in which an operator may approve."""
        if self.seconds and incident not in self.expired:
            self.deadlines.setdefault(incident, now + self.seconds)

    def answered(self, incident: str) -> None:
        """Stop the time: an operator approved."""
        self.deadlines.pop(incident, None)

    def due(self, now: float) -> list[str]:
        """Return the incidents whose time is over, each once."""
        over = [incident for incident, deadline in self.deadlines.items() if now >= deadline]
        for incident in over:
            del self.deadlines[incident]
            self.expired[incident] = None
            if len(self.expired) > EXPIRED_MAX:
                del self.expired[next(iter(self.expired))]
        return over

    def next_deadline(self) -> float:
        """Return when the next time is over; infinity: none runs."""
        return min(self.deadlines.values(), default=float("inf"))


class SafetyState(TypedDict):
    """`Safety` as the ledger stores it."""

    domains: dict[str, list[float]]
    offenders: dict[str, list[float]]
    approvals: dict[str, float]
    expired: list[str]
    unfit_spares: list[str]


@dataclass(slots=True)
class Safety:
    """Limits per domain, repeat offenders, approvals and rejected spares.

    Attributes:
        unfit_spares: spares that failed the site's check; unused until an operator releases them.
    """

    domains: DomainLimits
    offenders: RepeatOffenders
    approvals: Approvals
    unfit_spares: dict[str, None] = field(default_factory=dict)

    @classmethod
    def from_policy(cls, fleet: Fleet, policy: Policy) -> "Safety":
        """Return the state of a site where nothing has happened yet."""
        offenders = RepeatOffenders(policy.lemon_count, policy.lemon_days * DAY)
        return cls(DomainLimits(fleet, policy), offenders, Approvals(policy.approval_seconds))

    def is_unfit(self, node: str, now: float) -> bool:
        """Return whether a node may not get a slot of a job."""
        offenders = self.offenders
        return node in self.unfit_spares or 0 < offenders.count_max <= offenders.count(node, now)

    def snapshot(self) -> SafetyState:
        """Return the state for the next leader."""
        return {
            "domains": self.domains.times,
            "offenders": self.offenders.times,
            "approvals": self.approvals.deadlines,
            "expired": list(self.approvals.expired),
            "unfit_spares": list(self.unfit_spares),
        }

    def restore(self, state: SafetyState) -> None:
        """Read what `snapshot` returned."""
        self.domains.times = {key: list(times) for key, times in state["domains"].items()}
        self.offenders.times = {key: list(times) for key, times in state["offenders"].items()}
        self.approvals.deadlines = dict(state["approvals"])
        self.approvals.expired = dict.fromkeys(state["expired"])
        self.unfit_spares = dict.fromkeys(state["unfit_spares"])


@dataclass(slots=True)
class MassFailureBreaker:
    """Holds actions back when many nodes are to be drained within seconds.

    Attributes:
        size: number of nodes of the fleet.
        lost: when recent incidents were counted, seconds on the leader's clock.
        counted: incidents that were counted, oldest first.
    """

    policy: Policy
    size: int
    lost: list[float] = field(default_factory=list)
    counted: dict[str, None] = field(default_factory=dict)

    def count(self, incident: Incident, now: float) -> float:
        """Count an incident once.

        Returns:
            Until when actions must be held back; minus infinity: they need not.
        """
        takes_nodes = incident.response in ("restart", "drain") and (
            nodes_to_remove(incident) or (incident.response == "drain" and incident.nodes)
        )
        if incident.id in self.counted or not takes_nodes:
            return float("-inf")
        self.counted[incident.id] = None
        if len(self.counted) > COUNTED_MAX:
            del self.counted[next(iter(self.counted))]
        del self.lost[: bisect_left(self.lost, now - self.policy.brake_window_seconds)]
        self.lost.append(now)
        limit = max(self.policy.brake_nodes, self.policy.brake_nodes_ratio * self.size)
        return now + self.policy.brake_hold_seconds if len(self.lost) > limit else float("-inf")

"""Turn a confirmed incident into recovery actions, in their order.

Which of them are allowed is decided in `action_limits`, how a job restarts in `restart_plans`, and
when it needs another order in `job_controller`.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NotRequired, TypedDict

import msgspec

from detectors.core.action_limits import (
    DISRUPTIVE_ACTIONS,
    ActionLimiter,
    ActionLimiterState,
    MassFailureBreaker,
    Safety,
    SafetyState,
)
from detectors.core.crash_loops import FailureCount
from detectors.core.node_service import NodeService
from detectors.core.recent_snapshots import RecentSnapshots
from detectors.core.restart_plans import RestartPlan, RestartPlanner, is_commanded
from detectors.core.state import JOBS_MAX, ClusterState, JobState
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.fleet import Fleet
from outrider.incidents import (
    NEEDS_APPROVAL,
    OPEN,
    Action,
    ActionName,
    ActionResult,
    ActionTarget,
    CrashLoop,
    Incident,
    NodeTarget,
    OperatorEvent,
    PageTarget,
    Replace,
    RestartTarget,
    Resume,
    SnapshotTarget,
    nodes_to_remove,
    not_released,
    short_hash,
    still_faulty,
)
from outrider.rank_environment import first_attempt_in, start_of_attempt
from outrider.recovery.failure_record import FailureRecord

#: A job that starts on a node so long after it was drained did not start there by chance: the
#: scheduler has received the order by then.
GIVEN_BACK_SECONDS = 180.0
#: How the refusal of a drain begins that follows by itself once a spare is free.
NO_SPARE = "limit: no spare is left"
#: How the refusals begin of actions that follow by themselves once nothing holds them back.
HOLDS = ("brake", "paused", "maintenance")
#: How far a job's fence may be ahead: by restarts that its launchers made, or because the ledger
#: was lost and the leader's clock, whose milliseconds give the first fence, is hours behind.
FENCE_LEAD_MAX = 10_000_000
#: Incidents that are tried again in one turn of the leader when a circuit breaker or a pause ends.
RETRIES_AT_ONCE = 500
#: Earlier actions on a node that its release waits for: the newest ones.
AFTER_MAX = 8
#: A restart has had no effect if no attempt starts within so many deadlines of an action after it
#: was accepted: Slurm holds a requeued job for two minutes.
EFFECT_DEADLINES = 3


class NewestRestart(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The newest restart of a job that was ordered or `refused`.

    Attributes:
        decided_t, outcome_t: when it was decided, and when its `outcome` came; seconds on the
            leader's clock.
        error: why it failed; `error_code`: the same as one word.
        causes: the incidents for which a restart of this attempt was ordered, now or before.
        offered: the scheduler's idle nodes and the job's state there, when it was ordered.
    """

    attempt: int
    incident: str
    decided_t: float
    outcome_t: float = 0.0
    decision_id: str = ""
    refused: str | None = None
    outcome: str | None = None
    error: str = ""
    error_code: str = ""
    causes: tuple[str, ...] = ()
    offered: tuple[str, ...] = ()


@dataclass(slots=True)
class PlannedAction:
    """One action that an incident asks for. `jobs`, `nodes`: what the limits are checked for."""

    action: ActionName
    target: ActionTarget
    jobs: list[str] = field(default_factory=list)
    nodes: list[str] = field(default_factory=list)


class OrderedAction(msgspec.Struct, frozen=True, kw_only=True):
    """The part of an ordered action that later decisions need.

    Whole targets, with thousands of ranks, would be most of what each commit writes.
    """

    decision_id: str
    incident: str
    action: ActionName
    t: float
    fence: int
    node: str | None = None
    job: str | None = None
    replace: tuple[Replace, ...] = ()

    def to_json(self) -> list[Any]:
        """Return what the ledger stores."""
        names = {"node": self.node, "job": self.job}
        target: dict[str, object] = {key: name for key, name in names.items() if name}
        if self.replace:
            target["replace"] = msgspec.to_builtins(self.replace)
        return [self.decision_id, self.incident, self.action, target, self.t, self.fence]

    @staticmethod
    def from_json(stored: list[Any]) -> "OrderedAction":
        """Read what `to_json` returned."""
        decision, incident, action, target, t, fence = stored
        fields = {"decision_id": decision, "incident": incident, "action": action, "t": t}
        return msgspec.convert({**target, **fields, "fence": fence}, OrderedAction)


class RecoveryState(TypedDict):
    """`Recovery` as the ledger stores it.

    Attributes:
        replaced: a job's attempt, and the slots that its restart moved.
        loops: number of committed, failed, and last attempt of each job.
        lost, counted: of the mass-failure circuit breaker.
        actions: as `OrderedAction.to_json` returns them.
        restarts: job -> its `NewestRestart`; `records`: its `FailureRecord`.
        drained, confirmed_t, released_t: as in `NodeService`.
    """

    fence: int
    claimed: dict[str, str]
    refilled: NotRequired[dict[str, str]]
    quarantined: dict[str, str]
    replaced: Any
    loops: dict[str, list[int]]
    held: list[str]
    lost: list[float]
    counted: list[str]
    guard: ActionLimiterState
    safety: SafetyState
    actions: NotRequired[list[list[Any]]]
    released: NotRequired[dict[str, int]]
    restarts: NotRequired[dict[str, object]]
    records: NotRequired[dict[str, object]]
    drained: NotRequired[dict[str, str]]
    confirmed_t: NotRequired[dict[str, float]]
    released_t: NotRequired[dict[str, float]]


def affected_jobs(incident: Incident, cluster: ClusterState) -> list[JobState]:
    """Return the running jobs that the incident touches.

    A job that already runs in a later attempt, off the incident's machines, is left out.
    """
    out = nodes_to_remove(incident)
    return [
        state
        for name, attempt in sorted(incident.jobs.items())
        if (state := cluster.jobs.get(name)) is not None
        and not state.ended
        and (state.attempt <= attempt or any(node in state.node_ranks for node in out))
    ]


def plan_actions(
    incident: Incident,
    cluster: ClusterState,
    jobs: list[JobState],
    restarts: dict[str, RestartPlan],
    snapshots: list[PlannedAction],
    nodes: list[str],
) -> list[PlannedAction]:
    """Return the actions that the response of a confirmed incident means, in their order.

    Args:
        jobs: those for which something is still to be ordered.
        restarts: job -> how it restarts; one that is missing does not, and operators are paged.
        snapshots: of the jobs that need one.
        nodes: those that a restart removes from service.
    """
    plan: list[PlannedAction] = []
    response = incident.response
    state_after = FAULTS[incident.fault].training_state
    if incident.fault == "domain.lost" and response == "restart" and not nodes_to_remove(incident):
        response = "page"  # also where the site's policy asks for a restart: no job was lost
    match response:
        case "restart":
            restarted = [state for state in jobs if state.name in restarts]
            if state_after != "corrupted" and incident.details.replay is None:
                plan += snapshots
            plan += [_on_node("quarantine", node, cluster) for node in nodes]
            plan += [_restart(state, restarts[state.name]) for state in restarted]
            if len(restarted) < len(jobs) or not (plan or restarts):
                plan.append(_page(incident))
        case "drain":
            faulty = not_released(incident, incident.nodes)
            plan += [_on_node("drain", node, cluster) for node in faulty]
            if not incident.nodes:
                plan.append(_page(incident))
        case "page":
            plan.append(_page(incident))
            if state_after == "at_risk":
                plan += snapshots
            if incident.fault == "agent.lost":
                plan += [
                    PlannedAction("agent_restart", NodeTarget(node=node), nodes=[node])
                    for node in incident.nodes
                ]
            if incident.details.short_of_spares is not None:
                # These are refused because spares are missing, and recorded as such.
                plan += [_restart(state, RestartPlan((), "newest")) for state in jobs]
        case _:
            pass
    if incident.details.outage is not None:  # the outage's first incident has the alert
        return [item for item in plan if item.action != "page"]
    return plan


def dead_ranks(incident: Incident, state: JobState) -> set[int]:
    """Return the ranks of a job that can no longer save their state."""
    reported = (incident.details.dead_ranks or {}).get(state.name, ())
    lost: set[int] = set()
    if FAULTS[incident.fault].loses_host:
        lost = {rank for node in incident.nodes for rank in state.node_ranks.get(node, ())}
    return {*reported, *lost, *state.exits}


def _on_node(action: ActionName, node: str, cluster: ClusterState) -> PlannedAction:
    """Plan to remove a node from service; a job on it that opted out of actions keeps it."""
    jobs = sorted(state.name for state in cluster.jobs_on(node))
    return PlannedAction(action, NodeTarget(node=node), jobs, [node])


def _snapshot(state: JobState, incidents: Iterable[Incident]) -> PlannedAction:
    """Plan a snapshot by the ranks that live; the agents write the copies of all others."""
    current = (incident for incident in incidents if state.name in incident.jobs)
    dead = set().union(*(dead_ranks(incident, state) for incident in current))
    ranks = tuple(sorted(set(range(state.size)) - dead))
    target = SnapshotTarget(job=state.name, attempt=state.attempt, ranks=ranks)
    return PlannedAction("snapshot", target, [state.name])


def _has_missed_snapshot(incident: Incident) -> bool:
    """Return whether an incident's last snapshot did not come, as when its job was suspended."""
    return (incident.details.results or {}).get("snapshot") in ("failed", "timed_out")


def _restart(state: JobState, plan: RestartPlan) -> PlannedAction:
    target = RestartTarget(
        job=state.name,
        attempt=state.attempt,
        launch=state.launch or None,
        user=state.user,
        replace=plan.replace,
        resume=Resume(rule=plan.rule),
        replay=plan.rerun or msgspec.UNSET,
        placement=plan.placement or msgspec.UNSET,
        checked=plan.checked or msgspec.UNSET,
    )
    nodes = sorted({item.to for item in plan.replace if item.to})
    return PlannedAction("restart", target, [state.name], nodes)


def _predecessors(
    item: PlannedAction, earlier: list[Action], cluster: ClusterState
) -> tuple[str, ...]:
    """Return the decision ids of the actions that one must wait for.

    One job's restart does not wait for another's, whose pods may never end. Nor does a restart
    within its allocation wait for a quarantine: it needs no scheduler, which may be down. A
    page waits for nothing: a later one about the same incident could overtake it.
    """
    if item.action == "page":
        return ()
    passed = {"page", "restart"}
    if isinstance(target := item.target, RestartTarget) and target.placement:
        spares = cluster.jobs[target.job].job.spares
        if target.replace and all(move.to in spares for move in target.replace):
            passed.add("quarantine")
    return tuple(
        action.decision_id
        for action in earlier
        if action.refused is None and action.action not in passed
    )


def _page(incident: Incident) -> PlannedAction:
    target = PageTarget(fault=incident.fault, subject=incident.subject)
    return PlannedAction("page", target, sorted(incident.jobs))


class Recovery:
    """Orders actions, and remembers spares, nodes out of service and restarts.

    Args:
        fence: the last fencing number that was used.

    Attributes:
        actions: decision id -> ordered action.
        restarts: job -> its newest restart that was ordered or refused.
        held: incidents whose actions a circuit breaker, a pause or a maintenance holds back; tried
            again when that is over.
    """

    def __init__(self, fleet: Fleet, policy: Policy, cluster: ClusterState, fence: int) -> None:
        self.policy = policy
        self.cluster = cluster
        self.fence = fence
        self.safety = Safety.from_policy(fleet, policy)
        self.limiter = ActionLimiter(policy, domains=self.safety.domains)
        self.breaker = MassFailureBreaker(policy, len(fleet.nodes))
        self.nodes = NodeService(cluster, self.safety)
        self.spares = self.nodes.spares
        self.quarantined = self.nodes.quarantined
        self.planner = RestartPlanner(policy, cluster, self.nodes)
        self.actions: dict[str, OrderedAction] = {}
        self.restarts: dict[str, NewestRestart] = {}
        self.held: dict[str, None] = {}
        self._snapshots = RecentSnapshots()

    def set_fleet(self, fleet: Fleet) -> None:
        """Take other nodes and spares; claims, quarantines and what limits have counted stay."""
        self.safety.domains.set_fleet(fleet)
        self.spares.configured = fleet.spares
        self.breaker.size = len(fleet.nodes)

    # --- orders ---

    def act(
        self,
        incident: Incident,
        suspected: set[str],
        now: float,
        incidents: Mapping[str, Incident] | None = None,
        *,
        waiting: Collection[str] = (),
        only: JobState | None = None,
    ) -> list[Action]:
        """Order the actions of an incident, or record their refusal.

        Args:
            suspected: nodes of other open incidents; they are no spares now.
            incidents: all, by their ids.
            waiting: jobs that a restart could not help now.
            only: order the restart of this job alone, also if it was ordered before.
        """
        incidents = incidents or {}
        is_new = incident.id not in self.breaker.counted
        self.limiter.hold_until = max(self.limiter.hold_until, self.breaker.count(incident, now))
        if is_new and incident.response == "restart" and nodes_to_remove(incident):
            self.limiter.node_lost_t = now
        jobs = [only] if only is not None else affected_jobs(incident, self.cluster)
        restarts: dict[str, RestartPlan] = {}
        if incident.response == "restart":
            ready = [state for state in jobs if state.name not in waiting]
            unfit = self.unfit(incident, suspected, now)
            restarts = self._plan_restarts(incident, ready, unfit, incidents, now)
        nodes = still_faulty(incident)
        if only is None:
            jobs = [state for state in jobs if not self._was_ordered(incident, state, restarts)]
        elif self._has_order(only):
            nodes = [node for node in nodes if node not in self.quarantined]
        snapshots = [
            _snapshot(state, (incident, *self.earlier_causes(state, incidents)))
            for state in jobs
            if not (only and self._has_order(state) and not _has_missed_snapshot(incident))
            and not self._is_saved(incident, state.name, restarts, now)
        ]
        plan = plan_actions(incident, self.cluster, jobs, restarts, snapshots, nodes)
        if not plan:
            return []
        first_orders = {state.name for state in jobs if not self._has_order(state)}
        is_repeated = only is not None and not first_orders
        actions: list[Action] = []
        for item in plan:
            if item.action in DISRUPTIVE_ACTIONS or item.action == "snapshot":
                # One number each: what a rank still writes under the snapshot's number must be
                # outdated once the next attempt runs.
                self.fence += 1
            incident.fence = self.fence
            action = self._decide(incident, item, _predecessors(item, actions, self.cluster), now)
            actions.append(action)
            self._remember(incident, action, now)
        if not is_repeated:
            self._count(incident, actions, first_orders, now)
        self._note_refusals(incident, actions, now)
        return actions

    def save(self, incident: Incident, state: JobState, now: float) -> Action:
        """Order a snapshot of a job that keeps training, or record its refusal."""
        self.fence += 1
        incident.fence = self.fence
        action = self._decide(incident, _snapshot(state, ()), (), now)
        self._remember(incident, action, now)
        return action

    def _has_order(self, state: JobState) -> bool:
        """Return whether a restart of a job's present attempt was ordered, whatever came of it."""
        restart = self.newest_restart(state)
        return restart is not None and bool(restart.causes)

    def _is_saved(
        self, incident: Incident, job: str, restarts: dict[str, RestartPlan], now: float
    ) -> bool:
        """Return whether a job has just had many snapshots, and this incident will not end it."""
        if not self._snapshots.suffice(job, now):
            return False
        if job not in restarts:
            return True
        restart = _restart(self.cluster.jobs[job], restarts[job])
        return self._refusal(incident, restart, now) is not None

    def limit_to_spares(self, incident: Incident, suspected: set[str], now: float) -> None:
        """Page instead of restarting where too few spares are free to replace a lost rack.

        A job that misses some of its slots would only wait again.
        """
        was_short = incident.details.short_of_spares is not None
        incident.details.short_of_spares = None
        if incident.fault != "domain.lost" or not incident.details.members:
            return
        if was_short:
            incident.response = incident.asked
        if incident.response != "restart":
            return
        if (missing := self.missing_spares(incident, suspected, now)) is not None:
            need, free = missing
            incident.response = "page"
            incident.details.short_of_spares = f"limit: {need} nodes to replace, {free} spares"
            incident.explanation += (
                f"; {need} nodes would have to be replaced, and {free} spares are free"
            )

    def missing_spares(
        self, incident: Incident, suspected: set[str], now: float, draining: int = 0
    ) -> tuple[int, int] | None:
        """Return how many spares an incident needs and how many are free; None: enough are free.

        A lost rack or switch needs one spare for each node, a drain one besides those of the
        `draining` incidents before it.
        """
        unfit = self.unfit(incident, suspected, now)
        jobs = affected_jobs(incident, self.cluster)
        own = {name for state in jobs for name in state.job.spares} - unfit
        free = len(own | set(self.nodes.free_spares(unfit)))
        moved = {move.from_ for state in jobs for move in self.planner.ordered_moves(state)}
        members = incident.details.members or ()
        need = sum(node not in moved for node in members) or 1 + draining
        return (need, free) if need > free else None

    def possible_spares(self, incident: Incident) -> set[str]:
        """Return every node that a recovery of the incident could give a slot."""
        names = {*self.spares.names, *self.spares.claimed}
        for job in incident.jobs.keys() & self.cluster.jobs.keys():
            state = self.cluster.jobs[job]
            names.update(state.job.spares)
            names.update(move.to for move in self.planner.ordered_moves(state) if move.to)
        return names

    def unfit(self, incident: Incident, suspected: set[str], now: float) -> set[str]:
        """Return the nodes that must not take a slot in a recovery from the incident."""
        own = not_released(incident, incident.nodes)
        return suspected.union(own, self.nodes.unfit(self.possible_spares(incident), now))

    def _refusal(self, incident: Incident, item: PlannedAction, now: float) -> str | None:
        """Return why an action is refused; None: it is allowed."""
        is_amended = isinstance(item.target, RestartTarget) and self._has_order(
            self.cluster.jobs[item.target.job]
        )
        refused = self.limiter.refuses(
            item.action,
            incident=incident.id,
            fault=incident.fault,
            jobs=item.jobs,
            nodes=[*incident.nodes, *item.nodes],
            now=now,
            in_place=item.action == "restart" and not nodes_to_remove(incident),
            commanded=is_commanded(incident),
            is_amended=is_amended,
        )
        if refused is None and item.action in DISRUPTIVE_ACTIONS:
            refused = incident.details.short_of_spares
        if refused is None and item.action == "drain" and item.jobs and self._spares_used_up(now):
            refused = f"{NO_SPARE}, and {item.nodes[0]} still works"
        if _begins(refused, NEEDS_APPROVAL) and incident.id in self.safety.approvals.expired:
            refused = "approval: no answer in time"
        return refused

    def _decide(
        self, incident: Incident, item: PlannedAction, after: tuple[str, ...], now: float
    ) -> Action:
        """Return the action, or its refusal."""
        refused = self._refusal(incident, item, now)
        deadline = (
            self.policy.snapshot_deadline_seconds
            if item.action == "snapshot"
            else self.policy.action_deadline_seconds
        )
        return Action(
            t=now,
            decision_id=short_hash(
                incident.id, item.action, _sorted_fields(item.target), self.fence
            ),
            incident=incident.id,
            action=item.action,
            target=item.target,
            fence=incident.fence,
            deadline_seconds=deadline,
            after=after,
            reason=self._reason(incident, item, now),
            refused=refused,
            dry_run=refused is not None,
        )

    def _reason(self, incident: Incident, item: PlannedAction, now: float) -> str:
        """Return why; for a node that is drained again also how often."""
        if item.action not in ("quarantine", "drain"):
            return incident.explanation
        node = item.nodes[0]
        is_new = not self.nodes.was_removed_by(node, incident.id)
        times = self.safety.offenders.count(node, now) + is_new
        if times <= 1:
            return incident.explanation
        return f"{incident.explanation}; taken out {times} times recently"

    def _spares_used_up(self, now: float) -> bool:
        """Return whether the site has spares but none is free."""
        if not (self.policy.drain_needs_spare and self.spares.names):
            return False
        return not self.nodes.free_spares(self.nodes.unfit(self.spares.names, now))

    def _remember(self, incident: Incident, action: Action, now: float) -> None:
        """Keep what later decisions need of an action or its refusal."""
        target = action.target
        if isinstance(target, SnapshotTarget):
            self._snapshots.add(target.job, now)
        if isinstance(target, RestartTarget):
            restart = NewestRestart(
                attempt=target.attempt,
                incident=incident.id,
                decided_t=now,
                decision_id=action.decision_id,
                refused=action.refused,
                causes=() if action.refused else (incident.id,),
                offered=tuple(sorted(self.nodes.schedulers.offer(self.cluster.jobs[target.job]))),
            )
            self._note_restart(target.job, restart)
        if action.refused is not None:
            return
        incident.actions.append(action.decision_id)
        self.actions[action.decision_id] = OrderedAction(
            decision_id=action.decision_id,
            incident=action.incident,
            action=action.action,
            t=action.t,
            fence=action.fence,
            node=action.node,
            job=action.job if action.action == "restart" else None,
            replace=action.replace,
        )
        if isinstance(target, RestartTarget):
            incident.restarted[target.job] = target.attempt
            self._claim_spares(incident, target)
        elif action.node and action.action in ("quarantine", "drain"):
            # An amended recovery orders it again; that counts once.
            if not self.nodes.was_removed_by(action.node, incident.id):
                self.safety.offenders.add(action.node, now)
            out = self.quarantined if action.action == "quarantine" else self.nodes.drained
            out[action.node] = incident.id

    def _claim_spares(self, incident: Incident, restart: RestartTarget) -> None:
        """Claim the site's spares that a restart uses, and free those that it has given up."""
        before = self.planner.ordered_moves(self.cluster.jobs[restart.job])
        self.planner.replaced[restart.job] = (restart.attempt, restart.replace)
        for spare in {move.to for move in restart.replace}.intersection(self.spares.names):
            self.spares.claimed.setdefault(str(spare), incident.id)
        for move in before:
            is_back = all(move.from_ != newer.from_ for newer in restart.replace)
            if is_back and move.to and not self.planner.moving_to(move.to):
                self.spares.claimed.pop(move.to, None)

    def _was_ordered(
        self, incident: Incident, state: JobState, restarts: dict[str, RestartPlan]
    ) -> bool:
        """Return whether this incident has ordered the same restart of a job before."""
        plan = restarts.get(state.name)
        is_same = plan is not None and set(plan.replace) == set(self.planner.ordered_moves(state))
        return is_same and incident.restarted.get(state.name) == state.attempt

    def _count(
        self, incident: Incident, actions: list[Action], first_orders: set[str], now: float
    ) -> None:
        """Count what was ordered towards the limits; all orders for one attempt are one restart."""
        ordered = [action for action in actions if action.refused is None]
        if any(action.action in DISRUPTIVE_ACTIONS for action in ordered):
            restarted = {action.job for action in ordered if action.action == "restart"}
            jobs = sorted(first_orders & restarted)
            self.limiter.count(jobs, incident.nodes, now, drain=incident.response == "drain")

    def _note_refusals(self, incident: Incident, actions: list[Action], now: float) -> None:
        """Note what waits for a spare, an approval or the end of a hold."""
        for action in actions:
            if action.action == "drain" and _begins(action.refused, NO_SPARE):
                incident.details.short_of_spares = action.refused
                break
        if any(action.needs_approval for action in actions):
            self.safety.approvals.request(incident.id, now)
        if incident.id not in self.held and any(
            _begins(action.refused, reason) for action in actions for reason in HOLDS
        ):
            self.held[incident.id] = None
        incident.held_back = any(action.refused is not None for action in actions)

    # --- how a job restarts ---

    def _plan_restarts(
        self,
        incident: Incident,
        jobs: list[JobState],
        unfit: set[str],
        incidents: Mapping[str, Incident],
        now: float,
    ) -> dict[str, RestartPlan]:
        """Return the plan of each job that may restart; the others are in a crash loop."""
        plans = {}
        taken: dict[str, str] = {}
        for state in jobs:
            count = self.count_failure(state, now)
            if self.planner.is_crash_loop(state.name):
                incident.details.crash_loop = CrashLoop(
                    job=state.name, failures=count.failures, committed=count.committed
                )
                refused = f"crash_loop: it failed {count.failures} times without progress"
                restart = NewestRestart(
                    attempt=state.attempt, incident=incident.id, decided_t=now, refused=refused
                )
                self._note_restart(state.name, restart)
                continue
            causes = [incident, *self.earlier_causes(state, incidents)]
            plan = plans[state.name] = self.planner.plan(state, causes, unfit, now, taken)
            taken |= {
                move.from_: move.to
                for move in plan.replace
                if move.to and move.to not in state.job.spares
            }
        return plans

    def count_failure(self, state: JobState, now: float) -> FailureCount:
        """Count the failure of a job's present attempt, once however often it is reported."""
        count = self.planner.failures.setdefault(state.name, FailureCount())
        count.add_failure(state.attempt, 0.0 if state.reported else now - state.began_t)
        return count

    def earlier_causes(self, state: JobState, incidents: Mapping[str, Incident]) -> list[Incident]:
        """Return the incidents for which a restart of a job's present attempt was ordered."""
        restart = self.newest_restart(state)
        return [
            incidents[name] for name in (restart.causes if restart else ()) if name in incidents
        ]

    def why_refused(
        self, incident: Incident, state: JobState, plan: RestartPlan, now: float
    ) -> str | None:
        """Return why a restart would be refused now; None: it is allowed."""
        return self._refusal(incident, _restart(state, plan), now)

    def follow_fence(self, fence: int) -> None:
        """Continue above the fence of an attempt that launchers started by their own decision.

        Its ranks ignore orders with an older one. A launcher adds one at each restart; a number far
        above is an error, and would use up the numbers.
        """
        if self.fence < fence <= self.fence + FENCE_LEAD_MAX:
            self.fence = fence

    def _note_restart(self, job: str, restart: NewestRestart) -> None:
        """Keep a decision on a restart; a refusal does not take back an order under way."""
        known = self.restarts.get(job)
        is_ordered = known is not None and known.refused is None and known.outcome in (None, "done")
        if known is not None and known.attempt == restart.attempt:
            if is_ordered and restart.refused is not None:
                return
            restart.causes = tuple(dict.fromkeys((*known.causes, *restart.causes)))
        self.restarts[job] = restart

    def newest_restart(self, state: JobState) -> NewestRestart | None:
        """Return what was decided last on a restart of the job's present attempt."""
        restart = self.restarts.get(state.name)
        return restart if restart is not None and restart.attempt == state.attempt else None

    def effect_due_t(self, restart: NewestRestart) -> float:
        """Return by when an ordered restart must have started the next attempt."""
        return _effect_due_t(restart, self.policy)

    # --- results ---

    def restart_ended(self, job: str, result: ActionResult, now: float) -> None:
        """Note the outcome of an order to restart a job."""
        restart = self.restarts.get(job)
        if restart is not None and restart.decision_id == result.decision_id:
            restart.outcome = result.outcome
            restart.error = result.detail.error or result.detail.reason_code or ""
            restart.error_code = result.detail.reason_code or ""
            restart.outcome_t = now
            if restart.error_code == "no_spare":
                self.planner.lacks_nodes[job] = restart.attempt

    def derive_restarts(self, incidents: Iterable[Incident]) -> None:
        """Find the newest restarts in the open incidents that an earlier version stored."""
        for incident in incidents:
            if incident.response == "restart" and incident.held_back and incident.confirmed_t:
                waits = incident.id in self.safety.approvals.deadlines
                refused = (
                    f"{NEEDS_APPROVAL}: needs approval" if waits else "policy: see its history"
                )
                for job, attempt in incident.jobs.items():
                    restart = NewestRestart(
                        attempt=attempt,
                        incident=incident.id,
                        decided_t=incident.changed_t,
                        refused=refused,
                    )
                    self._note_restart(job, restart)
            # Version 1 has no actions, and may not record which jobs were restarted.
            actions = filter(None, map(self.actions.get, incident.actions))
            decisions = {action.job: action.decision_id for action in actions}
            has_acted = incident.response == "restart" and incident.actions
            ordered = incident.restarted or (
                incident.jobs if has_acted and not incident.held_back else {}
            )
            for job, attempt in ordered.items():
                self.restarts[job] = NewestRestart(
                    attempt=attempt,
                    incident=incident.id,
                    decided_t=incident.changed_t,
                    decision_id=decisions.get(job, ""),
                    outcome=(incident.details.results or {}).get("restart"),
                )

    def derive_causes(self, incidents: Iterable[Incident]) -> None:
        """Complete the restarts and the open incidents that a version before 4 has stored."""
        fences = self.nodes.released_fence
        for incident in incidents:
            released = [node for node in incident.nodes if fences.get(node, 0) > incident.fence > 0]
            incident.details.released = released or None
        for restart in self.restarts.values():
            if restart.refused is None:
                restart.causes = (restart.incident,)

    def snapshot_committed(self, job: str, step: int) -> bool:
        """Note a committed snapshot: a job that makes progress is in no crash loop.

        Returns:
            Whether failures were counted until now.
        """
        is_known = job in self.planner.failures or job in self.cluster.jobs
        if not is_known and len(self.planner.failures) >= JOBS_MAX:
            return False
        return self.planner.failures.setdefault(job, FailureCount()).note_snapshot(step)

    def record_progress(self, steps: Mapping[str, tuple[int, int]], now: float) -> None:
        """Note the attempt and the newest step of running jobs, as a witness sees them."""
        for job, (attempt, step) in steps.items():
            state = self.cluster.jobs.get(job)
            if state is not None and state.attempt == attempt and not state.ended:
                self.planner.failures.setdefault(job, FailureCount()).note_step(attempt, step, now)

    def forget(self, job: str) -> bool:
        """Forget a job that ended. Return whether anything was known of it."""
        planner = self.planner
        planner.lacks_nodes.pop(job, None)
        tables = (planner.failures, planner.replaced, planner.records, self.restarts)
        return [table.pop(job, None) for table in tables] != [None] * len(tables)

    def reject_spares(self, action: OrderedAction, unfit: Iterable[str | None] | None) -> None:
        """Set spares aside that failed their check. `unfit` None: all that the restart named."""
        named = {move.to for move in action.replace}
        for name in sorted(filter(None, named if unfit is None else named.intersection(unfit))):
            self.safety.unfit_spares[name] = None
            self.spares.claimed.pop(name, None)

    def release(self, event: OperatorEvent, incidents: dict[str, Incident], now: float) -> Action:
        """Return a node to service. The order waits for those that drained the node."""
        node = event.target
        self.fence += 1
        incident = self.nodes.release(node, self.fence, now) or next(
            (incident.id for incident in reversed(incidents.values()) if node in incident.nodes), ""
        )
        for known in incidents.values():
            vacated = (known.details.members or ()) if is_commanded(known) else ()
            if not_released(known, [node]) and node in (
                *known.nodes,
                *nodes_to_remove(known),
                *vacated,
            ):
                known.details.released = [*(known.details.released or ()), node]
        for record in self.planner.records.values():
            record.forget(node)
        if self.policy.refill_spares:
            self.spares.refill(node, incident)
        if not self.planner.moving_to(node):
            self.spares.end_claim(node)
        removal_ids = [
            action.decision_id
            for action in self.actions.values()
            if action.action in ("quarantine", "drain") and action.node == node
        ]
        return Action(
            t=now,
            decision_id=short_hash("release", node, self.fence),
            incident=incident,
            action="release",
            target=NodeTarget(node=node),
            fence=self.fence,
            deadline_seconds=self.policy.action_deadline_seconds,
            after=tuple(removal_ids[-AFTER_MAX:]),
            reason=f"released by {event.who}" + (f": {event.reason}" if event.reason else ""),
        )

    def returned_by_scheduler(self, state: JobState, now: float) -> list[str]:
        """Return the nodes out of service on which a scheduler has started a job much later.

        It accepts work for them again: an administrator has returned them there. As long as they
        counted as out of service, their next fault would open no incident.
        """
        is_first_in_start = state.attempt == first_attempt_in(start_of_attempt(state.attempt))
        if state.job.launcher and not is_first_in_start:
            return []
        removed_t = {
            action.node: action.t
            for action in self.actions.values()
            if action.action in ("quarantine", "drain")
        }
        return [
            node
            for node in sorted(self.nodes.out_of_service(state.node_ranks))
            if now - removed_t.get(node, now) >= GIVEN_BACK_SECONDS
        ]

    # --- circuit breakers ---

    def retry_t(self, incidents: dict[str, Incident]) -> float:
        """Return when actions that are held back can be tried again; infinity: it is not known."""
        if self.limiter.blind or self.limiter.paused:
            return float("inf")
        waits = all(self._in_maintenance(incidents.get(incident_id)) for incident_id in self.held)
        return float("inf") if waits else self.limiter.hold_until

    def no_longer_held(self, incidents: dict[str, Incident], now: float) -> list[Incident]:
        """Return the open incidents whose actions were held back until now.

        Of very many, restarts come first, and the others with the next calls.
        """
        if now < self.retry_t(incidents):
            return []
        waiting = [incidents[incident_id] for incident_id in self.held if incident_id in incidents]
        waiting = [incident for incident in waiting if incident.state in OPEN]
        free = [incident for incident in waiting if not self._in_maintenance(incident)]
        if len(free) > RETRIES_AT_ONCE:
            free = sorted(free, key=lambda incident: incident.response != "restart")[
                :RETRIES_AT_ONCE
            ]
        taken = {incident.id for incident in free}
        self.held = {incident.id: None for incident in waiting if incident.id not in taken}
        return free

    def _in_maintenance(self, incident: Incident | None) -> bool:
        """Return whether a node or job of an open incident is being maintained."""
        if incident is None or incident.state not in OPEN:
            return False
        return bool(self.limiter.maintained(incident.jobs, incident.nodes))

    # --- the next leader ---

    def snapshot(self) -> RecoveryState:
        """Return the state for the next leader."""
        return {
            "fence": self.fence,
            "claimed": dict(self.spares.claimed),
            "refilled": dict(self.spares.refilled),
            "quarantined": dict(self.quarantined),
            "replaced": msgspec.to_builtins(self.planner.replaced),
            "records": msgspec.to_builtins(self.planner.records),
            "drained": dict(self.nodes.drained),
            "confirmed_t": dict(self.nodes.confirmed_t),
            "loops": {
                job: [count.committed, count.failures, count.attempt]
                for job, count in self.planner.failures.items()
                if (count.committed, count.attempt) != (-1, -1)
            },
            "restarts": msgspec.to_builtins(self.restarts),
            "held": list(self.held),
            "released": dict(self.nodes.released_fence),
            "released_t": dict(self.nodes.released_t),
            "lost": list(self.breaker.lost),
            "counted": list(self.breaker.counted),
            "guard": self.limiter.snapshot(),
            "safety": self.safety.snapshot(),
            "actions": [action.to_json() for action in self.actions.values()],
        }

    def restore(self, state: RecoveryState) -> None:
        """Read what `snapshot` returned. The fencing number never decreases."""
        self.fence = max(self.fence, int(state["fence"]))
        self.spares.claimed = dict(state["claimed"])
        self.spares.refilled = dict(state.get("refilled", {}))
        self.quarantined.clear()
        self.quarantined.update(state["quarantined"])
        self.nodes.drained = dict(state.get("drained", {}))
        self.nodes.confirmed_t = dict(state.get("confirmed_t", {}))
        self.planner.records = msgspec.convert(state.get("records", {}), dict[str, FailureRecord])
        self.planner.replaced = msgspec.convert(
            state["replaced"], dict[str, tuple[int, tuple[Replace, ...]]]
        )
        self.planner.failures = {
            job: FailureCount(int(committed), int(failures), int(attempt))
            for job, (committed, failures, attempt) in state["loops"].items()
        }
        self.restarts = msgspec.convert(state.get("restarts", {}), dict[str, NewestRestart])
        self.planner.lacks_nodes = {
            job: restart.attempt
            for job, restart in self.restarts.items()
            if restart.error_code == "no_spare"
        }
        self.nodes.released_fence = dict(state.get("released", {}))
        self.nodes.released_t = dict(state.get("released_t", {}))
        self.held = dict.fromkeys(state["held"])
        self.breaker.lost = list(state["lost"])
        self.breaker.counted = dict.fromkeys(state["counted"])
        self.safety.restore(state["safety"])
        self.limiter.restore(state["guard"])
        ordered = [OrderedAction.from_json(stored) for stored in state.get("actions", ())]
        self.actions = {action.decision_id: action for action in ordered}


def is_pending(restart: NewestRestart, policy: Policy, now: float) -> bool:
    """Return whether a restart is ordered and has no outcome yet: another order would not help."""
    is_open = restart.refused is None and restart.outcome is None
    return is_open and now < _effect_due_t(restart, policy)


def _effect_due_t(restart: NewestRestart, policy: Policy) -> float:
    # An order without an outcome may still wait for its snapshot.
    waits_until = restart.decided_t + policy.snapshot_wait_seconds_max
    since = waits_until if restart.outcome is None else max(restart.decided_t, restart.outcome_t)
    return since + EFFECT_DEADLINES * policy.action_deadline_seconds


def _sorted_fields(target: ActionTarget) -> list[Any]:
    """Return a target's fields in a fixed order; decision ids are made from them."""
    return sorted(msgspec.to_builtins(target).items(), key=str)


def _begins(refused: str | None, prefix: str) -> bool:
    return refused is not None and refused.startswith(prefix)

"""Turn a confirmed incident into actions, in their order; `policy` decides what is allowed."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NotRequired, TypedDict

import msgspec

from detectors.core.action_limits import (
    DRASTIC,
    Guard,
    GuardState,
    MassBrake,
    Safety,
    SafetyState,
)
from detectors.core.causality import is_exit
from detectors.core.crash_loops import FailureCount
from detectors.core.recent_snapshots import RecentSnapshots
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
    short_hash,
    taken_out,
)
from outrider.protocol.wire import ReplayPlan

#: A job that starts on a node so long after it was taken out did not start there by chance: the
#: scheduler has received the order by then.
GIVEN_BACK_SECONDS = 180.0
#: How the refusal of a drain begins that follows by itself once a spare is free.
NO_SPARE = "limit: no spare is left"
#: How the refusals begin of actions that follow by themselves once nothing holds them back.
HOLDS = ("brake", "paused", "maintenance")
#: How far a job's fence may be ahead: by restarts that its launchers made, or because the ledger
#: was lost and the leader's clock, whose milliseconds give the first fence, is hours behind.
FENCE_LEAD_MAX = 10_000_000
#: Incidents that are tried again in one turn of the leader when a brake or a pause ends.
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
        error: why it failed.
    """

    attempt: int
    incident: str
    decided_t: float
    outcome_t: float = 0.0
    decision_id: str = ""
    refused: str | None = None
    outcome: str | None = None
    error: str = ""


@dataclass(slots=True)
class PlannedAction:
    """One action that an incident asks for. `jobs`, `nodes`: what the limits are checked for."""

    action: ActionName
    target: ActionTarget
    jobs: list[str] = field(default_factory=list)
    nodes: list[str] = field(default_factory=list)


@dataclass(slots=True)
class RestartPlan:
    """Which slots of a job move, and from which snapshot it resumes.

    Attributes:
        rule: `newest` (the emergency snapshot if it is committed in time), `last_good` (none from
            the time of the fault) or `previous` (one before the newest: the job failed again and
            again without a new one).
        replay: the steps that it runs again, or skips.
    """

    replace: tuple[Replace, ...]
    rule: str
    replay: ReplayPlan | None = None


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
        lost, counted: of the mass-failure brake.
        actions: as `OrderedAction.to_json` returns them.
        restarts: job -> its `NewestRestart`.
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
    guard: GuardState
    safety: SafetyState
    actions: NotRequired[list[list[Any]]]
    released: NotRequired[dict[str, int]]
    restarts: NotRequired[dict[str, object]]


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

    def give_back(self, node: str) -> None:
        """End the claim on a spare. An unused node that stood in for it leaves the pool."""
        self.claimed.pop(node, None)
        self.refilled = {
            name: spare
            for name, spare in self.refilled.items()
            if spare != node or name in self.claimed
        }

    def claim(self, incident: str, free: list[str]) -> str | None:
        """Claim the first free spare. Return None if there is none."""
        name = next(iter(free), None)
        if name is not None:
            self.claimed[name] = incident
        return name


def is_commanded(incident: Incident) -> bool:
    """Return whether an incident is an operator's restart; its `members` are the nodes to leave."""
    return incident.reason_code == "command"


def affected_jobs(incident: Incident, cluster: ClusterState) -> list[JobState]:
    """Return the running jobs that the incident touches.

    A job that already runs in a later attempt, off the incident's machines, is left out.
    """
    out = taken_out(incident)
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
    restarts: dict[str, RestartPlan],
    ordered: set[str],
    earlier: Collection[Incident] = (),
    saved: Collection[str] = (),
) -> list[PlannedAction]:
    """Return the actions that the incident's response means, in their order.

    Args:
        incident: confirmed.
        restarts: job -> how it restarts; a job that is missing fails again and again.
        ordered: jobs whose restart was ordered before; nothing more is asked of them.
        earlier: other incidents from which its jobs are recovering.
        saved: jobs that need no further snapshot.
    """
    jobs = [state for state in affected_jobs(incident, cluster) if state.name not in ordered]
    snapshots = (_snapshot(one, (incident, *earlier)) for one in jobs if one.name not in saved)
    plan: list[PlannedAction] = []
    response = incident.response
    state_after = FAULTS[incident.fault].training_state
    if incident.fault == "domain.lost" and response == "restart" and not taken_out(incident):
        response = "page"  # also where the site's policy asks for a restart: no job was lost
    match response:
        case "restart":
            restarted = [state for state in jobs if state.name in restarts]
            if state_after != "corrupted" and incident.details.replay is None:
                plan += snapshots
            plan += [_on_node("quarantine", node, cluster) for node in taken_out(incident)]
            plan += [_restart(state, restarts[state.name]) for state in restarted]
            if len(restarted) < len(jobs) or not (plan or ordered):
                plan.append(_page(incident))
        case "drain":
            plan += [_on_node("drain", node, cluster) for node in incident.nodes]
            if not plan:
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
    return plan


def dead_ranks(incident: Incident, state: JobState) -> set[int]:
    """Return the ranks of a job that can no longer save their state."""
    reported = (incident.details.dead_ranks or {}).get(state.name, ())
    lost: set[int] = set()
    if FAULTS[incident.fault].loses_host:
        lost = {rank for node in incident.nodes for rank in state.node_ranks.get(node, ())}
    return {*reported, *lost, *state.exits}


def _on_node(action: ActionName, node: str, cluster: ClusterState) -> PlannedAction:
    """Plan to take a node out; a job on it that opted out of actions keeps it."""
    jobs = sorted(state.name for state in cluster.jobs_on(node))
    return PlannedAction(action, NodeTarget(node=node), jobs, [node])


def _snapshot(state: JobState, incidents: Iterable[Incident]) -> PlannedAction:
    """Plan a snapshot by the ranks that live; the agents write the copies of all others."""
    current = (one for one in incidents if state.name in one.jobs)
    dead = set().union(*(dead_ranks(one, state) for one in current))
    ranks = tuple(sorted(set(range(state.size)) - dead))
    target = SnapshotTarget(job=state.name, attempt=state.attempt, ranks=ranks)
    return PlannedAction("snapshot", target, [state.name])


def _restart(state: JobState, plan: RestartPlan) -> PlannedAction:
    target = RestartTarget(
        job=state.name,
        attempt=state.attempt,
        launch=state.launch or None,
        user=state.user,
        replace=plan.replace,
        resume=Resume(rule=plan.rule),
        replay=plan.replay or msgspec.UNSET,
    )
    nodes = sorted({item.to for item in plan.replace if item.to})
    return PlannedAction("restart", target, [state.name], nodes)


def _page(incident: Incident) -> PlannedAction:
    target = PageTarget(fault=incident.fault, subject=incident.subject)
    return PlannedAction("page", target, sorted(incident.jobs))


class Recovery:
    """Orders actions, and remembers spares, nodes out of service and restarts.

    Args:
        fence: the last fencing number that was used.

    Attributes:
        actions: decision id -> ordered action.
        quarantined: node out of service -> incident that took it out.
        replaced: job -> (attempt, slots that its restart moves).
        restarts: job -> its newest restart that was ordered or refused.
        failures: job -> how often it has failed without progress.
        held: incidents whose actions a brake, a pause or a maintenance holds back; tried again when
            that is over.
    """

    def __init__(self, fleet: Fleet, policy: Policy, cluster: ClusterState, fence: int) -> None:
        self.policy = policy
        self.cluster = cluster
        self.fence = fence
        self.safety = Safety.from_policy(fleet, policy)
        self.guard = Guard(policy, domains=self.safety.domains)
        self.spares = Spares(fleet.spares)
        self.brake = MassBrake(policy, len(fleet.nodes))
        self.actions: dict[str, OrderedAction] = {}
        self.quarantined: dict[str, str] = {}
        #: Node -> when it was last returned to service.
        self.released_t: dict[str, float] = {}
        #: Node -> fence of its last release.
        self.released_fence: dict[str, int] = {}
        self.replaced: dict[str, tuple[int, tuple[Replace, ...]]] = {}
        self.restarts: dict[str, NewestRestart] = {}
        self.failures: dict[str, FailureCount] = {}
        self.held: dict[str, None] = {}
        self._snapshots = RecentSnapshots()

    def set_fleet(self, fleet: Fleet) -> None:
        """Take other nodes and spares; claims, quarantines and what limits have counted stay."""
        self.safety.domains.set_fleet(fleet)
        self.spares.configured = fleet.spares
        self.brake.size = len(fleet.nodes)

    # --- orders ---

    def act(
        self,
        incident: Incident,
        suspected: set[str],
        now: float,
        incidents: Mapping[str, Incident] | None = None,
    ) -> list[Action]:
        """Order the actions of an incident, or record their refusal.

        Args:
            suspected: nodes of other open incidents; they are no spares now.
            incidents: all, by their ids.
        """
        is_new = incident.id not in self.brake.counted
        self.guard.hold_until = max(self.guard.hold_until, self.brake.count(incident, now))
        if is_new and incident.response == "restart" and taken_out(incident):
            self.guard.node_lost_t = now
        unfit = self._unfit(incident, suspected, now)
        claims_before = dict(self.spares.claimed)
        restarts = (
            self._plan_restarts(incident, unfit, now) if incident.response == "restart" else {}
        )
        ordered = {job for job, plan in restarts.items() if self._was_ordered(incident, job, plan)}
        earlier = self._under_way(incident, incidents or {})
        saved = {job for job in incident.jobs if self._is_saved(incident, job, restarts, now)}
        plan = plan_actions(incident, self.cluster, restarts, ordered, earlier, saved)
        if not plan:
            return []
        actions: list[Action] = []
        after: tuple[str, ...] = ()
        for item in plan:
            if item.action in DRASTIC or item.action == "snapshot":
                # One number each: what a rank still writes under the snapshot's number must be
                # outdated once the next attempt runs.
                self.fence += 1
            incident.fence = self.fence
            action = self._decide(incident, item, after, now)
            actions.append(action)
            if isinstance(item.target, SnapshotTarget):
                self._snapshots.add(item.target.job, now)
            if isinstance(item.target, RestartTarget):
                restart = NewestRestart(
                    attempt=item.target.attempt,
                    incident=incident.id,
                    decided_t=now,
                    decision_id=action.decision_id,
                    refused=action.refused,
                )
                self._note_restart(item.target.job, restart)
            if action.refused is None:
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
                # One job's restart must not wait for another's, whose pods may never end.
                if item.action not in ("page", "restart"):
                    after = (*after, action.decision_id)
                self._remember(incident, item, now)
        self._settle(incident, actions, claims_before, now)
        return actions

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

    def _under_way(self, incident: Incident, incidents: Mapping[str, Incident]) -> list[Incident]:
        """Return the incidents for which the present attempts of an incident's jobs lose nodes."""
        ids = set()
        for state in affected_jobs(incident, self.cluster):
            attempt, moved = self.replaced.get(state.name, (-1, ()))
            if attempt == state.attempt:
                ids |= {self.quarantined.get(item.from_, "") for item in moved}
        return [incidents[one] for one in ids if one in incidents]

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
        unfit = self._unfit(incident, suspected, now)
        jobs = affected_jobs(incident, self.cluster)
        own = {name for state in jobs for name in state.job.spares} - unfit
        free = len(own | set(self._free(unfit)))
        moved = {
            item.from_ for name in incident.jobs for item in self.replaced.get(name, (0, ()))[1]
        }
        members = incident.details.members or ()
        need = sum(node not in moved for node in members) or 1 + draining
        return (need, free) if need > free else None

    def possible_spares(self, incident: Incident) -> set[str]:
        """Return every node that a recovery of the incident could give a slot."""
        names = {*self.spares.names, *self.spares.claimed}
        for job in incident.jobs.keys() & self.cluster.jobs.keys():
            names.update(self.cluster.jobs[job].job.spares)
            names.update(item.to for item in self.replaced.get(job, (0, ()))[1] if item.to)
        return names

    def _free(self, unfit: set[str]) -> list[str]:
        """Return the spares that can take a slot, best first: no job runs on them."""
        names = [
            name
            for name in self.spares.names
            if name not in self.spares.claimed and name not in unfit
        ]
        return [name for name in names if self._is_idle(name)]

    def _is_idle(self, node: str) -> bool:
        """Return whether a node is still in the fleet, and no job runs on it."""
        return node in self.cluster.row and not self.cluster.jobs_on(node)

    def _unused(self, incident: Incident) -> list[str]:
        """Return the spares that an incident claimed for a restart that did not use them."""
        return [
            name
            for name, by in self.spares.claimed.items()
            if by == incident.id and self._is_idle(name) and not self.moving_to(name)
        ]

    def _unfit(self, incident: Incident, suspected: set[str], now: float) -> set[str]:
        """Return the nodes that must not take a slot now."""
        spares = self.possible_spares(incident)
        return suspected | set(incident.nodes) | self._out_of_service(spares, now)

    def _out_of_service(self, nodes: Iterable[str], now: float) -> set[str]:
        return {one for one in nodes if one in self.quarantined or self.safety.is_unfit(one, now)}

    def _refusal(self, incident: Incident, item: PlannedAction, now: float) -> str | None:
        """Return why an action is refused; None: it is allowed."""
        refused = self.guard.refuses(
            item.action,
            incident=incident.id,
            fault=incident.fault,
            jobs=item.jobs,
            nodes=[*incident.nodes, *item.nodes],
            now=now,
            in_place=item.action == "restart" and not taken_out(incident),
            commanded=is_commanded(incident),
        )
        if refused is None and item.action in DRASTIC:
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
        """Return why; for a node that is taken out again also how often."""
        if item.action not in ("quarantine", "drain"):
            return incident.explanation
        node = item.nodes[0]
        is_new = self.quarantined.get(node) != incident.id
        times = self.safety.offenders.count(node, now) + is_new
        if times <= 1:
            return incident.explanation
        return f"{incident.explanation}; taken out {times} times recently"

    def _spares_used_up(self, now: float) -> bool:
        """Return whether the site has spares but none is free."""
        unfit = self._out_of_service(self.spares.names, now)
        return self.policy.drain_needs_spare and bool(self.spares.names) and not self._free(unfit)

    def _remember(self, incident: Incident, item: PlannedAction, now: float) -> None:
        match item.target:
            case NodeTarget(node=node) if item.action in ("quarantine", "drain"):
                # An amended recovery orders it again; that counts once.
                if self.quarantined.get(node) != incident.id:
                    self.safety.offenders.add(node, now)
                if item.action == "quarantine":
                    self.quarantined[node] = incident.id
            case RestartTarget(job=job, attempt=attempt, replace=replace):
                self.replaced[job] = (attempt, replace)
                incident.restarted[job] = attempt
            case _:
                pass

    def _was_ordered(self, incident: Incident, job: str, plan: RestartPlan) -> bool:
        """Return whether this incident ordered the same restart before."""
        attempt = self.cluster.jobs[job].attempt
        same = self.replaced.get(job) == (attempt, plan.replace)
        return same and incident.restarted.get(job) == attempt

    def _settle(
        self, incident: Incident, actions: list[Action], claims_before: dict[str, str], now: float
    ) -> None:
        """Count what was ordered, give back unused spares, and note what must be tried again."""
        restarts = [
            action for action in actions if action.action == "restart" and action.refused is None
        ]
        used = {item.to for action in restarts for item in action.replace}
        self.spares.claimed = {
            name: by
            for name, by in self.spares.claimed.items()
            if name in claims_before or name in used
        }
        if any(action.refused is None and action.action in DRASTIC for action in actions):
            self.guard.count(
                sorted(action.job for action in restarts if action.job),
                incident.nodes,
                now,
                drain=incident.response == "drain",
            )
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
        self, incident: Incident, unfit: set[str], now: float
    ) -> dict[str, RestartPlan]:
        plans = {}
        spares: dict[str, str | None] = {}
        limit = self.policy.crash_loop_attempts
        for state in affected_jobs(incident, self.cluster):
            count = self.failures.setdefault(state.name, FailureCount())
            unseen_seconds = 0.0 if state.reported else now - state.began_t
            count.add_failure(state.attempt, unseen_seconds)
            if limit and count.failures > limit + 1:
                incident.details.crash_loop = CrashLoop(
                    job=state.name, failures=count.failures, committed=count.committed
                )
                refused = f"crash_loop: it failed {count.failures} times without progress"
                restart = NewestRestart(
                    attempt=state.attempt, incident=incident.id, decided_t=now, refused=refused
                )
                self._note_restart(state.name, restart)
                continue
            rule = "previous" if limit and count.failures > limit else "newest"
            # An error of the storage that a rank printed does not spoil its state.
            if FAULTS[incident.fault].training_state == "corrupted" and (
                incident.fault == "job.loss_nan" or not is_exit(incident)
            ):
                rule = "last_good"
            replace = self._replace(incident, state, unfit, spares)
            replay = incident.details.replay
            plans[state.name] = RestartPlan(replace, "last_good" if replay else rule, replay)
        return plans

    def _replace(
        self, incident: Incident, state: JobState, unfit: set[str], spares: dict[str, str | None]
    ) -> tuple[Replace, ...]:
        """Return all slots of this attempt that move: those of a recovery under way, and new ones.

        Args:
            spares: lost node -> its spare; jobs that shared the node share the spare.

        A node that waits in the job's own allocation comes first: its launchers restart the job
        there without the scheduler.
        """
        attempt, before = self.replaced.get(state.name, (-1, ()))
        replace = list(before) if attempt == state.attempt else []
        out = set(incident.details.members or () if is_commanded(incident) else taken_out(incident))
        own = [name for name in state.job.spares if name not in {item.to for item in replace}]

        # The job started again without the spares that an earlier restart claimed for it.
        again = incident.restarted.get(state.name, state.attempt) < state.attempt
        left_over = self._unused(incident) if again else []

        def spare_for(node: str, unfit: set[str]) -> str | None:
            if fit := [name for name in own if name not in unfit]:
                own.remove(fit[0])
                if fit[0] in self.spares.names:  # also one of the site's, and not free any more
                    self.spares.claim(incident.id, fit)
                return fit[0]
            if node not in spares:
                unused = [name for name in left_over if name not in {*unfit, *spares.values()}]
                spares[node] = self.spares.claim(incident.id, [*unused, *self._free(unfit)])
            return spares[node]

        for index, item in enumerate(replace):
            if item.to in unfit:  # the spare itself is lost: another one takes the slot
                spare = spare_for(str(item.to), unfit)
                replace[index] = msgspec.structs.replace(item, to=spare)
        moved = {item.slot for item in replace}
        for node in sorted(out):
            slots = [slot for slot in state.node_ranks.get(node, ()) if slot not in moved]
            spare = spare_for(node, unfit | out) if slots else None
            replace += [Replace(slot=slot, from_=node, to=spare) for slot in slots]
        suspect = incident.details.replay.node if incident.details.replay else None
        slots = [slot for slot in state.node_ranks.get(suspect or "", ()) if slot not in moved]
        # Its node may well be healthy: without a spare, the job does not wait for another one.
        if suspect and slots and (spare := spare_for(suspect, unfit | {suspect})):
            replace += [Replace(slot=slot, from_=suspect, to=spare) for slot in slots]
        return tuple(replace)

    def moving_to(self, node: str) -> list[JobState]:
        """Return the jobs whose recovery under way moves a slot to `node`."""
        return [
            self.cluster.jobs[job]
            for job, (attempt, items) in sorted(self.replaced.items())
            if job in self.cluster.jobs
            and self.cluster.jobs[job].attempt == attempt
            and any(item.to == node for item in items)
        ]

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
        if restart.refused is None or not (
            is_ordered and known and known.attempt == restart.attempt
        ):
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
            restart.outcome_t = now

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
            for action in map(self.actions.get, incident.actions):
                if action is not None and action.job in incident.restarted:
                    self.restarts[action.job] = NewestRestart(
                        attempt=incident.restarted[action.job],
                        incident=incident.id,
                        decided_t=incident.changed_t,
                        decision_id=action.decision_id,
                        outcome=(incident.details.results or {}).get("restart"),
                    )

    def snapshot_committed(self, job: str, step: int) -> bool:
        """Note a committed snapshot: a job that makes progress is in no crash loop.

        Returns:
            Whether failures were counted until now.
        """
        is_known = job in self.failures or job in self.cluster.jobs
        if not is_known and len(self.failures) >= JOBS_MAX:
            return False
        return self.failures.setdefault(job, FailureCount()).note_snapshot(step)

    def note_steps(self, steps: Mapping[str, tuple[int, int]], now: float) -> None:
        """Note the attempt and the newest step of running jobs, as a witness sees them."""
        for job, (attempt, step) in steps.items():
            state = self.cluster.jobs.get(job)
            if state is not None and state.attempt == attempt and not state.ended:
                self.failures.setdefault(job, FailureCount()).note_step(attempt, step, now)

    def forget(self, job: str) -> bool:
        """Forget a job that ended. Return whether anything was known of it."""
        failures = self.failures.pop(job, None)
        replaced = self.replaced.pop(job, None)
        restart = self.restarts.pop(job, None)
        return failures is not None or replaced is not None or restart is not None

    def reject_spares(self, incident: Incident, action: OrderedAction) -> bool:
        """Set the spares of a restart aside that failed their check.

        Returns:
            Whether to try again with others.
        """
        names = {item.to for item in action.replace if item.to}
        self.safety.unfit_spares |= dict.fromkeys(sorted(names))
        for name in names:
            self.spares.claimed.pop(name, None)
        return bool(names) and incident.state in OPEN

    def release(self, event: OperatorEvent, incidents: dict[str, Incident], now: float) -> Action:
        """Return a node to service. The order waits for those that took the node out."""
        node = event.target
        self.released_t[node] = now
        incident = self.quarantined.pop(node, "")
        incident = incident or next(
            (one.id for one in reversed(incidents.values()) if node in one.nodes), ""
        )
        self.safety.unfit_spares.pop(node, None)
        if self.policy.refill_spares:
            self.spares.refill(node, incident)
        if not self.moving_to(node):
            self.spares.give_back(node)
        taken_out_by = [
            action.decision_id
            for action in self.actions.values()
            if action.action in ("quarantine", "drain") and action.node == node
        ]
        self.fence += 1
        self.released_fence[node] = self.fence
        return Action(
            t=now,
            decision_id=short_hash("release", node, self.fence),
            incident=incident,
            action="release",
            target=NodeTarget(node=node),
            fence=self.fence,
            deadline_seconds=self.policy.action_deadline_seconds,
            after=tuple(taken_out_by[-AFTER_MAX:]),
            reason=f"released by {event.who}" + (f": {event.reason}" if event.reason else ""),
        )

    def given_back(self, state: JobState, now: float) -> list[str]:
        """Return the nodes out of service on which a job was started much later.

        Their scheduler accepts work for them again: an administrator gave them back there. As long
        as they counted as out of service, their next fault would open no incident.
        """
        taken_out_t = {
            action.node: action.t
            for action in self.actions.values()
            if action.action in ("quarantine", "drain")
        }
        return [
            node
            for node in sorted(state.node_ranks)
            if node in self.quarantined and now - taken_out_t.get(node, now) >= GIVEN_BACK_SECONDS
        ]

    # --- brakes ---

    def retry_t(self, incidents: dict[str, Incident]) -> float:
        """Return when actions that are held back can be tried again; infinity: it is not known."""
        if self.guard.blind or self.guard.paused:
            return float("inf")
        waits = all(self._in_maintenance(incidents.get(one)) for one in self.held)
        return float("inf") if waits else self.guard.hold_until

    def no_longer_held(self, incidents: dict[str, Incident], now: float) -> list[Incident]:
        """Return the open incidents whose actions were held back until now.

        Of very many, restarts come first, and the others with the next calls.
        """
        if now < self.retry_t(incidents):
            return []
        waiting = [incidents[one] for one in self.held if one in incidents]
        waiting = [one for one in waiting if one.state in OPEN]
        free = [one for one in waiting if not self._in_maintenance(one)]
        if len(free) > RETRIES_AT_ONCE:
            free = sorted(free, key=lambda one: one.response != "restart")[:RETRIES_AT_ONCE]
        taken = {one.id for one in free}
        self.held = {one.id: None for one in waiting if one.id not in taken}
        return free

    def _in_maintenance(self, incident: Incident | None) -> bool:
        """Return whether a node or job of an open incident is being maintained."""
        if incident is None or incident.state not in OPEN:
            return False
        return bool(self.guard.maintained(incident.jobs, incident.nodes))

    # --- the next leader ---

    def snapshot(self) -> RecoveryState:
        """Return the state for the next leader."""
        return {
            "fence": self.fence,
            "claimed": dict(self.spares.claimed),
            "refilled": dict(self.spares.refilled),
            "quarantined": dict(self.quarantined),
            "replaced": msgspec.to_builtins(self.replaced),
            "loops": {
                job: [count.committed, count.failures, count.attempt]
                for job, count in self.failures.items()
                if (count.committed, count.attempt) != (-1, -1)
            },
            "restarts": msgspec.to_builtins(self.restarts),
            "held": list(self.held),
            "released": dict(self.released_fence),
            "lost": list(self.brake.lost),
            "counted": list(self.brake.counted),
            "guard": self.guard.snapshot(),
            "safety": self.safety.snapshot(),
            "actions": [action.to_json() for action in self.actions.values()],
        }

    def restore(self, state: RecoveryState) -> None:
        """Read what `snapshot` returned. The fencing number never decreases."""
        self.fence = max(self.fence, int(state["fence"]))
        self.spares.claimed = dict(state["claimed"])
        self.spares.refilled = dict(state.get("refilled", {}))
        self.quarantined = dict(state["quarantined"])
        self.replaced = msgspec.convert(
            state["replaced"], dict[str, tuple[int, tuple[Replace, ...]]]
        )
        self.failures = {
            job: FailureCount(int(committed), int(failures), int(attempt))
            for job, (committed, failures, attempt) in state["loops"].items()
        }
        self.restarts = msgspec.convert(state.get("restarts", {}), dict[str, NewestRestart])
        self.released_fence = dict(state.get("released", {}))
        self.held = dict.fromkeys(state["held"])
        self.brake.lost = list(state["lost"])
        self.brake.counted = dict.fromkeys(state["counted"])
        self.safety.restore(state["safety"])
        self.guard.restore(state["guard"])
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

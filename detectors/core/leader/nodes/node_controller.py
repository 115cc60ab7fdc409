"""The reconciliation loop that makes the scheduler's view of each node follow its state.

It is level-triggered. It asks for a broken node's removal until that is done, whatever refuses or
loses the order and whatever becomes of the jobs; then for its repair; and for its release until
that is done too.
"""

from collections.abc import Iterator
from typing import Final

from msgspec import UNSET

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.council_state import Answer, JobRecord, OrderedAction, WantedRelease
from detectors.core.leader.incidents.causality import (
    is_commanded,
    is_program_error,
    silent_nodes,
)
from detectors.core.leader.incidents.lifecycle import IncidentLifecycle
from detectors.core.leader.nodes.node_states import NodeStateKeeper, broken_nodes
from detectors.core.leader.nodes.node_table import NodeTable
from detectors.core.leader.nodes.repairs import repair_for, wanted_repairs
from detectors.core.leader.nodes.unstarted_jobs import (
    has_fence,
    has_ranks,
    hit_without_ranks,
    is_idle_on,
    is_wanted_back,
    jobs_called,
)
from detectors.core.leader.orders.action_limits import HOUR
from detectors.core.leader.orders.gate import OrderGate
from detectors.core.leader.orders.requests import OrderRequest, WantedOrder
from outrider.base.rank_environment import first_attempt_in, start_of_attempt
from outrider.catalogue.faults import CRASHES, FAULTS, PASSING_FAULTS
from outrider.incidents import (
    CONFIRMED,
    OPEN,
    Action,
    ActionName,
    ActionResult,
    Decision,
    Incident,
    Lifecycle,
    NodeTarget,
    State,
    is_bystander,
    nodes_to_remove,
    not_released,
)
from outrider.model.refusals import ActionRefusal, RefusalKind

#: A job that starts on a node so long after it was drained did not start there by chance: the
#: scheduler has received the order by then.
RETURNED_SECONDS: Final = 180.0
#: Earlier actions on a node that its release waits for: the newest ones.
AFTER_MAX: Final = 8
#: A failed order is repeated after this time, which doubles up to an hour.
REPEAT_SECONDS: Final = 120.0
#: Failures that show that no scheduler has the node.
_NOTHING_TO_TELL: Final = frozenset({"no_target", "no_such_node", "not_supported"})
_REMOVALS: Final = ("quarantine", "drain")
#: For how long a sign must have been gone, seconds; the second, if a job has moved for it,
#: or the node is a repeat offender.
STEADY_SECONDS: Final = 30.0
PROBATION_SECONDS: Final = 600.0


class NodeController:
    """Follows all nodes of a council."""

    def __init__(self, lifecycle: IncidentLifecycle, gate: OrderGate) -> None:
        self.table = NodeTable(lifecycle.store, gate.limiter)
        self.states = NodeStateKeeper(lifecycle, gate, self.table)
        self._lifecycle = lifecycle
        self._store = lifecycle.store
        self._known = lifecycle.store.known
        self._ordered = self._known.recovery
        self._gate = gate
        #: Node that is out of service -> when this leader last saw a sign against it.
        self._sign_t: dict[str, float] = {}

    # --- what is wanted ---

    def wanted_orders(self, incident: Incident, now: float) -> list[WantedOrder]:
        """Return what the nodes of an incident need."""
        if (
            incident.fault == "agent.lost"
            and incident.response == "page"
            and incident.state in CONFIRMED
        ):
            requests = (
                OrderRequest(
                    action="agent_restart",
                    incident=incident.id,
                    fault=incident.fault,
                    about=node,
                    nodes=[node],
                )
                for node in incident.nodes
            )
            return [
                WantedOrder(request, NodeTarget(node=request.about), incident.explanation)
                for request in requests
                if self._gate.is_open(request, now)
            ]
        faults = self._known.node_faults
        nodes = (node for node in broken_nodes(incident) if incident.id in faults.get(node, ()))
        return list(filter(None, (self._removal(node, incident, now) for node in nodes)))

    def _removal(self, node: str, incident: Incident, now: float) -> WantedOrder | None:
        cluster = self._store.cluster
        ordered = self._ordered
        jobs = cluster.jobs_on(node)
        # A quarantine stops the node's ranks. Jobs that came after the incident may finish.
        is_unusable = incident.response == "restart" and (incident.state in CONFIRMED or not jobs)
        # A sign may pass. Unless a job leaves the node for it, a drain is enough, which can end.
        hit = [*jobs, *filter(None, map(cluster.jobs.get, incident.jobs))]
        is_weak = node in silent_nodes(incident) or incident.fault == "nic.down"
        is_over = all((known := self.table.schedulers.job(job)) and known.has_ended for job in jobs)
        may_pass = is_weak and is_over and all(map(self._store.is_plain, hit))
        stops_ranks = is_unusable and not (may_pass or self._has_bystanders(node, incident))
        action: ActionName = "quarantine" if stops_ranks or node in ordered.quarantined else "drain"
        removed_by = (ordered.quarantined if action == "quarantine" else ordered.drained).get(node)
        answer = self._gate.answer(incident.id, action, node)
        is_own = removed_by == incident.id
        unstarted = self._movable_jobs(node, action, incident, now) if is_own else ()
        moves_more = not set(unstarted).issubset(ordered.moved_off.get(node, ()))
        if is_own and not (moves_more or (answer and _is_due_again(answer, now))):
            return None
        # A second fault of a node that is out gets one order, which tells the scheduler of it.
        is_told = answer is not None and answer.refused is None
        if removed_by not in (None, incident.id) and (
            is_told or (action == "quarantine" and not stops_ranks)
        ):
            return None
        is_new = incident.id not in (ordered.quarantined.get(node), ordered.drained.get(node))
        may_have_stopped = incident.response == "restart" or incident.details.may_stop_jobs
        still_works = not may_have_stopped and any(
            job.key not in self._known.outages for job in jobs
        )
        kills_new_jobs = incident.fault == "gpu.missing"  # its scheduler still hands that GPU out
        needs_spare = action == "drain" and still_works and is_new and not kills_new_jobs
        request = OrderRequest(
            action=action,
            incident=incident.id,
            fault=incident.fault,
            about=node,
            jobs=jobs,
            nodes=incident.nodes if node in incident.nodes else [*incident.nodes, node],
            hit_jobs=[] if jobs else self._jobs_without_ranks_on(node, incident),
            takes_nodes=is_new and self._is_in_service(node),
            objection=self._lack_of_spares(node, incident, now) if needs_spare else None,
        )
        if request.objection and self._gate.limiter.refusal(request, now) is request.objection:
            incident.details.short_of_spares = request.objection.text
        times = self._gate.limiter.times_removed(node, now) + self._is_in_service(node)
        again = f"; taken out {times} times recently" if times > 1 else ""
        # The explanation of a closed incident ends with "resolved", but the node is still broken.
        cause = incident.explanation if incident.state in OPEN else FAULTS[incident.fault].summary
        reason = cause + again
        idle = tuple(name for name in unstarted if self._cannot_work(node, name, incident))
        target = NodeTarget(node=node, unstarted=unstarted or UNSET, idle=idle or UNSET)
        return WantedOrder(request, target, reason, times_removed=times)

    def _has_bystanders(self, node: str, incident: Incident) -> bool:
        """Return whether a job may still work on a broken node, with or without ranks."""
        cluster, records = self._store.cluster, self._known.jobs
        if any(self.table.may_still_run(job, incident) for job in cluster.jobs_on(node)):
            return True
        active = {job.key for job in cluster.jobs_on(node)}
        for key in cluster.node_jobs.get(node, ()):
            state = cluster.jobs[key]
            may_go_on = self.table.may_go_on(state, incident)
            is_spared = may_go_on or is_bystander(incident, key)
            if is_spared and (key in active or _goes_on(records.get(key))):
                return True
            scheduled = self.table.schedulers.job(state)
            if may_go_on and key in incident.jobs and not (scheduled and scheduled.has_ended):
                return True  # its script may try again
        if _is_down(node, incident) or node in self._ordered.quarantined:
            return False
        return any(_goes_on(records.get(key)) for key in cluster.listed_on.get(node, ()))

    def _movable_jobs(
        self, node: str, action: ActionName, incident: Incident, now: float
    ) -> tuple[str, ...]:
        """Return the jobs that wait to start on a drained node, and that the gate would move."""
        found = []
        cluster, policy = self._store.cluster, self._store.policy
        for name, pods_run in sorted(self.table.schedulers.bound.get(node, {}).items()):
            may_work = pods_run and not self._cannot_work(node, name, incident)
            if may_work and (action == "drain" or has_ranks(name, cluster)):
                continue  # it may finish there, or the job controller moves it
            if node in silent_nodes(incident) and not has_fence(name, self._store):
                continue  # its kubelet may have started the pod since
            if not (_is_down(node, incident) or is_wanted_back(name, self._store)):
                continue  # it may not get the broken part
            jobs = jobs_called(name, cluster, policy)
            request = OrderRequest(
                action=action, incident=incident.id, fault=incident.fault, jobs=jobs, nodes=[node]
            )
            if jobs and self._gate.limiter.refusal(request, now) is None:
                found.append(name)
        return tuple(found)

    def _cannot_work(self, node: str, qualified: str, incident: Incident) -> bool:
        store = self._store
        is_hit = qualified in hit_without_ranks(node, incident, store)
        return is_hit or is_idle_on(node, qualified, store.cluster, self._known)

    def _is_in_service(self, node: str) -> bool:
        return node not in self._ordered.quarantined and node not in self._ordered.drained

    def _jobs_without_ranks_on(self, node: str, incident: Incident) -> list[JobState]:
        """Return the jobs that have left a node for an incident, or hold it as a spare."""
        jobs = self._store.cluster.jobs.values() if self._store.policy.selected_jobs else ()
        return [job for job in jobs if job.key in incident.jobs or node in job.job.spares]

    def _lack_of_spares(self, node: str, incident: Incident, now: float) -> ActionRefusal | None:
        """Object to the drain of a working node while the site has spares but none is free.

        Drains that have had to wait follow one for each spare.
        """
        spares = self.table.spares.names
        if not (self._store.policy.drain_needs_spare and spares):
            return None
        free = len(self.table.free_spares(self.table.unfit(spares, now)))
        if free and incident.details.short_of_spares is not None:
            free -= sum(bool(self._store.cluster.jobs_on(other)) for other in self._ordered.drained)
        why = f"no spare is left, and {node} still works"
        return None if free > 0 else ActionRefusal(RefusalKind.LIMIT, why)

    def wanted_repairs(self, now: float) -> list[WantedOrder]:
        """Return the repairs that can begin."""
        return wanted_repairs(self._store, self.table.schedulers, self._gate.limiter, now)

    def wanted_releases(self, now: float) -> Iterator[WantedOrder]:
        """Yield the releases that the scheduler has to be told of."""
        for node, release in self._known.releases.items():
            answer = self._gate.answer(release.incident, "release", node)
            if answer is None or _is_due_again(answer, now):
                request = OrderRequest(
                    action="release", incident=release.incident, fault="", about=node
                )
                after = tuple(self._removals_of(node))[-AFTER_MAX:]
                yield WantedOrder(request, NodeTarget(node=node), release.reason, after)

    def _answers(self, incident: str, node: str) -> list[Answer]:
        """Return what came of the requests to remove a node."""
        return list(filter(None, (self._gate.answer(incident, kind, node) for kind in _REMOVALS)))

    def _removals_of(self, node: str) -> dict[str, OrderedAction]:
        actions = self._ordered.actions.items()
        return {
            name: action
            for name, action in actions
            if action.about == node and action.action in _REMOVALS
        }

    # --- what came of it ---

    def note_order(self, action: Action, node: str) -> None:
        """Record an action on a node that the gate has allowed."""
        ordered = self._ordered
        if action.action in _REMOVALS:
            if self._is_in_service(node):
                self._gate.limiter.count_offence(node, action.t)
            (ordered.quarantined if action.action == "quarantine" else ordered.drained)[node] = (
                action.incident
            )
            if isinstance(action.target, NodeTarget) and action.target.unstarted:
                ordered.moved_off[node] = list(action.target.unstarted)
            self._known.releases.pop(node, None)
            self._known.incidents[action.incident].details.short_of_spares = None
        elif action.action == "repair":
            self._known.repairs[node].ordered = True
            # Also a node that was only drained: its reboot must open no incident.
            ordered.quarantined.setdefault(node, action.incident)
        elif action.action == "release":
            ordered.released_fence[node] = action.fence

    def note_result(self, action: OrderedAction, result: ActionResult, now: float) -> None:
        """Record the outcome of any order: a restart may have found spares unfit."""
        ordered = self._ordered
        node = action.about
        is_done = result.outcome == "done"
        if result.outcome == "failed" and result.detail.reason_code == "spare_unfit":
            for spare in action.spares:
                if result.detail.nodes is None or spare in result.detail.nodes:
                    self.reject_spare(spare)
        elif action.fence < ordered.released_fence.get(node, 0):
            return
        elif action.action == "release" and (
            is_done or result.detail.reason_code in _NOTHING_TO_TELL
        ):
            self._known.releases.pop(node, None)
        elif action.action in _REMOVALS and is_done:
            if result.detail.result in ("done", "already"):
                ordered.confirmed_t[node] = now
            incident = self._known.incidents.get(action.incident)
            if incident and (repair := repair_for(node, incident, self._store.policy)):
                self._known.repairs.setdefault(node, repair)

    def reject_spare(self, node: str) -> None:
        """Give a node that has failed its check no slot until it is released."""
        self._ordered.claimed.pop(node, None)
        if node not in self._ordered.safety.unfit_spares:
            self._ordered.safety.unfit_spares.append(node)

    def note_false_alarm(self, incident: str, who: str, now: float) -> list[Decision]:
        """Forget an incident's repairs, and withdraw its removals that have reached nobody."""
        repairs = self._known.repairs.items()
        self._known.repairs = {
            node: repair for node, repair in repairs if repair.incident != incident
        }
        nodes = [
            node
            for node, name in (self._ordered.drained | self._ordered.quarantined).items()
            if name == incident and self._known.node_faults.get(node) == [name]
            if all(answer.outcome != "done" for answer in self._answers(name, node))
            if name not in self._ordered.claimed.values()  # or else a job has left it
        ]
        return [change for node in nodes for change in self.release(node, who, "false alarm", now)]

    # --- releases ---

    def release(self, node: str, who: str, reason: str, now: float) -> list[Decision]:
        """Return a node to service, and close the incidents that no job waits for."""
        store = self._store
        about = (found.id for found in reversed(store.incidents.values()) if node in found.nodes)
        self._end_faults(node, self.table.of(node).incident or next(about, ""), who, reason, now)
        for incident in store.incidents.values():
            vacated = (incident.details.members or ()) if is_commanded(incident) else ()
            if not_released(incident, [node]) and node in (
                *incident.nodes,
                *nodes_to_remove(incident),
                *vacated,
            ):
                incident.details.released = [*(incident.details.released or ()), node]
        # Votes on a node out of service open no incident; from now on they may.
        self._lifecycle.recount_at.update(dict.fromkeys(self._lifecycle.vote_table.ballots, now))
        decisions: list[Decision] = []
        for incident in store.open_on_node(node):
            is_alone = incident.nodes == [node] and (
                incident.response != "restart" or not incident.jobs
            )
            if is_alone and incident.state in CONFIRMED and not is_program_error(incident):
                decisions += store.close(
                    incident, State.RESOLVED, f"{node} was released by {who}", now
                )
        return decisions + self.states.refresh([node], now)

    def _end_faults(self, node: str, incident: str, who: str, reason: str, now: float) -> None:
        known = self._known
        ordered = self._ordered
        ordered.released_t[node] = now
        for table in (
            ordered.quarantined,
            ordered.drained,
            ordered.confirmed_t,
            ordered.moved_off,
            known.node_checks,
            known.repairs,
            known.node_faults,
        ):
            table.pop(node, None)
        if node in ordered.safety.unfit_spares:
            ordered.safety.unfit_spares.remove(node)
        for record in self._store.failure_records().values():
            record.forget(node)
        self.table.spares.note_release(
            node, incident, self._store.moving_to, refills=self._store.policy.refill_spares
        )
        known.orders_of(incident).answers.pop(f"release {node}", None)
        known.releases[node] = WantedRelease(
            incident, f"released by {who}" + (f": {reason}" if reason else "")
        )

    def follow_schedulers(self, now: float) -> list[Decision]:
        """Release the nodes that someone has put back into service in their scheduler."""
        decisions: list[Decision] = []
        for node, read_t in sorted(self.table.schedulers.returned.items()):
            repair = self._known.repairs.get(node)  # once ordered, its check decides on the release
            if self._ordered.confirmed_t.get(node, read_t) < read_t and not (
                repair and repair.ordered
            ):
                decisions += self.release(node, "the scheduler", "it is in service there", now)
        return decisions

    def reopen(self, now: float) -> list[Decision]:
        """Release the nodes whose signs have gone."""
        ordered, limiter = self._ordered, self._gate.limiter
        out = sorted((ordered.drained | ordered.quarantined).keys() - self._known.repairs)
        self._sign_t = {
            node: now if self._shows_sign(node, now) else self._sign_t.get(node, 0.0)
            for node in out
        }
        nodes = [
            node
            for node, sign_t in self._sign_t.items()
            if sign_t < now
            and all(
                self._is_over(node, fault, sign_t, now) for fault in self._store.faults_of(node)
            )
            and not (limiter.guard.paused or limiter.maintained((), [node]))
        ]
        why = "the sign for which it was drained has gone"
        return [change for node in nodes for change in self.release(node, "Outrider", why, now)]

    def _shows_sign(self, node: str, now: float) -> bool:
        """Return whether anything speaks against a node that is out of service."""
        faults = self._store.faults_of(node)
        if not faults or any(fault.fault not in PASSING_FAULTS for fault in faults):
            return True
        others = (other for other in self._store.open_on_node(node) if other not in faults)
        if any(other.state is State.SUSPECTED or other.response != "watch" for other in others):
            return True
        is_heard = self._lifecycle.quorum.majority_receives_heartbeats([node], now)
        return not is_heard or any(self._persists(fault, node, now) for fault in faults)

    def _persists(self, fault: Incident, node: str, now: float) -> bool:
        has_restart = self._store.restart_ordered(fault)
        if node in self.table.schedulers.dead and (has_restart or fault.fault in CRASHES):
            return True  # as by Slurm's `ReturnToService`, which a release would override
        if fault.fault in (*CRASHES, "node.repeated_failures"):
            return False
        # After a restart the incident waits for its job, which may wait for this very node.
        is_open = fault.state in OPEN and not has_restart
        return is_open or any(self._lifecycle.vote_table.is_suspected(k, now) for k in fault.keys)

    def _is_over(self, node: str, fault: Incident, sign_t: float, now: float) -> bool:
        if fault.fault == "node.repeated_failures":  # only jobs could show that it has gone
            return fault.id in self._store.disproved or now >= fault.opened_t + HOUR
        is_repeated = self._gate.limiter.is_repeat_offender(node, now)
        if is_repeated and fault.fault in CRASHES:
            return False
        hit = filter(None, map(self._store.cluster.jobs.get, fault.jobs))
        has_left = self._store.restart_ordered(fault) and not all(map(self._store.is_plain, hit))
        seconds = PROBATION_SECONDS if has_left or is_repeated else STEADY_SECONDS
        return now >= max(sign_t, fault.changed_t) + seconds

    def release_deleted(self, now: float) -> list[Decision]:
        """Release the nodes that have left the fleet, and that their scheduler does not have."""
        decisions: list[Decision] = []
        for node, incident in (self._ordered.drained | self._ordered.quarantined).items():
            errors = {answer.error_code for answer in self._answers(incident, node)}
            if "no_such_node" in errors and not self.table.has(node):
                decisions += self.release(node, "the scheduler", "it was deleted there", now)
        return decisions

    def follow_start(self, state: JobState, now: float) -> list[Decision]:
        """Release the nodes on which a scheduler starts a job long after it has taken them out.

        An administrator has returned them there. As long as they counted as out of service, their
        next fault would open no incident.
        """
        if state.job.launcher and state.attempt != first_attempt_in(
            start_of_attempt(state.attempt)
        ):
            return []
        decisions: list[Decision] = []
        for node, row in self.table.among(state.node_ranks.keys()).items():
            answers = self._answers(row.incident, node)
            ordered_t = [action.t for action in self._removals_of(node).values()]
            removed_t = max(ordered_t + [answer.t for answer in answers], default=now)
            is_owed = bool(answers) and all(
                answer.is_under_way or _is_due_again(answer, float("inf")) for answer in answers
            )
            if row.is_removed and not is_owed and now - removed_t >= RETURNED_SECONDS:
                decisions += self.release(
                    node, "the scheduler", f"{state.name} was started there", now
                )
        return decisions

    def note_closed(self, incident: Incident, now: float) -> None:
        """Release the node that a job left for a rerun, unless something is known against it.

        Until then the job's launchers do not use it, not even as a spare.
        """
        node = incident.details.replay.node if incident.details.replay else None
        if (
            node is None
            or node in self._ordered.quarantined
            or self._gate.limiter.maintained((), [node])
        ):
            return
        has_left = any(
            action.spares
            for action in filter(None, map(self._ordered.actions.get, incident.actions))
        )
        others = self._store.open_on_node(node)
        if has_left and not any(other.response in ("drain", "restart") for other in others):
            self._end_faults(node, incident.id, "the replay", "nothing was found against it", now)


def _is_due_again(answer: Answer, now: float) -> bool:
    """Return whether an order has had no effect, and its pause is over."""
    if answer.refused is not None:
        return True
    has_failed = (
        answer.outcome in ("failed", "timed_out") and answer.error_code not in _NOTHING_TO_TELL
    )
    # One that has timed out has waited already, perhaps only for the end of a pause.
    pauses = 2.0 ** min(answer.repeats, 8) - (answer.outcome == "timed_out")
    return has_failed and now >= answer.t + min(HOUR, REPEAT_SECONDS * pauses)


def _is_down(node: str, incident: Incident) -> bool:
    """Return whether an incident proves that a host is down, and may stay so."""
    is_lost = FAULTS[incident.fault].loses_host and incident.fault not in CRASHES
    return is_lost and node not in silent_nodes(incident)


def _goes_on(record: JobRecord | None) -> bool:
    """Return whether a job that has no ranks runs, or may: its scheduler has not shown its end."""
    state = record.condition.state if record and record.condition else None
    return state in (Lifecycle.RUNNING, Lifecycle.FINISHING)

"""The reconciliation loop that brings each job back to training on healthy nodes.

It is level-triggered, like a Kubernetes controller. Each pass collects the facts about the jobs
that are due (`job_agenda`) and do not train normally (`job_facts`), derives their states and next
steps (`job_states`), and asks for those steps (`job_orders`). A lost, late or repeated report
changes when it acts, but not the final state.
"""

import shlex
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.council_state import NewestRestart, OrderedAction
from detectors.core.leader.incidents.causality import (
    is_about_job,
    is_commanded,
    is_exit,
    is_planned,
    is_program_error,
)
from detectors.core.leader.incidents.lifecycle import IncidentLifecycle
from detectors.core.leader.jobs.job_agenda import JobAgenda
from detectors.core.leader.jobs.job_facts import FactFinder
from detectors.core.leader.jobs.job_orders import JobOrders
from detectors.core.leader.jobs.job_states import ControllerStep, JobFacts, derive, is_outage
from detectors.core.leader.jobs.node_suspects import NodeSuspects
from detectors.core.leader.jobs.outages import STOP_FAULTS, Outages
from detectors.core.leader.jobs.restart_needs import RestartNeeds, calls_for_restart
from detectors.core.leader.jobs.successors import Successors
from detectors.core.leader.jobs.sweeps import Sweeps
from detectors.core.leader.modes import mode_of
from detectors.core.leader.nodes.node_table import NodeTable
from detectors.core.leader.orders.gate import OrderGate
from outrider.base.rank_environment import attempt_text, first_attempt_in, start_of_attempt
from outrider.catalogue import FAULTS
from outrider.incidents import (
    CONFIRMED,
    NO_START,
    OPEN,
    PROGRAM_FAILED,
    WITHOUT_RANKS,
    ActionResult,
    Decision,
    Incident,
    JobCondition,
    Lifecycle,
    Replace,
    State,
    Turn,
    WitnessView,
    is_bystander,
    still_faulty,
)
from outrider.incidents.order_failures import HAS_SUCCESSOR, JOB_COMPLETED, OrderFailure, fails_as
from outrider.model.job_keys import name_of
from outrider.model.node_conditions import Removal
from outrider.model.refusals import ActionRefusal, RefusalKind

#: How long the alert of a failed program stays open, seconds. Alertmanager sends nothing of an
#: alert that ends within its `group_wait`, which is 30 s unless a site sets it.
NOTICE_SECONDS: Final = 40.0
#: The same for a job that has asked for restarts: its owner expects it to be running.
WARNING_SECONDS: Final = 1800.0
#: A job that reports no steps is back when its new ranks have run for this long, seconds.
RUNNING_SECONDS: Final = 60.0
#: How long the record of a job is kept that a person may still start again, seconds.
KEPT_SECONDS: Final = 3600.0


class JobController:
    """Follows all jobs of a council, and keeps their records."""

    def __init__(self, lifecycle: IncidentLifecycle, gate: OrderGate, nodes: NodeTable) -> None:
        store = self._store = lifecycle.store
        self.outages = Outages(lifecycle, nodes)
        self.needs = RestartNeeds(lifecycle, gate, nodes, self.outages)
        self.successors = Successors(store, self.outages)
        self.progress = self.needs.progress
        self.suspects = NodeSuspects(store, nodes, self.needs, self.progress)
        self._finder = FactFinder(store, gate, nodes, self.outages, self.needs, self.progress)
        self.orders = JobOrders(store, gate, nodes, self.needs, self._finder, self.progress)
        #: The incident of each job whose next step was a restart at the end of the last pass.
        self.restart_causes: list[str] = []
        self.agenda = JobAgenda(store.known, store.cluster)
        self.sweeps = Sweeps(store)
        #: The keys of the jobs that this pass looks at.
        self.due: list[str] = []
        self._known = store.known
        self._nodes = nodes
        self._policy = store.policy
        self._quorum = lifecycle.quorum
        self._votes = lifecycle.vote_table

    # --- one pass: `observe`, then the orders, then `publish` ---

    def observe(self, now: float) -> list[Decision]:
        """Begin and end the outages of jobs."""
        self.suspects.advance(now)
        self.due = self.agenda.next_pass()
        decisions: list[Decision] = []
        for state in self._in_trouble():
            record = self._known.job(state.key)
            if record.is_starting and self.progress.has_steps(state) and not record.continues:
                decisions += self.succeed(state, now)  # the other's end may have been heard late
            self.progress.time_start(state, now)
            decisions += self._follow_eviction(state, now)
            if state.key in self.outages.jobs or self.outages.agreed_stop(state, now):
                decisions += self.outages.follow(
                    state, partial(is_outage, self._finder.facts(state, now)), now
                )
        return decisions

    def publish(self, now: float) -> list[Decision]:
        """Derive the state of each job, and give up those that no one wants back."""
        decisions: list[Decision] = []
        self.restart_causes = []
        for state in self._in_trouble():
            incident = self.needs.asking_incident(state, now)
            wanted = self.needs.wanted(incident, state, now)[0] if incident else None
            facts = self._finder.facts(state, now, incident, wanted)
            condition, step = derive(facts)
            record = self._known.job(state.key)
            if self.progress.is_moving(state):
                record.stopped_by = ""
            elif incident and facts.stop and not facts.is_stalled:
                record.stopped_by = record.stopped_by or incident.id
            if self._has_told_owner(state, condition, facts) or self._is_over(facts):
                decisions += self.give_up(state.key, f"{state.name} has ended", now)
            elif step is ControllerStep.GIVE_UP:
                how = "has ended" if facts.has_ended_in_scheduler else "was cancelled"
                has_failed = condition.reason_code == PROGRAM_FAILED
                reason = f"{state.name} {how}"
                decisions += self.give_up(state.key, reason, now, has_failed=has_failed)
            elif incident and step is ControllerStep.RESTART:
                self.restart_causes.append(incident.id)
            self._set_condition(state, condition, facts)
            decisions += self.outages.show(state, condition, now)
        self.agenda.keep(self.due)
        return decisions

    def has_expired(
        self, state: JobState, is_gone: Callable[[str, float], bool], now: float
    ) -> bool:
        """Return whether a job's record can go. `is_gone`: no rank was heard for so long."""
        found = self._known.trouble_of(state.key)
        if found is None or found.attempt != state.attempt:
            return is_gone(state.key, KEPT_SECONDS)
        outage = self.outages.of(state)
        is_queued = found.state in (Lifecycle.QUEUED, Lifecycle.SUSPENDED)
        if is_queued or (outage and outage.shown and now >= outage.quiet_until):
            return False
        stop = self.outages.agreed_stop(state, now)
        has_ended_well = bool(
            stop and stop.kind == "finished" and stop.ranks_left == 0 and not stop.is_unseen
        )
        schedulers = self._nodes.schedulers
        is_listed = bool(self._known.job(state.key).listed_by)
        is_awaited = stop and (
            schedulers.is_still_awaited(state, stop.seconds)
            or (not is_listed and schedulers.may_be_reported(state, stop.seconds))
        )
        may_go_on = is_awaited or found.reason_code in WITHOUT_RANKS
        is_old = found.state is Lifecycle.FINISHED and now >= found.since + KEPT_SECONDS
        return (has_ended_well and not may_go_on) or is_old or is_gone(state.key, KEPT_SECONDS)

    def _follow_eviction(self, state: JobState, now: float) -> list[Decision]:
        """Close the exits of a job whose ranks its scheduler has ended on purpose."""
        scheduled = self._nodes.schedulers.job(state)
        if scheduled is None or not scheduled.is_evicted:
            return []
        exits = list(filter(is_exit, self.outages.causes_of_attempt(state)))
        self._withdraw_restart(state, {found.id for found in exits})
        reason = "its scheduler has stopped the job"
        return [
            decision
            for found in exits
            for decision in self._store.close(found, State.RESOLVED, reason, now)
        ]

    def note_false_alarm(self, incident: Incident, now: float) -> list[Decision]:
        """Withdraw the restarts that only this incident has asked for, of jobs that still run."""
        for state in filter(None, map(self._store.cluster.jobs.get, incident.jobs)):
            stop = self.outages.agreed_stop(state, now)
            moves = self.needs.planner.ordered_moves(state)
            is_alive = not state.exits and (stop is None or stop.kind in ("hang", "quiet"))
            if is_alive and self._withdraw_restart(state, {incident.id}):
                self._free_spares(state.key, moves)
        return self.outages.dismissed(incident, now)

    def _withdraw_restart(self, state: JobState, causes: set[str]) -> bool:
        """Forget a job's restart if it has no other causes; return whether there was one."""
        record = self._known.job(state.key)
        restart = record.restart
        if restart is None or not {restart.incident, *restart.causes} <= causes:
            return False
        record.restart = None
        return True

    def _is_over(self, facts: JobFacts) -> bool:
        """Return whether a job without ranks cannot come back, and people have had their turn."""
        if not facts.is_down or facts.stop is None or facts.stop.kind != "dead":
            return False
        return facts.scheduler_state == "gone" and facts.stop.seconds > self._policy.wait_seconds

    def _in_trouble(self) -> list[JobState]:
        """Return the due jobs that do not simply train, but for those that were given up before."""
        return [
            state
            for state in filter(None, map(self._store.cluster.jobs.get, self.due))
            if not (self._is_steady(state) or (state.is_inactive and self._is_final(state)))
        ]

    def _is_steady(self, state: JobState) -> bool:
        """Return whether a job's record says that it trains or runs, and nothing says otherwise."""
        record = self._known.job(state.key)
        condition = record.condition
        if condition is None or condition.reason_code or condition.attempt != state.attempt:
            return False
        if (
            record.restart_of(state.attempt)
            or state.key in self.outages.jobs
            or any(state.key in seen.view.stops for seen in self._quorum.views.values())
            or (record.listed and self._known.node_faults.keys() & record.listed.nodes)
            or self._store.is_open_on(state.key)
            or self.progress.is_starting(state)
        ):
            return False
        is_training = condition.state is Lifecycle.TRAINING
        return is_training == self.progress.has_steps(state) and not self._has_left_nodes(state)

    def _has_left_nodes(self, state: JobState) -> bool:
        scheduled = self._nodes.schedulers.job(state)
        return scheduled is not None and scheduled.state not in ("running", "unknown")

    def _is_final(self, state: JobState) -> bool:
        condition = self._known.trouble_of(state.key)
        if condition and condition.state is Lifecycle.RUNNING and self._has_left_nodes(state):
            return False
        if condition and condition.turn is Turn.SCHEDULER and self._nodes.schedulers.job(state):
            return False
        code = condition.reason_code if condition else ""
        if self.outages.is_given_up(state):
            return code in ("cancelled", PROGRAM_FAILED)
        has_news = self.outages.is_down(state) or self._nodes.schedulers.job(state) is not None
        has_ended_well = condition and condition.state is Lifecycle.FINISHED and code == "finished"
        return bool(has_ended_well or code in WITHOUT_RANKS) and not has_news

    def _has_told_owner(self, state: JobState, condition: JobCondition, facts: JobFacts) -> bool:
        """Return whether a job has been over by its own error for as long as a notice takes."""
        outage = self.outages.of(state)
        if outage is None or outage.given_up:
            return False
        has_ended = outage.kind == "dead" or facts.has_ended_in_scheduler
        if condition.reason_code != PROGRAM_FAILED or not has_ended or facts.is_awaited:
            outage.left_to_owner_t = None
        elif outage.left_to_owner_t is None:
            outage.left_to_owner_t = facts.now
        if outage.left_to_owner_t is None or facts.now < outage.left_to_owner_t + NOTICE_SECONDS:
            return False
        is_submitted_again = self.successors.is_replaced(state, outage.since, facts.now)
        is_old = facts.now >= outage.left_to_owner_t + WARNING_SECONDS
        cause = self._store.open.get(outage.incident)  # it is also the ticket of its nodes
        is_repaired = bool(cause and cause.details.released and not still_faulty(cause))
        return facts.is_left_to_owner or is_submitted_again or is_old or is_repaired

    def _set_condition(self, state: JobState, condition: JobCondition, facts: JobFacts) -> None:
        if facts.is_given_up or (facts.stop is not None and facts.stop.ranks_left == 0):
            is_wanted = facts.is_down or facts.restart is not None or facts.keeps_launchers
            is_over = facts.is_given_up or condition.reason_code in WITHOUT_RANKS or not is_wanted
            state.is_inactive = self._known.job(state.key).is_inactive = is_over
        self._known.job(state.key).condition = condition
        self.outages.record_end(state, facts.now)

    def give_up(
        self,
        job: str,
        reason: str,
        now: float,
        successor: JobState | None = None,
        *,
        has_failed: bool = False,
    ) -> list[Decision]:
        """Note that no one wants the present attempt of a job back, and close what is about it."""
        state = self._store.cluster.jobs.get(job)
        moves = self.needs.planner.ordered_moves(state) if state and not successor else ()
        decisions = self.outages.give_up(job, reason, now, has_failed=has_failed)
        decisions += self._store.leave_job(job, reason, now, successor)
        self._free_spares(job, moves)
        if state is not None:
            self.successors.note_end(state)
        return decisions

    def succeed(self, state: JobState, now: float) -> list[Decision]:
        """Give up the stopped jobs of a run that a new job continues."""
        decisions: list[Decision] = []
        for old in self.successors.replaced_by(state, now):
            decisions += self.give_up(old.key, f"{state.name} was submitted again", now, state)
        self.successors.link(state)
        return decisions

    def _free_spares(self, job: str, moves: tuple[Replace, ...]) -> None:
        """End the claims on spares that a job will not be moved to, unless others need them."""
        for spare in filter(None, (move.to for move in moves)):
            moving = (state for state in self._store.moving_to(spare) if state.key != job)
            if all(map(self.outages.is_given_up, (*moving, *self._store.cluster.jobs_on(spare)))):
                self._nodes.spares.claimed.pop(spare, None)

    # --- incidents ---

    def note_incident(self, incident: Incident, now: float) -> list[Decision]:
        """Judge what a confirmed incident means for its job, before it is announced."""
        self._limit_to_spares(incident, now)
        state = self._store.cluster.jobs.get(incident.subject.job or "")
        if (
            state is None
            or not is_about_job(incident)
            or incident.jobs.get(state.key) != state.attempt
        ):
            return []
        decisions: list[Decision] = []
        if is_commanded(incident):
            self.outages.request_restart(state)
            state.is_inactive = self._known.job(state.key).is_inactive = False
        # Also its other nodes: the exit of a peer may be heard first.
        broken = state.node_ranks.keys() & self._known.node_faults.keys()
        nodes = sorted({incident.subject.node or "", *broken})
        for fault in chain.from_iterable(map(self._store.open_on_node, nodes)):
            if is_exit(incident) and is_bystander(fault, state.key) and calls_for_restart(fault):
                self._store.add_job(fault, state.key, state.attempt)  # it may have had that GPU
                self._known.job(state.key).stopped_by = fault.id
        if is_program_error(incident) and not self._asks_for_restarts(state, incident, now):
            incident.details.left_to_owner = True
            decisions = self.sweeps.note_failure(incident, state, now)
        else:
            decisions = self.suspects.note_failure(incident, state, now)
        if is_exit(incident):  # also if only the job's launchers restart it
            self.progress.count_failure(state, now)
            self.suspects.note_exit(incident, now)
        is_stop = incident.fault in STOP_FAULTS or is_exit(incident)
        # An incident that waits for an approval needs a page of its own.
        if is_stop and mode_of(self._policy, incident.fault, [state]) == "act":
            first = self.outages.first_cause(state)
            incident.details.outage = first.id if first is not None else None
            decisions += self._close_repetitions(incident, state, now)
        return decisions

    def _close_repetitions(self, newest: Incident, state: JobState, now: float) -> list[Decision]:
        """Keep only the first and the newest of a program's failures within one outage."""
        between = [
            other
            for other in self._store.open_on_job(state.key)
            if other.details.outage and other.details.outage == newest.details.outage
            if is_program_error(other) and other.jobs[state.key] < state.attempt
        ]
        reason = f"attempt {attempt_text(state.attempt)} has failed too"
        return [
            decision
            for other in between
            for decision in self._store.close(other, State.RESOLVED, reason, now)
        ]

    def _asks_for_restarts(self, state: JobState, incident: Incident, now: float) -> bool:
        """Return whether a restart is wanted after an error that may be the program's own."""
        rule = self._policy.faults.get(incident.fault)
        stopped_t = self.outages.first_stop_t(state, now)  # without a quorum, that was long ago
        broken_gpus = self._store.gpu_faults_at(incident.subject.node or "", stopped_t)
        return (
            any(fault.response == "restart" for fault in broken_gpus)
            or self._store.is_wanted_back(state)
            or self.outages.keeps_restart(state)
            or (rule is not None and rule.response == "restart")
        )

    def _limit_to_spares(self, incident: Incident, now: float) -> None:
        """Page instead of restarting where too few spares are free to replace a lost rack.

        A job that misses some of its slots would only wait again.
        """
        if incident.fault != "domain.lost" or not incident.details.members:
            return
        incident.details.short_of_spares = None
        self._store.derive_response(incident)
        jobs = self.orders.affected_jobs(incident)
        if incident.response == "restart" and (
            missing := self.needs.missing_spares(incident, jobs, now)
        ):
            need, free = missing
            refusal = ActionRefusal(RefusalKind.LIMIT, f"{need} nodes to replace, {free} spares")
            incident.details.short_of_spares = refusal.text
            incident.explanation += (
                f"; {need} nodes would have to be replaced, and {free} spares are free"
            )

    def follow_incident(self, incident: Incident, now: float) -> list[Decision]:
        """Close an open incident that needs nothing more, or confirm a rack's restart at last."""
        if is_planned(incident) and not self._is_carried_out(incident):
            # It must not surprise anyone later.
            what = "it" if incident.reason_code == "save" else "the restart"
            decisions = self._store.close(incident, State.RESOLVED, f"{what} was refused", now)
            self._forget_refusal(incident, now)
            return decisions
        if incident.details.is_sweep:
            return self.sweeps.follow(incident, now)
        if incident.details.left_to_owner and now >= incident.changed_t + NOTICE_SECONDS:
            job = str(incident.subject.job)
            if not self.orders.affected_jobs(incident) and job not in self.outages.jobs:
                return self._store.close(
                    incident, State.RESOLVED, f"{name_of(job)} was started again", now
                )
        is_short = incident.fault == "domain.lost" and incident.details.short_of_spares
        if is_short and not self._known.recovery.guard.paused:
            jobs = self.orders.affected_jobs(incident)
            if len(jobs) == len(incident.jobs) and not self.needs.missing_spares(
                incident, jobs, now
            ):
                incident.explanation += "; spares are free again"
                self._store.confirm(incident, now)
        return []

    def _forget_refusal(self, planned: Incident, now: float) -> None:
        """Let no refused command count as the cause of a later stop of a healthy job."""
        for state in filter(None, map(self._store.cluster.jobs.get, planned.jobs)):
            restart = self.needs.planner.newest_restart(state)
            is_alone = restart and restart.incident == planned.id and not restart.causes
            if is_alone and not (self.outages.of(state) or self.needs.asking_incident(state, now)):
                self._known.job(state.key).restart = None

    def _is_carried_out(self, planned: Incident) -> bool:
        if planned.reason_code == "save":
            return bool(planned.actions)
        return planned.response != "restart" or self._store.restart_ordered(planned)

    def note_view(self, view: WitnessView, now: float) -> list[Decision]:
        """Resolve the incidents whose jobs train again."""
        for key, (attempt, step) in view.jobs.items():
            state = self._store.cluster.jobs.get(key)
            is_first = state and state.attempt == attempt and not self.progress.has_steps(state)
            if state and is_first and _is_of_this_start(view, state):
                self._known.job(key).failures.note_step(attempt, step, now)
                self.agenda.note([key])
        decisions: list[Decision] = []
        for incident in list(self._store.open.values()):
            if incident.state in CONFIRMED and self._trains_again(incident, view, now):
                verb = "steps" if view.jobs.keys() & incident.jobs.keys() else "has started"
                decisions += self._store.close(
                    incident, State.RESOLVED, f"the job {verb} again", now
                )
        return decisions

    def _trains_again(self, incident: Incident, view: WitnessView, now: float) -> bool:
        jobs = self._store.cluster.jobs
        for key, attempt in incident.jobs.items():
            if key not in view.jobs and (key not in jobs or jobs[key].attempt <= attempt):
                return False  # it has neither steps nor a new attempt
        ballot = self._votes.ballots.get(incident.keys[0])
        entry = FAULTS[incident.fault]
        if (
            entry.symptom == "stall"
            and ballot is None
            and _has_progressed(view, incident)
            and not self._store.restart_ordered(incident)
        ):
            return True
        if not incident.jobs or incident.response != "restart":
            return False
        if incident.details.awaits_verdict and ballot and ballot.is_suspected(now):
            return False  # the job is in its rerun
        for state in filter(None, map(self._store.cluster.jobs.get, incident.jobs)):
            if not _is_of_this_start(view, state):
                return False
        # Steps prove that a host and its network work, but not that a GPU will keep working.
        on_gpus = still_faulty(incident) if incident.fault.startswith("gpu.") else ()
        final = (Removal.OBSERVED, Removal.NOT_APPROVED)  # no order will move the job
        leaving = (node for node in on_gpus if self._nodes.of(node).removal not in final)
        exposed = {state.key for node in leaving for state in self._store.cluster.jobs_on(node)}
        return all(
            (_has_restarted(view, job, attempt) or self._runs_unseen(job, attempt, now))
            and job not in exposed
            for job, attempt in incident.jobs.items()
        )

    def _runs_unseen(self, job: str, attempt: int, now: float) -> bool:
        """Return whether a job that reports no steps has kept running in a later attempt."""
        state = self._store.cluster.jobs.get(job)
        if state is None or state.attempt <= attempt or self._known.job(job).is_attached:
            return False
        has_failed = self._known.trouble_of(job) or self.outages.causes_of_attempt(state)
        return not has_failed and now >= state.attempt_start_t + RUNNING_SECONDS

    # --- results ---

    def note_result(
        self, action: OrderedAction, result: ActionResult, now: float
    ) -> list[Decision]:
        """Record the outcome of a snapshot or a restart."""
        store = self._store
        incident = store.incidents.get(action.incident)
        if incident is not None and incident.reason_code == "save" and incident.state in OPEN:
            return store.close(
                incident, State.RESOLVED, f"the snapshot is {result.outcome.replace('_', ' ')}", now
            )
        if incident is None or action.action != "restart":
            return []
        is_under_way = result.outcome == "done" and incident.state is State.ACTING
        if (state := store.cluster.jobs.get(action.about)) is None:  # state 1 names no job
            return store.progress(incident, State.RECOVERING, now) if is_under_way else []
        record = self._known.job(state.key)
        self.agenda.note([state.key])
        code = result.detail.reason_code or ""
        error = result.detail.error
        scheduled = self._nodes.schedulers.job(state)
        is_over = "job_over" in (result.detail.result, code)  # cancelled, or its time was over
        outage = self.outages.of(state)
        has_crashed = outage is not None and outage.kind in ("failed", "dead")
        is_purged = (scheduled and scheduled.has_failed) or (code == "no_such_job" and has_crashed)
        if is_over and is_purged and code != HAS_SUCCESSOR and self.outages.is_down(state):
            is_over, code, error = False, "job_failed", "its scheduler has forgotten it"
        if (restart := record.restart) is not None and restart.decision_id == result.decision_id:
            restart.outcome = "failed" if code == "job_failed" else result.outcome
            restart.error = error or code
            if code == NO_START and scheduled is not None and scheduled.state == "suspended":
                code = "suspended"  # its launchers are too, and get the order when it is resumed
            elif code == NO_START and _waits_for_request(state, restart, incident):
                code = "no_spare"
                restart.error = _request_text(state)
            elif code == NO_START and self.needs.hanging_storage(state.key, now):
                record.restart = None  # they could not start, and get another turn when it is back
            restart.error_code = code
            restart.outcome_t = now
            restart.lacks_nodes |= code in ("no_spare", "no_target")
            if code == "pending" and state.job.launcher:  # nothing of this start is left
                restart.wanted = first_attempt_in(start_of_attempt(restart.attempt) + 1)
            elif fails_as(code, OrderFailure.FREES_SPARES):
                self._free_spares(state.key, restart.moves)
        if code == JOB_COMPLETED and has_crashed:
            return []  # its script has hidden the failure, so its owner is told
        if is_over:
            is_meant = incident.jobs.get(state.key, 0) >= state.attempt
            return self.give_up(state.key, f"{state.name} has ended", now) if is_meant else []
        if result.outcome == "done" and code != "job_failed":
            self.suspects.note_placed(state.key, set(filter(None, result.detail.nodes or ())))
            return store.progress(incident, State.RECOVERING, now) if is_under_way else []
        # Another spare follows one that has failed its check, and the scheduler the launchers.
        has_failed = result.outcome == "failed" and code not in ("spare_unfit", NO_START)
        if (
            has_failed
            and is_planned(incident)
            and state.key not in self.outages.jobs
            and incident.state in OPEN
        ):
            record.restart = None  # the job keeps training, and a late restart would be a surprise
            reason = "no node is free" if code == "no_spare" else "the order has failed"
            return store.close(incident, State.RESOLVED, reason, now)
        return []


def _waits_for_request(state: JobState, restart: NewestRestart, incident: Incident) -> bool:
    """Return whether launchers start nothing because a node that they have requested is missing."""
    lacks_node = restart.lacks_nodes or not all(move.to for move in restart.moves)
    return state.requests_nodes and lacks_node and not (restart.shrinks or is_commanded(incident))


def _request_text(state: JobState) -> str:
    user = state.owner.user or state.user
    command = shlex.join(["squeue", "--states=PD", *([] if user is None else [f"--user={user}"])])
    return f"its launchers have requested one; `{command}` shows why that request waits"


def _is_of_this_start(view: WitnessView, state: JobState) -> bool:
    """Return whether a view's steps are not those of an earlier start with the same number."""
    if view.epochs is not None:
        return view.epochs.get(state.key, 0) >= state.epoch
    return not state.epoch or state.key not in view.stops


def _has_progressed(view: WitnessView, incident: Incident) -> bool:
    """Return whether the jobs of an incident made steps since it was found."""
    step = incident.details.step
    return step is not None and all(
        view.jobs.get(job, (attempt, -1)) > (attempt, step)
        for job, attempt in incident.jobs.items()
    )


def _has_restarted(view: WitnessView, job: str, attempt: int) -> bool:
    """Return whether a job has finished a step in an attempt after `attempt`."""
    seen = view.jobs.get(job)
    return seen is not None and seen[0] > attempt and seen[1] >= 0

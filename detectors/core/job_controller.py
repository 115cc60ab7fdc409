"""The reconciliation loop that brings each job back to training on healthy nodes.

It is level-triggered, like a Kubernetes controller. Each pass collects the facts about every job
that is not training normally, derives its state and next step (`job_states`), and carries the step
out. A lost, late or repeated report changes when it acts, but not the final state.

The cost of a pass grows with the number of jobs in trouble, not with their ranks.
"""

from typing import Final

from detectors.core.causality import is_exit
from detectors.core.incident_store import IncidentLifecycle
from detectors.core.job_states import (
    CAUSE_SECONDS,
    ControllerStep,
    JobFacts,
    WantedRestart,
    derive,
    is_outage,
)
from detectors.core.node_suspects import NodeSuspects
from detectors.core.outages import STOP_FAULTS, Outages
from detectors.core.recovery import NewestRestart
from detectors.core.restart_plans import is_commanded
from detectors.core.start_times import StartTimes
from detectors.core.state import JobState
from outrider.catalogue import FAULTS
from outrider.incidents import (
    CONFIRMED,
    OBSERVED,
    Decision,
    Incident,
    JobCondition,
    JobStop,
    Lifecycle,
    State,
    nodes_to_remove,
    still_faulty,
)

#: An order that has failed is repeated for another offer of the scheduler at most this often.
REPEAT_SECONDS: Final = 30.0


class JobController:
    """Follows all jobs of a council.

    Attributes:
        conditions: job -> its state, unless it simply trains; the next leader continues with them.
    """

    def __init__(self, lifecycle: IncidentLifecycle) -> None:
        self.conditions: dict[str, JobCondition] = {}
        self.outages = Outages(lifecycle)
        self.suspects = NodeSuspects(lifecycle.store)
        self.starts = StartTimes()
        self._quorum = lifecycle.quorum
        self._votes = lifecycle.vote_table
        self._store = lifecycle.store
        self._recovery = lifecycle.store.recovery
        self._policy = lifecycle.store.policy
        #: Jobs that an incident has touched since they were last seen to need nothing.
        self._touched: set[str] | None = None
        lifecycle.store.jobs = self

    def advance(self, now: float) -> list[Decision]:
        """Take the next step for every job that needs one, and publish what has changed."""
        if self._touched is None:  # a new leader
            self._touched = {job for incident in self._store.open.values() for job in incident.jobs}
        stopped = (name for seen in self._quorum.views.values() for name in seen.view.stops)
        names = {*self.conditions, *self.outages.jobs, *self._touched, *stopped}
        decisions = self.suspects.advance(now)
        for state in filter(None, map(self._store.cluster.jobs.get, sorted(names))):
            decisions += self._reconcile(state, now)
        return decisions

    def order_restart_if_needed(self, job: str, now: float) -> list[Decision]:
        """Order a job's restart now if it needs one, without waiting for the next turn."""
        state = self._store.cluster.jobs.get(job)
        if state is None or derive(self._facts(state, now))[1] is not ControllerStep.RESTART:
            return []
        return self._restart(state, now)

    def _reconcile(self, state: JobState, now: float) -> list[Decision]:
        if state.over:
            self._forget(state.name)
            return []
        facts = self._facts(state, now)
        self._store.unsaved |= self.starts.note(state, is_starting=facts.is_starting, now=now)
        had_outage = facts.is_down
        decisions = self.outages.follow(state, lambda stop: is_outage(facts, stop), now)
        if decisions or had_outage != self.outages.is_down(state):
            facts = self._facts(state, now)
        condition, step = derive(facts)
        if step is ControllerStep.GIVE_UP:
            decisions += self.give_up(state.name, f"{state.name} was cancelled", now)
        elif step is ControllerStep.RESTART:
            decisions += self._restart(state, now)
            condition, _ = derive(self._facts(state, now))
        self._publish(state, condition, facts)
        return decisions + self.outages.show(state, condition, now)

    def _restart(self, state: JobState, now: float) -> list[Decision]:
        incident = self._asking_for_restart(state, now)
        return self._store.restart(incident, state, now) if incident is not None else []

    def _publish(self, state: JobState, condition: JobCondition, facts: JobFacts) -> None:
        has_no_ranks = facts.stop is not None and facts.stop.ranks_left == 0
        if facts.is_given_up or has_no_ranks:
            is_wanted = facts.is_down or facts.restart is not None or facts.keeps_launchers
            state.is_inactive = facts.is_given_up or not is_wanted
        shown = condition if condition.reason_code else None
        # An incident may still ask for a restart when the wait for the description ends.
        is_settled = facts.wanted is None and facts.now >= facts.lacks_nodes_until
        if shown is None and is_settled and self._touched is not None:
            self._touched.discard(state.name)
        if shown == self.conditions.get(state.name):
            return
        self._store.unsaved = True
        if shown is None:
            del self.conditions[state.name]
        else:
            self.conditions[state.name] = shown

    # --- jobs that come and go ---

    def started(
        self, state: JobState, slots_before: tuple[tuple[str, int], ...], now: float
    ) -> list[Decision]:
        """Handle a new attempt of a job, whose ranks were on `slots_before`."""
        self.suspects.note_start(state, slots_before, now)
        self.touch(state.name)
        decisions: list[Decision] = []
        for job in self.outages.displaced_by(state):
            decisions += self.outages.give_up(job, f"{state.name} has got its GPUs", now)
        return decisions

    def give_up(self, job: str, reason: str, now: float) -> list[Decision]:
        """Note that no one wants the present attempt of a job back, and close what is about it."""
        decisions = self.outages.give_up(job, reason, now)
        return decisions + self._store.leave_job(
            self._store.open_on_job(job), job, reason, None, now
        )

    def job_over(self, job: str, now: float) -> list[Decision]:
        """Forget a job that the witnesses have forgotten."""
        self._forget(job)
        return self.outages.job_over(job, now)

    def _forget(self, job: str) -> None:
        self._store.unsaved |= self.conditions.pop(job, None) is not None
        self.starts.forget(job)
        if self._touched is not None:
            self._touched.discard(job)

    def touch(self, job: str) -> None:
        """Look at a job in the next turn."""
        if self._touched is not None:
            self._touched.add(job)

    # --- what the store asks before it orders the actions of an incident ---

    def note_incident(self, incident: Incident, now: float) -> None:
        """Count a confirmed failure of a job, and make it part of an outage that has begun."""
        for job in incident.jobs:
            self.touch(job)
        state = self._store.cluster.jobs.get(incident.subject.job or "")
        is_own = incident.fault.startswith("job.") or is_exit(incident)
        if state is None or not is_own or incident.jobs.get(state.name) != state.attempt:
            return
        if is_commanded(incident):
            self.outages.request_restart(state)
        self.suspects.note_failure(incident, state, now)
        if is_exit(incident):  # also if only the job's launchers restart it
            self._recovery.count_failure(state, now)
        is_stop = incident.fault in STOP_FAULTS or is_exit(incident)
        # An incident that waits for an approval needs a page of its own.
        if is_stop and self._recovery.limiter.mode(incident.fault, [state.name], []) == "act":
            first = self.outages.first_cause(state)
            incident.details.outage = first.id if first is not None else None

    def waiting_jobs(self, incident: Incident, now: float) -> set[str]:
        """Return the incident's jobs whose restart waits for storage, or for their description."""
        if incident.response != "restart" or incident.reason_code == "command":
            return set()
        states = filter(None, map(self._store.cluster.jobs.get, incident.jobs))
        return {
            state.name
            for state in states
            if self._hanging_storage(state.name, now) or self._may_have_left(state, incident, now)
        }

    # --- facts ---

    def _facts(self, state: JobState, now: float) -> JobFacts:
        recovery = self._recovery
        stop = self.outages.agreed_stop(state, now)
        restart = recovery.newest_restart(state)
        is_starting = self._is_starting(state)
        return JobFacts(
            job=state.name,
            launch=state.launch,
            attempt=state.attempt,
            now=now,
            since=self._since(state, stop, is_starting, now),
            policy=self._policy,
            stop=stop,
            is_down=self.outages.is_down(state),
            is_given_up=self.outages.is_given_up(state),
            is_starting=is_starting,
            lacks_nodes_until=_description_due_t(state),
            phase_seconds=self._phase_seconds(state, stop, is_starting),
            start_seconds=self.starts.longest_seconds.get(state.name)
            if state.phase in (None, "init", "compile", "train")
            else None,
            scheduled=recovery.nodes.schedulers.job(state),
            restart=restart,
            is_saving=restart is not None and self._is_saving(restart),
            effect_due_t=recovery.effect_due_t(restart) if restart else 0.0,
            offer_has_changed=restart is not None and self._offer_has_changed(state, restart, now),
            wanted=self._wanted_restart(state, now),
            storage=self._hanging_storage(state.name, now),
            fault=self.outages.fault_of(state),
            holds=self._holds(state.name),
            approval_t=recovery.safety.approvals.deadlines.get(restart.incident)
            if restart
            else None,
            has_launchers=state.job.launcher,
            is_stopped_by_outrider=state.job.launcher
            or not state.node_ranks.keys().isdisjoint(recovery.quarantined),
        )

    def _since(self, state: JobState, stop: JobStop | None, is_starting: bool, now: float) -> float:
        """Return when a job last trained, or started. It must not move with each view."""
        if (outage := self.outages.of(state)) is not None:
            return outage.since
        known = self.conditions.get(state.name)
        start = (state.launch, state.attempt)
        is_same_attempt = known is not None and (known.launch, known.attempt) == start
        if known and is_same_attempt and (known.state is Lifecycle.STARTING) == (stop is None):
            return known.since
        if stop is not None:
            return round(now - stop.seconds, 3)
        if is_starting:
            return state.began_t
        return known.since if known and is_same_attempt else now

    def _is_starting(self, state: JobState) -> bool:
        steps = (seen.view.jobs.get(state.name) for seen in self._quorum.views.values())
        has_stepped = any(step is not None and step[0] == state.attempt for step in steps)
        return not has_stepped and (state.reported or state.job.launcher)

    def _phase_seconds(self, state: JobState, stop: JobStop | None, is_starting: bool) -> float:
        """Return how long a job may go without progress now. Its end may take as long as a save."""
        if stop is not None and stop.kind == "finished":
            return state.limit("checkpoint", self._policy.checkpoint_seconds)
        phase = state.phase or "init"
        if phase in ("init", "compile") and not is_starting:
            phase = "train"  # the council gets phases, but not the steps that end them
        return state.phase_limit(phase, self._policy)

    def _is_saving(self, restart: NewestRestart) -> bool:
        incident = self._store.incidents.get(restart.incident)
        if incident is None or restart.outcome or "snapshot" in (incident.details.results or {}):
            return False
        actions = filter(None, map(self._recovery.actions.get, incident.actions))
        return any(action.action == "snapshot" for action in actions)

    def _offer_has_changed(self, state: JobState, restart: NewestRestart, now: float) -> bool:
        """Return whether an order that the scheduler could not carry out may succeed now.

        That is when it has an idle node that it had not, or the job has another state there.
        """
        if restart.error_code not in ("no_spare", "suspended"):
            return False
        schedulers = self._recovery.nodes.schedulers
        scheduled = schedulers.job(state)
        if scheduled is None or scheduled.state not in ("running", "pending", "failed"):
            return False
        offer = schedulers.offer(state)
        # A node that was taken since, and is idle again, is a new offer.
        restart.offered = tuple(node for node in restart.offered if node in offer)
        is_new = restart.error_code == "suspended" or not offer.issubset(restart.offered)
        return is_new and now >= restart.outcome_t + REPEAT_SECONDS

    def _holds(self, job: str) -> str:
        """Return what would refuse an operator's restart of a job; empty: nothing."""
        limiter = self._recovery.limiter
        if limiter.mode("job.planned_stop", [job], []) == "observe":
            return OBSERVED
        if limiter.paused:
            return "paused"
        return f"maintenance of {job}" if limiter.maintained([job], []) else ""

    def _asking_for_restart(self, state: JobState, now: float) -> Incident | None:
        """Return the open incident that wants a job's present attempt ended.

        That is one about this attempt, or one that has drained a node on which it has started.
        """
        nodes = self._recovery.nodes
        on_nodes = (nodes.quarantined[node] for node in state.node_ranks.keys() & nodes.quarantined)
        candidates = [
            *self._store.open_on_job(state.name),
            *filter(None, map(self._store.open.get, sorted(on_nodes))),
        ]
        found = [
            incident
            for incident in candidates
            if incident.response == "restart"
            and incident.state in CONFIRMED
            and (nodes_to_remove(incident) or incident.fault != "domain.lost")
            and not self._may_have_left(state, incident, now)
            and (
                incident.jobs.get(state.name, -1) >= state.attempt
                or (
                    incident.state is not State.CONFIRMED
                    and state.job.attempt == state.attempt  # or else its nodes are not known yet
                    and not state.node_ranks.keys().isdisjoint(still_faulty(incident))
                )
            )
        ]
        restart = self._recovery.newest_restart(state)
        decided = (incident for incident in found if restart and incident.id == restart.incident)
        return next(decided, found[0] if found else None)

    def _wanted_restart(self, state: JobState, now: float) -> WantedRestart | None:
        incident = self._asking_for_restart(state, now)
        if incident is None or state.ended or state.is_inactive:
            return None
        recovery = self._recovery
        if recovery.planner.is_crash_loop(state.name):
            return WantedRestart(refusal="crash_loop", differs=False)
        causes = [incident, *recovery.earlier_causes(state, self._store.incidents)]
        unfit = self._store.unfit_spares(incident, now)
        plan = recovery.planner.plan(state, causes, unfit, now)
        ordered = recovery.planner.ordered_moves(state)
        return WantedRestart(
            refusal=recovery.why_refused(incident, state, plan, now),
            differs=set(plan.replace) != set(ordered),
            has_lost_spare=any(move.to in unfit for move in ordered),
            lacking=tuple(dict.fromkeys(move.from_ for move in plan.replace if not move.to)),
        )

    def _hanging_storage(self, job: str, now: float) -> str:
        """Return the file system that hangs under a job, as long as the job waits for it.

        A job leaves a node whose own client hangs, and does not wait. Nor does it wait on a rank's
        error alone: no reading would show when that storage is back.
        """
        for incident in self._store.open_on_job(job):
            if (
                "failed_start" in FAULTS[incident.fault].explains
                and incident.state in CONFIRMED
                and not nodes_to_remove(incident)
                and not is_exit(incident)
                and now < incident.opened_t + self._policy.wait_seconds
                and self._votes.is_suspected(incident.keys[0], now)
            ):
                return incident.subject.mount or incident.subject.server or incident.explanation
        return ""

    def _may_have_left(self, state: JobState, incident: Incident, now: float) -> bool:
        """Return whether a job runs on other nodes than an incident's, or may do so.

        Its launchers can have moved it while the site was down. The ranks of the new attempt are
        then often heard before its description, which names their nodes.
        """
        if not (nodes := nodes_to_remove(incident)):
            return False
        if state.job.attempt != state.attempt:
            return now < _description_due_t(state)
        has_order = self._recovery.newest_restart(state) is not None  # it may move to these nodes
        is_elsewhere = state.node_ranks.keys().isdisjoint(nodes)
        return is_elsewhere and not has_order and not self.outages.is_down(state)


def _description_due_t(state: JobState) -> float:
    """Return until when the nodes of a job's present attempt are waited for; 0: they are known."""
    return 0.0 if state.job.attempt == state.attempt else state.began_t + CAUSE_SECONDS

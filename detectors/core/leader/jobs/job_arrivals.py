"""Follow the jobs that start, start again and end, by their scheduler's list and their ranks."""

import heapq

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.council_state import JobRecord
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.job_agenda import ALL_JOBS_MAX, Rotation
from detectors.core.leader.jobs.job_controller import JobController
from detectors.core.leader.nodes.node_controller import NodeController
from detectors.core.leader.scheduler_view import (
    LISTED_SECONDS,
    ListedJob,
    SchedulerViews,
    aliases_of,
    without_record,
)
from outrider.incidents import Decision, Lifecycle, State
from outrider.model.job_keys import name_of
from outrider.model.recovery.restart_budget import FailureCount
from outrider.signals import JobOwner, JobPayload, PhasePayload, Signal, SnapshotPayload


class JobArrivals:
    """Keeps each job's record in step with what its nodes report. A new leader gets that again."""

    def __init__(self, store: IncidentStore, jobs: JobController, nodes: NodeController) -> None:
        self._store = store
        self._known = store.known
        self._cluster = store.cluster
        self._jobs = jobs
        self._nodes = nodes
        #: Alias of a job without ranks -> its key.
        self._listed: dict[str, str] = {}
        self._forgotten: list[JobState] = []
        #: The records of the leader before, which are all checked at once. Later they take turns.
        self._inherited = list(self._known.jobs)
        self._turns = Rotation(ALL_JOBS_MAX)
        self._cluster.on_forget.append(self._forgotten.append)
        for state in self._cluster.jobs.values():
            record = self._known.job(state.key)
            record.described = record.described or state.attempt
            self._note_attempt(state)
        for record in self._known.jobs.values():
            if record.listed is not None:
                self._add_listed(record.listed, record)

    def described(self, signal: Signal, payload: JobPayload, now: float) -> list[Decision]:
        """Note where a job's ranks are, or that it is over."""
        before = self._cluster.jobs.get(signal.job or "")
        slots_before = before.slots if before is not None else ()
        state = self._cluster.update_job(signal, payload, now)
        decisions: list[Decision] = []
        while self._forgotten:
            gone = self._forgotten.pop()
            self._jobs.successors.note_end(gone)
            decisions += self._forget(
                gone.key, now, state if state and state.name == gone.name else None
            )
        if state is None:
            return decisions
        record = self._known.job(state.key)
        if not record.described:
            decisions += self._replace_listed(state, now)
            decisions += self._jobs.succeed(state, now)
        elif state.epoch > record.epoch >= 0 or (state.epoch and state.attempt < record.described):
            decisions += self._forget(state.key, now, state)
            record = self._known.jobs[state.key] = JobRecord(restart_times=record.restart_times)
        record.epoch = state.epoch
        self._note_attempt(state)
        if record.described == state.attempt:
            return decisions
        for incident in self._store.open_on_job(state.key):
            if incident.state is State.ACTING and incident.jobs[state.key] < state.attempt:
                decisions += self._store.progress(incident, State.RECOVERING, now)
        if payload.slots is None:  # the nodes are still those of the attempt before
            return decisions
        record.described = state.attempt
        if state.nodes_min and state.size < len(slots_before):
            for incident in self._store.open_on_job(state.key):
                incident.explanation += (
                    f"; {state.name} has shrunk from {len(slots_before)} ranks to {state.size}"
                )
        self._jobs.suspects.note_start(state, slots_before if before is state else (), now)
        self._store.note_start(state)
        return decisions + self._nodes.follow_start(state, now)

    def note_views(self, views: SchedulerViews, now: float) -> list[Decision]:
        """Give each listed job a record, and keep its object: the pods that show it can end."""
        for key in views.objects.keys() & self._known.jobs.keys():
            self._known.jobs[key].object = views.objects[key]
        for key in views.listed_by.keys() & self._known.jobs.keys():
            self._known.jobs[key].listed_by = views.listed_by[key]
        decisions: list[Decision] = []
        for job in views.new_jobs and without_record(views.new_jobs, self._known.jobs):
            decisions += self._forget(job.key, now) if job.key in self._known.jobs else []
            if job.is_on(self._cluster.row):  # a queued one may have started elsewhere
                self._add_listed(job, JobRecord(listed=job, began_t=now, is_inactive=job.has_ended))
        return decisions

    def _add_listed(self, job: ListedJob, record: JobRecord) -> None:
        if (state := self._cluster.add_without_ranks(job.id, record.began_t)) is not None:
            state.owner = JobOwner(user=job.user, namespace=job.namespace)
            state.is_inactive = record.is_inactive
            self._known.jobs[job.key] = record
            self._jobs.agenda.note([job.key])
            self._listed |= dict.fromkeys(job.aliases, job.key)
            for node in job.nodes:
                self._cluster.listed_on.setdefault(node, set()).add(job.key)

    def _replace_listed(self, state: JobState, now: float) -> list[Decision]:
        """End the record that a job had before its ranks were found. They may have another id."""
        aliases = aliases_of(state.launch, state.owner.namespace, state.name)
        keys = sorted(set(filter(None, map(self._listed.get, aliases))))
        return [decision for key in keys for decision in self._forget(key, now)]

    def note_phase(self, signal: Signal, payload: PhasePayload, now: float) -> None:
        """Note a rank's phase. It may be the first word of an attempt."""
        if (state := self._cluster.phase(signal, payload, now)) is None:
            return
        record = self._known.job(state.key)
        if state.started_over:
            record.began_t = state.attempt_start_t
        if state.follows_a_run:
            # The snapshots of the next run have lower steps, and are progress all the same.
            state.follows_a_run = False
            record.failures = FailureCount()
        self._note_attempt(state)

    def note_snapshot(self, signal: Signal, payload: SnapshotPayload) -> None:
        """Note a committed snapshot: a job that makes progress is in no crash loop."""
        if (state := self._cluster.note_snapshot(signal, payload)) is not None:
            self._known.job(state.key).failures.note_snapshot(state.committed_step)

    def forget_unknown(self, now: float) -> list[Decision]:
        """Forget the jobs that have ended while no witness led, and outdated ones without ranks."""
        records = self._known.jobs
        schedulers = self._nodes.table.schedulers.names
        surplus = self.surplus()
        due = records.keys() & {*self._inherited, *self._turns.take(records), *surplus}
        self._inherited = []
        keys = {key for key in due if key not in self._cluster.jobs}
        for key in due:
            if (job := (record := records[key]).listed) is not None:
                is_old = (job.has_ended or job.has_left) and now >= record.began_t + LISTED_SECONDS
                if is_old or key in surplus or job.scheduler not in schedulers:
                    keys.add(key)
        return [decision for key in sorted(keys) for decision in self._forget(key, now)]

    def surplus(self) -> set[str]:
        """Return the jobs that make room for new ones: ended before waiting ones, oldest first."""
        if not (count := self._cluster.surplus()):
            return set()
        ends = (Lifecycle.FINISHED, Lifecycle.FAILED)
        found = (
            (not record.is_inactive, max(record.began_t, condition.since), key)
            for key, record in self._known.jobs.items()
            if (condition := record.condition)
            if (record.is_inactive and condition.state in ends)
            or (record.listed and record.listed.state in ("pending", "held"))
        )
        return {key for *_, key in heapq.nsmallest(count, found)}

    def _note_attempt(self, state: JobState) -> None:
        """Record when an attempt began, or take that from the leader before."""
        record = self._known.job(state.key)
        record.namespace = state.owner.namespace or record.namespace
        record.jobset = state.owner.jobset or record.jobset
        record.is_attached |= not state.is_plain
        self._jobs.agenda.note([state.key])
        if state.attempt > record.attempt:
            record.attempt = state.attempt
            record.began_t = state.attempt_start_t
            record.is_inactive = False
            record.stopped_by = ""
            record.end = None
        elif state.attempt == record.attempt:
            state.attempt_start_t = record.began_t
            state.is_inactive = record.is_inactive

    def _forget(self, job: str, now: float, successor: JobState | None = None) -> list[Decision]:
        how = (
            "is over"
            if successor is None
            else f"was {'started' if successor.key == job else 'submitted'} again"
        )
        reason = f"{name_of(job)} {how}"
        decisions = self._jobs.outages.job_over(job, reason, now)
        decisions += self._store.leave_job(job, reason, now, successor)
        if (record := self._known.jobs.pop(job, None)) and record.listed:
            self._cluster.jobs.pop(job, None)
            for node in record.listed.nodes:
                self._cluster.listed_on.get(node, set()).discard(job)
            for alias in record.listed.aliases:
                if self._listed.get(alias) == job:
                    del self._listed[alias]
        return decisions

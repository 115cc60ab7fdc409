"""Count the failed programs of an array or a sweep in the incident of the first one.

Each failure still has an incident in the council, because a broken GPU may yet explain it. But
only the first is published, and it stays open while further tasks fail. A task that its
scheduler then reports as cancelled is taken out of the count.
"""

from typing import Final

from msgspec.structs import replace

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.sweep_names import RecentSweeps, SweepJob, sweep_job
from detectors.core.leader.incidents.causality import is_program_error
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.scheduler_view import SchedulerViews
from outrider.incidents import Decision, Incident, State, SweepFailures

#: The incident of a sweep is over when no task has failed for so long, seconds.
SWEEP_SECONDS: Final = 300.0
#: Exit codes of SIGKILL and SIGTERM. Some of these jobs may have been cancelled, and others not, so
#: they are not counted together by their likeness alone.
KILLED: Final = (-9, -15, 137, 143)


class Sweeps:
    """The jobs of one owner and name that fail with the same fault."""

    def __init__(self, store: IncidentStore) -> None:
        self._store = store
        self._names = RecentSweeps(lambda: map(_sweep_job, store.cluster.jobs.values()))
        #: Fault and sweep -> the open incident that counts it.
        self._first = {
            (found.fault, sweep.name, sweep.owner): found.id
            for found in store.open.values()
            if (sweep := found.details.sweep)
        }

    def of(self, name: str, now: float) -> tuple[str, str] | None:
        """Return the name and the owner of the sweep whose program has failed in an incident."""
        incident = self._store.open.get(name)
        state = self._store.cluster.jobs.get(incident.subject.job or "") if incident else None
        if incident is None or state is None or not is_program_error(incident):
            return None
        if incident.details.exit_code in KILLED:
            return None
        sweep = self._names.name_of(job := _sweep_job(state), now)
        return (sweep, job.owner) if sweep else None

    def note_failure(self, incident: Incident, state: JobState, now: float) -> list[Decision]:
        """Count an error that is left to its job's owner, before its incident is announced."""
        if incident.details.sweep or incident.details.counted_in:
            return []
        job = _sweep_job(state)
        name, owner = self.of(incident.id, now) or (job.names[0], job.owner)
        first = self._store.open.get(self._first.get((incident.fault, name, owner), ""))
        if first is None or (sweep := first.details.sweep) is None or state.key in first.jobs:
            self._first = {key: id_ for key, id_ in self._first.items() if id_ in self._store.open}
            self._first[incident.fault, name, owner] = incident.id
            incident.details.sweep = SweepFailures(name=name, owner=owner, failed=1, last_t=now)
            return []
        incident.details.counted_in = first.id
        self._store.counted_t = now
        return _recounted(first, sweep, sweep.failed + 1, now)

    def note_closed(
        self, counted: Incident, schedulers: SchedulerViews, now: float
    ) -> list[Decision]:
        """Take a job that was cancelled out of its sweep's count. Any other has surely failed."""
        if not counted.details.counted_in:
            return []
        evidence, explanation = counted.evidence, counted.explanation
        counted.evidence, counted.explanation = [], ""  # thousands are stored
        first = self._store.open.get(counted.details.counted_in)
        if first is None or (sweep := first.details.sweep) is None:
            return []
        state = self._store.cluster.jobs.get(counted.subject.job or "")
        if state is None or not schedulers.has_stopped(state):
            first.details.sweep = replace(sweep, is_certain=True)
            own = filter(None, map(self._store.cluster.jobs.get, first.jobs))
            is_held = self._store.known.orders_of(first.id).is_page_due
            if sweep.is_certain or not (is_held and all(map(schedulers.is_awaited, own))):
                return []
            # Its own task was cancelled, or may have been, so the notice names this one.
            self._store.move_to(first, counted)
            first.evidence, first.explanation = evidence, explanation + count_text(sweep)
            return [first.change(now, "confirmed")]
        decisions = _recounted(first, sweep, sweep.failed - 1, now)
        if first.details.is_sweep or first.jobs:
            return decisions
        return self._store.close(first, State.RESOLVED, f"{sweep.name} was cancelled", now)

    def follow(self, first: Incident, now: float) -> list[Decision]:
        """Close the incident of a sweep whose tasks have stopped failing."""
        sweep = first.details.sweep
        if sweep is None or now < sweep.last_t + SWEEP_SECONDS:
            return []
        return self._store.close(first, State.RESOLVED, "no further one has failed", now)


def _recounted(first: Incident, before: SweepFailures, failed: int, now: float) -> list[Decision]:
    """Change the count of an incident, and publish it at each power of two."""
    first.details.sweep = replace(before, failed=failed, last_t=now)
    own_text = first.explanation.removesuffix(count_text(before))
    first.explanation = own_text + count_text(first.details.sweep)
    return [first.change(now, "confirmed")] if failed.bit_count() == 1 else []


def _sweep_job(state: JobState) -> SweepJob:
    return sweep_job(state.name, state.launch, state.owner, state.user, state.size)


def count_text(sweep: SweepFailures | None) -> str:
    """Return the end of the explanation of an incident that counts others."""
    if sweep is None or sweep.failed == 1:
        return ""
    return f"; at least {sweep.failed:,} jobs of {sweep.name} have ended like this"

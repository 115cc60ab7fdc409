"""Count the failed programs of an array or a sweep in the incident of the first one.

Each failure still has an incident in the council, because a broken GPU may yet explain it. But
only the first is published, and it stays open while further tasks fail.
"""

from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.incidents.incident_store import IncidentStore
from outrider.incidents import Decision, Incident, State, SweepFailures
from outrider.model.job_keys import sweep_name

#: The incident of a sweep is over when no task has failed for so long, seconds.
SWEEP_SECONDS: Final = 300.0


class Sweeps:
    """The jobs of one owner and name that fail with the same fault."""

    def __init__(self, store: IncidentStore) -> None:
        self._store = store
        #: Fault and sweep -> the open incident that counts it.
        self._first = {
            (found.fault, sweep.name, sweep.owner): found.id
            for found in store.open.values()
            if (sweep := found.details.sweep)
        }

    def note_failure(self, incident: Incident, state: JobState, now: float) -> list[Decision]:
        """Count an error that is left to its job's owner, before its incident is announced."""
        if incident.details.sweep or incident.details.counted_in:
            return []
        name = sweep_name(state.name, state.launch, state.owner.job_name)
        owner = state.owner.namespace or state.owner.user or str(state.user or "")
        first = self._store.open.get(self._first.get((incident.fault, name, owner), ""))
        if first is None or (sweep := first.details.sweep) is None or state.key in first.jobs:
            self._first = {key: id_ for key, id_ in self._first.items() if id_ in self._store.open}
            self._first[incident.fault, name, owner] = incident.id
            incident.details.sweep = SweepFailures(name=name, owner=owner, failed=1, last_t=now)
            return []
        incident.details.counted_in = first.id
        failed = sweep.failed + 1
        first.details.sweep = SweepFailures(name=name, owner=owner, failed=failed, last_t=now)
        own_text = first.explanation.removesuffix(_count_text(sweep))
        first.explanation = own_text + _count_text(first.details.sweep)
        has_doubled = failed.bit_count() == 1
        return [first.change(now, "confirmed")] if has_doubled else []

    def follow(self, first: Incident, now: float) -> list[Decision]:
        """Close the incident of a sweep whose tasks have stopped failing."""
        sweep = first.details.sweep
        if sweep is None or now < sweep.last_t + SWEEP_SECONDS:
            return []
        return self._store.close(first, State.RESOLVED, "no further one has failed", now)


def _count_text(sweep: SweepFailures) -> str:
    return f"; {sweep.failed:,} jobs of {sweep.name} have failed like this"

"""Tell a job that was submitted again from one that only has the same name and owner."""

from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.attempt_progress import RUNS_MAX
from detectors.core.leader.jobs.outages import Outages

_ENDS: Final = ("cancelled", "completed", "failed", "gone", "ending")
#: Jobs of one name that are all compared with each new one.
SIBLINGS_MAX: Final = 32


class Successors:
    """Decides who continues whom. Charts and accounts read that from the records."""

    def __init__(self, store: IncidentStore, outages: Outages) -> None:
        self._store = store
        self._outages = outages

    def replaced_by(self, new: JobState, now: float) -> list[JobState]:
        """Return the jobs that a job continues. They have stopped before it began."""
        stops = ((old, self._outages.agreed_stop(old, now)) for old in self._of_same_run(new))
        age = now - new.attempt_start_t
        earlier = (old for old, stop in stops if age <= (stop.seconds if stop else 0.0))
        return [old for old in earlier if self._replaces(new, old, now)]

    def note_end(self, old: JobState) -> None:
        """Let the next job of a run continue one that is over, also if that is forgotten."""
        known = self._store.known
        is_taken = any(known.job(new.key).continues == old.key for new in self._of_same_run(old))
        if known.job(old.key).failures.first_step and not is_taken:
            known.stopped_runs[old.run] = old.key
            if len(known.stopped_runs) > RUNS_MAX:
                del known.stopped_runs[next(iter(known.stopped_runs))]

    def link(self, new: JobState) -> None:
        """Record which job this one continues."""
        known = self._store.known
        key = known.stopped_runs.pop(new.run, "")
        old = self._store.cluster.jobs.get(key)
        if key != new.key and (old is None or self._outages.is_given_up(old)):
            known.job(new.key).continues = key

    def is_replaced(self, old: JobState, since: float, now: float) -> bool:
        """Return whether a job that has begun after `since` continues this one."""
        later = (new for new in self._of_same_run(old) if new.attempt_start_t > since)
        return any(self._replaces(new, old, now) for new in later)

    def _of_same_run(self, state: JobState) -> list[JobState]:
        """Return the other jobs of a run; in a large sweep, only those that may matter to this one.

        Those are the newest, those on its nodes, and those that Outrider would bring back.
        """
        cluster, known = self._store.cluster, self._store.known
        found = cluster.named(state.name, SIBLINGS_MAX)
        if len(found) == SIBLINGS_MAX:
            down = (key for key, outage in known.outages.items() if not outage.given_up)
            awaited = filter(known.is_brought_back, down)
            found += (*cluster.sharing_nodes(state), *filter(None, map(cluster.jobs.get, awaited)))
        others = {other.key: other for other in found if other is not state}
        return [other for other in others.values() if self._is_same_run(state, other)]

    def _is_same_run(self, state: JobState, other: JobState) -> bool:
        """Return whether name and owner agree. A target may carry out a restart as root."""
        return state.run == other.run or any(
            new.run == f"/0/{old.name}" and self._store.known.job(old.key).restart_of(old.attempt)
            for new, old in ((state, other), (other, state))
        )

    def _replaces(self, new: JobState, old: JobState, now: float) -> bool:
        """Return whether `old` has stopped for good, and is not just a sibling in a sweep."""
        scheduled = self._outages.scheduled(old, now)
        is_alive = scheduled is not None and scheduled.state not in _ENDS
        if is_alive or self._outages.is_given_up(old):
            return False
        stop = self._outages.agreed_stop(old, now)
        restart = self._store.known.job(old.key).restart_of(old.attempt)
        is_ordered = restart is not None and restart.refusal is None
        has_ended = stop is not None and stop.kind in ("dead", "stopped", "cancelled")
        if not old.node_ranks.keys().isdisjoint(new.node_ranks):
            return has_ended or (
                old.size == new.size and (is_ordered or self._outages.is_down(old))
            )
        return has_ended and (old.size == new.size or not is_ordered)

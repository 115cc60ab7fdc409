"""Tell a job that was submitted again from one that only has the same name and owner."""

from typing import Final

from detectors.core.cluster.state import JobState
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.outages import Outages
from detectors.core.leader.nodes.node_table import NodeTable

_ENDS: Final = ("cancelled", "completed", "failed", "gone", "ending")


class Successors:
    """Answers from the present state; asking changes nothing."""

    def __init__(self, store: IncidentStore, nodes: NodeTable, outages: Outages) -> None:
        self._store = store
        self._nodes = nodes
        self._outages = outages

    def replaced_by(self, new: JobState, now: float) -> list[JobState]:
        """Return the jobs that a job continues."""
        return [old for old in self._of_same_run(new) if self._replaces(new, old, now)]

    def is_replaced(self, old: JobState, since: float, now: float) -> bool:
        """Return whether a job that has begun after `since` continues this one."""
        later = (new for new in self._of_same_run(old) if new.began_t > since)
        return any(self._replaces(new, old, now) for new in later)

    def _of_same_run(self, state: JobState) -> list[JobState]:
        named = self._store.cluster.named(state.name)
        return [other for other in named if other is not state and other.run == state.run]

    def _replaces(self, new: JobState, old: JobState, now: float) -> bool:
        """Return whether `old` has stopped for good, and is not just a sibling in a sweep."""
        scheduled = self._nodes.schedulers.job(old)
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

"""Choose the jobs that one pass of the controller looks at, so that its cost is bounded.

A job is looked at when a fact about it has changed, and again while it is in trouble. All jobs also
take turns, so a change that nobody has noted is late, but not lost.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from detectors.core.cluster.state import ClusterState
from detectors.core.leader.council_state import CouncilState

#: Up to so many jobs, each pass looks at all of them.
ALL_JOBS_MAX: Final = 250
#: Jobs that a pass takes from each queue.
QUEUED_AT_ONCE: Final = 50


class Rotation:
    """Hands out the keys of a table in turn, a bounded number at a time."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._left: list[str] = []

    @property
    def has_ended(self) -> bool:
        """Whether the next keys begin a new round."""
        return not self._left

    def take(self, keys: Iterable[str]) -> list[str]:
        """Return the next keys. Some may have left the table since the round began."""
        self._left = self._left or list(keys)
        taken = self._left[: self._count]
        del self._left[: self._count]
        return taken


class JobAgenda:
    """The queues of jobs. Those that Outrider brings back, and large ones, have their own."""

    def __init__(self, known: CouncilState, cluster: ClusterState) -> None:
        self._known = known
        self._cluster = cluster
        #: The keys of jobs, oldest first, by `_queue_of`.
        self._changed: tuple[dict[str, None], ...] = ({}, {}, {})
        self._troubled: tuple[dict[str, None], ...] = ({}, {}, {})
        self._all = Rotation(QUEUED_AT_ONCE)
        self.keep(known.jobs)

    @property
    def has_changes(self) -> bool:
        """Whether changes have had no room in the last pass, or have come since."""
        return len(self._cluster.jobs) > ALL_JOBS_MAX and any(self._changed)

    def note(self, keys: Iterable[str]) -> None:
        """Note that facts about jobs have changed."""
        for key in keys:
            self._changed[self._queue_of(key)][key] = None

    def keep(self, keys: Iterable[str]) -> None:
        """Queue those jobs again whose state can change by time alone."""
        for key in keys:
            if self._known.trouble_of(key) and not self._known.jobs[key].is_inactive:
                self._troubled[self._queue_of(key)][key] = None

    def _queue_of(self, key: str) -> int:
        if not self._known.is_brought_back(key):
            return 0
        state = self._cluster.jobs.get(key)
        return 1 if state is not None and len(state.node_ranks) == 1 else 2

    def next_pass(self) -> list[str]:
        """Take the keys for one pass, in their order."""
        jobs = self._cluster.jobs
        is_small = len(jobs) <= ALL_JOBS_MAX
        due = set(jobs if is_small else self._all.take(jobs))
        due = {key for key in due if not any(key in queue for queue in self._troubled)}
        for queue in (*self._changed, *self._troubled):
            for key in list(islice(queue, None if is_small else QUEUED_AT_ONCE)):
                del queue[key]
                due.add(key)
        return sorted(due)

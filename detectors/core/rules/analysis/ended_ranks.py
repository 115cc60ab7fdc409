"""Select which of a job's exited ranks are listed in a vote about one of its nodes.

Listed ranks are not asked for a snapshot. If every node has a fault, only the first few trigger a
snapshot, so the votes about the other nodes need not list the whole job again.
"""

from itertools import islice
from typing import Final

from detectors.core.cluster.job_state import JobState

#: Nodes of one attempt whose votes list all, and ranks of other nodes that any vote lists.
LISTING_NODES_MAX: Final = 16
RANKS_MAX: Final = 64
JOBS_MAX: Final = 1_000


class EndedRanks:
    """Remembers which nodes list all."""

    def __init__(self) -> None:
        #: Job and its incarnation -> those nodes.
        self._listing: dict[tuple[str, str], set[str]] = {}

    def listed_by(self, node: str, state: JobState) -> set[int]:
        """Return the ranks for a vote about a node of the job."""
        if len(state.exits) > RANKS_MAX and not self._lists_all(node, state):
            return {*islice(state.exits, RANKS_MAX), *(state.exits.keys() & state.node_ranks[node])}
        return set(state.exits)

    def _lists_all(self, node: str, state: JobState) -> bool:
        nodes = self._listing.setdefault((state.key, state.incarnation), set())
        if len(self._listing) > JOBS_MAX:
            del self._listing[next(iter(self._listing))]
        if len(nodes) < LISTING_NODES_MAX:
            nodes.add(node)
        return node in nodes


def early_ends(state: JobState, failed: int | None = None) -> str:
    """Return a sentence on the ranks that had ended without an error while another trained."""
    ended = {rank for rank, phase in state.rank_phase.items() if phase == "end"} - state.unfinished
    early = {rank for rank in (*ended, *state.exits) if state.exits.get(rank, (0,))[0] == 0}
    if not early or failed in ended:
        return ""
    more = f" and {len(early) - 1} more" if len(early) > 1 else ""
    return (
        f". Before that, rank {min(early)}{more} had ended without an error:"
        " check that all ranks make the same number of steps"
    )

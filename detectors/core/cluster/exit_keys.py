"""Limit how many rank exits are tracked individually when thousands exit for one reason."""

from dataclasses import dataclass, field
from typing import Final

from outrider.signals import Subject

#: Ranks of one attempt whose exits are suspected one by one, for each fault and response.
NAMED_RANKS_MAX: Final = 16


@dataclass(slots=True)
class ExitKeys:
    """The exits of one attempt.

    Witnesses hear of the ranks in different orders, so their first ones may have no quorum. The
    next rank stands for all others, under a key that is the same at every witness.

    Attributes:
        of_rank: rank -> what identifies the suspicion of its exit; None: it has none.
    """

    job: str
    of_rank: dict[int, Subject | None] = field(default_factory=dict)
    _by_fault_and_response: dict[tuple[str, str], dict[int, Subject]] = field(default_factory=dict)

    def assign(self, rank: int, fault: str, response: str) -> Subject | None:
        """Return what identifies the suspicion of an exit; None: another rank's stands for it."""
        alike = self._by_fault_and_response.setdefault((fault, response), {})
        if len(alike) < NAMED_RANKS_MAX:
            alike[rank] = Subject(job=self.job, rank=rank)
        elif len(alike) == NAMED_RANKS_MAX:
            alike.setdefault(rank, Subject(job=self.job, process=f"many_ranks_{response}"))
        key = self.of_rank[rank] = alike.get(rank)
        return key

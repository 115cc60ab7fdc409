"""Count recent snapshot orders, so that a fault on every node does not trigger one per node.

Each order lists the job's ranks and goes to all its nodes. A new leader starts counting from zero.
"""

from collections import Counter, deque
from typing import Final

#: So many snapshots of a job within so many seconds suffice, unless it is about to be restarted.
SNAPSHOTS_MAX: Final = 8
WINDOW_SECONDS: Final = 60.0


class RecentSnapshots:
    """Counts them for each job. Times are seconds, and never go back."""

    def __init__(self) -> None:
        self._decided: deque[tuple[float, str]] = deque()
        self._counts: Counter[str] = Counter()

    def add(self, job: str, now: float) -> None:
        """Count a snapshot that was ordered or refused."""
        self._decided.append((now, job))
        self._counts[job] += 1

    def suffice(self, job: str, now: float) -> bool:
        """Return whether a job has had `SNAPSHOTS_MAX` lately."""
        while self._decided and now - self._decided[0][0] >= WINDOW_SECONDS:
            _, old = self._decided.popleft()
            self._counts[old] -= 1
            if not self._counts[old]:
                del self._counts[old]
        return self._counts[job] >= SNAPSHOTS_MAX

"""Detect nodes whose heartbeats repeatedly stop and resume (`node.unstable`); only notify.

- Each time a suspected node sends heartbeats again, its count grows by 1. The count halves each
  hour.
- From `UNSTABLE_AT` on the node is suspected; after half an hour operators are notified once.
- It is over when no silence follows for much longer than the usual gap between two; after a
  notification, not before an hour.

Silences that end for many nodes at once were caused by a switch, a witness or the network. They
count for none of the nodes.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise

from detectors.core.rules.base import Rule, RuleContext
from outrider.incidents import confirmation
from outrider.signals import Subject

#: The count of silences halves in this time.
HALF_LIFE_SECONDS = 3600.0
#: Reached by three silences within half an hour, or by one each half an hour for hours. Two never
#: reach it, nor does one an hour (at most 2).
UNSTABLE_AT = 2.5
#: Operators are notified if it lasts this long, not if a host only swaps for some minutes.
NOTIFY_AFTER_SECONDS = 1800.0
#: Below this count the next silence begins a new series.
FORGOTTEN_BELOW = 0.5
#: It is over after this many times the longest gap between the last silences, within these bounds.
#: The upper bound is the half-life: rarer silences never reach `UNSTABLE_AT`. After a notification
#: the upper bound applies, or operators would be notified of each burst.
CALM_TIMES, CALM_SECONDS_MIN, CALM_SECONDS_MAX = 4.0, 120.0, 3600.0
#: So many nodes that come back within this time of each other had a common cause.
TOGETHER_SECONDS, TOGETHER_NODES = 5.0, 3
#: Silences kept per node, and nodes kept; stable nodes are dropped first.
TIMES_MAX, NODES_MAX = 8, 20_000


@dataclass(slots=True)
class _Record:
    """Silences of one node.

    Attributes:
        count: weighted number of silences at the time `t`.
        began: end of the first silence of the series.
        notified: whether operators were notified.
        ends: when the node counts as stable again; None if it is stable.
    """

    count: float = 0.0
    t: float = 0.0
    began: float = 0.0
    notified: bool = False
    times: deque[float] = field(default_factory=lambda: deque(maxlen=TIMES_MAX))
    ends: float | None = None


class UnstableNodeRule(Rule):
    """Detects unstable nodes, for one witness. Times are seconds on its clock.

    Args:
        silent_for: (node, now) -> seconds for which a node has been silent; None if it is not.
        is_alone: returns whether no common cause explains the silence of a node.
    """

    def __init__(
        self,
        context: RuleContext,
        silent_for: Callable[[str, float], float | None],
        is_alone: Callable[[str], bool],
    ) -> None:
        super().__init__(context)
        self._silent_for = silent_for
        self._is_alone = is_alone
        self._records: dict[str, _Record] = {}
        #: Ends of silences that may still turn out to have a common cause: (when, node, seconds),
        #: oldest first.
        self._fresh: deque[tuple[float, str, float]] = deque()
        self._recent: deque[tuple[float, str]] = deque()

    def node_returned(self, node: str, now: float) -> None:
        """Note the end of a silence, unless this witness has just been stalled itself."""
        silent = self._silent_for(node, now)
        if silent is None or self.suspicions.abstaining:
            return
        self._recent.append((now, node))
        if self._is_alone(node):
            self._fresh.append((now, node, silent))
        self.wake_at(now + TOGETHER_SECONDS)

    def advance(self, now: float) -> None:
        """Count silences without a common cause; retract nodes that are stable again."""
        recent = list(self._recent) if self._fresh else []
        while self._fresh and self._fresh[0][0] + TOGETHER_SECONDS <= now:
            when, node, silent = self._fresh.popleft()
            first = bisect_left(recent, when - TOGETHER_SECONDS, key=_when)
            # A node comes back at most twice in this time, so the slice covers enough nodes.
            near = {
                other
                for at, other in recent[first : first + 4 * TOGETHER_NODES]
                if at <= when + TOGETHER_SECONDS
            }
            if len(near) < TOGETHER_NODES:
                self._count(node, when, silent, now)
        while self._recent and self._recent[0][0] + 2 * TOGETHER_SECONDS < now:
            self._recent.popleft()
        waiting = {node for _, node, _ in self._fresh}
        for node, record in list(self._records.items()):
            if record.ends is None or now < record.ends:
                continue
            if node in waiting or self._silent_for(node, now) is not None:
                record.ends = now + TOGETHER_SECONDS
            else:
                record.ends, record.notified = None, False
                self.suspicions.retract_subject(
                    "node.unstable",
                    Subject(node=node),
                    now,
                    "it has been heard without a gap since",
                )
        ends = [record.ends for record in self._records.values() if record.ends is not None]
        self.wake_at(min(ends, default=float("inf")))
        if self._fresh:
            self.wake_at(self._fresh[0][0] + TOGETHER_SECONDS)

    def _count(self, node: str, when: float, silent: float, now: float) -> None:
        record = self._records.pop(node, None) or _Record(t=when)
        self._records[node] = record  # newest last
        left = record.count * 0.5 ** ((when - record.t) / HALF_LIFE_SECONDS)
        if left < FORGOTTEN_BELOW:
            record.began = when
            record.times.clear()
        record.count, record.t = left + 1.0, when
        record.times.append(when)
        if len(self._records) > NODES_MAX:
            del self._records[
                next((name for name, record in self._records.items() if record.ends is None), node)
            ]
        if record.ends is None and record.count < UNSTABLE_AT:
            return
        record.notified = record.notified or when - record.began >= NOTIFY_AFTER_SECONDS
        longest = max(
            (after - before for before, after in list(pairwise(record.times))[-3:]), default=0.0
        )
        stable_seconds = min(max(CALM_TIMES * longest, CALM_SECONDS_MIN), CALM_SECONDS_MAX)
        record.ends = when + (CALM_SECONDS_MAX if record.notified else stable_seconds)
        times = f"{len(record.times)} times" + (
            " or more" if len(record.times) == TIMES_MAX else ""
        )
        text = f"{node} fell silent and came back {times} within {when - record.began:.0f} s"
        recovery_text = f"{node} sends heartbeats again after {silent:.1f} s"
        piece = confirmation(when, "heartbeat", Subject(node=node), recovery_text)
        self.suspicions.suspect(
            "node.unstable",
            Subject(node=node),
            now=now,
            evidence=(piece,),
            reason=text,
            sure=record.notified,
            decisive=True,
            reason_code="goes_on" if record.notified else "flapping",
            response=None if record.notified else "watch",
        )


def _when(item: tuple[float, str]) -> float:
    return item[0]

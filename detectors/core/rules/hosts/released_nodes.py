"""Report a fault again that a node still shows after its release.

The council opens no second incident for a suspicion that began before the release, so one that
lasts gets a new start.
"""

from typing import Final

from detectors.core.rules.base import Rule, RuleContext
from detectors.core.rules.suspicions import Suspicion
from outrider.incidents import Verdict

#: Time for readings from before a repair to be replaced, and interval of the checks, seconds.
CHECK_SECONDS: Final = 15.0
#: Collectors repeat every state within this time, seconds.
WATCHED_SECONDS: Final = 360.0
#: Evidence of states. Events and counters tell only of the past.
_STATES: Final = frozenset({"gpu_count", "gpu_state", "driver_call", "row_remap", "sensor"})
#: Reason codes of states that are retracted as soon as a reading is good.
_RETRACTED: Final = frozenset({"inventory", "pcie_width", "slow"})


class ReleasedNodeRule(Rule):
    """Watches each node for some minutes after its release."""

    def __init__(self, context: RuleContext) -> None:
        super().__init__(context)
        self._released_t: dict[str, float] = {}

    def node_repaired(self, node: str, now: float) -> None:
        if self.thresholds.is_ongoing and self.suspicions.of_node(node):
            self._released_t[node] = now
            self.wake_at(now + CHECK_SECONDS)

    def advance(self, now: float) -> None:
        for key, known in self.suspicions.by_key.items():
            released_t = self._released_t.get(str(known.subject.node), now)
            if known.since <= released_t <= now - CHECK_SECONDS and _lasts(known, released_t):
                self.suspicions.reset_start_time(key, now)
        self._released_t = {
            node: t for node, t in self._released_t.items() if now < t + WATCHED_SECONDS
        }
        if self._released_t:
            self.wake_at(now + CHECK_SECONDS)


def _lasts(known: Suspicion, released_t: float) -> bool:
    if known.verdict is not Verdict.FAULTY or known.fault.startswith("job."):
        return False
    if known.reason_code in _RETRACTED or known.fault == "nic.down":
        return True
    is_read_again = known.seen >= released_t + CHECK_SECONDS
    return is_read_again and any(piece.kind in _STATES for piece in known.evidence)

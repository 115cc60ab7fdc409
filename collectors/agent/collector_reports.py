"""Report which collectors are working to the witnesses, which compute monitoring coverage."""

import math
from collections.abc import Callable, Container, Mapping
from typing import Final

import msgspec

from collectors.agent.supervisor import CollectorState
from outrider.model.coverage import COLLECTOR_REPORT, COLLECTORS, REASON_CHARS_MAX, CollectorStatus
from outrider.signals import Signal

#: An unchanged report is repeated this often, for a witness that has lost it, seconds.
REPEAT_SECONDS: Final = 300.0
_NAMES: Final = frozenset(name for names in COLLECTORS.values() for name in names)


class CollectorReports:
    """Sends one signal when the state of a collector changes.

    Args:
        users: those who may use the agent. The job of another user's launcher is not watched.
    """

    def __init__(
        self,
        node: str,
        states: Mapping[str, CollectorState],
        send: Callable[[Signal], object],
        users: Container[int],
    ) -> None:
        self._users = users
        self._node = node
        self._states = {name: state for name, state in states.items() if name in _NAMES}
        self._send = send
        self._sent: list[str] = []
        self._due_t = -math.inf

    def send_again(self) -> None:
        """Repeat the report at the next check."""
        self._due_t = -math.inf

    def check(self, now: float) -> None:
        """Send a report if one is due, once every collector has been read or has hung."""
        if any(
            state.supported is None and state.success is None for state in self._states.values()
        ):
            return
        statuses = {name: self._status(state) for name, state in self._states.items()}
        conditions: list[str] = [status.state for status in statuses.values()]
        if not conditions or (conditions == self._sent and now < self._due_t):
            return
        self._sent = conditions
        self._due_t = now + REPEAT_SECONDS
        data = {"states": msgspec.to_builtins(statuses)}
        self._send(Signal(t=now, kind=COLLECTOR_REPORT, node=self._node, source="agent", data=data))

    def _status(self, state: CollectorState) -> CollectorStatus:
        refused = [user for user in state.launcher_users if user not in self._users]
        if refused and state.condition == "reads":
            reason = f"user {refused[0]} runs `outrider run`, and is not in [agent] users"
            return CollectorStatus("broken", reason)
        if state.gap and state.condition == "reads":
            return CollectorStatus("broken", state.gap)
        return CollectorStatus(state.condition, state.reason[:REASON_CHARS_MAX])

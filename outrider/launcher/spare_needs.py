"""Decide for which nodes the coordinating launcher requests spares (`spare_requests`)."""

from typing import Final

from outrider.launcher.coordinator import Coordinator
from outrider.launcher.launch_plan import spare_script
from outrider.launcher.link_state import LinkState
from outrider.launcher.spare_requests import SpareRequests

#: Launchers that a new spare asks whether they coordinate: the first in the order of takeovers.
MEMBERS_NAMED: Final = 8


class SpareNeeds:
    """Compares the nodes that a job has with those that it had.

    Attributes:
        last_slots: the nodes of the last attempt that ran.
    """

    def __init__(self, state: LinkState) -> None:
        self._state = state
        self.requests = SpareRequests(
            state.options.request_spare, self._spare_script, state.log, state.spawn
        )
        self.last_slots: tuple[str, ...] = ()

    def on_attempt(self, coordinator: Coordinator) -> None:
        """Request a spare for each node that the attempt in preparation has lost."""
        if self._requests_spares(coordinator):
            kept = coordinator.healthy_spares(self._state.clock.now()).union(
                coordinator.layout.slots
            )
            self.requests.on_attempt(set(self.last_slots) - kept)

    def on_tick(self, coordinator: Coordinator, now: float) -> None:
        """Request a spare for each node that the job is waiting for."""
        if self._requests_spares(coordinator):
            self.requests.on_waiting(coordinator.missing_nodes(now))

    def _requests_spares(self, coordinator: Coordinator) -> bool:
        """Return whether to ask for nodes. Without its batch host the job is going to be requeued.

        A request would then compete with it for its own nodes.
        """
        host = coordinator.nodes.get(self._state.options.batch_host)
        is_ending = self._state.is_over or (
            host is not None and host.is_silent(self._state.clock.now())
        )
        return bool(self._state.options.request_spare) and not is_ending

    def _spare_script(self, lost: str) -> str:
        """Return the script of a new spare, with the launchers that it can ask now."""
        others = [
            (member.address, member.port)
            for member in self._state.layout.members
            if member.node != lost
        ]
        members = list(dict.fromkeys([self._state.address, *others]))
        return spare_script(
            self._state.options,
            self._state.layout.launch,
            members[:MEMBERS_NAMED],
            has_secret=self._state.secrets is not None,
        )

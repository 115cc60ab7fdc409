"""Apply changes of `[fleet]` in the configuration file to a running witness."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import structlog

from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.topology import topology_of
from detectors.witness.fleet_file import POLL_SECONDS, FleetFile
from outrider.model.fleet import Fleet
from outrider.model.fleet_change import FleetChange

log = structlog.get_logger()


class FleetFollower:
    """Follows one file. Reading it and building the topology take place outside the event loop.

    Args:
        cluster: that of the witness's engine; it has the fleet in force.
        apply: puts a fleet in force; it also gets the difference to the one before.
    """

    def __init__(
        self, path: Path, cluster: ClusterState, apply: Callable[[Fleet, FleetChange], None]
    ) -> None:
        self._file = FleetFile(path)
        self._cluster = cluster
        self._apply = apply
        #: What the file has and the fleet in force has not.
        self._pending = FleetChange()

    async def run(self) -> None:
        """Follow the file until cancelled."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self.check()

    async def check(self) -> None:
        """Put in force what has changed, and remove the nodes that no job holds any longer."""
        old = self._cluster.fleet
        if (section := await asyncio.to_thread(self._file.read_if_changed)) is not None:
            configured = await asyncio.to_thread(section.fleet, old.witnesses)
            self._pending = await asyncio.to_thread(FleetChange.between, old, configured)
        change, waiting = self._cluster.split_change(self._pending)
        if not change:
            return
        fleet = change.applied_to(old)
        await asyncio.to_thread(topology_of, fleet)  # the engine finds it in the cache
        self._pending = waiting
        self._apply(fleet, change)
        log.info(
            "fleet_changed",
            nodes=len(fleet.nodes),
            new_or_changed=len(change.nodes),
            removed=len(change.removed),
        )

    def warnings(self) -> list[str]:
        """Return why the fleet in force is not the file's."""
        error = self._file.error
        return [f"[fleet] cannot be read, so the one before stays: {error}"] if error else []

"""Asks sources outside a silent node whether it has power: its BMC by Redfish, the site's command.

Source: DMTF DSP0266 (Redfish specification) and the schema ComputerSystem: the collection
`/redfish/v1/Systems` lists the systems, `PowerState` is `On`, `Off`, `PoweringOn`, `PoweringOff` or
`Paused`.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Literal

import msgspec
import structlog

from detectors.witness.sources.redfish import BMC_ERRORS, Collection, RedfishClient
from outrider.base.system.clock import Clock
from outrider.base.system.site_commands import fill, run_command, unsafe_value
from outrider.config.power import PowerSection
from outrider.signals import Signal

log = structlog.get_logger()

PowerState = Literal["on", "off"]
#: Nodes asked at the same time; more wait for the next round of probes.
NODES_MAX: Final = 64
#: Systems of one BMC that are read: a chassis has a few.
SYSTEMS_MAX: Final = 8


class _System(msgspec.Struct, frozen=True):
    power_state: str | None = msgspec.field(name="PowerState", default=None)


class PowerProbes:
    """Asks about one node at a time, and reports an answer as a signal of the kind `power`.

    Args:
        observe: gives a signal to the engine.
    """

    def __init__(
        self, section: PowerSection, clock: Clock, observe: Callable[[Signal], None]
    ) -> None:
        self._section = section
        self._clock = clock
        self._observe = observe
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._bmcs = RedfishClient(section)

    def ask(self, node: str) -> None:
        """Ask about a silent node, unless that is under way."""
        if not (self._section.redfish or self._section.command):
            return
        if node not in self._asking and len(self._asking) < NODES_MAX:
            task = asyncio.get_running_loop().create_task(self._ask(node))
            self._asking[node] = task
            task.add_done_callback(lambda _: self._asking.pop(node, None))

    async def close(self) -> None:
        """End all requests."""
        for task in list(self._asking.values()):
            task.cancel()
        await asyncio.gather(*self._asking.values(), return_exceptions=True)
        await self._bmcs.close()

    async def _ask(self, node: str) -> None:
        for source, read in (("redfish", self._read_bmc), ("command", self._run_command)):
            state = await read(node)
            if state is not None:
                now = self._clock.monotonic()
                self._observe(Signal(t=now, kind="power", node=node, value=state, source=source))

    async def _read_bmc(self, node: str) -> PowerState | None:
        """Return the state of a node's power from its BMC; None: unknown."""
        if not self._section.redfish:
            return None
        try:
            async with asyncio.timeout(self._section.timeout_seconds):
                systems = await self._bmcs.get(node, "/redfish/v1/Systems", Collection)
                states = [
                    (await self._bmcs.get(node, system.path, _System)).power_state
                    for system in systems.members[:SYSTEMS_MAX]
                ]
        except BMC_ERRORS as error:
            log.info("power_unknown", node=node, source="redfish", error=repr(error)[:200])
            return None
        if not states:
            return None
        if all(state == "Off" for state in states):
            return "off"
        # A system that is being switched on or off may be read too early or too late.
        return "on" if all(state == "On" for state in states) else None

    async def _run_command(self, node: str) -> PowerState | None:
        """Return the answer of the site's command; None: unknown."""
        command = self._section.command
        if not command:
            return None
        values = {"node": node}
        if (reason := unsafe_value(command, values)) is not None:
            log.warning("power_unknown", node=node, source="command", error=reason)
            return None
        result = await run_command(fill(command, values), self._section.timeout_seconds)
        if result.status == 0 and result.output in ("on", "off"):
            return result.output  # type: ignore[return-value]
        why = result.failure or f"it says {result.output!r}"
        log.info("power_unknown", node=node, source="command", error=why)
        return None

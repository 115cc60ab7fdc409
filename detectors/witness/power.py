"""Asks sources outside a silent node whether it has power: its BMC by Redfish, the site's command.

Source: DMTF DSP0266 (Redfish specification) and the schema ComputerSystem: the collection
`/redfish/v1/Systems` lists the systems, `PowerState` is `On`, `Off`, `PoweringOn`, `PoweringOff` or
`Paused`.
"""

import asyncio
import ssl
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

import aiohttp
import msgspec
import structlog

from outrider.config.power import PowerSection
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal
from outrider.system.clock import Clock
from outrider.system.site_commands import fill, run_command, unsafe_value

log = structlog.get_logger()

PowerState = Literal["on", "off"]
#: Nodes asked at the same time; more wait for the next round of probes.
NODES_MAX: Final = 64
#: Systems of one BMC that are read: a chassis has a few.
SYSTEMS_MAX: Final = 8
ANSWER_BYTES_MAX: Final = 1 << 20


class _Reference(msgspec.Struct, frozen=True):
    path: str = msgspec.field(name="@odata.id")


class _Systems(msgspec.Struct, frozen=True):
    members: tuple[_Reference, ...] = msgspec.field(name="Members")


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
        self._session: aiohttp.ClientSession | None = None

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
        if self._session is not None:
            await self._session.close()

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
        base = self._section.redfish.replace("{node}", node)
        try:
            async with asyncio.timeout(self._section.timeout_seconds):
                body = await self._get(f"{base}/redfish/v1/Systems")
                systems = msgspec.json.decode(body, type=_Systems).members[:SYSTEMS_MAX]
                states = [
                    msgspec.json.decode(await self._get(base + one.path), type=_System).power_state
                    for one in systems
                ]
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError, *UNREADABLE) as error:
            log.info("power_unknown", node=node, source="redfish", error=repr(error)[:200])
            return None
        if not states:
            return None
        if all(state == "Off" for state in states):
            return "off"
        # A system that is being switched on or off may be read too early or too late.
        return "on" if all(state == "On" for state in states) else None

    async def _get(self, url: str) -> bytes:
        if self._session is None:
            self._session = self._open()
        async with self._session.get(url, allow_redirects=False) as answer:
            answer.raise_for_status()
            if answer.status != 200:
                raise ValueError(f"status {answer.status}")
            body = b""
            async for part in answer.content.iter_any():
                body += part
                if len(body) > ANSWER_BYTES_MAX:
                    raise ValueError(f"the answer has more than {ANSWER_BYTES_MAX} bytes")
            return body

    def _open(self) -> aiohttp.ClientSession:
        section = self._section
        context = ssl.create_default_context(cafile=section.ca_file or None)
        if not section.check_certificates:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        headers = {"Accept": "application/json"}
        if section.login_file:
            login = Path(section.login_file).read_bytes().strip()
            headers["Authorization"] = f"Basic {b64encode(login).decode()}"
        return aiohttp.ClientSession(
            headers=headers, trust_env=False, connector=aiohttp.TCPConnector(ssl=context)
        )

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

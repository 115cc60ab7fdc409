"""Read the health of fans and power supplies from the nodes' BMCs, as signals `sensor`.

Source: DMTF's Redfish schemas Chassis 1.28, Thermal 1.7, Power 1.7, ThermalSubsystem 1.5,
PowerSubsystem 1.1, Fan 1.6, PowerSupply 1.6, Redundancy 1.7, and Status in Resource.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from detectors.witness.redfish import BMC_ERRORS, Collection, Link, RedfishClient, Resource
from outrider.cli.plurals import counted
from outrider.config.power import PowerSection
from outrider.fleet import Fleet
from outrider.signals import SensorPart, Signal
from outrider.system.clock import Clock

#: BMCs that are read at the same time.
PARALLEL: Final = 32
#: Members of one collection that are read. A GPU server lists each GPU and switch as a chassis.
MEMBERS_MAX: Final = 64
#: A BMC takes longer for its sensors than for its power state, seconds for one answer.
ANSWER_SECONDS: Final = 20.0


class _Status(msgspec.Struct, frozen=True, rename="pascal"):
    state: str | None = None
    health: str | None = None


class _Component(msgspec.Struct, frozen=True, rename="pascal"):
    """A fan, a power supply, or a redundant group of either."""

    id: str | None = None
    member_id: str | None = None
    name: str | None = None
    #: A text is against the schema. It makes this part's health unknown, and not that of all parts.
    status: _Status | str | None = None
    line_input_status: str | None = None

    def problem(self) -> str | None:
        """Return what is wrong; empty: nothing; None: it is not known, or the bay is empty."""
        status = self.status if isinstance(self.status, _Status) else _Status()
        if status.state == "Absent":
            return None
        if self.line_input_status in ("LossOfInput", "OutOfRange"):
            return f"line input {self.line_input_status}"
        if status.health in ("Warning", "Critical"):
            return f"health {status.health}"
        return "" if status.health == "OK" else None


class _Chassis(msgspec.Struct, frozen=True, rename="pascal"):
    thermal: Link | None = None
    power: Link | None = None
    thermal_subsystem: Link | None = None
    power_subsystem: Link | None = None


class _Parts(msgspec.Struct, frozen=True, rename="pascal"):
    """Thermal and Power, which contain their parts, or a subsystem, which links to them."""

    fans: tuple[_Component | None, ...] | Link = ()
    power_supplies: tuple[_Component | None, ...] | Link = ()
    redundancy: tuple[_Component | None, ...] = ()
    fan_redundancy: tuple[_Component | None, ...] = ()
    power_supply_redundancy: tuple[_Component | None, ...] = ()


class _Sensor(NamedTuple):
    part: SensorPart
    name: str


class BmcSensors:
    """Reads all BMCs again and again. Each witness does, because each one votes.

    Args:
        fleet: returns the one in force.
        observe: gives a signal to the engine.
    """

    def __init__(
        self,
        section: PowerSection,
        fleet: Callable[[], Fleet],
        clock: Clock,
        observe: Callable[[Signal], None],
    ) -> None:
        self._seconds = section.sensors_seconds
        self._client = RedfishClient(section)
        self._fleet = fleet
        self._clock = clock
        self._observe = observe
        self._failed: dict[str, set[_Sensor]] = {}
        #: Node -> why its sensors are not known.
        self._unknown: dict[str, str] = {}

    async def run(self) -> None:
        """Read until cancelled; return at once if `[power]` does not ask for it."""
        while self._seconds:
            began = self._clock.monotonic()
            await self.read_all()
            await asyncio.sleep(began + self._seconds - self._clock.monotonic())

    async def close(self) -> None:
        """Close the connections."""
        await self._client.close()

    def warnings(self) -> list[str]:
        """Return which nodes' sensors are not known."""
        if not self._unknown:
            return []
        node, why = min(self._unknown.items())
        nodes = counted(len(self._unknown), "node")
        return [f"fans and power supplies of {nodes} are not read; the BMC of {node}: {why}"]

    async def read_all(self) -> None:
        """Read each BMC once."""
        nodes = {entry.node for entry in self._fleet().nodes}
        self._failed = {node: self._failed[node] for node in self._failed.keys() & nodes}
        self._unknown = {node: self._unknown[node] for node in self._unknown.keys() & nodes}
        waiting = iter(sorted(nodes))

        async def work() -> None:
            for node in waiting:
                await self._read(node)

        await asyncio.gather(*(work() for _ in range(PARALLEL)))

    async def _read(self, node: str) -> None:
        why = "it shows the health of none"
        try:
            async for sensor, problem in self._sensors(node):
                why = ""
                self._report(node, sensor, problem)
        except BMC_ERRORS as error:
            why = str(error)[:120] or "no answer in time"
        if why:
            self._unknown[node] = why
        else:
            self._unknown.pop(node, None)

    def _report(self, node: str, sensor: _Sensor, problem: str) -> None:
        """Report each reading of a failure, and the first one after it."""
        failed = self._failed.setdefault(node, set())
        if problem:
            failed.add(sensor)
        elif sensor in failed:
            failed.remove(sensor)
        else:
            return
        self._observe(
            Signal(
                t=self._clock.monotonic(),
                kind="sensor",
                node=node,
                source="redfish",
                value="failed" if problem else "ok",
                data=sensor._asdict(),
                text=problem or None,
            )
        )

    async def _sensors(self, node: str) -> AsyncIterator[tuple[_Sensor, str]]:
        listed = await self._get(node, "/redfish/v1/Chassis", Collection)
        for member in listed.members[:MEMBERS_MAX]:
            chassis = await self._get(node, member.path, _Chassis)
            member_name = member.path.rstrip("/").rpartition("/")[2]
            # The deprecated resources come first, because each takes one request.
            links: dict[SensorPart, Link | None] = {
                "fan": chassis.thermal or chassis.thermal_subsystem,
                "power_supply": chassis.power or chassis.power_subsystem,
            }
            for part, link in links.items():
                if link is None:
                    continue
                parts = await self._get(node, link.path, _Parts)
                units = await self._members(node, parts.fans or parts.power_supplies)
                groups = (*parts.redundancy, *parts.fan_redundancy, *parts.power_supply_redundancy)
                for name, problem in (*_problems(units, ""), *_problems(groups, "redundancy ")):
                    yield _Sensor(part, f"{member_name[:30]} {name}"), problem

    async def _members(
        self, node: str, parts: tuple[_Component | None, ...] | Link
    ) -> Iterable[_Component | None]:
        if not isinstance(parts, Link):
            return parts[:MEMBERS_MAX]
        members = (await self._get(node, parts.path, Collection)).members[:MEMBERS_MAX]
        return [await self._get(node, member.path, _Component) for member in members]

    async def _get(self, node: str, path: str, kind: type[Resource]) -> Resource:
        async with asyncio.timeout(ANSWER_SECONDS):
            return await self._client.get(node, path, kind)


def _problems(components: Iterable[_Component | None], prefix: str) -> Iterator[tuple[str, str]]:
    """Yield name and problem of those whose health is known. Only their ids are unique."""
    for index, component in enumerate(components):
        if component is not None and (problem := component.problem()) is not None:
            key = (component.member_id or component.id or str(index))[-24:]
            name = f"{component.name[:30]} [{key}]" if component.name else key
            yield prefix + name, problem

"""Find where a BMC lists its fans and power supplies, and read their health.

Source: DMTF's Redfish schemas Chassis 1.28, Thermal 1.7, Power 1.7, ThermalSubsystem 1.5,
PowerSubsystem 1.1, Fan 1.6, PowerSupply 1.6, Redundancy 1.7, Sensor 1.7, and Status in Resource.
"""

import asyncio
import contextlib
import math
import os
import re
import ssl
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import aiohttp
import msgspec

from detectors.witness.sources.redfish import BMC_ERRORS, Collection, Link, RedfishClient
from outrider.base.system.clock import Clock
from outrider.signals import SensorPart

#: Members of one collection that are read. A GPU server lists each GPU and switch as a chassis.
MEMBERS_MAX: Final = 64
#: A BMC takes longer for its sensors than for its power state, seconds for one answer.
ANSWER_SECONDS: Final = 20.0
#: Pages of one collection that are read. The sensors of a DGX H100 take four.
PAGES_MAX: Final = 16
#: Seconds between two searches of all chassis, and after a search or a reading with an error.
SEARCH_SECONDS: Final = 6 * 3600.0
SEARCH_RETRY_SECONDS: Final = 900.0
#: The id and the `ReadingType` of the sensors that stand in for parts without a health of their
#: own: the fans of a GB200, and the power supplies of a DGX H100.
_SENSORS: Final[dict[SensorPart, tuple[re.Pattern[str], str]]] = {
    "fan": (re.compile("fan", re.IGNORECASE), "Rotational"),
    "power_supply": (re.compile("psu", re.IGNORECASE), "Power"),
}
_CONNECTION_ERRORS: Final = (aiohttp.ClientError, OSError)


class PartHealth(NamedTuple):
    """A fan, a power supply or a redundant group, and what is wrong with it; empty: nothing."""

    part: SensorPart
    name: str
    problem: str


class BmcReading(msgspec.Struct, frozen=True, omit_defaults=True):
    """One reading of a BMC.

    Attributes:
        t: its monotonic time.
        error: why some or all parts are not known.
        is_unreachable: no request succeeded.
        missing: the kinds of parts of which the BMC shows no health.
    """

    parts: tuple[PartHealth, ...] = ()
    t: float = 0.0
    error: str = ""
    is_unreachable: bool = False
    missing: tuple[SensorPart, ...] = ()


class _Status(msgspec.Struct, frozen=True, rename="pascal"):
    state: str | None = None
    health: str | None = None


class _Component(msgspec.Struct, frozen=True, rename="pascal"):
    """A fan, a power supply, or a redundant group or a sensor of either."""

    id: str | None = None
    member_id: str | None = None
    name: str | None = None
    #: A text is against the schema. It makes this part's health unknown, and not that of all parts.
    status: _Status | str | None = None
    line_input_status: str | None = None
    reading_type: str | None = None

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
    sensors: Link | None = None


class _Parts(msgspec.Struct, frozen=True, rename="pascal"):
    """Thermal and Power, which contain their parts, or a subsystem, which links to them."""

    fans: tuple[_Component | None, ...] | Link = ()
    power_supplies: tuple[_Component | None, ...] | Link = ()
    redundancy: tuple[_Component | None, ...] = ()
    fan_redundancy: tuple[_Component | None, ...] = ()
    power_supply_redundancy: tuple[_Component | None, ...] = ()

    @property
    def inline(self) -> tuple[_Component | None, ...]:
        units = self.fans or self.power_supplies
        return () if isinstance(units, Link) else units[:MEMBERS_MAX]

    @property
    def groups(self) -> tuple[_Component | None, ...]:
        return (*self.redundancy, *self.fan_redundancy, *self.power_supply_redundancy)


class _PartSource(NamedTuple):
    """A resource with a health: one `_Component`, or `_Parts`."""

    part: SensorPart
    chassis: str
    path: str
    is_single: bool


class BmcParts:
    """One node's BMC. A search takes about 200 requests on a GPU server, so its result is kept."""

    def __init__(self, client: RedfishClient, node: str, clock: Clock) -> None:
        self._client = client
        self._node = node
        self._clock = clock
        self._sources: list[_PartSource] = []
        self._searched_t = -math.inf
        self._search_error = ""
        self._error = ""
        self._has_answered = False

    async def read(self) -> BmcReading:
        """Return the health of all parts that have one."""
        now = self._clock.monotonic()
        is_due = now - self._searched_t >= (SEARCH_RETRY_SECONDS if self._error else SEARCH_SECONDS)
        self._error = ""
        self._has_answered = False
        parts: list[PartHealth] = []
        try:
            if is_due:
                await self._search()
            for source in self._sources:
                with self._skipping_bad_answer():
                    parts += await self._read(source)
        except BMC_ERRORS as error:
            self._error = _error_text(error)
        is_unreachable = bool(self._error) and not self._has_answered
        self._error = self._error or self._search_error
        if not (parts or self._error):
            self._error = "it shows the health of no fan or power supply"
        missing = set() if self._error else _SENSORS.keys() - {own.part for own in parts}
        return BmcReading(tuple(parts), now, self._error, is_unreachable, tuple(missing))

    async def _read(self, source: _PartSource) -> list[PartHealth]:
        if source.is_single:
            unit = await self._get(source.path, _Component)
            unit = msgspec.structs.replace(unit, id=unit.id or _last_segment(source.path))
            problems = list(_problems([unit], ""))
        else:
            parts = await self._get(source.path, _Parts)
            problems = [*_problems(parts.inline, ""), *_problems(parts.groups, "redundancy ")]
        return [
            PartHealth(source.part, f"{source.chassis[:30]} {name}", problem)
            for name, problem in problems
        ]

    async def _search(self) -> None:
        """Find the sources. After an error, those of the last search are kept as well."""
        paths = (await self._members("/redfish/v1/Chassis"))[:MEMBERS_MAX]
        found: list[_PartSource] = []
        try:
            await self._search_chassis(paths, found)
        except _CONNECTION_ERRORS as error:
            self._error = _error_text(error)
        self._sources = list(dict.fromkeys(found + self._sources if self._error else found))
        self._search_error = self._error
        self._searched_t = self._clock.monotonic()

    async def _search_chassis(self, paths: list[str], found: list[_PartSource]) -> None:
        lacking = set(_SENSORS)
        sensors = {}
        for path in paths:
            name = _last_segment(path)
            chassis = _Chassis()
            with self._skipping_bad_answer():
                chassis = await self._get(path, _Chassis)
            if chassis.sensors:
                sensors[name] = chassis.sensors.path
            # The deprecated resources come first, because each takes one request.
            places: dict[SensorPart, tuple[Link | None, ...]] = {
                "fan": (chassis.thermal, chassis.thermal_subsystem),
                "power_supply": (chassis.power, chassis.power_subsystem),
            }
            for part, links in places.items():
                for link in filter(None, links):
                    with self._skipping_bad_answer():
                        if await self._add_parts(_PartSource(part, name, link.path, False), found):
                            lacking.discard(part)
                            break
        for name, path in sensors.items() if lacking else ():
            with self._skipping_bad_answer():
                await self._add_sensors(name, path, lacking, found)

    async def _add_parts(self, source: _PartSource, found: list[_PartSource]) -> bool:
        """Add what has a status, as an empty bay has. Return whether a part's health is known."""
        parts = await self._get(source.path, _Parts)
        units = list(parts.inline)
        if any(own and own.status for own in (*units, *parts.groups)):
            found.append(source)
        if isinstance(link := parts.fans or parts.power_supplies, Link):
            for path in (await self._members(link.path))[:MEMBERS_MAX]:
                with self._skipping_bad_answer():
                    units.append(unit := await self._get(path, _Component))
                    if unit.status or unit.line_input_status:
                        found.append(source._replace(path=path, is_single=True))
        return any(_problems(units, ""))

    async def _add_sensors(
        self, chassis: str, collection: str, parts: set[SensorPart], found: list[_PartSource]
    ) -> None:
        paths = await self._members(collection)
        for part in sorted(parts):
            pattern, reading_type = _SENSORS[part]
            for path in [own for own in paths if pattern.search(_last_segment(own))][:MEMBERS_MAX]:
                with self._skipping_bad_answer():
                    if (await self._get(path, _Component)).reading_type == reading_type:
                        found.append(_PartSource(part, chassis, path, True))

    async def _members(self, path: str) -> list[str]:
        members = []
        for _ in range(PAGES_MAX):
            page = await self._get(path, Collection)
            members += [member.path for member in page.members]
            if not page.next_page:
                break
            path = page.next_page
        return list(dict.fromkeys(members))

    async def _get[Resource](self, path: str, kind: type[Resource]) -> Resource:
        async with asyncio.timeout(ANSWER_SECONDS):
            resource = await self._client.get(self._node, path, kind)
        self._has_answered = True
        return resource

    @contextlib.contextmanager
    def _skipping_bad_answer(self) -> Iterator[None]:
        """Note the error of one resource, so that it does not hide the others."""
        try:
            yield
        except _CONNECTION_ERRORS:
            raise
        except BMC_ERRORS as error:
            self._error = self._error or _error_text(error)


def _error_text(error: BaseException) -> str:
    """Return the cause without the host's name, so that nodes with one cause are one blind spot."""
    if isinstance(error, ssl.SSLError):
        return "TLS failed; see ca_file and check_certificates in [power]"
    if isinstance(error, aiohttp.ClientConnectorError):
        number = error.errno or 0  # negative for a name that does not resolve
        return f"cannot connect: {os.strerror(number) if number > 0 else error.strerror}"
    return str(error)[:120] or "no answer in time"


def _last_segment(path: str) -> str:
    return path.rstrip("/").rpartition("/")[2]


def _problems(components: Iterable[_Component | None], prefix: str) -> Iterator[tuple[str, str]]:
    """Yield name and problem of those whose health is known. Only their ids are unique."""
    for index, component in enumerate(components):
        if component is not None and (problem := component.problem()) is not None:
            key = (component.member_id or component.id or str(index))[-24:]
            name = f"{component.name[:30]} [{key}]" if component.name else key
            yield prefix + name, problem

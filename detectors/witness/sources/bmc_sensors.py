"""Turn the health of fans and power supplies in the nodes' BMCs into signals `sensor`.

The witnesses divide the BMCs among themselves. Each one votes, so each passes what it has read to
the others through the ledger. A witness has a share as long as it renews its entry there.
"""

import asyncio
import contextlib
import hashlib
import math
import sys
from collections.abc import Callable
from typing import Final

import msgspec

from detectors.ledger.protocol import Control, Ledger, LedgerError
from detectors.witness.sources.bmc_parts import BmcParts, BmcReading
from detectors.witness.sources.redfish import RedfishClient
from outrider.base.plurals import counted
from outrider.base.system.clock import Clock
from outrider.config.power import PowerSection
from outrider.model.coverage import Gap
from outrider.model.fleet import Fleet
from outrider.signals import SensorPart, Signal

#: BMCs that one witness reads at the same time.
PARALLEL: Final = 32
CONTROL_KIND: Final = "bmc_readings"
#: Well below the shortest `sensors_seconds`, so that the other witnesses see each reading.
EXCHANGE_SECONDS: Final = 3.0
#: After this time without a renewal, the other witnesses take over a witness's BMCs.
ENTRY_SECONDS: Final = 60.0
_KINDS: Final = ("sensors",)


class _Entry(msgspec.Struct, frozen=True):
    """What a witness shares. Healthy nodes and parts are left out, unless they have recovered."""

    readings: dict[str, BmcReading]


class BmcSensors:
    """Reads this witness's share of the BMCs again and again.

    Args:
        fleet: returns the one in force.
        observe: gives a signal to the engine.
        ledger: None: this reader is alone.
    """

    def __init__(
        self,
        section: PowerSection,
        fleet: Callable[[], Fleet],
        clock: Clock,
        observe: Callable[[Signal], None],
        ledger: Ledger | None = None,
        witness: str = "",
    ) -> None:
        self._seconds = section.sensors_seconds
        self._client = RedfishClient(section)
        self._fleet = fleet
        self._clock = clock
        self._observe = observe
        self._ledger = ledger
        self._witness = witness
        self._bmcs: dict[str, BmcParts] = {}
        self._failed: dict[str, set[tuple[SensorPart, str]]] = {}
        self._own: dict[str, BmcReading] = {}
        self._others: dict[str, dict[str, BmcReading]] = {}
        self._published = b""
        self._renewal_due = -math.inf

    async def run(self) -> None:
        """Read until cancelled; return at once if `[power]` does not ask for it."""
        if not self._seconds:
            return
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_reading())
            while True:
                with contextlib.suppress(LedgerError):  # the witness reports the ledger's state
                    await self.exchange()
                await asyncio.sleep(EXCHANGE_SECONDS)

    async def close(self) -> None:
        """Close the connections."""
        await self._client.close()

    def gaps(self, node: str) -> tuple[Gap, ...]:
        """Return what is not known of a node's fans and power supplies."""
        if not self._own and not any(self._others.values()):
            return ()
        reading = self._best_reading(node)
        if reading.error:
            return (Gap(kinds=_KINDS, reason=f"BMC: {reading.error}"),)
        return tuple(
            Gap(
                kinds=_KINDS,
                reason=f"BMC: it shows the health of no {part.replace('_', ' ')}",
                is_blind=False,
            )
            for part in reading.missing
        )

    def warnings(self) -> list[str]:
        """Return which nodes' sensors are not known."""
        listed = set(self._own).union(*self._others.values())
        errors = {node: error for node in listed if (error := self._best_reading(node).error)}
        if not errors:
            return []
        node, why = min(errors.items())
        nodes = counted(len(errors), "node")
        return [f"fans and power supplies of {nodes} are not read; the BMC of {node}: {why}"]

    async def read_all(self) -> None:
        """Read each BMC of this witness once."""
        nodes = {entry.node for entry in self._fleet().nodes}
        self._failed = {node: self._failed[node] for node in self._failed.keys() & nodes}
        self._bmcs = {
            node: self._bmcs.get(node) or BmcParts(self._client, node, self._clock)
            for node in sorted(filter(self._is_own, nodes))
        }
        self._own = {node: own for node, own in self._own.items() if node in self._bmcs}
        waiting = iter(self._bmcs.items())

        async def work() -> None:
            for node, bmc in waiting:
                self._add_own(node, await bmc.read())

        await asyncio.gather(*(work() for _ in range(PARALLEL)))

    async def exchange(self) -> None:
        """Publish this witness's readings, and report the new ones of the others."""
        if self._ledger is None:
            return
        body = msgspec.json.encode(_Entry(self._own))
        if body != self._published or self._clock.monotonic() >= self._renewal_due:
            await self._ledger.put_control(
                Control(
                    kind=CONTROL_KIND,
                    key=self._witness,
                    body=msgspec.Raw(body),
                    seconds_left=ENTRY_SECONDS,
                )
            )
            self._published = body
            self._renewal_due = self._clock.monotonic() + ENTRY_SECONDS / 3
        others = {}
        for control in await self._ledger.controls(jobs_after=sys.maxsize):
            if control.kind == CONTROL_KIND and control.key != self._witness:
                with contextlib.suppress(msgspec.DecodeError):  # its BMCs are then read here too
                    others[control.key] = msgspec.json.decode(control.body, type=_Entry).readings
        for witness, readings in others.items():
            for node, reading in readings.items():
                if reading != self._others.get(witness, {}).get(node):
                    self._report(node, reading)
        self._others = others

    async def _keep_reading(self) -> None:
        await asyncio.sleep(1.5 * EXCHANGE_SECONDS)  # witnesses that start together meet first
        while True:
            began = self._clock.monotonic()
            await self.read_all()
            await asyncio.sleep(began + self._seconds - self._clock.monotonic())

    def _is_own(self, node: str) -> bool:
        """Return whether no witness before this one reaches the BMC (rendezvous hashing)."""

        def rank(witness: str) -> bytes:
            return hashlib.blake2s(f"{witness}/{node}".encode()).digest()

        return all(
            node in readings and readings[node].is_unreachable
            for witness, readings in self._others.items()
            if rank(witness) < rank(self._witness)
        )

    def _best_reading(self, node: str) -> BmcReading:
        readings = (known[node] for known in (self._own, *self._others.values()) if node in known)
        return min(readings, key=lambda reading: bool(reading.error), default=BmcReading())

    def _add_own(self, node: str, reading: BmcReading) -> None:
        """Report and share each reading of a failure, and the first one after it."""
        failed = self._failed.get(node, ())
        parts = tuple(own for own in reading.parts if own.problem or (own.part, own.name) in failed)
        reading = msgspec.structs.replace(reading, parts=parts, t=reading.t if parts else 0.0)
        self._report(node, reading)
        if reading != BmcReading() or any(node in known for known in self._others.values()):
            self._own[node] = reading
        else:
            self._own.pop(node, None)

    def _report(self, node: str, reading: BmcReading) -> None:
        for part, name, problem in reading.parts:
            failed = self._failed.setdefault(node, set())
            if problem:
                failed.add((part, name))
            else:
                failed.discard((part, name))
            self._observe(
                Signal(
                    t=self._clock.monotonic(),
                    kind="sensor",
                    node=node,
                    source="redfish",
                    value="failed" if problem else "ok",
                    data={"part": part, "name": name},
                    text=problem or None,
                )
            )

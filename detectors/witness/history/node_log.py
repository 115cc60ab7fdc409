"""Select the node data that a vendor ticket needs: GPU identities, errors, sensors and tests."""

from collections import Counter
from typing import Any, Final

import msgspec

from outrider.signals import Signal

KINDS: Final = frozenset({"xid", "sxid", "ecc", "row_remap", "gpu_count", "sensor", "node_check"})
#: Entries of one kind for each node and day. The last one records that there were more.
DAILY_MAX: Final = 200
#: A count of corrected errors is noted once in this time at most, seconds.
CORRECTED_SECONDS: Final = 3600.0
TEXT_MAX: Final = 300
GPUS_MAX: Final = 16
_COUNTS: Final = ("corrected", "uncorrected", "pending", "failed")
_IDENTITY: Final = ("gpu", "uuid", "pci", "serial", "model", "vbios", "driver")


class NodeLogEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="node"):
    """One entry of a node's log.

    Attributes:
        wall: seconds since 1970.
        kind: `xid`, `sxid`, `ecc`, `row_remap`, `sensor`, `node_check`, `gpu` (an identity), or
            `more` (the day's limit).
        values: the code, the counts, or the identity.
    """

    node: str
    wall: float
    kind: str
    gpu: int | None = None
    uuid: str | None = None
    text: str = ""
    values: dict[str, int | str] = {}


class NodeLog:
    """Turns signals of known nodes into entries. `new`: those that the caller has not taken.

    Identities and counts are noted when they change, and again each day, so that they outlive the
    oldest files. Counts of zero are left out.
    """

    def __init__(self, nodes: frozenset[str]) -> None:
        self.new: list[NodeLogEntry] = []
        self.nodes = nodes
        self._day = 0
        self._counts: Counter[tuple[str, str]] = Counter()
        #: What was noted today of each part: when, and its values or their hash.
        self._noted: dict[tuple[Any, ...], tuple[float, Any]] = {}

    def add(self, signal: Signal, wall: float) -> None:
        """Note a signal of one of `KINDS`, if it is news."""
        if signal.node not in self.nodes:
            return
        if (day := int(wall // 86_400)) != self._day:
            self._day = day
            self._counts.clear()
            self._noted.clear()
        if signal.kind == "gpu_count":
            self._add_identities(signal, wall)
        elif signal.kind in ("ecc", "row_remap"):
            self._add_counts(signal, wall)
        elif signal.kind == "node_check":
            self._add_check(signal, wall)
        elif signal.kind == "sensor":
            self._add_sensor(signal, wall)
        elif isinstance(signal.value, int | float):
            self._append(signal, wall, signal.kind, {"code": f"{signal.value:g}"})

    def _add_identities(self, signal: Signal, wall: float) -> None:
        gpus = signal.data.get("gpus")
        if not isinstance(gpus, list | tuple):
            return
        digest = hash(repr(gpus))
        if self._noted.get((signal.node,), (0.0, None))[1] == digest:
            return
        self._noted[signal.node,] = wall, digest
        for gpu in gpus[:GPUS_MAX]:
            if isinstance(gpu, dict):
                known = (key for key in _IDENTITY if gpu.get(key) not in (None, ""))
                self._append(signal, wall, "gpu", {key: str(gpu[key])[:80] for key in known})

    def _add_check(self, signal: Signal, wall: float) -> None:
        """Note a result. That of an order is repeated until the council has it."""
        order = signal.data.get("order")
        if order and self._noted.get((signal.node, signal.kind), (0.0, None))[1] == order:
            return
        occasion = str(signal.data.get("occasion"))[:20]
        if self._append(
            signal, wall, signal.kind, {"result": str(signal.value)[:20], "occasion": occasion}
        ):
            self._noted[signal.node, signal.kind] = wall, order

    def _add_sensor(self, signal: Signal, wall: float) -> None:
        part, name = (str(signal.data.get(key))[:120] for key in ("part", "name"))
        sensor = (signal.node, signal.kind, part, name)
        state = str(signal.value)[:20]
        if self._noted.get(sensor, (0.0, None))[1] == state:
            return
        if self._append(signal, wall, signal.kind, {"part": part, "name": name, "state": state}):
            self._noted[sensor] = wall, state

    def _add_counts(self, signal: Signal, wall: float) -> None:
        data = signal.data
        counts = {key: data[key] for key in _COUNTS if isinstance(data.get(key), int)}
        location: dict[str, str] = {
            key: str(data[key])[:20] for key in ("scope", "where") if key in data
        }
        part = (signal.node, signal.kind, signal.gpu, *location.values())
        noted_at, before = self._noted.get(part, (-CORRECTED_SECONDS, {}))
        if counts == before or not (before or any(counts.values())):
            return
        only_corrected = signal.kind == "ecc" and {**counts, "corrected": 0} == {
            **before,
            "corrected": 0,
        }
        if only_corrected and wall - noted_at < CORRECTED_SECONDS:
            return
        if self._append(signal, wall, signal.kind, {**location, **counts}):
            self._noted[part] = wall, counts

    def _append(self, signal: Signal, wall: float, kind: str, values: dict[str, int | str]) -> bool:
        node = str(signal.node)
        self._counts[node, kind] += 1
        count = self._counts[node, kind]
        if count == DAILY_MAX + 1:
            text = f"further entries of kind {kind} are left out until midnight UTC"
            self.new.append(NodeLogEntry(node=node, wall=wall, kind="more", text=text))
        if count > DAILY_MAX:
            return False
        self.new.append(
            NodeLogEntry(
                node=node,
                wall=round(wall, 3),
                kind=kind,
                gpu=signal.gpu,
                uuid=signal.uuid,
                text=(signal.text or "")[:TEXT_MAX],
                values=values,
            )
        )
        return True

"""The table of which ranks hold the same state, as found by `outrider.snapshots.replicas`.

Slot 0 writes it, and every rank reads it after each comparison. So it is a table of which a rank
reads the head and its own row (`outrider.snapshots.slot_table`), and the head's data on all slots
is packed: for a regular mesh that takes about a hundred bytes.
"""

import base64
import functools
import hashlib
import itertools
import json
import sys
import zlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from outrider.snapshots import files, slot_table

FOLDER: Final = "replicas"
HOLDERS: Final = "holders"
#: The same, but kept for the next attempt, which finds the copies in memory by it.
LAST_HOLDERS: Final = "last-holders"
#: Format 1 is one JSON object, in a file whose name ends with `.json`; 2 has no second partners,
#: and 3 and 4 lack `partner_slots`.
_FORMAT: Final = 5


class SnapshotSchedule(NamedTuple):
    """Steps of periodic snapshots: `first`, and then each `every` steps; 0: none."""

    first: int = 0
    every: int = 0

    def after(self, step: int) -> int:
        """Return the first of these steps that is later than `step`."""
        if not self.every:
            return sys.maxsize
        return max(self.first, step + 1 + (self.first - step - 1) % self.every)


@dataclass(frozen=True, slots=True, kw_only=True)
class Holders:
    """Which ranks held the same state when all were compared last.

    A rank that reads it gets `nodes`, `partners`, `partner_addresses` and `homes` of its own slot
    only.

    Attributes:
        step: at whose end they were compared; -1: not yet.
        first: by slot, the lowest slot with the same state.
        copied: slots that copy their state while they train, after the steps whose numbers are
            divisible by `every`: one for each different state, if one of them would be lost with
            its node.
        send_every: the same interval for the copies that go to the partner; 0: all do.
        nodes: slot -> its node, if there are partners or `homes`.
        partners: node -> the node that keeps copies of its ranks' states too.
        partner_addresses: slot -> `address:port` at which that node hands its copies out.
        second_partners, second_partner_addresses: the same of a further node, where the agents want
            two.
        partner_slots: for the first and the second partners: by slot, a slot of that node.
        homes: slot -> the address of its own node, which holds what it sends if `send_every` is
            set. If no slot is `copied`, it hands out what the rank has copied at a fault.
        copies_key: secret of this attempt, for which they do so. Those who can read it can read the
            job's snapshots too.
        schedule: of periodic snapshots whose interval is in seconds.
        why_fixed_size: why the job cannot continue on another number of ranks. It is not in the
            file, because only the launchers need it (`outrider.snapshots.fixed_size`).
    """

    step: int = -1
    first: tuple[int, ...] = ()
    copied: frozenset[int] = frozenset()
    every: int = 1
    send_every: int = 0
    nodes: Mapping[int, str] = field(default_factory=dict)
    partners: Mapping[str, str] = field(default_factory=dict)
    partner_addresses: Mapping[int, str] = field(default_factory=dict)
    second_partners: Mapping[str, str] = field(default_factory=dict)
    second_partner_addresses: Mapping[int, str] = field(default_factory=dict)
    partner_slots: tuple[tuple[int, ...], ...] = ()
    homes: Mapping[int, str] = field(default_factory=dict)
    copies_key: str = ""
    schedule: SnapshotSchedule = field(default_factory=SnapshotSchedule)
    why_fixed_size: str = ""

    @property
    def series(self) -> str:
        """A name for this attempt's copies that does not reveal the key."""
        return hashlib.blake2s(self.copies_key.encode(), digest_size=8).hexdigest()

    def states_on(self, slots: Collection[int]) -> set[int]:
        """Return the states that the nodes with exactly these slots have, also as partners."""
        kept = (slot for of in self.partner_slots for slot in self.copied if of[slot] in slots)
        return {self.first[slot] for slot in itertools.chain(slots, kept)}


class _Row(NamedTuple):
    """What the file has of one slot."""

    node: str
    partner: str
    keeper: str | None
    home: str | None
    second_partner: str | None = None
    second_keeper: str | None = None


def write_holders(job_folder: Path, holders: Holders) -> None:
    """Write the result of a comparison for the other ranks.

    Raises:
        OSError: the folder cannot be written.
    """
    head = {
        "format": _FORMAT,
        "step": holders.step,
        "first": _pack(holders.first),
        "copied": _pack(sorted(holders.copied)),
        "partner_slots": list(map(_pack, holders.partner_slots)),
        "every": holders.every,
        "send_every": holders.send_every,
        "rows": len(holders.nodes),
        "copies_key": holders.copies_key,
        "schedule": holders.schedule,
    }
    rows = (
        _Row(
            node,
            holders.partners.get(node, ""),
            holders.partner_addresses.get(slot),
            holders.homes.get(slot),
            holders.second_partners.get(node),
            holders.second_partner_addresses.get(slot),
        )
        for slot, node in sorted(holders.nodes.items())
    )
    names = (LAST_HOLDERS, HOLDERS) if holders.copied or holders.homes else (HOLDERS,)
    paths = [job_folder / FOLDER / name for name in names]
    files.write_linked(paths, [slot_table.dumps(head, rows)], files.link_over)


def remove_holders(job_folder: Path, name: str = HOLDERS) -> None:
    """Remove the result of a comparison, of either format. Raises OSError."""
    for ending in ("", ".json"):
        (job_folder / FOLDER / (name + ending)).unlink(missing_ok=True)


def read_holders(job_folder: Path, name: str = HOLDERS, *, slot: int | None = None) -> Holders:
    """Return the result of the last comparison, with the row of one slot or of all."""
    path = job_folder / FOLDER / name
    try:
        if name == LAST_HOLDERS and not path.exists():
            return _from_format_1(json.loads(path.with_suffix(".json").read_bytes()))
        with path.open("rb") as file:
            table = slot_table.SlotTable(file)
            head = table.head
            if head["format"] not in (2, 3, 4, _FORMAT):
                return Holders()
            slots = range(head["rows"])
            slots = slots if slot is None else slots[slot : slot + 1]
            rows = {at: _Row(*table.row(at)) for at in slots}
        return Holders(
            step=head["step"],
            first=_unpack(head["first"]),
            copied=frozenset(_unpack(head["copied"])),
            partner_slots=tuple(map(_unpack, head.get("partner_slots", ()))),
            every=head["every"],
            send_every=head["send_every"],
            nodes={at: row.node for at, row in rows.items()},
            partners={row.node: row.partner for row in rows.values() if row.partner},
            partner_addresses=_without_none((at, row.keeper) for at, row in rows.items()),
            second_partners=_without_none((row.node, row.second_partner) for row in rows.values()),
            second_partner_addresses=_without_none(
                (at, row.second_keeper) for at, row in rows.items()
            ),
            homes=_without_none((at, row.home) for at, row in rows.items()),
            copies_key=head["copies_key"],
            schedule=SnapshotSchedule(*head["schedule"]),
        )
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return Holders()


def _without_none[Key](pairs: Iterable[tuple[Key, str | None]]) -> dict[Key, str]:
    return {key: value for key, value in pairs if value is not None}


def _from_format_1(table: Any) -> Holders:
    return Holders(
        step=int(table["step"]),
        first=tuple(map(int, table["first"])),
        copied=frozenset(map(int, table["copied"])),
        every=max(1, int(table["every"])),
        partners={str(node): str(other) for node, other in table["partners"].items()},
        partner_addresses={int(slot): str(at) for slot, at in table.get("keepers", {}).items()},
        copies_key=str(table.get("copies_key", "")),
    )


def _pack(numbers: Iterable[int]) -> str:
    steps = [after - before for before, after in itertools.pairwise([0, *numbers])]
    return base64.b64encode(zlib.compress(json.dumps(steps).encode(), 9)).decode()


@functools.lru_cache(maxsize=4)  # they rarely change from one comparison to the next
def _unpack(text: str) -> tuple[int, ...]:
    return tuple(itertools.accumulate(json.loads(zlib.decompress(base64.b64decode(text)))))

"""Find which ranks hold the same state, by fingerprints, and choose nodes for backup copies.

Each rank keeps a small file in the job's folder, with fingerprints of its parameters, optimizer
state and data position at the end of some steps, which are the same on all ranks:

    <root>/<job>/replicas/slot-00003.json
        {"held": {"0": "6c1f..", "1": "90ab.."}, "node": "n7", "every": 1, "seeds": {}}

Whoever completes a snapshot reads the files of the slots without a shard of their own. Pipeline
stages, tensor-parallel slices and partitioned optimizers have equal names and shapes on every rank,
but other values. Ranks that begin with equal states may diverge later (models that are averaged now
and then, data files of different length), so the newest common step counts.

Slot 0 compares all ranks and writes the result (`outrider.snapshots.holders`). The other ranks read
there who writes periodic snapshots, and who must copy its state at every step because no other rank
has it.
"""

import contextlib
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from outrider.snapshots import files, node_files
from outrider.snapshots.errors import DifferentStateError, SnapshotError, UnknownReplicaError
from outrider.snapshots.fixed_size import Description, explain, find_obstacle
from outrider.snapshots.holders import (
    FOLDER,
    HOLDERS,
    LAST_HOLDERS,
    Holders,
    SnapshotSchedule,
    read_holders,
    remove_holders,
    write_holders,
)

__all__ = [
    "FOLDER",
    "HOLDERS",
    "LAST_HOLDERS",
    "Holders",
    "SnapshotSchedule",
    "read_holders",
    "write_holders",
]

#: Ways of pairing the nodes that are compared.
_PAIRINGS_MAX: Final = 16
#: Ranks are at most a step apart, but one may have ended before it wrote its newest record.
RECORDS_KEPT: Final = 4
#: Seed of a data loader's worker processes (torchdata): every rank draws its own.
_RANK_SPECIFIC: Final = ("_base_seed",)

#: Step -> fingerprint of what a rank held at its end.
Records = Mapping[int, str]


class StateRecord(NamedTuple):
    """Fingerprint of a rank's state at the end of a step."""

    step: int
    fingerprint: str


class RankInfo(NamedTuple):
    """Facts about a rank that the others need when it is lost.

    Attributes:
        node: on which it ran; empty: not known.
        every: how often its state could be copied without slowing the training.
        seeds: of its random generators, if they are its own (`outrider.sdk.state.randomness`).
        rack: of the node; empty: not known.
        copies_at: `address:port` at which the node keeps copies for others; empty: nowhere.
        always_copy: the script wants copies after each step also of states with replicas.
        drawn: digest of each kind of random generator after the attempt's first step.
        send_every: how often its node could send a copy to another.
        partners: to how many nodes its agent sends a copy.
        described: its state at the recorded steps (`outrider.snapshots.fixed_size`).
    """

    node: str = ""
    every: int = 1
    seeds: Mapping[str, int] = frozendict()
    rack: str = ""
    copies_at: str = ""
    always_copy: bool = False
    drawn: Mapping[str, str] = frozendict()
    send_every: int = 1
    partners: int = 1
    described: Mapping[int, Description] = frozendict()


NO_INFO: Final = RankInfo()


class RankRecords(NamedTuple):
    """One rank's file."""

    held: Records
    info: RankInfo = NO_INFO


def record(
    job_folder: Path,
    slot: int,
    state: StateRecord,
    info: RankInfo = NO_INFO,
    write: node_files.Replace = files.replace,
) -> None:
    """Add a fingerprint to this slot's records.

    Raises:
        OSError: the folder cannot be written.
    """
    path = _path(job_folder, slot)
    path.parent.mkdir(parents=True, exist_ok=True)
    known = records(job_folder, slot)
    before = sorted(step for step in known if step < state.step)
    kept = {step: known[step] for step in before[1 - RECORDS_KEPT :]}
    kept[state.step] = state.fingerprint
    tables = {
        "seeds": dict(info.seeds),
        "drawn": dict(info.drawn),
        "described": dict(info.described),
    }
    write(path, _json({"held": kept, **info._asdict(), **tables}))


def remove_records(job_folder: Path, slot: int) -> None:
    """Set this slot's records aside; slot 0 also removes what it found by comparing.

    Raises:
        OSError: the file exists and cannot be removed.
    """
    with contextlib.suppress(FileNotFoundError):
        _path(job_folder, slot).replace(_last_path(job_folder, slot))
    if slot == 0:
        remove_holders(job_folder)


def newest_record(job_folder: Path, slot: int) -> StateRecord | None:
    """Return the newest record of this slot; None: there is no readable one."""
    return max(map(StateRecord._make, records(job_folder, slot).items()), default=None)


def records(job_folder: Path, slot: int) -> Records:
    """Return step -> fingerprint; empty if there is no readable file."""
    return read_rank(job_folder, slot).held


def read_rank(job_folder: Path, slot: int) -> RankRecords:
    """Return a rank's file; no records if it is not readable."""
    return _read(_path(job_folder, slot))


def read_last_attempt(job_folder: Path, slot: int) -> RankRecords:
    """Return what a slot has recorded in the last attempt that could, before this one records."""
    found = read_rank(job_folder, slot)  # this attempt may not have set it aside yet
    return found if found.held else _read(_last_path(job_folder, slot))


def find_lost_objects(
    job_folder: Path, slot: int, replica: int, held: Mapping[str, str]
) -> list[str]:
    """Return the objects in which a slot differed from its replica when both last recorded them.

    Args:
        held: the fingerprints in the replica's shard; records of other steps or runs do not count.
    """
    own, other = (read_last_attempt(job_folder, each) for each in (slot, replica))
    common = own.info.described.keys() & other.info.described.keys()
    steps = [step for step in common if held.get(str(step), "") == other.held.get(step)]
    if not steps:
        return []
    first, second = (each.info.described[max(steps)] for each in (own, other))
    return sorted(key for key in first.keys() | second.keys() if first.get(key) != second.get(key))


def _read(path: Path) -> RankRecords:
    try:
        table = json.loads(node_files.read(path))
        return RankRecords(
            {int(step): str(fingerprint) for step, fingerprint in table["held"].items()},
            RankInfo(
                node=str(table.get("node", "")),
                every=max(1, int(table.get("every", 1))),
                seeds={str(kind): int(seed) for kind, seed in table.get("seeds", {}).items()},
                rack=str(table.get("rack", "")),
                copies_at=str(table.get("copies_at", "")),
                always_copy=bool(table.get("always_copy")),
                drawn={str(kind): str(digest) for kind, digest in table.get("drawn", {}).items()},
                send_every=int(table.get("send_every", 1)),
                partners=int(table.get("partners", 1)),
                described={int(at): dict(own) for at, own in table.get("described", {}).items()},
            ),
        )
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return RankRecords({})


def shared_position(data: Any) -> Any:
    """Return a data position without values that belong to one rank only."""
    if isinstance(data, Mapping):
        return {
            key: shared_position(item) for key, item in data.items() if key not in _RANK_SPECIFIC
        }
    if isinstance(data, list | tuple):
        return (list if isinstance(data, list) else tuple)(map(shared_position, data))
    return data


def compare(job_folder: Path, world: int) -> Holders:
    """Compare the newest step that all ranks have recorded.

    Raises:
        UnknownReplicaError: a rank has no record yet, or they have no common step.
    """
    found = []
    for slot in range(world):
        found.append(read_rank(job_folder, slot))
        if not found[-1].held:
            raise UnknownReplicaError(f"rank {slot} has not recorded its state")
    common = set.intersection(*(set(member.held) for member in found))
    if not common:
        raise UnknownReplicaError("the ranks recorded their states at different steps")
    step = max(common)
    groups: dict[str, list[int]] = {}
    for slot, report in enumerate(found):
        groups.setdefault(report.held[step], []).append(slot)
    nodes = {member.info.node: member.info for member in found}
    first = [0] * world
    lost_with_node = False
    for slots in groups.values():
        for slot in slots:
            first[slot] = slots[0]
        on_one_node = len({found[slot].info.node for slot in slots}) == 1
        lost_with_node |= len(slots) == 1 or (len(nodes) > 1 and on_one_node)
    # If one state has to be copied, then all: a snapshot needs copies of the same step.
    copied = frozenset(first) if lost_with_node else frozenset[int]()
    if any(member.info.always_copy for member in found):
        copied = frozenset(range(world))
    racks = {name: info.rack for name, info in nodes.items()}
    partners = choose_partners(racks) if copied else {}
    wants_two = partners and all(info.partners > 1 for info in nodes.values())
    second = choose_partners(racks, other_than=partners) if wants_two else {}

    def keepers(of: Mapping[str, str]) -> dict[int, str]:
        return {slot: nodes[of[found[slot].info.node]].copies_at for slot in copied if of}

    def partner_slots(of: Mapping[str, str]) -> tuple[int, ...]:
        slots = {member.info.node: slot for slot, member in enumerate(found)}
        return tuple(slots[of[member.info.node]] for member in found)

    # A replica's only copy may stay behind on a node that the job leaves.
    served = (copied if partners else ()) if copied else range(world)
    homes = {slot: found[slot].info.copies_at for slot in served}
    has_rows = bool(partners) or any(homes.values())
    every = max(member.info.every for member in found)
    send_every = max(member.info.send_every for member in found) if partners else 0
    described = [member.info.described[step] for member in found if step in member.info.described]
    obstacle = next(filter(None, (find_obstacle(described[0], own) for own in described)), None)
    return Holders(
        why_fixed_size=explain(obstacle) if obstacle else "",
        step=step,
        first=tuple(first),
        copied=copied,
        every=every,
        send_every=send_every if send_every > every else 0,
        nodes={slot: member.info.node for slot, member in enumerate(found) if has_rows},
        partners=partners,
        partner_addresses=keepers(partners),
        second_partners=second,
        second_partner_addresses=keepers(second),
        partner_slots=tuple(partner_slots(of) for of in (partners, second) if of),
        homes=homes if has_rows else {},
    )


def choose_partners(
    racks: Mapping[str, str], other_than: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return node -> partner: in another rack, and then in another pipeline group, if possible.

    Every node keeps the copies of exactly one other. The stages of a pipeline are neighbours, or,
    as in Megatron and torchtitan, a divisor of the job's size apart. So a partner is far away, at
    a distance that has no common divisor with the number of nodes, and in the other half of them.

    Args:
        racks: node -> its rack (empty: not known), in the order of the ranks.
        other_than: the first partners, if second ones are chosen.
    """
    nodes = list(racks)
    count = len(nodes)
    if count < (3 if other_than else 2):
        return {}
    rack = [racks[node] or f"of {node}" for node in nodes]
    shifts = sorted(range(1, count), key=lambda shift: abs(2 * shift - count))[:_PAIRINGS_MAX]
    pairings = [{at: (at + shift) % count for at in range(count)} for shift in shifts]
    if count % 2 == 0:
        pairings.append({at: count - 1 - at for at in range(count)})
    # This one always leaves the rack, unless that has more than half of the nodes.
    by_rack = sorted(range(count), key=rack.__getitem__)
    for shift in range(count // 2, count // 2 + (2 if other_than else 1)):
        pairings.append({node: by_rack[(at + shift) % count] for at, node in enumerate(by_rack)})
    if other_than:
        taken = [other_than[node] for node in nodes]
        pairings = [
            pairing
            for pairing in pairings
            if all(nodes[pairing[at]] != taken[at] for at in pairing)
        ]

    def shared(pairing: Mapping[int, int]) -> tuple[int, int, int]:
        return (
            sum(rack[index] == rack[other] for index, other in pairing.items()),
            sum(math.gcd(index - other, count) > 1 for index, other in pairing.items()),
            sum(2 * index // count == 2 * other // count for index, other in pairing.items()),
        )

    return {nodes[index]: nodes[other] for index, other in min(pairings, key=shared).items()}


def find_substitutes(
    job_folder: Path, present: Mapping[int, Records], world: int, recorded_at: int | None = None
) -> dict[int, int]:
    """Return, for each slot without a shard, a slot with one that holds the same state.

    Args:
        job_folder: `<root>/<job>`.
        present: slot with a shard -> its records.
        world: ranks of the job.
        recorded_at: a step at whose end all ranks record their states; older records do not count.

    Raises:
        DifferentStateError: no rank with a shard holds the state of a missing one.
        UnknownReplicaError: this is not known yet.
        SnapshotError: it will not be known.
    """
    holders: dict[int, dict[str, int]] = {}
    for slot in sorted(present, reverse=True):
        for step, fingerprint in present[slot].items():
            holders.setdefault(step, {})[fingerprint] = slot
    found = {}
    for slot in range(world):
        if slot in present:
            continue
        own = records(job_folder, slot)
        if not own:
            raise UnknownReplicaError(
                f"rank {slot} has not recorded its state, so no other can replace it"
            )
        if min(own) > max(holders, default=-1):
            raise SnapshotError(f"rank {slot} keeps no record of this step any more")
        newest = max(own.keys() & holders.keys(), default=-1)
        if newest < (recorded_at or 0):
            raise UnknownReplicaError(
                f"rank {slot} and the others recorded their states at different steps"
            )
        if own[newest] in holders[newest]:
            found[slot] = holders[newest][own[newest]]
        elif all(newest in known for known in present.values()):
            raise DifferentStateError(f"no other rank holds the state of rank {slot}")
        else:
            raise UnknownReplicaError(f"not every rank has recorded its state at step {newest}")
    return found


def _json(table: object) -> bytes:
    return (json.dumps(table) + "\n").encode()


def _path(job_folder: Path, slot: int) -> Path:
    return job_folder / FOLDER / f"slot-{slot:05d}.json"


def _last_path(job_folder: Path, slot: int) -> Path:
    return _path(job_folder, slot).with_suffix(".last")

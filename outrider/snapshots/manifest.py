"""Contents of a snapshot's MANIFEST, and of the entry beside each shard that it is made from."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, NotRequired, TypedDict, cast

from outrider.snapshots import node_files
from outrider.snapshots.errors import DifferentStateError, SnapshotError
from outrider.snapshots.layout import FORMAT_VERSION, FORMATS_READ
from outrider.snapshots.replicas import Records


class RandomSource(TypedDict):
    """Where a job's random numbers come from.

    Attributes:
        mode: `reseed`: derived from seed, slot and step; `rank`: from the rank's own seeds and the
            step; `saved`: the generators' state is in the shard; `recorded`: there too, and that of
            a rank without a shard is kept apart (`outrider.snapshots.rank_states`).
        seed: only in mode `reseed`.
    """

    mode: str
    seed: NotRequired[int]


class Fragment(NamedTuple):
    """Consecutive values of a parameter, in a flat master tensor and in each of its moments.

    Attributes:
        name, shape: of the whole parameter.
        offset, size: of the block of it that this rank computes with, by dimension.
        start, length: which values of the flattened block.
        master: index of the tensor in the optimizer's state; None: the model's of this name.
        at: where in that tensor the values begin.
    """

    name: str
    shape: tuple[int, ...]
    offset: tuple[int, ...]
    size: tuple[int, ...]
    start: int
    length: int
    master: int | None
    at: int


class RunFacts(TypedDict):
    """What identifies a run (`outrider.sdk.state.run_identity`).

    Attributes:
        format: of these facts; absent in format 1.
        number: which `attach` of its process, from 1.
        command: the script's name; in format 1 also its arguments.
        arguments: their digests with `salt` (`outrider.sdk.state.command_line`); since format 2.
        files: digests of the configuration files that arguments name; since format 6.
        optimizer: the optimizers' kinds and default settings, by name.
        groups: settings of their parameter groups; empty if the script had loaded a checkpoint.
        changes_between_steps: the script was seen to change the state outside a step; since
            format 2.
    """

    format: NotRequired[int]
    number: int
    command: list[str]
    salt: NotRequired[str]
    arguments: NotRequired[list[str]]
    files: NotRequired[dict[str, str]]
    optimizer: dict[str, str]
    groups: dict[str, str]
    changes_between_steps: NotRequired[bool]


class RankFacts(TypedDict):
    """Facts about a rank and its job that do not change within an attempt.

    Attributes:
        threads: torch's number, because sums depend on it.
        layout: {"shards": n}, as given to `attach`.
        rng_kinds: generators in the process: `python`, `torch`, `numpy`, `cuda`.
        held: step -> fingerprint of this rank's state at its end (`outrider.snapshots.replicas`).
        seeds: of the rank's generators, in mode `rank`.
        series: equal in the copies that the ranks of one attempt make after each step.
        run: since format 2.
        takes_any_rng: the script has not chosen `rng`.
        timeline: on which the attempt trains (`outrider.snapshots.rollback`); absent: 0.
    """

    job: str
    attempt: int
    world_size: int
    slot: int
    rank: int
    threads: int
    layout: dict[str, int]
    rng: RandomSource
    rng_kinds: list[str]
    held: NotRequired[Mapping[str, str]]
    seeds: NotRequired[Mapping[str, int]]
    series: NotRequired[str]
    run: NotRequired[RunFacts]
    takes_any_rng: NotRequired[bool]
    timeline: NotRequired[int]


class ShardFacts(RankFacts):
    """Facts about the state in a shard.

    Attributes:
        data: position of the data loader, if it is short.
        loss: of the step, if the script reported it.
        losses: of the last steps.
        probe: values of the output for a fixed batch, if it was computed after this step.
        buffers: names of the tensors that are not trained (batch statistics); ranks may differ in
            them.
        overwritten: the script had written to parameters between the step's end and the copy.
            Only earlier releases made such copies.
        frozen: how many of the optimizers' tensors had `requires_grad` off, if any.
        position: digest of what the ranks' data positions have in common.
        parameters: of each optimizer, names in the order of its state. Only in the shard, for
            programs that read it without the model.
        fragments: the same for optimizers whose masters are saved in place of the parameters;
            empty where that is not known. Lists, when they are read.
        aliases: for the same programs, `TrainingState.aliases`.
        renamed: for the same programs, `TrainingState.renamed`.
        has_types: the tree has values of `outrider.snapshots.value_types`; since format 4.
        is_replicated: other ranks may hold the same parameters, so a delta may do for this shard.
    """

    step: int
    data: Any
    sampler_epoch: int | None
    scheduler_step: int | None
    scaler: bool
    loss: NotRequired[float]
    losses: NotRequired[list[float]]
    probe: NotRequired[list[float]]
    buffers: NotRequired[list[str]]
    overwritten: NotRequired[bool]
    frozen: NotRequired[int]
    position: NotRequired[str]
    parameters: NotRequired[dict[str, list[str]]]
    fragments: NotRequired[dict[str, list[Fragment]]]
    aliases: NotRequired[dict[str, dict[str, str]]]
    renamed: NotRequired[dict[str, dict[str, str] | str]]
    has_types: NotRequired[bool]
    is_replicated: NotRequired[bool]


class ShardEntry(ShardFacts):
    """Description of one slot's shard, in a file beside it.

    Attributes:
        file: of the shard; empty: the rank leaves it to another with the same `same_as`.
        checksums: digests of groups of tensors (`outrider.snapshots.shard_digests`); before
            format 3, of each tensor of model and optimizer.
        same_as: equal on ranks of which one shard serves all.
        base_digest: equal in a delta's entry and in those of the shards that can be its base.
        delta_of: the file is a delta; the digest of the whole shard.
    """

    format: int
    fence: int
    cause: str
    incident: str
    file: str
    bytes: int
    digest: str
    checksums: dict[str, str]
    wall_time: float
    same_as: NotRequired[str]
    base_digest: NotRequired[str]
    delta_of: NotRequired[str]


class ManifestShard(TypedDict):
    """A slot's shard in the MANIFEST.

    Attributes:
        state: `own`, or `replica_of` another slot, whose shard this slot loads.
        same_random: kinds of generators that drew the same numbers as that slot's.
        compared: this slot's own copy of the step had the same bits; the digest of that copy.
        base: the file is a delta, and the shard of that slot has the rest.
    """

    slot: int
    file: str
    bytes: int
    digest: str
    state: str
    checksums: NotRequired[dict[str, str]]
    replica_of: NotRequired[int]
    same_random: NotRequired[list[str]]
    compared: NotRequired[str]
    base: NotRequired[int]


class Manifest(TypedDict):
    """The contents of a MANIFEST. Older versions wrote only the keys that are required.

    Attributes:
        ranks: rank of each slot.
        shards: of each slot.
        replicas_agree: whether ranks that should hold the same state did.
        classes: for each slot, the lowest slot that held the same state.
        seeds: of each slot's random generators, in mode `rank`.
    """

    format: int
    job: str
    step: int
    fence: int
    world_size: int
    threads: int
    layout: dict[str, int]
    sampler_epoch: int | None
    rng: RandomSource
    scheduler_step: int | None
    scaler: bool
    cause: str
    rng_kinds: list[str]
    ranks: list[int]
    shards: list[ManifestShard]
    attempt: NotRequired[int]
    incident: NotRequired[str]
    wall_time: NotRequired[float]
    data: NotRequired[Any]
    replicas_agree: NotRequired[bool]
    classes: NotRequired[list[int]]
    seeds: NotRequired[list[dict[str, int]]]


#: Keys of a MANIFEST whose values have an item for each slot.
BY_SLOT: Final = ("shards", "ranks", "classes", "seeds")
#: Facts that are in a whole shard only.
FOR_EXPORT: Final = ("parameters", "fragments", "aliases", "renamed")
#: Among checksums, that of the tensors that are not trained.
BUFFERS: Final = "buffers"
#: What all shards of one snapshot must have in common.
COMMON: Final = (
    "format",
    "job",
    "step",
    "fence",
    "world_size",
    "threads",
    "layout",
    "sampler_epoch",
    "rng",
    "scheduler_step",
    "scaler",
)


def read_entry(path: Path) -> ShardEntry:
    """Read an entry.

    Raises:
        SnapshotError: the file is not a complete entry.
    """
    try:
        table = json.loads(node_files.read(path).decode())
    except (OSError, ValueError) as error:
        raise SnapshotError(f"{path}: cannot be read: {error}") from None
    if not isinstance(table, dict):
        raise SnapshotError(f"{path}: not an entry")
    missing = ShardEntry.__required_keys__ - table.keys()
    if missing or table["format"] not in FORMATS_READ:
        names = ", ".join(sorted(missing))
        raise SnapshotError(f"{path}: not an entry of formats {FORMATS_READ} (missing: {names})")
    return cast(ShardEntry, table)


def build_manifest(
    found: dict[int, ShardEntry],
    known: Mapping[int, Records],
    replaced: Mapping[int, int],
    seeds: Mapping[int, Mapping[str, int]],
) -> Manifest:
    """Return the MANIFEST; slots without a shard of their own use a replica's.

    Args:
        found: slot -> entry.
        known: slot -> records of what it held, for each slot in `found`.
        replaced: slot without a shard -> the slot in `found` whose shard has the same state.
        seeds: of the random generators of slots without an entry, if they are their own.

    Raises:
        SnapshotError: the shards do not belong together.
        DifferentStateError: a slot has no shard, and those that should be its replicas differ.
    """
    first = found[min(found)]
    for slot, entry in found.items():
        for key in COMMON:
            here, there = _value(entry, key), _value(first, key)
            if here != there:
                raise SnapshotError(
                    f"step {first['step']}: the shards do not belong together: {key} is "
                    f"{here!r} in slot {slot}, {there!r} in slot {first['slot']}"
                )
    world = first["world_size"]
    classes = _classes(known)
    differing = _differing(found, classes)
    for slot, owner in sorted(replaced.items()):
        if slot not in found and classes[owner] in differing:
            raise DifferentStateError(
                f"step {first['step']}: the ranks hold different states, so none can replace rank "
                f"{slot}"
            )
    manifest: Manifest = {
        "format": first["format"],
        "job": first["job"],
        "attempt": first["attempt"],
        "step": first["step"],
        "fence": first["fence"],
        "cause": first["cause"],
        "incident": first["incident"],
        "wall_time": first["wall_time"],
        "world_size": world,
        "threads": first["threads"],
        "layout": first["layout"],
        "data": first["data"],
        "sampler_epoch": first["sampler_epoch"],
        "rng": first["rng"],
        "rng_kinds": sorted({kind for entry in found.values() for kind in entry["rng_kinds"]}),
        "scheduler_step": first["scheduler_step"],
        "scaler": first["scaler"],
        "ranks": [found[slot]["rank"] if slot in found else slot for slot in range(world)],
        "replicas_agree": not differing,
        "classes": [classes[replaced.get(slot, slot)] for slot in range(world)],
        "shards": [_shard(slot, found, replaced.get(slot, slot)) for slot in range(world)],
    }
    bases = find_bases(found)
    for slot, entry in found.items():
        if "delta_of" in entry or "has_types" in entry:
            manifest["format"] = FORMAT_VERSION
        if "delta_of" in entry:
            manifest["shards"][slot]["base"] = bases[entry["base_digest"]]
            manifest["shards"][slot]["compared"] = entry["delta_of"]
    if any(entry.get("seeds") for entry in found.values()):
        manifest["seeds"] = [
            dict(found[slot].get("seeds", {}) if slot in found else seeds[slot])
            for slot in range(world)
        ]
    return manifest


def find_bases(found: Mapping[int, ShardEntry]) -> dict[str, int]:
    """Return each `base_digest` of which a whole shard is written, with that shard's slot."""
    return {
        entry["base_digest"]: slot
        for slot, entry in sorted(found.items(), reverse=True)
        if entry["file"] and "base_digest" in entry and "delta_of" not in entry
    }


def to_json(table: Any) -> bytes:
    """Return compact JSON with sorted keys; NaN is written as `NaN`."""
    return (json.dumps(table, sort_keys=True, separators=(",", ":")) + "\n").encode()


def _value(entry: Mapping[str, object], key: str) -> object:
    return entry[key]


def _shard(slot: int, found: dict[int, ShardEntry], owner: int) -> ManifestShard:
    entry = found[owner]
    shard: ManifestShard = {
        "slot": slot,
        "file": entry["file"],
        "bytes": entry["bytes"],
        "digest": entry["digest"],
        "state": "own" if slot == owner else "replica_of",
    }
    if slot == owner:
        shard["checksums"] = entry["checksums"]
    else:
        shard["replica_of"] = owner
        if slot in found:
            shard["compared"] = found[slot]["digest"]
    return shard


def _classes(known: Mapping[int, Records]) -> dict[int, int]:
    """Return, for each slot, the lowest slot that held the same state when both recorded it.

    Slots without a common record count as different.
    """
    common = set.intersection(*(set(kinds) for kinds in known.values()))
    if not common:
        return {slot: slot for slot in known}
    step = max(common)
    first: dict[str, int] = {}
    return {slot: first.setdefault(known[slot][step], slot) for slot in sorted(known)}


def _differing(found: dict[int, ShardEntry], classes: Mapping[int, int]) -> set[int]:
    """Return the classes whose ranks do not hold the same bits, or do not read the same data."""
    return {
        classes[slot]
        for slot, entry in found.items()
        if classes[slot] != slot and _compared(entry) != _compared(found[classes[slot]])
    }


def _compared(entry: ShardEntry) -> tuple[Any, dict[str, str]]:
    """Return the data's position, and the checksums without those of the buffers."""
    buffers = {BUFFERS, *entry.get("buffers", ())}
    checksums = {
        name: checksum for name, checksum in entry["checksums"].items() if name not in buffers
    }
    return entry.get("position", entry["data"]), checksums

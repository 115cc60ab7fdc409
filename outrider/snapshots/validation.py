"""Validate a snapshot's contents against its MANIFEST, and check that it is worth restoring.

A snapshot can be complete and still be wrong: a damaged or swapped file, the shard of another step
under a new digest, numbers that are not finite, or old weights that were saved again.
"""

import contextlib
import hashlib
import json
import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from outrider.snapshots import files
from outrider.snapshots.errors import RepeatedStateError, RestoreError
from outrider.snapshots.layout import INVALID_MARKER, step_folders
from outrider.snapshots.manifest import COMMON, ShardEntry, ShardFacts
from outrider.snapshots.restore import MANIFEST_ERRORS, SnapshotSet, read_set
from outrider.snapshots.shard import mapped, not_finite, read_facts
from outrider.snapshots.shard_digests import shard_matches

#: What the shard repeats of the MANIFEST. The fence is the writer's, not the state's.
_REPEATED: Final = tuple(key for key in COMMON if key not in ("format", "fence"))

#: Buffers that one batch with NaN corrupts permanently, though the optimizer skips its step. Others
#: may hold infinities (masks), or memory that is not used yet.
_STATISTICS: Final = ("running_mean", "running_var")


def why_invalid(
    snapshot: SnapshotSet,
    slots: Iterable[int] | None = None,
    *,
    values: bool = True,
    saved: SavedStates | None = None,
) -> str | None:
    """Return why a snapshot must not be restored: damage, or an earlier state; None: it is valid.

    Args:
        slots: whose shards are read; None: all.
        values: see `find_damage`, which says what is raised, too.
        saved: of the whole job, where many of its snapshots are checked.
    """
    known = range(snapshot.manifest["world_size"]) if slots is None else slots
    return find_damage(snapshot, known, values=values) or find_repeated(snapshot, known, saved)


def find_damage(snapshot: SnapshotSet, slots: Iterable[int], *, values: bool = False) -> str | None:
    """Return what is wrong with the shards of these slots; None: nothing.

    Args:
        snapshot: the snapshot.
        slots: whose shards are read.
        values: check also that the numbers are finite. That needs torch.

    Raises:
        RestoreError: the digests need a package that is not installed.
    """
    for owner in sorted({source for slot in slots for source in snapshot.sources(slot)}):
        shard = snapshot.shard(owner)
        path = snapshot.folder / shard["file"]
        try:
            size = path.stat().st_size
            if size != shard["bytes"]:
                return f"{path}: has {size} bytes, the MANIFEST says {shard['bytes']}"
            with mapped(path) as data:
                if not shard_matches(data, shard["digest"]):
                    return f"{path}: the digest does not match"
                why = check_contents(snapshot, owner, data, values=values)
        except (OSError, ValueError, TypeError) as error:
            return f"{path}: cannot be read: {error}"
        if why:
            return f"{path}: {why}"
    return None


def find_repeated(
    snapshot: SnapshotSet, slots: Iterable[int], saved: SavedStates | None = None
) -> str | None:
    """Return why the state of these slots is that of an earlier step; None: it is not."""
    owners = sorted({snapshot.owner(slot) for slot in slots})
    folder, job = snapshot.folder.parent, snapshot.manifest["job"]
    saved = saved or SavedStates(folder, job, snapshot.step, owners)
    for owner in owners:
        before = saved.step_with(owner, snapshot.shard(owner).get("checksums", {}), snapshot.step)
        if before is not None:
            return (
                f"{snapshot.folder}: slot {owner} has the parameters and moments of step {before}"
            )
    return None


def check_changed(job_folder: Path, entry: ShardEntry) -> None:
    """Refuse a shard that repeats this slot's shard of an earlier snapshot.

    Raises:
        RepeatedStateError: parameters and moments are those of an earlier step.
    """
    saved = SavedStates(job_folder, entry["job"], entry["step"], [entry["slot"]])
    if (before := saved.step_with(entry["slot"], entry["checksums"], entry["step"])) is not None:
        raise RepeatedStateError(
            f"step {entry['step']}: no parameter has changed since step {before}: older snapshots "
            "are kept instead"
        )


class SavedStates:
    """The tensors in a job's snapshots, by slot. Each MANIFEST that can be read is read once.

    Args:
        before, slots: only earlier steps, and only these slots; None: all.
    """

    def __init__(
        self, folder: Path, job: str, before: float = math.inf, slots: Sequence[int] | None = None
    ) -> None:
        #: Slot and digest of its checksums -> the steps at which it had them, newest first.
        self._steps: dict[tuple[int, bytes], list[int]] = {}
        only = slots[0] if slots and len(slots) == 1 else None
        for step, path in (found for found in step_folders(folder) if found[0] < before):
            with contextlib.suppress(*MANIFEST_ERRORS):
                snapshot = read_set(step, path, job, slot=only)
                world = range(snapshot.manifest["world_size"])
                for slot in filter(world.__contains__, world if slots is None else slots):
                    checksums = snapshot.shard(snapshot.owner(slot)).get("checksums", {})
                    self._steps.setdefault((slot, _digest(checksums)), []).append(step)

    def step_with(self, slot: int, checksums: Mapping[str, str], before: int) -> int | None:
        """Return the newest step before one at which a slot was saved with the same tensors.

        An optimizer's moments and counts change in each of its steps, whatever the learning rate
        is. Without them nothing can be concluded: the rank may hold frozen layers only.
        """
        if not any(name.startswith("optimizer/") for name in checksums):
            return None
        steps = self._steps.get((slot, _digest(checksums)), ())
        return next((step for step in steps if step < before), None)


def _digest(checksums: Mapping[str, str]) -> bytes:
    return hashlib.sha256(json.dumps(checksums, sort_keys=True).encode()).digest()


def mark_invalid(step_folder: Path, why: str) -> None:
    """Let retention not count this snapshot as a good one. A restore still checks it itself."""
    with contextlib.suppress(OSError):
        files.replace(step_folder / INVALID_MARKER, f"{why}\n".encode())


def why_not_finite(facts: ShardFacts, data: memoryview, *, moments: bool = False) -> str | None:
    """Return which number of a shard is not finite; None: all are. Needs torch.

    Args:
        facts: of the shard: `loss` and `buffers`, if it has them.
        data: the shard.
        moments: look for NaN in the optimizer's state as well. Infinity may be a start value there.
    """
    loss = facts.get("loss", 0.0)
    if not math.isfinite(loss):
        return f"the loss of step {facts['step']} is {loss}"
    buffers = (name for name in facts.get("buffers", ()) if not name.endswith(_STATISTICS))
    name = not_finite(data, "model/", frozenset(buffers)) or not_finite(data, "masters/")
    if name is None and moments:
        name = not_finite(data, "optimizer/", infinite=True)
    return None if name is None else f"{name} is not finite at step {facts['step']}"


def check_contents(
    snapshot: SnapshotSet, slot: int, data: memoryview, *, values: bool
) -> str | None:
    """Return what is wrong inside a slot's shard whose digest is right; None: nothing."""
    try:
        facts = read_facts(data)
        step = facts["step"]
    except RestoreError, KeyError, struct.error:
        return "not a shard"
    manifest: Mapping[str, Any] = snapshot.manifest
    repeated: Mapping[str, object] = facts
    if step != snapshot.step:
        return f"has the state of step {step}, not {snapshot.step}"
    expected = {key: manifest[key] for key in _REPEATED} | {
        "slot": slot,
        "rank": manifest["ranks"][slot],
    }
    if "seeds" in manifest:
        expected["seeds"] = manifest["seeds"][slot]
    for key, value in expected.items():
        # Shards of older versions name neither job nor slot.
        if repeated.get(key, value) != value:
            return f"{key} is {repeated[key]!r}, the MANIFEST says {value!r}"
    return why_not_finite(facts, data, moments=True) if values else None

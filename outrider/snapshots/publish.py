"""Write a rank's shard to the shared folder, and complete the snapshot.

Each rank writes its shard and then, beside it, the entry. Of ranks with the same bits one writes
the shard, the others an entry alone. Of those with the same parameters the others write a delta
(`outrider.snapshots.delta_shards`). A rank that finds all entries links the MANIFEST; the ranks
communicate through the folder only. Survivors of a failure may have finished step k or k-1. Each
step's folder then has a part of the entries, and the newest folder is completed in which every slot
has a shard, or a replica that holds the same state. Steps are never mixed.
"""

import contextlib
import json
import os
import tempfile
import time
from collections.abc import Callable, Collection, Generator
from dataclasses import dataclass
from pathlib import Path

from outrider.snapshots import files, replicas
from outrider.snapshots.digest import seal
from outrider.snapshots.errors import LeftOutError, SnapshotError, UnknownReplicaError
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import (
    EXTENSION,
    INVALID_MARKER,
    MANIFEST,
    delta_name,
    entry_files,
    entry_name,
    job_folder,
    skipped_name,
    step_folders,
    step_name,
    timeline_of,
)
from outrider.snapshots.manifest import (
    Manifest,
    ShardEntry,
    build_manifest,
    find_bases,
    read_entry,
    to_json,
)
from outrider.snapshots.manifest_index import write_index
from outrider.snapshots.node_files import Batch, NodeFiles, final_batch

#: Step folders in which the entries of one snapshot are searched. Survivors differ by one step, and
#: two is refused; the rest is margin.
_FOLDERS_MAX = 8
#: A shard is written in pieces, to distinguish slow storage from storage that hangs. A piece is
#: also the least that is synced at once, and a killed rank does not end before its sync does.
_PIECE_BYTES = 4 << 20
#: How long an entry waits for those of the node's other shards, which the snapshot needs anyway.
_ENTRIES_SECONDS = 5.0
#: Begins the reason of a skipped snapshot that is no failure.
LEFT_OUT = "left out: "


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotSpec:
    """Which snapshot is written.

    Attributes:
        world: ranks of the job.
        expected: slots whose shards are waited for.
        step: None: the newest step that the expected slots can complete. That needs a fence of its
            own (an emergency). A periodic snapshot, whose fence is the attempt's, gives the step.
        recorded_at: a step at which all ranks record their states; replicas are proved by that
            record or a newer one.
        is_final: the ranks write it as they end, each at its own time. When the wait for them is
            over, an older record counts for one that has not come (`divergence.add_late_shard`).
        copied: the ranks copy their states while they train, so the copies of lost ones may be
            older than the survivors' states.
        timeline: on which the attempt trains (`outrider.snapshots.rollback`).
    """

    root: Path
    job: str
    fence: int
    world: int
    expected: frozenset[int]
    step: int | None = None
    recorded_at: int | None = None
    is_final: bool = False
    copied: bool = False
    timeline: int = 0

    @property
    def folder(self) -> Path:
        return job_folder(self.root, self.job)

    def step_folder(self, step: int) -> Path:
        """Return the folder into which a step is written."""
        return self.folder / step_name(step, self.timeline)


def write_shard(
    spec: SnapshotSpec,
    entry: ShardEntry,
    data: memoryview,
    on_progress: Callable[[], None] = lambda: None,
    node: NodeFiles | None = None,
) -> None:
    """Write one shard and its entry, unless they exist; call `on_progress` after each piece.

    Args:
        node: writes the entry with those of the node's other ranks.

    Raises:
        StaleFenceError: a newer attempt has begun.
        OSError: the storage is full, read-only or unreachable.
    """
    folder = spec.step_folder(entry["step"])
    check_fence(spec.root, spec.job, spec.fence)
    folder.mkdir(parents=True, exist_ok=True)

    def pieces() -> Generator[memoryview]:
        for start in range(0, len(data), _PIECE_BYTES):
            with data[start : start + _PIECE_BYTES] as piece:
                yield piece
            on_progress()

    with contextlib.suppress(FileExistsError), contextlib.closing(pieces()) as chunks:
        write = files.write_new if node is None else files.link_new
        write(folder / entry["file"], chunks)
    on_progress()
    write_entry(spec, entry, node)


def write_entry(spec: SnapshotSpec, entry: ShardEntry, node: NodeFiles | None = None) -> None:
    """Write an entry into its step's folder, unless it exists. Raises as `write_shard` does."""
    check_fence(spec.root, spec.job, spec.fence)
    name = entry_name(entry["slot"], spec.fence, has_shard=bool(entry["file"]))
    if "delta_of" in entry:
        name = delta_name(entry["slot"], spec.fence, "json")
    path = spec.step_folder(entry["step"]) / name
    if node is None:
        with contextlib.suppress(FileExistsError):
            files.write_new(path, [to_json(entry)])
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    node.add(path, to_json(entry), _entries_of_node(spec, entry))


def _entries_of_node(spec: SnapshotSpec, entry: ShardEntry) -> Batch:
    """Return which entries are written with this one: those that the snapshot waits for anyway."""
    step = entry["step"]
    if spec.is_final:
        return final_batch("entries", lambda slot: has_written(spec, slot, step), spec.expected)
    if entry["cause"] == "periodic":

        def will_not_come(slots: Collection[int]) -> bool:
            return all(has_written(spec, slot, step) for slot in slots) or bool(why_skipped(spec))

        return Batch("entries", spec.expected, will_not_come, _ENTRIES_SECONDS)

    def have_come(slots: Collection[int]) -> bool:
        return all(has_written(spec, slot, step - 1, or_entry_alone=True) for slot in slots)

    return Batch("emergency entries", spec.expected, have_come, spans_steps=True)


def write_skipped(spec: SnapshotSpec, why: str) -> None:
    """Notify the writers of the periodic snapshot `spec.step` that it lacks a shard.

    Raises as `write_shard` does.
    """
    assert spec.step is not None
    check_fence(spec.root, spec.job, spec.fence)
    folder = spec.step_folder(spec.step)
    folder.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        files.write_new(folder / skipped_name(spec.fence), [why.encode()])


def why_skipped(spec: SnapshotSpec) -> str:
    """Return what `write_skipped` was given; empty: no rank has left this snapshot out."""
    assert spec.step is not None
    try:
        return (spec.step_folder(spec.step) / skipped_name(spec.fence)).read_text("utf-8")
    except FileNotFoundError:
        return ""


def try_complete(spec: SnapshotSpec, *, timed_out: bool) -> Path | None:
    """Link the MANIFEST if all shards are there.

    Args:
        spec: the snapshot.
        timed_out: do not wait any longer for expected slots, if the others cover every shard.

    Returns:
        The MANIFEST of this fence, linked now or before; None: not complete yet.

    Raises:
        StaleFenceError: a newer attempt has begun.
        SnapshotError: the shards do not fit together.
        LeftOutError: the step has a snapshot of a newer fence.
        UnknownReplicaError: only the proof is missing that a missing slot has a replica; try again
            later.
    """
    return SnapshotCommit(spec).try_complete(timed_out=timed_out)


class SnapshotCommit:
    """Tries to complete one snapshot, and reads each entry once however often it tries.

    Args:
        defer_seconds: how long another node is left to do it, once all entries are there.

    Attributes:
        begun: steps of which a rank had written its entry at the last try.
    """

    def __init__(self, spec: SnapshotSpec, defer_seconds: float = 0.0) -> None:
        self.begun = frozenset[int]()
        self._spec = spec
        self._entries: dict[tuple[int, str], ShardEntry] = {}
        self._defer_seconds = defer_seconds
        self._ready_at: float | None = None

    def try_complete(self, *, timed_out: bool) -> Path | None:
        """Do as the function `try_complete`."""
        spec = self._spec
        found = _find_entries(spec)
        self.begun = frozenset(found)
        if not found:
            return None
        for step in found:
            path = spec.step_folder(step) / MANIFEST
            if path.exists() and _fence_of(path) == spec.fence:
                return path
        if max(found) - min(found) >= 2 and not spec.copied:
            raise SnapshotError(
                f"the ranks have finished steps {sorted(found)}: two or more apart is not one "
                "snapshot"
            )
        # Read while the slowest ranks still write.
        entries = {step: self._read(step, names) for step, names in found.items()}
        present = {slot for slots in entries.values() for slot in _owners(slots)}
        if not present or not (spec.expected <= present or timed_out):
            return None
        if self._ready_at is None:
            self._ready_at = time.monotonic()
        if time.monotonic() - self._ready_at < self._defer_seconds:
            return None
        takes_older = spec.is_final and timed_out and spec.expected <= present
        return _complete_newest(spec, entries, None if takes_older else spec.recorded_at)

    def _read(self, step: int, names: dict[int, str]) -> dict[int, ShardEntry]:
        folder = self._spec.step_folder(step)
        for name in names.values():
            if (step, name) not in self._entries:
                self._entries[step, name] = read_entry(folder / name)
        return {slot: self._entries[step, name] for slot, name in names.items()}


def unfinished_shards(spec: SnapshotSpec) -> dict[str, int]:
    """Return name -> size of some of the temporary files of shards that are being written."""
    found: dict[str, int] = {}
    for _, folder in _folders(spec):
        for path in sorted(folder.glob(f".*.f{spec.fence}.{EXTENSION}.*"))[:_FOLDERS_MAX]:
            with contextlib.suppress(OSError):
                found[path.name] = path.stat().st_size
    return found


def has_written(spec: SnapshotSpec, slot: int, first: int, *, or_entry_alone: bool = False) -> bool:
    """Return whether this slot has a shard of this snapshot, of step `first` or a later one."""
    names = [entry_name(slot, spec.fence), delta_name(slot, spec.fence, "json")]
    if or_entry_alone:
        names.append(entry_name(slot, spec.fence, has_shard=False))
    folders = (folder for step, folder in _folders(spec) if step >= first)
    return any((folder / name).exists() for folder in folders for name in names)


def _owners(entries: dict[int, ShardEntry]) -> dict[int, int]:
    """Return slot -> slot whose written shard has its state; slots without one are missing."""
    bases = find_bases(entries)
    written = {
        slot: slot
        for slot, entry in sorted(entries.items(), reverse=True)
        if entry["file"] and ("delta_of" not in entry or entry["base_digest"] in bases)
    }
    by_state = {entries[slot].get("same_as"): slot for slot in written}
    return {
        slot: by_state[entry["same_as"]]
        for slot, entry in entries.items()
        if not entry["file"] and entry["same_as"] in by_state
    } | written


def _complete_newest(
    spec: SnapshotSpec, found: dict[int, dict[int, ShardEntry]], recorded_at: int | None
) -> Path:
    """Link the MANIFEST of the newest step at which every slot has a shard or a replica."""
    errors: list[SnapshotError] = []
    for step, entries in sorted(found.items(), reverse=True):
        owners = _owners(entries)
        if waiting := entries.keys() - owners.keys():
            errors.append(
                UnknownReplicaError(f"the state of rank {min(waiting)} is not written yet")
            )
            continue
        known = {slot: _records_of(spec, entry) for slot, entry in entries.items()}
        try:
            lost = replicas.find_substitutes(spec.folder, known, spec.world, recorded_at)
        except SnapshotError as error:  # another step may still be completed
            errors.append(error)
            continue
        lost = {slot: owners[substitute] for slot, substitute in lost.items()}
        infos = {
            slot: replicas.read_rank(spec.folder, slot).info for slot in {*lost, *lost.values()}
        }
        seeds = {slot: infos[slot].seeds for slot in lost}
        replaced = {slot: owner for slot, owner in owners.items() if slot != owner} | lost
        manifest = build_manifest(entries, known, replaced, seeds)
        for slot, owner in lost.items():
            if same := infos[slot].drawn.items() & infos[owner].drawn.items():
                manifest["shards"][slot]["same_random"] = sorted(kind for kind, _ in same)
        return _link(spec, step, manifest)
    raise next((error for error in errors if isinstance(error, UnknownReplicaError)), errors[0])


def _records_of(spec: SnapshotSpec, entry: ShardEntry) -> replicas.Records:
    held = {int(step): fingerprint for step, fingerprint in entry.get("held", {}).items()}
    if held and (not spec.is_final or spec.recorded_at in held):
        return held
    # The last step may have been copied before it was recorded.
    return {**replicas.records(spec.folder, entry["slot"]), **held}


def _folders(spec: SnapshotSpec) -> list[tuple[int, Path]]:
    if spec.step is not None:
        return [(spec.step, spec.step_folder(spec.step))]
    found = step_folders(spec.folder)
    return [pair for pair in found if timeline_of(pair[1].name) == spec.timeline][:_FOLDERS_MAX]


def _find_entries(spec: SnapshotSpec) -> dict[int, dict[int, str]]:
    """Return step -> slot -> name of its entry, of this snapshot."""
    found = {}
    for step, folder in _folders(spec):
        with contextlib.suppress(FileNotFoundError):
            if slots := entry_files(folder, spec.fence):
                found[step] = slots
    return found


def _link(spec: SnapshotSpec, step: int, manifest: Manifest) -> Path:
    path = spec.step_folder(step) / MANIFEST
    body = seal(to_json(manifest))
    check_fence(spec.root, spec.job, spec.fence)
    write_index(path.parent, manifest, body)
    for _ in range(3):
        check_fence(spec.root, spec.job, spec.fence)
        with contextlib.suppress(FileExistsError):
            files.write_new(path, [body])
            return path
        existing = _fence_of(path)
        if existing == spec.fence:
            return path
        if existing is not None and existing > spec.fence:
            why = f"a snapshot of fence {existing} exists already"
            if (path.parent / INVALID_MARKER).exists():
                raise SnapshotError(f"{path}: {why}")
            raise LeftOutError(f"step {step}: {LEFT_OUT}{why}")  # an order has saved this step
        _move_aside(path, spec.fence)
        (path.parent / INVALID_MARKER).unlink(missing_ok=True)
    raise SnapshotError(f"{path}: could not be linked: it keeps changing")


def _move_aside(path: Path, fence: int) -> None:
    """Remove the MANIFEST of an older fence.

    This attempt came to the same step again, so that snapshot was not used. If a newer MANIFEST
    replaced it at the same moment, it is put back.
    """
    with contextlib.suppress(FileNotFoundError):
        descriptor, aside = tempfile.mkstemp(dir=path.parent, prefix=".MANIFEST.", suffix=".stale")
        os.close(descriptor)
        path.rename(aside)
        if (moved := _fence_of(Path(aside))) is not None and moved >= fence:
            with contextlib.suppress(FileExistsError):
                os.link(aside, path)


def _fence_of(path: Path) -> int | None:
    """Return the fence of a MANIFEST; None if there is no readable one."""
    try:
        return int(json.loads(path.read_text(encoding="utf-8"))["fence"])
    except OSError, ValueError, KeyError, TypeError:
        return None

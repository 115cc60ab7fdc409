"""Find the snapshots that may be restored, and check whether they fit the job.

`outrider.snapshots.validation` validates their contents.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from outrider.model.formats import refusal
from outrider.snapshots.digest import unseal
from outrider.snapshots.errors import LaterReleaseError, RestoreError, SnapshotError
from outrider.snapshots.fence import DAMAGE_ERRORS, FenceRecord, read_fence
from outrider.snapshots.layout import (
    FORMAT_VERSION,
    FORMATS_READ,
    MANIFEST,
    job_folder,
    step_folders,
    step_name,
    timeline_of,
)
from outrider.snapshots.manifest import BY_SLOT, Manifest, ManifestShard, RankFacts
from outrider.snapshots.manifest_index import read_index
from outrider.snapshots.rollback import Rollbacks, read_rollbacks

#: What `read_set` raises for a damaged MANIFEST.
MANIFEST_ERRORS: Final = (OSError, *DAMAGE_ERRORS, IndexError, AttributeError)
EXPORT_ADVICE: Final = (
    "start the job with as many ranks, or convert the snapshot with `outrider snapshots export`"
)
#: Has the snapshots that release 0.3.0 has moved away at a rollback.
_RETIRED: Final = "retired"
#: What must be equal to resume exactly, and what to do if it is not.
_ADVICE: Final = {
    "world_size": f"the archive is not used on another number of ranks: {EXPORT_ADVICE}",
    "threads": "call torch.set_num_threads with the same number, or sums come out different",
    "layout": "attach with the same `shards`",
    "rng": "attach with the same `seed` and `reseed`",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotSet:
    """One committed snapshot."""

    step: int
    fence: int
    folder: Path
    manifest: Manifest

    @property
    def manifest_path(self) -> Path:
        return self.folder / MANIFEST

    def shard(self, slot: int) -> ManifestShard:
        """Return the MANIFEST's entry of a slot."""
        return self.manifest["shards"][slot]

    def owner(self, slot: int) -> int:
        """Return the slot whose shard this slot loads."""
        return self.shard(slot).get("replica_of", slot)

    def sources(self, slot: int) -> list[int]:
        """Return the slots whose files this slot loads: its owner, and the base of a delta."""
        owner = self.owner(slot)
        base = self.shard(owner).get("base")
        return [owner] if base is None else [owner, base]

    def base_path(self, slot: int) -> Path | None:
        """Return the base of the delta that this slot loads; None: it loads a whole shard."""
        bases = self.sources(slot)[1:]
        return self.folder / self.shard(bases[0])["file"] if bases else None


class RejectedSet(NamedTuple):
    """A snapshot that may not be restored, and why."""

    step: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotListing:
    """Snapshots in a job's folder.

    Attributes:
        sets: those that may be restored, newest first.
        damaged: others whose MANIFEST is damaged or missing.
        untrusted: others that an outdated attempt completed, or that were removed.
        fence_damage: what is wrong with the fence file or the rollbacks, and what is used instead.
        rollbacks: the job's. The snapshots that they abandon are in none of the lists.
    """

    sets: tuple[SnapshotSet, ...]
    damaged: tuple[RejectedSet, ...] = ()
    untrusted: tuple[RejectedSet, ...] = ()
    fence_damage: str = ""
    rollbacks: Rollbacks = field(default_factory=Rollbacks)


def usable_sets(
    root: Path | str, job: str, *, slot: int | None = None, rollbacks: Rollbacks | None = None
) -> SnapshotListing:
    """Return the committed snapshots that the job's fence admits, and no rollback has abandoned.

    Without a readable fence every committed snapshot is admitted. For `slot`, see `read_set`.
    `rollbacks` are read from the job's folder unless they are given.

    Raises:
        LaterReleaseError: the fence or a snapshot is of a later release.
    """
    try:
        record = read_fence(root, job)
    except LaterReleaseError:
        raise
    except SnapshotError as error:
        record = FenceRecord(damage=f"{error}: every complete snapshot is trusted")
    damage = record.damage
    try:
        rollbacks = rollbacks or read_rollbacks(job_folder(root, job))
    except LaterReleaseError:
        raise
    except RestoreError as error:
        rollbacks = Rollbacks()
        damage = str(error)
    sets = []
    damaged = []
    untrusted = []
    folders = step_folders(job_folder(root, job))
    for step, folder in folders:
        if rollbacks.abandoning(step, timeline_of(folder.name)):
            continue
        try:
            found = read_set(step, folder, job, slot=slot)
        except FileNotFoundError:
            continue
        except MANIFEST_ERRORS as error:
            damaged.append(RejectedSet(step, f"{folder / MANIFEST}: {error}"))
            continue
        if record.admits(step, found.fence):
            sets.append(found)
        else:
            reason = (
                f"{found.manifest_path}: was linked under fence {found.fence} after fence "
                f"{record.fence} began: not trusted"
            )
            untrusted.append(RejectedSet(step, reason))
    newest = max((snapshot.step for snapshot in sets), default=-1)
    for step, fence in sorted(record.sets, reverse=True):
        if step <= newest:
            break
        path = _missing_manifest(job_folder(root, job), step, folders, rollbacks)
        if path is None:
            continue
        # Whoever removes a whole folder wants to roll back to an earlier step.
        where = damaged if path.parent.exists() else untrusted
        reason = f"{path}: missing, but the snapshot was complete under fence {fence}"
        where.append(RejectedSet(step, reason))
    return SnapshotListing(
        sets=tuple(sets),
        damaged=tuple(damaged),
        untrusted=tuple(untrusted),
        fence_damage=damage,
        rollbacks=rollbacks,
    )


def _missing_manifest(
    folder: Path, step: int, folders: list[tuple[int, Path]], rollbacks: Rollbacks
) -> Path | None:
    """Return where a snapshot that was once complete is missing; None: it is there, or abandoned.

    The fence file does not name its timeline.
    """
    found = [path for at, path in folders if at == step]
    if any((path / MANIFEST).exists() for path in found):
        return None
    if not found and any((folder / _RETIRED).glob(f"*/{step_name(step)}")):
        return None
    path = found[0] if found else folder / step_name(step)
    return None if rollbacks.abandoning(step, timeline_of(path.name)) else path / MANIFEST


def newest_step(root: Path | str, job: str) -> int | None:
    """Return the newest usable snapshot's step; None: there is none."""
    sets = usable_sets(root, job).sets
    return sets[0].step if sets else None


def check_fit(snapshot: SnapshotSet, here: RankFacts, *, slot: int, rng_kinds: set[str]) -> None:
    """Check that this rank can load a snapshot and resume bit for bit.

    Args:
        snapshot: the snapshot.
        here: of this rank.
        slot: of this rank.
        rng_kinds: kinds of random state that this process can set.

    Raises:
        RestoreError: it was made by a job of another shape; the message says what to change.
    """
    manifest = snapshot.manifest
    where = snapshot.manifest_path
    if why := why_unfit(manifest, here):
        raise RestoreError(f"{where}: {why}")
    if (rank := manifest["ranks"][slot]) != here["rank"]:
        raise RestoreError(
            f"{where}: slot {slot} was rank {rank}, here {here['rank']}: "
            "keep the order of the ranks"
        )
    if missing := set(manifest["rng_kinds"]) - rng_kinds:
        raise RestoreError(
            f"{where}: has random state of {', '.join(sorted(missing))}, which is not loaded here"
        )


def why_unfit(saved: Mapping[str, object], here: Mapping[str, object]) -> str:
    """Return how the job that saved a state differs from this one; empty: it does not."""
    for key, advice in _ADVICE.items():
        # A script that leaves its generators alone continues as its snapshot was written.
        if saved[key] != here[key] and not (key == "rng" and here.get("takes_any_rng")):
            return f"{key} is {saved[key]!r}, here {here[key]!r}: {advice}"
    return ""


def read_set(step: int, folder: Path, job: str, *, slot: int | None = None) -> SnapshotSet:
    """Read the MANIFEST in a step's folder. Raises `MANIFEST_ERRORS` or LaterReleaseError.

    With `slot`, the result may describe only that slot and the one whose shard it loads. Damage
    elsewhere in the MANIFEST is then not seen, so one rank of a job should read all of it.
    """
    part = None if slot is None else read_index(folder, slot)
    if part and part["format"] in FORMATS_READ and (part["job"], part["step"]) == (job, step):
        return SnapshotSet(step=step, fence=part["fence"], folder=folder, manifest=part)
    body, sealed = unseal((folder / MANIFEST).read_bytes())
    table = json.loads(body)
    if sealed and (reason := refusal(table["format"], FORMAT_VERSION)):
        raise LaterReleaseError(f"{folder / MANIFEST}: {reason}")
    if table["format"] not in FORMATS_READ:
        raise ValueError(f"format {table['format']} is not supported (only {FORMATS_READ})")
    if missing := Manifest.__required_keys__ - table.keys():
        raise ValueError(f"has no {', '.join(sorted(missing))}")
    if not sealed and (unknown := table.keys() - Manifest.__annotations__.keys()):
        raise ValueError(f"has unknown keys: {', '.join(sorted(unknown))}")
    if table["job"] != job:
        raise ValueError(f"belongs to job {table['job']!r}")
    world = int(table["world_size"])
    if table["step"] != step or any(
        len(table.get(key, table["ranks"])) != world for key in BY_SLOT
    ):
        raise ValueError("contradicts itself")
    shards = table["shards"]
    for at, shard in enumerate(shards):
        if Path(shard["file"]).name != shard["file"]:
            raise ValueError("names a file outside its folder")
        owner = shards[shard.get("replica_of", at)]
        if "base" in shard and shards[shard["base"]].keys() & {"base", "replica_of"}:
            raise ValueError(f"has no base for the delta of slot {at}")
        if shard["slot"] != at or any(
            shard[key] != owner[key] for key in ("file", "bytes", "digest")
        ):
            raise ValueError(f"contradicts itself about slot {at}")
    return SnapshotSet(step=step, fence=int(table["fence"]), folder=folder, manifest=table)

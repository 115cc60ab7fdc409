"""Snapshots in object storage, or anywhere else that fsspec reaches.

    <url>/<job>/step-00001200/slot-00000.f7.safetensors, .., INDEX.DIGEST, MANIFEST.json
    <url>/<job>/ROLLBACK.json      a copy, for when the shared folder is lost

The names are those of the shared folder, and the MANIFEST is written last here too. fsspec comes
with torch; a protocol may need a package of its own, such as s3fs.
"""

import contextlib
import re
import secrets
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import Any, Final

from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.layout import FORMATS_READ, MANIFEST, step_name, step_of, timeline_of
from outrider.snapshots.manifest_index import index_path, read_index_with
from outrider.snapshots.restore import MANIFEST_ERRORS, SnapshotSet, read_set
from outrider.snapshots.retention import KEEP_MIN, competes
from outrider.snapshots.rollback import NAME, Rollback, Rollbacks, parse_rollbacks

#: Read ahead in an index. The default of fsspec is megabytes, which is the whole file.
_BLOCK_BYTES: Final = 4096
#: The MANIFEST of a snapshot that release 0.3.0 has given up at a rollback.
_RETIRED: Final = f"{MANIFEST}.retired"
_CREDENTIALS: Final = re.compile(r"(?<=://)[^/]*@|\?.+")


class ArchiveError(SnapshotError):
    """The archive cannot be read or written. Every method of `Archive` may raise it."""


class Archive:
    """One job's archived snapshots."""

    def __init__(self, url: str, job: str) -> None:
        self._url = f"{url.rstrip('/')}/{job}"
        self._job = job

    def __str__(self) -> str:
        return self._without_credentials(self._url)

    def _without_credentials(self, text: str) -> str:
        """Remove the URL's user, password and query from a text, such as a library's error."""
        for secret in _CREDENTIALS.findall(self._url.removesuffix(f"/{self._job}")):
            text = text.replace(secret, "")
        return text

    def has(self, step: int, timeline: int = 0) -> bool:
        """Return whether the snapshot of a step is complete."""
        with self._open() as (storage, base):
            return bool(storage.exists(f"{base}/{step_name(step, timeline)}/{MANIFEST}"))

    def remove_retired(self, name: str) -> None:
        """Make room for a snapshot in the folder of this name: old shards would pass for its."""
        with self._open() as (storage, base):
            if storage.exists(f"{base}/{name}/{_RETIRED}"):
                storage.rm(f"{base}/{name}", recursive=True)

    def steps(self) -> list[int]:
        """Return the steps of complete snapshots of all timelines, newest first."""
        return [step for step, _ in self.snapshots(Rollbacks())]

    def snapshots(self, rollbacks: Rollbacks) -> list[tuple[int, int]]:
        """Return step and timeline of complete snapshots that are not abandoned, newest first."""
        with self._open() as (storage, base):
            return [
                found
                for found in _begun(storage, base)
                if not rollbacks.abandoning(*found)
                and storage.exists(f"{base}/{step_name(*found)}/{MANIFEST}")
            ]

    def rollbacks(self, folder: Path) -> list[Rollback]:
        """Return the archived rollbacks of the run with this folder. Raises RestoreError too."""
        with self._open() as (storage, base):
            if not storage.exists(f"{base}/{NAME}"):
                return []
            text = storage.cat_file(f"{base}/{NAME}")
        return parse_rollbacks(text, folder, f"{self}/{NAME}")

    def upload_rollbacks(self, rollbacks: Rollbacks) -> None:
        """Replace the archived rollbacks."""
        with self._open() as (storage, base):
            storage.makedirs(base, exist_ok=True)
            # On a file system, a writer that dies would leave a record that fails each restore.
            partial = f"{base}/.{NAME}.{secrets.token_hex(4)}"
            storage.pipe_file(partial, rollbacks.to_json())
            storage.mv(partial, f"{base}/{NAME}")

    def upload(self, path: Path) -> None:
        """Upload a file of a step's folder."""
        with self._open() as (storage, base):
            storage.makedirs(f"{base}/{path.parent.name}", exist_ok=True)
            storage.put_file(str(path), f"{base}/{path.parent.name}/{path.name}")

    def upload_index(self, snapshot: SnapshotSet) -> None:
        """Upload a snapshot's index, if it has one."""
        with contextlib.suppress(OSError, ValueError):
            if (index := index_path(snapshot.folder)).exists():
                self.upload(index)

    def missing(self, snapshot: SnapshotSet) -> int:
        """Return how many shards of a snapshot have not arrived yet."""
        with self._open() as (storage, base):
            sizes = _sizes(storage, f"{base}/{snapshot.folder.name}")
        shards = snapshot.manifest["shards"]
        return len(
            {shard["file"] for shard in shards if sizes.get(shard["file"]) != shard["bytes"]}
        )

    def download(
        self, step: int, slots: Iterable[int], folder: Path, timeline: int = 0
    ) -> SnapshotSet:
        """Download the MANIFEST and the shards of these slots, into a step's folder in `folder`.

        Raises:
            RestoreError: the MANIFEST is damaged.
        """
        target = folder / step_name(step, timeline)
        target.mkdir()
        self._get(target / MANIFEST)
        try:
            snapshot = read_set(step, target, self._job)
        except MANIFEST_ERRORS as error:
            raise RestoreError(f"{self}/{target.name}/{MANIFEST}: {error}") from None
        known = (slot for slot in slots if slot < snapshot.manifest["world_size"])
        sources = {source for slot in known for source in snapshot.sources(slot)}
        for name in {snapshot.shard(source)["file"] for source in sources}:
            self._get(target / name)
        return snapshot

    def download_slot(self, step: int, slot: int, folder: Path, timeline: int = 0) -> SnapshotSet:
        """Do as `download` for one slot, but read its rows of the index in place of the MANIFEST.

        As with `read_set`, one rank of a job should still read all of the MANIFEST.
        """
        snapshot = None
        # Not every protocol can read a part of a file.
        with contextlib.suppress(ArchiveError, *MANIFEST_ERRORS):
            snapshot = self._read_part(step, slot, folder / step_name(step, timeline))
        if snapshot is None:
            return self.download(step, [slot], folder, timeline)
        snapshot.folder.mkdir()
        for source in snapshot.sources(slot):
            self._get(snapshot.folder / snapshot.shard(source)["file"])
        return snapshot

    def prune(self, keep: int, newest: int, timeline: int, rollbacks: Rollbacks) -> None:
        """Remove what is older than the last `keep` complete snapshots up to step `newest`."""
        with self._open() as (storage, base):
            names = [(found[0], step_name(*found)) for found in _begun(storage, base)]
            paths = [
                (step, f"{base}/{name}")
                for step, name in names
                if step <= newest and competes(rollbacks, (newest, timeline), step, name)
            ]
            complete = [step for step, path in paths if storage.exists(f"{path}/{MANIFEST}")]
            kept = complete[: max(keep, KEEP_MIN)]
            for step, path in paths:
                if kept and step < kept[-1]:
                    with contextlib.suppress(FileNotFoundError):
                        storage.rm_file(f"{path}/{MANIFEST}")
                    storage.rm(path, recursive=True)

    def _read_part(self, step: int, slot: int, target: Path) -> SnapshotSet | None:
        """Return what the index has about a slot; None: it is missing, or anything is wrong."""
        with self._open() as (storage, base):
            source = f"{base}/{target.name}"
            part = read_index_with(
                lambda name: storage.open(f"{source}/{name}", "rb", block_size=_BLOCK_BYTES), slot
            )
        if part is None or part["format"] not in FORMATS_READ:
            return None
        snapshot = SnapshotSet(step=step, fence=part["fence"], folder=target, manifest=part)
        file = snapshot.shard(slot)["file"]
        is_in_folder = file == Path(file).name == snapshot.shard(snapshot.owner(slot))["file"]
        is_in_folder &= (whole := snapshot.base_path(slot)) is None or whole.parent == target
        return (
            snapshot if is_in_folder and (part["job"], part["step"]) == (self._job, step) else None
        )

    def _get(self, path: Path) -> None:
        """Download a file; that it is missing is left to the check of the snapshot."""
        with self._open() as (storage, base), contextlib.suppress(FileNotFoundError):
            storage.get_file(f"{base}/{path.parent.name}/{path.name}", str(path))

    @contextlib.contextmanager
    def _open(self) -> Iterator[tuple[Any, str]]:
        try:
            from fsspec.core import url_to_fs

            storage, base = url_to_fs(self._url)
            storage.invalidate_cache()  # other ranks write too
            yield storage, base
        except Exception as error:  # each protocol has errors of its own
            reason = " ".join(self._without_credentials(str(error)).split())[:200]
            raise ArchiveError(f"{self}: {reason}") from None


def _sizes(storage: Any, folder: str) -> dict[str, int]:
    try:
        listed = storage.ls(folder, detail=True)
    except FileNotFoundError:
        return {}
    return {PurePosixPath(entry["name"]).name: entry["size"] for entry in listed}


def _begun(storage: Any, base: str) -> list[tuple[int, int]]:
    """Return step and timeline of all step folders, newest first."""
    names = _sizes(storage, base)
    found = [(step, timeline_of(name)) for name in names if (step := step_of(name)) is not None]
    return sorted(found, reverse=True)

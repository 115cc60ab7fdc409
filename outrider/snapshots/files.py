"""Write a job's shared files atomically and durably, with the mode of the writer's umask."""

import os
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from outrider.base.system.atomic_files import replace_file, sync_folder, temporary_beside

Chunk = bytes | memoryview
#: A long file is synced on the way, each time as much as the storage takes in about this time. A
#: process cannot be killed during a sync, nor report progress.
_SYNC_SECONDS = 1.0
#: Bounds of the bytes between two syncs, and how much they may grow from one to the next.
_UNSYNCED_BYTES = (4 << 20, 512 << 20)
_GROWTH = 4


def write_new(path: Path, chunks: Iterable[Chunk]) -> None:
    """Create `path` with the given content, all or nothing.

    Raises:
        FileExistsError: the name exists already; that file is left alone.
        OSError: no space, no permission, no folder.
    """
    link_new(path, chunks)
    sync_folder(path.parent)


def link_new(path: Path, chunks: Iterable[Chunk]) -> None:
    """Do as `write_new`, but leave it to the caller to make the name durable."""
    with temporary_beside(path) as (file, name):
        _write_syncing(file.fileno(), chunks)
        os.fsync(file.fileno())
        file.close()
        os.link(name, path)


def replace(path: Path, content: bytes) -> None:
    """Write `content` to `path` in one step, replacing an existing file."""
    replace_file(path, content, durable=True)


def write_linked(
    paths: Sequence[Path], chunks: Iterable[Chunk], link: Callable[[Path, Path], None]
) -> None:
    """Write one file with several names in one folder; it gets them when all of it is durable.

    Args:
        link: gives the file, whose temporary name comes first, one of these names.
    """
    with temporary_beside(paths[0]) as (file, source):
        file.writelines(chunks)
        file.flush()
        os.fsync(file.fileno())
        file.close()
        for path in paths:
            link(source, path)
    sync_folder(paths[0].parent)


def link_over(source: Path, path: Path) -> None:
    """Make `path` a hard link to a temporary file in one step, replacing an existing file."""
    link = source.with_suffix(".link.part")
    os.link(source, link)
    try:
        link.replace(path)
    except OSError:
        link.unlink()
        raise


def _write_syncing(descriptor: int, chunks: Iterable[Chunk]) -> None:
    least, most = _UNSYNCED_BYTES
    allowed = least
    unsynced = 0
    for chunk in chunks:
        if unsynced and unsynced + len(chunk) > allowed:
            began = time.monotonic()
            os.fdatasync(descriptor)
            growth = _SYNC_SECONDS / max(time.monotonic() - began, _SYNC_SECONDS / _GROWTH)
            allowed = max(least, min(int(growth * unsynced), most))
            unsynced = 0
        _write_all(descriptor, chunk)
        unsynced += len(chunk)


def _write_all(descriptor: int, chunk: Chunk) -> None:
    view = memoryview(chunk)
    while view:
        view = view[os.write(descriptor, view) :]

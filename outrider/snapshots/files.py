"""A job's shared files: durable, and readable for its other users whatever the umask is."""

import os
from collections.abc import Iterable
from pathlib import Path

from outrider.system.atomic_files import replacing, sync_folder, temporary_beside

Chunk = bytes | memoryview
#: A long file is synced on the way, so that no single call takes minutes on slow storage.
_CHUNKS_UNSYNCED = 32
_MODE = 0o644


def write_new(path: Path, chunks: Iterable[Chunk]) -> None:
    """Create `path` with the given content, all or nothing.

    Raises:
        FileExistsError: the name exists already; that file is left alone.
        OSError: no space, no permission, no folder.
    """
    with temporary_beside(path, private=True) as (file, name):
        for number, chunk in enumerate(chunks, 1):
            _write_all(file.fileno(), chunk)
            if number % _CHUNKS_UNSYNCED == 0:
                os.fdatasync(file.fileno())
        os.fchmod(file.fileno(), _MODE)
        os.fsync(file.fileno())
        file.close()
        os.link(name, path)
    sync_folder(path.parent)


def replace(path: Path, content: bytes) -> None:
    """Write `content` to `path` in one step, replacing an existing file."""
    with replacing(path, durable=True) as file:
        file.write(content)
        os.fchmod(file.fileno(), _MODE)


def _write_all(descriptor: int, chunk: Chunk) -> None:
    view = memoryview(chunk)
    while view:
        view = view[os.write(descriptor, view) :]

"""Write a file so that a reader sees its old content or its new one, and never a part."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


@contextlib.contextmanager
def temporary_beside(path: Path, *, private: bool = False) -> Iterator[tuple[BinaryIO, Path]]:
    """Yield a new file in the folder of `path` and its name, which is removed afterwards."""
    name = path.with_name(f".{path.name}.{os.urandom(4).hex()}.part")
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    descriptor = os.open(name, flags, 0o600 if private else 0o666)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file, name
    finally:
        with contextlib.suppress(OSError):
            name.unlink()


@contextlib.contextmanager
def replacing(path: Path, *, private: bool = False, durable: bool = False) -> Iterator[BinaryIO]:
    """Yield a file that takes the place of `path` at the end. Raises OSError.

    Args:
        private: only its owner can read it.
        durable: it survives a loss of power, and the caller waits for the disk.
    """
    with temporary_beside(path, private=private) as (file, name):
        yield file
        if durable:
            file.flush()
            os.fsync(file.fileno())
        file.close()
        name.replace(path)
    if durable:
        sync_folder(path.parent)


def replace_file(path: Path, body: bytes, *, private: bool = False, durable: bool = False) -> None:
    """Write `body` as `replacing` does."""
    with replacing(path, private=private, durable=durable) as file:
        file.write(body)


def sync_folder(folder: Path) -> None:
    """Make the names in a folder durable, where the file system supports it."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

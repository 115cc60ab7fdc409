"""Small files: bounded reads of /sys and /proc, and atomic replacement of state files."""

import contextlib
import os
import time
from pathlib import Path

from outrider.base.system.atomic_files import replace_file as replace_file  # noqa: PLC0414 - for collectors

#: No file in /sys or /proc that is read here is longer; bounds memory.
BYTES_MAX = 64 << 10
#: Below the usual limit of 1,024 open files; the kernel keeps a page for each.
OPEN_FILES_MAX = 700
_FLAGS = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK


def read_text(path: Path | str) -> str | None:
    """Return the file's text without surrounding blanks; None if it cannot be read."""
    try:
        descriptor = os.open(path, _FLAGS)
    except OSError:
        return None
    try:
        return os.read(descriptor, BYTES_MAX).decode("utf-8", "replace").strip()
    except OSError:
        return None  # files of a device that is being removed fail with an error
    finally:
        os.close(descriptor)


def read_int(path: Path | str) -> int | None:
    """Return the file's integer (up to 64 bits, decimal or 0x..); None if it holds none."""
    try:
        descriptor = os.open(path, _FLAGS)
    except OSError:
        return None
    try:
        return _int_in(descriptor)
    finally:
        os.close(descriptor)


def _int_in(descriptor: int) -> int | None:
    try:
        text = os.pread(descriptor, 64, 0)
        number = int(text, 16 if text.startswith((b"0x", b"0X")) else 10)
    except OSError, ValueError:
        return None
    return number if abs(number) < 1 << 64 else None


class CounterFolders:
    """Reads folders with one integer in each file. The files stay open: opening costs most."""

    def __init__(self) -> None:
        #: Folder -> its inode and time of change, and the descriptor of each file.
        self._open: dict[str, tuple[tuple[int, int], dict[str, int]]] = {}

    def read(self, folder: str) -> dict[str, int]:
        """Return the integers by name; empty if the folder cannot be read."""
        try:
            status = os.stat(folder)
        except OSError:
            self._close(folder)
            return {}
        version = (status.st_ino, status.st_mtime_ns)
        known, files = self._open.get(folder, (None, {}))
        if known != version:
            self._close(folder)
            files = {}
            for name in list_folder(folder):
                with contextlib.suppress(OSError):
                    files[name] = os.open(f"{folder}/{name}", _FLAGS)
            self._open[folder] = (version, files)
        values = {
            name: value for name, file in files.items() if (value := _int_in(file)) is not None
        }
        is_changing = time.time() - status.st_mtime < 1.0  # the next change may get the same time
        if is_changing or sum(len(files) for _, files in self._open.values()) > OPEN_FILES_MAX:
            self._close(folder)
        return values

    def close(self) -> None:
        """Close all files; `read` opens them again."""
        for folder in list(self._open):
            self._close(folder)

    def _close(self, folder: str) -> None:
        for descriptor in self._open.pop(folder, (None, {}))[1].values():
            os.close(descriptor)


def list_folder(path: Path | str) -> list[str]:
    """Return the sorted names in a folder; empty if it cannot be read."""
    try:
        return sorted(os.listdir(path))
    except OSError:
        return []

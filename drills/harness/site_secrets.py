"""Remove the secrets of a site that has ended from the folder that is kept for its logs."""

import contextlib
import mmap
import os
import re
import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from outrider.snapshots.holders import FOLDER as REPLICAS

#: Names of files that hold a secret, and of folders in which every file does.
_NAMES: Final = ("*secret*", "*.key", "kubeconfig", "tokens.csv")
#: A token or key within such a file: hexadecimal or Base64, of at least 16 bytes.
_VALUE: Final = re.compile(rb"[A-Za-z0-9+/]{22,}")
#: The key of an attempt's copies, in the tables of their holders.
_COPIES_KEY: Final = re.compile(rb'"copies_key": ?"(\w{22,})"')


def remove_secrets(folder: Path) -> None:
    """Delete the files with secrets below a folder, and overwrite their values in all others.

    A log may quote a token: `outrider up` prints the console's address with one.
    """
    files = list(_regular_files(folder))
    secret_files = [path for path in files if _holds_a_secret(path.relative_to(folder))]
    values: set[bytes] = set()
    for path in secret_files:
        with contextlib.suppress(FileNotFoundError):
            values.update(_VALUE.findall(path.read_bytes()))
            path.unlink()
    for path in (file for file in files if file.parent.name == REPLICAS):
        with contextlib.suppress(FileNotFoundError):
            values.update(_COPIES_KEY.findall(path.read_bytes()))
    with contextlib.suppress(OSError):
        (folder / "secrets").rmdir()
    for path in set(files).difference(secret_files) if values else ():
        with contextlib.suppress(FileNotFoundError):
            _overwrite(path, values)


def _regular_files(folder: Path) -> Iterator[Path]:
    """Yield the files below a folder, without following links."""
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in names):
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISREG(path.lstat().st_mode):
                    yield path


def _holds_a_secret(path: Path) -> bool:
    return any(fnmatchcase(part, pattern) for part in path.parts for pattern in _NAMES)


def _overwrite(path: Path, values: set[bytes]) -> None:
    """Replace each value in a file by as many `x`."""
    locations = []
    with path.open("rb") as file:
        if not os.fstat(file.fileno()).st_size:
            return
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            for value in values:
                at = -1
                while (at := content.find(value, at + 1)) >= 0:
                    locations.append((at, len(value)))
    if locations:
        with path.open("r+b") as file:
            for at, length in locations:
                os.pwrite(file.fileno(), b"x" * length, at)

"""Find, read and write the folders in which torch and Triton keep what they have compiled.

Whole folders are copied, because `torch.compiler.save_cache_artifacts` leaves out the C++ kernels
and their precompiled headers. Their files are code that ranks run, so only files and folders that
no other user can write are read or written. Standard library only.
"""

import contextlib
import functools
import getpass
import grp
import os
import re
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

#: A file that was written more recently may be incomplete, seconds.
SETTLED_SECONDS: Final = 5.0
#: Locks, and files that are about to be renamed.
_TRANSIENT: Final = re.compile(r"^locks$|^tmp\.|^\.|\.(?:lock|tmp)$")


class CacheFile(NamedTuple):
    """A file of a cache. `name` is relative to the cache's folder."""

    modified_ns: int
    name: str
    size_bytes: int


def default_folders() -> dict[str, str]:
    """Return the folder of each kind of cache on this node, unless a script names another.

    Sources: torch/_inductor/runtime/cache_dir_utils.py; Triton's knobs.py.
    """
    try:
        user = re.sub(r'[\\/:*?"<>|]', "_", getpass.getuser())
    except KeyError, OSError:
        user = f"uid_{os.getuid()}"
    inductor = os.path.join(tempfile.gettempdir(), f"torchinductor_{user}")
    triton = os.path.join(os.environ.get("TRITON_HOME", os.path.expanduser("~")), ".triton/cache")
    return {
        "inductor": os.path.abspath(os.environ.get("TORCHINDUCTOR_CACHE_DIR", inductor)),
        "headers": os.path.join(inductor, "precompiled_headers"),
        "triton": os.path.abspath(os.environ.get("TRITON_CACHE_DIR", triton)),
    }


def folders_in_use() -> dict[str, str]:
    """Ask torch and Triton for the folders of this rank's caches; none if it compiles nothing."""
    folders = {}
    with contextlib.suppress(KeyError, AttributeError, OSError):
        if sys.modules["torch._dynamo.utils"].counters.get("stats"):
            codecache = sys.modules["torch._inductor.codecache"]
            folders["inductor"] = codecache.cache_dir()
            folders["headers"] = codecache._HEADER_DIR
    if "triton" in sys.modules:
        folders["triton"] = default_folders()["triton"]
    return folders


def list_files(folder: Path, now: float) -> list[CacheFile]:
    """Return the complete files that only this user can have written. `now`: wall-clock time."""
    with contextlib.suppress(OSError):
        if _is_private(folder.stat()):
            return list(_walk(folder, "", int((now - SETTLED_SECONDS) * 1e9)))
    return []


def _walk(folder: Path, prefix: str, before_ns: int) -> Iterator[CacheFile]:
    for entry in list(os.scandir(folder / prefix)):
        with contextlib.suppress(OSError):
            status = entry.stat(follow_symlinks=False)
            if _TRANSIENT.search(entry.name) or not entry.name.isascii() or not _is_private(status):
                continue
            if stat.S_ISDIR(status.st_mode):
                yield from _walk(folder, f"{prefix}{entry.name}/", before_ns)
            elif stat.S_ISREG(status.st_mode) and status.st_mtime_ns <= before_ns:
                yield CacheFile(status.st_mtime_ns, prefix + entry.name, status.st_size)


def read_part(folder: Path, file: CacheFile, offset: int, size_bytes: int) -> bytes:
    """Return a part of a listed file; nothing if the file has changed since."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder / file.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            content = os.pread(descriptor, size_bytes, offset)
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
        is_same = (status.st_mtime_ns, status.st_size) == (file.modified_ns, file.size_bytes)
        if is_same and _is_private(status):
            return content
    return b""


def prepare_target(folder: Path, name: str) -> Path:
    """Create the folders for a received file, and return its path.

    Raises:
        OSError: the name leaves the cache, or another user could change one of its folders.
    """
    parts = name.split("/")
    if not folder.is_absolute() or {"", ".", ".."}.intersection(parts):
        raise PermissionError(f"{name!r} is not a file of {folder}")
    _make_private(folder)
    for part in parts[:-1]:
        folder /= part
        _make_private(folder)
    return folder / parts[-1]


def _make_private(folder: Path) -> None:
    if not folder.parent.exists():
        _make_private(folder.parent)
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.lstat().st_uid not in (0, os.getuid()) or not _is_private(folder.stat()):
        raise PermissionError(f"another user can write to {folder}")


def _is_private(status: os.stat_result) -> bool:
    if status.st_uid != os.getuid() or status.st_mode & stat.S_IWOTH:
        return False
    return not status.st_mode & stat.S_IWGRP or _is_own_group(status.st_gid)


@functools.cache
def _is_own_group(number: int) -> bool:
    """Return whether a group is this user's alone, as where the umask is 002."""
    try:
        group = grp.getgrgid(number)
        return group.gr_name == getpass.getuser() and set(group.gr_mem) <= {group.gr_name}
    except KeyError, OSError:
        return False

"""Variables of a rank's environment, and the files that they name.

A rank's user chooses both, so a file is opened only if it belongs to that user. Paths are those of
the rank's own mounts, which differ in a container. Privileges: root, for other users' ranks.
"""

import errno
import os
from collections.abc import Callable, Collection

from collectors.runtime.types import LocalRank

#: An environment may have hundreds of kilobytes.
ENVIRONMENT_BYTES_MAX = 1 << 20


def rank_variables(proc_root: str, rank: LocalRank, names: Collection[str]) -> dict[str, str]:
    """Return those of the variables that the rank's process was started with."""
    try:
        with open(f"{proc_root}/{rank.pid}/environ", "rb") as file:
            entries = os.fsdecode(file.read(ENVIRONMENT_BYTES_MAX)).split("\0")
    except OSError:
        return {}
    pairs = (entry.partition("=") for entry in entries)
    return {name: value for name, _, value in pairs if name in names and value}


def rank_path(proc_root: str, rank: LocalRank, path: str) -> str:
    """Return the path by which this process reaches a path of a rank."""
    return f"{proc_root}/{rank.pid}/{'root' if path.startswith('/') else 'cwd/'}{path}"


def open_own_file(path: str, uid: int, is_wanted: Callable[[int], bool], flags: int) -> int:
    """Open a file of this user without waiting; return its descriptor.

    Args:
        is_wanted: of the file's mode, such as `stat.S_ISFIFO`.

    Raises:
        OSError: it cannot be opened, or is a link, of another kind, or another user's.
    """
    name = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        status = os.fstat(name)
        if status.st_uid != uid or not is_wanted(status.st_mode):
            raise PermissionError(errno.EACCES, "not such a file of the rank's user", path)
        return os.open(f"/proc/self/fd/{name}", flags | os.O_NONBLOCK | os.O_CLOEXEC)
    finally:
        os.close(name)

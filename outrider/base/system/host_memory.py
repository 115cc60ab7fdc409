"""How much memory a process can still take, on its machine and in its control groups."""

import contextlib
import ctypes
import math
import mmap
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

_FILE_SYSTEMS_IN_MEMORY: Final = ("tmpfs", "ramfs", "devtmpfs")


class _Controller(NamedTuple):
    """Files of the memory controller. Source: `admin-guide/cgroup-v2.rst`, `cgroup-v1/memory.rst`.

    Attributes:
        cache: keys of `memory.stat` for cached files, which count as used but can be reclaimed.
    """

    limits: tuple[str, ...]
    usage: str
    cache: tuple[str, ...]


_CONTROLLERS: Final = {
    "cgroup2": _Controller(
        ("memory.max", "memory.high"), "memory.current", ("active_file", "inactive_file")
    ),
    "cgroup": _Controller(
        ("memory.limit_in_bytes",),
        "memory.usage_in_bytes",
        ("total_active_file", "total_inactive_file"),
    ),
}


class _Mount(NamedTuple):
    """A line of `mountinfo`; `root` is the folder of the file system that is seen at `point`."""

    root: str
    point: Path
    kind: str
    options: list[str]


def free_bytes(proc: Path = Path("/proc")) -> float:
    """Return the least of the machine's available memory and what each group's limit leaves.

    Slurm and systemd set the limit on a group above the process's own. Infinity: nothing is known.
    """
    found = [math.inf]
    with contextlib.suppress(OSError, ValueError, IndexError):
        text = (proc / "meminfo").read_text()
        on_devices = _free_on_devices(proc.parent / "sys")
        found.append(_bytes_of(text, "MemAvailable") - on_devices)
    for folder, controller in _groups(proc):
        for name in controller.limits:
            with contextlib.suppress(OSError, ValueError):  # no such file, or `max`
                limit = int((folder / name).read_text())
                found.append(limit - _used_bytes(folder, controller))
    return max(0, min(found))


def is_killed_alone(proc: Path = Path("/proc")) -> bool:
    """Return whether the kernel is known to spare this process's groups if it is the OOM victim.

    Kubernetes sets `memory.oom.group` for each container. Source: `admin-guide/cgroup-v2.rst`.
    """
    files = [folder / "memory.oom.group" for folder, _ in _groups(proc)]
    return bool(files) and not any(file.exists() and int(file.read_text()) for file in files)


def prefer_huge_pages(address: int, size_bytes: int) -> None:
    """Ask for transparent huge pages in memory that is about to be filled. See madvise(2)."""
    page_bytes = 2 << 20
    start = address + -address % page_bytes
    length = (address + size_bytes - start) // page_bytes * page_bytes
    if length > 0 and hasattr(mmap, "MADV_HUGEPAGE"):
        madvise = ctypes.CDLL(None).madvise
        madvise(ctypes.c_void_p(start), ctypes.c_size_t(length), mmap.MADV_HUGEPAGE)


def is_in_memory(folder: Path, proc: Path = Path("/proc")) -> bool:
    """Return whether the files in a folder are kept in the machine's memory."""
    real = folder.resolve()
    above = [mount for mount in reversed(_mounts(proc)) if real.is_relative_to(mount.point)]
    nearest = max(above, key=lambda mount: len(mount.point.parts), default=None)
    return nearest is not None and nearest.kind in _FILE_SYSTEMS_IN_MEMORY


def _bytes_of(meminfo: str, key: str) -> int:
    return 1024 * int(meminfo.partition(f"{key}:")[2].split()[0])


def _free_on_devices(sysfs: Path) -> int:
    """Return the free memory of NUMA nodes without processors, as which GB200 shows its GPUs'."""
    total = 0
    for node in sysfs.glob("devices/system/node/node[0-9]*"):
        with contextlib.suppress(OSError, ValueError, IndexError):
            if not (node / "cpulist").read_text().strip():
                total += _bytes_of((node / "meminfo").read_text(), "MemFree")
    return total


def _used_bytes(folder: Path, controller: _Controller) -> int:
    used = int((folder / controller.usage).read_text())
    with contextlib.suppress(OSError):
        for line in (folder / "memory.stat").read_text().splitlines():
            key, _, value = line.partition(" ")
            if key in controller.cache:
                used -= int(value)
    return used


def _groups(proc: Path) -> Iterator[tuple[Path, _Controller]]:
    """Yield the folders of this process's memory groups, and of all visible ones above them."""
    own = {}
    with contextlib.suppress(OSError, ValueError):
        for line in (proc / "self/cgroup").read_text().splitlines():
            _, names, path = line.split(":", 2)
            if not names or "memory" in names.split(","):
                own["cgroup" if names else "cgroup2"] = PurePosixPath(path)
    for mount in _mounts(proc):
        if mount.kind in own and (mount.kind == "cgroup2" or "memory" in mount.options):
            group = own[mount.kind]
            below = group.relative_to(mount.root) if group.is_relative_to(mount.root) else Path()
            for level in (below, *below.parents):
                yield mount.point / level, _CONTROLLERS[mount.kind]


def _mounts(proc: Path) -> list[_Mount]:
    """Return the mounts in their order. Source: proc_pid_mountinfo(5)."""
    found = []
    with contextlib.suppress(OSError, IndexError):
        for line in (proc / "self/mountinfo").read_text(errors="surrogateescape").splitlines():
            before, _, after = (part.split(" ") for part in line.partition(" - "))
            root, point = map(_unescaped, before[3:5])
            found.append(_Mount(root, Path(point), after[0], after[-1].split(",")))
    return found


def _unescaped(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path)

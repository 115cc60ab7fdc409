"""Control groups below this process's own, in which a node's container runtime makes its groups."""

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

#: Groups are named with this prefix, the drill's pid and the node.
PREFIX: Final = "outrider-drill-"


@dataclass(frozen=True, kw_only=True)
class Hierarchy:
    """A mounted tree of control groups. `own`: the folder of this process's group."""

    mount_point: Path
    file_system: str
    options: str
    own: Path


def read_hierarchies(mounts: str, groups: str) -> list[Hierarchy]:
    """Return the hierarchies, given the text of `/proc/self/mounts` and `/proc/self/cgroup`."""
    paths = {line.split(":", 2)[1]: line.split(":", 2)[2] for line in groups.splitlines()}
    found = []
    for line in mounts.splitlines():
        _, point, file_system, options = line.split()[:4]
        for controllers, path in paths.items():
            is_v1 = file_system == "cgroup" and set(controllers.split(",")) <= {*options.split(",")}
            if is_v1 or (file_system == "cgroup2" and not controllers):
                own = Path(point, path.lstrip("/"))
                found.append(
                    Hierarchy(
                        mount_point=Path(point), file_system=file_system, options=options, own=own
                    )
                )
    return found


class NodeGroups:
    """One group of a node in each hierarchy."""

    def __init__(self, node: str) -> None:
        mounts, groups = (Path("/proc/self", name).read_text() for name in ("mounts", "cgroup"))
        self.hierarchies = read_hierarchies(mounts, groups)
        self.folders = [
            hierarchy.own / f"{PREFIX}{os.getpid()}-{node}" for hierarchy in self.hierarchies
        ]

    def create(self) -> None:
        """Create the groups, and remove those of drills that were killed. Raises OSError."""
        for folder in self.folders:
            for other in folder.parent.glob(f"{PREFIX}*-*"):
                if not Path("/proc", other.name.removeprefix(PREFIX).split("-")[0]).exists():
                    _remove(other)
            folder.mkdir(exist_ok=True)
            for name in ("cpuset.cpus", "cpuset.mems"):  # empty in a new group of version 1
                if (folder / name).exists() and (folder.parent / name).exists():
                    (folder / name).write_text((folder.parent / name).read_text())

    def pids(self) -> list[int]:
        """Return the processes in the groups and below them."""
        found: set[int] = set()
        for folder, _, _ in os.walk(self.folders[-1]):
            with contextlib.suppress(OSError):
                found.update(map(int, Path(folder, "cgroup.procs").read_text().split()))
        return sorted(found)

    def remove(self) -> bool:
        """Remove the groups; return False if a process still is in one."""
        for folder in self.folders:
            _remove(folder)
        return not any(folder.exists() for folder in self.folders)


def _remove(top: Path) -> None:
    for folder, _, _ in os.walk(top, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(folder)

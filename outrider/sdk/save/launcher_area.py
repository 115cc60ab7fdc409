"""The copy area that `outrider run` keeps for a rank that has none from an agent.

One file serves all attempts: a new one reads the copies of the last, and then writes over them.
"""

import contextlib
import io
from pathlib import Path

from outrider.protocol.area import CopyArea, area_bytes, initialize
from outrider.snapshots.errors import SnapshotError

#: (limit, use) of the process's control group, in versions 2 and 1.
_GROUP_FILES = (
    ("memory.max", "memory.current"),
    ("memory/memory.limit_in_bytes", "memory/memory.usage_in_bytes"),
)


def open_area(path: str, *, size_bytes: int, room_bytes: int) -> CopyArea:
    """Return the area, with the last attempt's copies if it is large enough.

    Args:
        size_bytes: of one copy now.
        room_bytes: capacity for one copy. Only what is written takes memory.

    Raises:
        SnapshotError: two copies would take more than half of the free memory, or the file is gone.
    """
    try:
        with io.FileIO(path, "r+") as file:
            with contextlib.suppress(ValueError):
                area = CopyArea.open(file)
                if area.room >= size_bytes:
                    return area
            file.truncate(0)
            if 2 * size_bytes > (free := free_bytes()) / 2:
                raise SnapshotError(
                    f"two copies of {size_bytes / 1e6:.0f} MB would take more than half of the "
                    f"free memory ({free / 1e6:.0f} MB)"
                )
            file.truncate(area_bytes(room_bytes))
            initialize(file.fileno(), room_bytes)
            return CopyArea.open(file)
    except OSError as error:
        raise SnapshotError(f"{path}: {error.strerror}") from None


def free_bytes() -> float:
    """Return the memory that this process can still take, on its machine and in its container."""
    found = [float("inf")]
    with contextlib.suppress(OSError, ValueError, IndexError):
        text = Path("/proc/meminfo").read_text()
        found.append(1024 * int(text.partition("MemAvailable:")[2].split()[0]))
    for names in _GROUP_FILES:
        with contextlib.suppress(OSError, ValueError):
            limit, used = (int(Path("/sys/fs/cgroup", one).read_text()) for one in names)
            found.append(limit - used)
    return min(found)

"""A real file system of limited size that can be filled and frozen, for snapshots.

It is ext4 in a file, mounted in a mount namespace of this process and its children: the kernel
removes it when they have ended.
"""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from outrider.base.system.linux import unshare_mounts

SIZE_BYTES: Final = 192 << 20
#: Free bytes that `fill` leaves; less than one snapshot.
LEFT_BYTES: Final = 64 << 10
_BLOCK: Final = 1 << 20


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True, timeout=60)


def mount_disk(folder: Path, image: Path) -> Disk | None:
    """Mount a file system at `folder`; return None where that is not possible."""
    folder.mkdir(parents=True, exist_ok=True)
    disk = Disk(folder, image)
    try:
        disk.mount()
    except OSError, subprocess.SubprocessError:
        return None
    return disk


def mount_memory(folder: Path) -> None:
    """Mount a file system in memory that only this process and its children see.

    Raises:
        OSError, subprocess.SubprocessError: that is not possible here.
    """
    folder.mkdir(parents=True, exist_ok=True)
    unshare_mounts()
    _run("mount", "-t", "tmpfs", "-o", "mode=700", "tmpfs", str(folder))


def unmount(folder: Path) -> None:
    """Unmount a file system, also while processes end that use it."""
    with contextlib.suppress(subprocess.SubprocessError):
        _run("umount", "--lazy", str(folder))


class Disk:
    """The file system at `folder`. `image`: the file that holds it."""

    def __init__(self, folder: Path, image: Path) -> None:
        self.folder = folder
        self._image = image
        self._filler = folder / "filler"

    def mount(self) -> None:
        """Create the file system unless it exists, and mount it.

        Raises:
            OSError, subprocess.SubprocessError: that is not possible here.
        """
        unshare_mounts()
        if not self._image.exists():
            with self._image.open("wb") as file:
                file.truncate(SIZE_BYTES)
            _run("mkfs.ext4", "-q", "-F", "-m", "0", str(self._image))
        _run("mount", "-o", "loop", str(self._image), str(self.folder))
        self._filler.unlink(missing_ok=True)

    def unmount(self) -> None:
        """Unmount it, also while processes end that use it."""
        unmount(self.folder)

    def fill(self) -> None:
        """Take all free space, without writes that would keep it busy."""
        with self._filler.open("wb", buffering=0) as file:
            size = _BLOCK
            while size >= LEFT_BYTES // 2:
                try:
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), size)
                except OSError:
                    size //= 2

    def free(self) -> None:
        """Remove what `fill` wrote."""
        self._filler.unlink(missing_ok=True)

    @contextlib.asynccontextmanager
    async def frozen(self) -> AsyncIterator[None]:
        """Let all writers wait in the kernel.

        A separate process ends that when its input closes, so also if the drill is killed:
        processes that wait for a frozen file system cannot be killed.
        """
        freezer = await asyncio.create_subprocess_exec(
            *("sh", "-c", 'fsfreeze -f "$0" && cat; fsfreeze -u "$0"', str(self.folder)),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            yield
        finally:
            await freezer.communicate(b"\n")

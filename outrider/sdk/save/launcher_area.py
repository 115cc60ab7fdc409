"""Allocate the copy area (memory for state copies) of a rank that gets none from an agent.

`outrider run` keeps one file for all attempts: a new one reads the copies of the last, and then
writes over them. Without that, the file is the rank's own. Memory is claimed from the node's budget
(`memory_claims`) and allocated one half at a time, so a replica that copies once takes one half.
"""

import contextlib
import io
import mmap
import os
import tempfile
import weakref
from pathlib import Path
from typing import Final

from outrider.base.system.host_memory import free_bytes, is_in_memory
from outrider.base.system.linux import memory_file
from outrider.protocol.area import CopyArea, area_bytes, half_offset, initialize, map_file
from outrider.sdk.save.memory_claims import MemoryClaim, NoMemoryError
from outrider.snapshots.errors import SnapshotError

#: Memory is allocated in pieces, since the training and other users' jobs may take some meanwhile.
_PIECE_BYTES: Final = 1 << 30
#: The unit of `st_blocks`.
_BLOCK_BYTES: Final = 512


class RankArea(CopyArea):
    """An area whose halves may be written only after `allocate`."""

    def __init__(self, file: io.FileIO, job: str) -> None:
        super().__init__(map_file(file))
        self.halves = 0
        self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor).atexit = False
        self._claim = claim_for(job)

    def allocate(self, halves: int) -> None:
        """Take the memory for so many halves, unless an earlier attempt has left it.

        Raises:
            NoMemoryError: the node cannot spare it.
        """
        if halves <= self.halves:
            return
        end = half_offset(self.room, halves)
        held = self._held_bytes()
        try:
            if held < end:
                self._claim.request(end - held, held)
                self._fill(end, end - held)
        finally:
            self._claim.settle(self._held_bytes())
        self.halves = halves

    def release(self) -> None:
        """Discard the copies, and return their memory to the node."""
        self.drop()
        for half in (0, 1):
            self._release_half(half)
        self.halves = 0
        self._claim.settle(0)

    def _release_half(self, half: int) -> None:
        start, stop = (half_offset(self.room, index) for index in (half, half + 1))
        # Halves are aligned to 4 KB, but a page may have 64 KB, and the kernel frees whole ones.
        start += -start % mmap.PAGESIZE
        stop -= stop % mmap.PAGESIZE
        with contextlib.suppress(OSError, ValueError):
            self.memory.madvise(mmap.MADV_REMOVE, start, stop - start)

    def _held_bytes(self) -> int:
        return os.fstat(self._descriptor).st_blocks * _BLOCK_BYTES

    def _fill(self, end: int, claimed_bytes: int) -> None:
        """Allocate now: then other ranks see the memory as used, and no later write can fail."""
        try:
            for start in range(half_offset(self.room, self.halves), end, _PIECE_BYTES):
                if free_bytes() < claimed_bytes:
                    raise OSError(0, "other processes have taken it meanwhile")
                os.posix_fallocate(self._descriptor, start, min(_PIECE_BYTES, end - start))
        except OSError as error:
            for half in range(self.halves, 2):
                if self.label(half).state != "whole":
                    self._release_half(half)
            raise NoMemoryError(f"no memory for a copy: {error.strerror}") from None


class AreaOnDisk(CopyArea):
    """An area for one copy in a file without a name, whose pages the kernel can always reclaim."""

    def __init__(self, memory: mmap.mmap) -> None:
        super().__init__(memory)
        self.halves = 1


def claim_for(job: str) -> MemoryClaim:
    """Return a new claim on the node's budget."""
    return MemoryClaim(job, free_bytes)


def open_area(path: str, job: str, *, size_bytes: int, room_bytes: int) -> RankArea:
    """Return the launcher's area, with the last attempt's copies if it is large enough.

    Args:
        size_bytes: of one copy now.
        room_bytes: capacity for one copy.

    Raises:
        SnapshotError: the file is gone.
    """
    try:
        with io.FileIO(path, "r+") as file:
            with contextlib.suppress(ValueError):
                area = RankArea(file, job)
                if area.room >= size_bytes:
                    return area
            return RankArea(_emptied(file, room_bytes), job)
    except OSError as error:
        raise SnapshotError(f"{path}: {error.strerror}") from None


def private_area(job: str, room_bytes: int) -> RankArea:
    """Return an area that ends with this process. Raises NoMemoryError."""
    try:
        with io.FileIO(memory_file("outrider-copies"), "r+") as file:
            return RankArea(_emptied(file, room_bytes), job)
    except OSError as error:
        raise NoMemoryError(f"no memory for a copy: {error.strerror}") from None


def area_on_disk(folder: Path, room_bytes: int) -> AreaOnDisk:
    """Return an area in a folder, of which the first half can be written.

    Raises:
        SnapshotError: the folder is full, cannot be written, or is in memory itself.
    """
    try:
        if is_in_memory(folder):
            raise SnapshotError(f"{folder} is in the node's memory too")
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder, prefix=".copy-", buffering=0) as file:
            _emptied(file, room_bytes)
            os.posix_fallocate(file.fileno(), 0, half_offset(room_bytes, 1))
            return AreaOnDisk(map_file(file))
    except OSError as error:
        raise SnapshotError(f"{folder}: {error.strerror}") from None


def _emptied(file: io.FileIO, room_bytes: int) -> io.FileIO:
    file.truncate(0)
    file.truncate(area_bytes(room_bytes))
    initialize(file.fileno(), room_bytes)
    return file

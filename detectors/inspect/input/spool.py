"""Temporary storage for inputs that are parts of a file: archive members and single attempts."""

import io
from collections.abc import Iterable
from dataclasses import dataclass
from tempfile import SpooledTemporaryFile
from typing import IO, Any, Final, Self

#: More than this goes to a file without a name in `TMPDIR`.
_MEMORY_BYTES_MAX: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class Extent:
    """A range of bytes in a spool."""

    file: IO[bytes]
    start: int
    size_bytes: int

    def open(self) -> io.RawIOBase:
        """Return a stream of these bytes."""
        return _ExtentReader(self)


class InputSpool:
    """One temporary file for all such inputs. No name from an archive reaches the file system."""

    def __init__(self) -> None:
        self._file = SpooledTemporaryFile(_MEMORY_BYTES_MAX)  # noqa: SIM115 - see __exit__
        self._size_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def add(self, chunks: Iterable[bytes]) -> Extent:
        """Store some bytes, which may themselves be read from this spool."""
        start = self._size_bytes
        for chunk in chunks:
            self._file.seek(self._size_bytes)
            self._size_bytes += self._file.write(chunk)
        return Extent(self._file, start, self._size_bytes - start)


class _ExtentReader(io.RawIOBase):
    def __init__(self, extent: Extent) -> None:
        self._extent = extent
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_CUR: self._position, io.SEEK_END: self._extent.size_bytes}
        self._position = max(origins.get(whence, 0) + offset, 0)
        return self._position

    def readinto(self, buffer: Any) -> int:
        extent = self._extent
        extent.file.seek(extent.start + self._position)
        data = extent.file.read(max(min(len(buffer), extent.size_bytes - self._position), 0))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

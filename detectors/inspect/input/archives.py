"""Read the files in tar and zip archives, within limits for their number and size."""

import tarfile
import zipfile
from collections.abc import Iterator
from functools import partial
from pathlib import PurePosixPath
from typing import IO, Final, NamedTuple, Self, cast

from detectors.inspect.input.sources import CHUNK_BYTES, UNPACK_ERRORS, Source
from detectors.inspect.input.spool import Extent, InputSpool
from outrider.base.errors import InputError

#: Unpacked size of all archives of one call; they take that much temporary space.
UNPACKED_BYTES_MAX: Final = 2 << 30
#: Entries of all archives of one call, folders included.
ENTRIES_MAX: Final = 40_000
#: `tarfile` holds the headers of an entry in memory, however large they claim to be.
_HEADER_BYTES_MAX: Final = 1 << 20
#: `zipfile` raises RuntimeError for an encrypted member, and its subclass for an unknown method.
_DAMAGE: Final = (
    *(tarfile.TarError, zipfile.BadZipFile, *UNPACK_ERRORS),
    *(OSError, RuntimeError, ValueError),
)


class ArchiveMember(NamedTuple):
    """A file of an archive, with its relative name there."""

    name: str
    content: Extent


class ArchiveReader:
    """Copies the files of archives into a spool. Links and hidden files are left out."""

    def __init__(self, spool: InputSpool) -> None:
        self._spool = spool
        self._bytes_left = UNPACKED_BYTES_MAX
        self._entries_left = ENTRIES_MAX

    def members(self, archive: Source) -> Iterator[ArchiveMember]:
        """Yield the files of an archive.

        Raises:
            InputError: the archive is damaged or past a limit. The files before that are valid.
        """
        read = self._tar_members if archive.is_tar else self._zip_members
        try:
            for member in read(archive):
                parts = [part for part in PurePosixPath(member.name).parts if part.strip("/.")]
                if parts and not parts[-1].startswith("."):
                    yield member._replace(name="/".join(parts))
        except _DAMAGE as error:
            why = f"is an archive that cannot be read to its end: {error}"
            raise InputError(why, file=archive.name) from None

    def _tar_members(self, archive: Source) -> Iterator[ArchiveMember]:
        stream = _TarStream(archive.raw_chunks())
        with tarfile.open(fileobj=cast(IO[bytes], stream), mode="r|", tarinfo=_TarEntry) as tar:
            for entry in tar:
                self._reserve(1, entry.size, archive)
                stream.bytes_left = entry.size + _HEADER_BYTES_MAX
                if entry.isfile() and (content := tar.extractfile(entry)):
                    yield ArchiveMember(entry.name, self._copy(content))

    def _zip_members(self, archive: Source) -> Iterator[ArchiveMember]:
        self._reserve(0, archive.size, archive)
        # The directory of a zip archive is at its end, and a pipe cannot go back from there.
        with self._spool.add(archive.raw_chunks()).open() as raw, zipfile.ZipFile(raw) as packed:
            entries = packed.infolist()
            self._reserve(len(entries), sum(entry.file_size for entry in entries), archive)
            for entry in entries:
                if not entry.is_dir():
                    with packed.open(entry) as content:
                        yield ArchiveMember(entry.filename, self._copy(content))

    def _reserve(self, entry_count: int, size_bytes: int, archive: Source) -> None:
        """Count entries against the limits, before any of them is unpacked."""
        if entry_count > self._entries_left or size_bytes > self._bytes_left:
            limits = f"{UNPACKED_BYTES_MAX >> 30} GiB or {ENTRIES_MAX} entries"
            why = f"archives may hold at most {limits}: unpack it, and name the logs"
            raise InputError(why, file=archive.name)
        self._entries_left -= entry_count
        self._bytes_left -= max(size_bytes, 0)

    def _copy(self, content: IO[bytes]) -> Extent:
        return self._spool.add(iter(partial(content.read, CHUNK_BYTES), b""))


class _TarEntry(tarfile.TarInfo):
    """Reports a header that is cut off or damaged, which `tarfile` takes for the archive's end."""

    @classmethod
    def fromtarfile(cls, tar: tarfile.TarFile) -> Self:
        try:
            return super().fromtarfile(tar)
        except tarfile.HeaderError as error:
            if isinstance(error, tarfile.EOFHeaderError):  # type: ignore[attr-defined]
                raise
            raise tarfile.ReadError(str(error)) from None


class _TarStream:
    """The bytes of a tar archive, of which only `bytes_left` more may be read."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = memoryview(b"")
        self.bytes_left = _HEADER_BYTES_MAX

    def read(self, size: int) -> bytes:
        self._buffer = self._buffer or memoryview(next(self._chunks, b""))
        data = bytes(self._buffer[:size])
        self._buffer = self._buffer[size:]
        self.bytes_left -= len(data)
        if self.bytes_left < 0:
            raise tarfile.ReadError("a header is too large")
        return data

"""Inputs of `inspect`: a file or standard input, compressed or not, read in bounded memory."""

import bz2
import codecs
import gzip
import io
import lzma
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Set
from compression import zstd
from copy import copy
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

from detectors.inspect.input.spool import Extent
from outrider.base.errors import InputError
from outrider.base.unknown_keys import Note, quiet
from outrider.base.user_text import log_encoding
from outrider.parsers.text.leak_reports import is_leak_report
from outrider.parsers.text.prefixes import last_message
from outrider.parsers.text.wrappers import Unwrapper, visible

_CHUNK_BYTES: Final = 1 << 16
_ZSTD: Final = b"\x28\xb5\x2f\xfd"
#: What damaged packed data raises, apart from OSError.
UNPACK_ERRORS: Final = (EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError)


class Unpacked(io.BufferedIOBase):
    """The content of a packed file: gzip, bzip2, xz or zstd, recognised by its first bytes.

    Of an archive that is cut off or damaged, all that comes before the damage is read.

    Attributes:
        damage: why the content ends before the file does; None: it is complete so far.
    """

    def __init__(self, packed: BinaryIO, file: BinaryIO) -> None:
        self._file = file
        self._packed = packed
        self._has_data = False
        self.damage: str | None = None

    def read(self, size: int | None = -1) -> bytes:
        """Return `size` bytes, fewer at the end.

        Raises:
            OSError, or one of `UNPACK_ERRORS`: there is no valid data at all.
        """
        assert size is not None and size > 0
        parts = []
        left = size
        while left > 0 and self.damage is None:
            try:
                part = cast(Any, self._packed).read1(left)
            except (OSError, *UNPACK_ERRORS) as error:
                if not self._has_data:
                    raise
                self.damage = str(error)
                break
            if not part:
                break
            self._has_data = True
            parts.append(part)
            left -= len(part)
        return b"".join(parts)

    def close(self) -> None:
        """Close the packed file too."""
        self._packed.close()
        self._file.close()
        super().close()


def unpack(raw: io.RawIOBase) -> BinaryIO:
    """Return a stream of a file's content, packed or not."""
    stream = cast(BinaryIO, io.BufferedReader(raw, _CHUNK_BYTES))
    magic = cast(Any, stream).peek(6)[:6]
    if magic[:2] == b"\x1f\x8b":
        packed: Any = gzip.GzipFile(fileobj=stream)
    elif magic[:3] == b"BZh":
        packed = bz2.BZ2File(stream)
    elif magic == b"\xfd7zXZ\x00":
        packed = lzma.LZMAFile(stream)  # noqa: SIM115 - the caller closes it
    elif magic[:4] == _ZSTD:
        packed = zstd.ZstdFile(stream)
    else:
        return stream
    return cast(BinaryIO, Unpacked(packed, stream))


#: A block fits into the processor's cache.
CHUNK_BYTES: Final = 1 << 18
#: Longer lines are cut: a gigabyte without a newline must not fill the memory. A flight record on
#: one line has a few megabytes.
LINE_BYTES_MAX: Final = 16 << 20
#: What is kept of each end of such a line.
LINE_END_BYTES: Final = 1 << 12
HEAD_BYTES: Final = 1 << 16
TAIL_BYTES: Final = 1 << 18

Progress = Callable[[int], None]


def _size_bytes(path: Path | None) -> int:
    return path.stat().st_size if path and path.is_file() else 0


class Source:
    """One input.

    Args:
        path: the file; None: standard input.
        file: the name that evidence lines give; None if this is the only input.
        head_bytes, tail_bytes: how much of the beginning and of the end is kept.
        content: the bytes, if `path` is only a name, as that of a file in an archive is.
        first_line: the number of the first line, if this is a part of a file.

    `note` is called with remarks for the operator.
    """

    def __init__(
        self,
        path: Path | None,
        *,
        file: str | None = None,
        head_bytes: int = HEAD_BYTES,
        tail_bytes: int = TAIL_BYTES,
        content: Extent | None = None,
        first_line: int = 1,
    ) -> None:
        self.path = path
        self.first_line = first_line
        self._content = content
        self.name = str(path) if path else "standard input"
        self.file = file
        with _InputErrors(self.name):
            self.can_read_again = content is not None or (path is not None and path.is_file())
            self.size = content.size_bytes if content else _size_bytes(path)
        #: Called with the number of (compressed) bytes after each read.
        self.on_progress: Progress = lambda _count: None
        self.note: Note = quiet
        #: Called with each block that is read, and the number of its first line.
        #: Sees each block with its first line's number, and may return another in its place.
        self.on_block: Callable[[int, bytes], bytes | None] | None = None
        #: Numbers of the lines that the search for unknown errors passes over.
        self.excused: Set[int] = frozenset()
        #: Whether the end of a packed file is missing, or the middle of a very long line.
        self.is_cut_off = False
        self._tail_bytes = tail_bytes
        self._tail = b""
        self._last_line = 0
        self._stream: BinaryIO | None = None
        stream = self._open()
        with _InputErrors(self.name, stream):
            self.head = stream.read(head_bytes)
        #: Why a packed file ends within its head; None: it does not.
        self.early_damage = stream.damage if isinstance(stream, Unpacked) else None
        self.is_longer_than_head = len(self.head) == head_bytes
        self._raw_head = self.head
        self._encoding = "utf-8" if self.head[:1] == b"\x80" else log_encoding(self.head)
        self._ends_lines_with_cr = False
        self.head = self._recoder()(self.head)
        # A progress bar begins with a carriage return, or has newlines too.
        if b"\n" not in self.head and self.head.count(b"\r") > 1 and self.head[:1] not in b"\r\x80":
            self._ends_lines_with_cr = True
            self.head = self.head.replace(b"\r", b"\n")
        if self.can_read_again:
            stream.close()
        else:
            self._stream = stream
        binary = self.head[:1] == b"\x80"  # a pickle
        whole = self.head[: self.head.rfind(b"\n") + 1] or self.head
        text = Unwrapper(b"" if binary else whole)
        self._is_wrapped = text.is_needed
        self._head = text.head if text.is_needed else self.head

    def part(self, content: Extent, first_line: int) -> Source:
        """Return some of the lines that `blocks` has yielded as an input of their own."""
        part = Source(
            self.path,
            file=self.file,
            tail_bytes=self._tail_bytes,
            content=content,
            first_line=first_line,
        )
        part.note = self.note
        part.is_cut_off = self.is_cut_off
        return part

    def excusing(self, lines: Set[int]) -> Source:
        """Return a copy in which these lines are known to be harmless."""
        view = copy(self)
        view.excused = lines
        return view

    def _open(self) -> BinaryIO:
        """Open the stream at its start."""
        try:
            raw: io.RawIOBase = _Counted(self._open_raw(), self)
        except OSError as error:
            raise InputError(f"cannot be read: {error.strerror}", file=self.name) from None
        with _InputErrors(self.name, raw):
            return unpack(raw)

    def _open_raw(self) -> io.RawIOBase | BinaryIO:
        if self._content is not None:
            return self._content.open()
        return self.path.open("rb", buffering=0) if self.path else sys.stdin.buffer

    def _reopen(self) -> tuple[BinaryIO, bytes]:
        """Return the stream and what was already read of it.

        Standard input and pipes can be read only once.
        """
        if self.can_read_again:
            return self._open(), b""
        assert self._stream is not None, "a stream is read once"
        stream = self._stream
        self._stream = None
        return stream, self._raw_head

    def _recoder(self) -> Callable[[bytes], bytes]:
        """Return a function that turns the content, piece by piece, into lines of UTF-8."""
        decoder = None
        if self._encoding != "utf-8":
            decoder = codecs.getincrementaldecoder(self._encoding)("replace")

        def recode(piece: bytes) -> bytes:
            piece = decoder.decode(piece).encode(errors="replace") if decoder else piece
            return piece.replace(b"\r", b"\n") if self._ends_lines_with_cr else piece

        return recode

    @property
    def is_tar(self) -> bool:
        """Whether it is a tar archive."""
        return self._raw_head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in self._raw_head[:257]

    @property
    def is_zip(self) -> bool:
        """Whether it is a zip archive, as PyTorch's checkpoints and NumPy's arrays are too."""
        return self._raw_head[:4] == b"PK\x03\x04"

    @property
    def head_text(self) -> str:
        """The beginning as text, without terminal colours and without what is around the lines."""
        return visible(self._head).decode("utf-8", "replace")

    def blocks(self) -> Iterator[bytes]:
        """Yield the content in blocks that end at a newline, without what is around the lines.

        The last block may end without one.
        """
        if not self._is_wrapped:
            yield from map(visible, self._raw_blocks())
            return
        text = Unwrapper(self.head)
        for block in self._raw_blocks():
            yield text.feed(block)
        if rest := text.feed(b"", last=True):
            yield rest

    def numbered_blocks(self) -> Iterator[tuple[int, bytes]]:
        """Yield each block with the number of its first line; keep the end for `last_lines`."""
        number = self.first_line
        last: deque[bytes] = deque(maxlen=2)  # the very last may be short
        for read in self.blocks():
            block = (self.on_block and self.on_block(number, read)) or read
            yield number, block
            number += block.count(b"\n")
            last.append(block)
        self._tail = b"".join(last)[-self._tail_bytes :]
        self._last_line = number

    def last_lines(self) -> Iterator[tuple[int, str]]:
        """Yield the last lines that `numbered_blocks` read with their numbers, backwards."""
        lines = self._tail.decode("utf-8", "replace").split("\n")
        for back, line in enumerate(reversed(lines)):
            if not is_leak_report(line):
                yield self._last_line - back, last_message(line)

    def raw_chunks(self) -> Iterator[bytes]:
        """Yield the unpacked bytes as they are."""
        stream, first = self._reopen()
        with _InputErrors(self.name), stream:
            while chunk := first or stream.read(CHUNK_BYTES):
                first = b""
                yield chunk

    def _raw_blocks(self) -> Iterator[bytes]:
        stream, first = self._reopen()
        with _InputErrors(self.name), stream:
            held = b""  # a last line without its line break belongs to the block before it
            rest = bytearray()
            limit = LINE_BYTES_MAX
            recode = self._recoder()
            while raw := first or stream.read(CHUNK_BYTES):
                first = b""
                chunk = recode(raw)
                if end := chunk.rfind(b"\n") + 1:
                    if held:
                        yield held
                    held = bytes(rest) + chunk[:end]
                    rest.clear()
                    limit = LINE_BYTES_MAX
                rest += chunk[end:]
                if len(rest) > limit:
                    if limit and b"\r" not in rest:  # a progress bar overwrites itself anyway
                        self.note_gap(
                            f"has a line of more than {LINE_BYTES_MAX >> 20} MiB: only its two "
                            "ends were analyzed"
                        )
                    del rest[LINE_END_BYTES:-LINE_END_BYTES]
                    limit = 0
            if held or rest:
                yield held + rest
            if isinstance(stream, Unpacked) and stream.damage is not None:
                self.note_gap(
                    f"is cut off or damaged ({stream.damage}): only what comes before that was "
                    "analyzed"
                )

    def note_gap(self, why: str) -> None:
        """Warn, once, that a part of the input is not analyzed."""
        if not self.is_cut_off:
            self.is_cut_off = True
            self.note(f"{self.name}: {why}")

    def lines(self) -> Iterator[str]:
        """Yield the lines without their newline; invalid UTF-8 becomes U+FFFD."""
        for _, block in self.numbered_blocks():
            text = block.decode("utf-8", "replace")
            if "\r\n" in text:
                text = text.replace("\r\n", "\n")
            lines = text.split("\n")
            if not lines[-1]:
                lines.pop()
            yield from lines

    def read(self, limit_bytes: int) -> bytes:
        """Return the whole content.

        Raises:
            InputError: there is more than `limit_bytes`.
        """
        stream, first = self._reopen()
        with _InputErrors(self.name), stream:
            content = first + stream.read(limit_bytes + 1)
            if isinstance(stream, Unpacked) and stream.damage is not None:
                raise EOFError(stream.damage)
        if len(content) > limit_bytes:
            raise InputError(f"is larger than {limit_bytes >> 20} MiB", file=self.name)
        return self._recoder()(content)


class _Counted(io.RawIOBase):
    """A raw stream that reports how much was read."""

    def __init__(self, raw: Any, owner: Source) -> None:
        self._raw = raw
        self._owner = owner

    def readable(self) -> bool:
        """Return True."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Read into a buffer and count the bytes."""
        count: int = self._raw.readinto(buffer) or 0
        self._owner.on_progress(count)
        return count

    def close(self) -> None:
        """Close the raw stream, but not standard input."""
        if self._raw is not sys.stdin.buffer:
            self._raw.close()
        super().close()


class _InputErrors:
    """Convert errors of reading to an InputError that names the file.

    Args:
        name: of the file.
        stream: what is closed after an error.
    """

    def __init__(self, name: str, stream: BinaryIO | io.RawIOBase | None = None) -> None:
        self._name = name
        self._stream = stream

    def __enter__(self) -> None: ...

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is not None and self._stream is not None:
            self._stream.close()
        if isinstance(error, (*UNPACK_ERRORS, gzip.BadGzipFile)) or (
            isinstance(error, OSError) and str(error) == "Invalid data stream"  # bz2
        ):
            raise InputError(f"is damaged packed data: {error}", file=self._name) from None
        if isinstance(error, OSError):
            raise InputError(
                f"cannot be read: {error.strerror or error}", file=self._name
            ) from None

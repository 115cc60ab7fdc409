"""The output of ranks: files that the launcher follows, shows and limits.

Ranks write to files, not to pipes: a rank that writes to a full pipe stops, and a launcher or a
terminal that hangs would hold up the training. For the same reason the console is written by a
thread of its own.
"""

import contextlib
import os
import re
import shutil
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from outrider.base.errors import InputError
from outrider.parsers.text.leak_reports import is_leak_report

#: Last lines of a failed rank in the summary, and the bytes in which they are searched.
LAST_LINES: Final = 20
LAST_BYTES: Final = 65_536
#: A longer piece without a line's end is shown as a line of its own.
LINE_BYTES_MAX: Final = 16_384
#: Bytes read of one file at a time.
CHUNK_BYTES: Final = 1 << 20
#: Time between two looks at the files, seconds.
FOLLOW_SECONDS: Final = 0.1
#: Time between two states of a progress bar that are shown with a rank's prefix, seconds.
PROGRESS_SECONDS: Final = 10.0
#: Half a line that nothing follows for this long, such as a prompt, is shown, seconds.
PROMPT_SECONDS: Final = 0.3
#: How long a launcher that was asked to end waits for the console, seconds.
CONSOLE_SECONDS: Final = 5.0
#: The launcher's own messages that wait for the console; older ones are dropped.
MESSAGES_MAX: Final = 1024


@dataclass
class _Stream:
    """One file of one rank, and how far it was read. `replaced`: its rank started again.

    `whole_lines`: other ranks share its sink, so half a line (`rest`) is held back for a moment.
    """

    local_rank: int
    path: Path
    sink: BinaryIO
    prefix: bytes
    shown: bool
    position: int
    rest: bytes = b""
    replaced: bool = False
    progress_due_t: float = 0.0
    whole_lines: bool = True
    read_t: float = 0.0
    wanted: tuple[bytes, ...] = ()
    unfiltered: bytes = b""


class RankOutput:
    """The output files of this node's ranks.

    Args:
        folder: where they are kept; None: in a temporary folder that is removed at the end.
        bytes_max: size at which a file is moved to `NAME.1` (without a folder: emptied).
        shown: what the console shows of each local rank: 1 output, 2 errors, 3 both; None: all.
        show_message: writes one of the launcher's own messages; it may block.
        filters: torchrun's `--duplicate-stdout-filters`, and those for errors.

    Raises:
        InputError: the folder cannot be written.
    """

    def __init__(
        self,
        folder: Path | None,
        bytes_max: int,
        shown: tuple[int, ...] | None,
        show_message: Callable[[str], None],
        filters: tuple[str, str] = ("", ""),
    ) -> None:
        self._filters = [re.findall(rb"(?:,,|[^,])+", os.fsencode(text)) for text in filters]
        self._keep = folder is not None
        self.folder = folder or Path(tempfile.mkdtemp(prefix="outrider-run-"))
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=self.folder).close()
        except OSError as error:
            raise InputError(f"{self.folder}: {error.strerror}", key="--log-dir") from None
        self._log = show_message
        self._messages: deque[str] = deque(maxlen=MESSAGES_MAX)
        self._bytes_max = bytes_max
        self._shown = shown
        self._streams: list[_Stream] = []
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run, name="output", daemon=True)
        self._thread.start()

    def add(
        self, local_rank: int, rank: int, attempt: int, *, alone: bool, prefix: str
    ) -> tuple[Path, Path]:
        """Prepare the files of a rank that starts.

        Args:
            alone: the job has one rank, so half a line need not be held back.
            prefix: shown before each line; empty: the output is shown as it is.

        Returns:
            The files for its standard output and its errors.
        """
        for stream in self._streams:
            stream.replaced = stream.replaced or stream.local_rank == local_rank
        tag = os.fsencode(prefix)
        paths = []
        for bit, name, sink in ((1, "out", sys.stdout.buffer), (2, "err", sys.stderr.buffer)):
            shown = self._shown is None or bool(self._shown[local_rank] & bit)
            path = self.folder / f"rank-{rank}.attempt-{attempt}.{name}"
            path.touch(mode=0o600)
            size = path.stat().st_size
            stream = _Stream(local_rank, path, sink, tag, shown, size, whole_lines=not alone)
            stream.wanted = tuple(text.replace(b",,", b",") for text in self._filters[bit - 1])
            self._streams.append(stream)
            paths.append(path)
        return paths[0], paths[1]

    def show_message(self, text: str) -> None:
        """Show a message of the launcher, without waiting for the console."""
        self._messages.append(text)

    def close(self, is_urgent: Callable[[], bool]) -> None:
        """Show the rest, to a slow reader too unless the end is urgent; remove temporary files."""
        self._end.set()
        while self._thread.is_alive() and not is_urgent():
            self._thread.join(FOLLOW_SECONDS)
        self._thread.join(CONSOLE_SECONDS)
        if not self._keep:
            shutil.rmtree(self.folder, ignore_errors=True)

    def _run(self) -> None:
        last = False
        while not last:
            last = self._end.wait(FOLLOW_SECONDS)
            for stream in list(self._streams):
                ended = last or stream.replaced
                with _tolerating_errors(stream.sink):
                    self._follow(stream, ended=ended)
                if ended:
                    self._streams.remove(stream)
            while self._messages:
                with _tolerating_errors(sys.stderr.buffer):
                    self._log(self._messages.popleft())

    def _follow(self, stream: _Stream, *, ended: bool) -> None:
        """Show what was written since the last call; of a stream that ended, also half a line."""
        size = stream.path.stat().st_size
        if size > stream.position:
            with stream.path.open("rb") as file:
                file.seek(stream.position)
                while stream.position < size and (chunk := file.read(CHUNK_BYTES)):
                    stream.position += len(chunk)
                    _show(stream, chunk)
            stream.read_t = time.monotonic()
            if stream.position >= self._bytes_max:
                self._rotate(stream)
        is_idle = time.monotonic() - stream.read_t >= PROMPT_SECONDS
        if not stream.rest or not (ended or is_idle):
            return
        if not stream.prefix:
            _forward(stream, len(stream.rest))
        elif ended or (b"\r" not in stream.rest and os.isatty(0)):
            # Only a person at a terminal waits for a prompt. The echo of the answer ends its line.
            _write(stream, [stream.rest], end=b"\n" if ended else b"")
            stream.rest = b""

    def _rotate(self, stream: _Stream) -> None:
        """Empty a file that has become too long; its rank keeps appending to it.

        What the rank writes between the last read and the truncation is lost, as with logrotate.
        """
        older = stream.path.with_name(stream.path.name + ".1")
        with stream.path.open("r+b") as file, older.open("w+b") as copy:
            shutil.copymode(stream.path, older)
            file.seek(0 if self._keep else stream.position)
            shutil.copyfileobj(file, copy)
            file.truncate(0)
            copy.seek(stream.position if self._keep else 0)
            stream.position = 0
            while chunk := copy.read(CHUNK_BYTES):
                _show(stream, chunk)


@contextlib.contextmanager
def _tolerating_errors(sink: BinaryIO) -> Iterator[None]:
    """Continue after a full disk or a closed console; a pipe without a reader gets no more."""
    try:
        yield
    except BrokenPipeError:
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), sink.fileno())
    except OSError, ValueError:
        pass


def _show(stream: _Stream, chunk: bytes) -> None:
    if stream.wanted:
        *lines, stream.unfiltered = (stream.unfiltered[-CHUNK_BYTES:] + chunk).split(b"\n")
        found = (line for line in lines if any(text in line for text in stream.wanted))
        path = stream.path.with_name(f"filtered_std{stream.path.suffix[1:]}.log")
        with contextlib.suppress(OSError):
            path.touch(mode=0o600)
            with path.open("ab") as file:
                file.write(b"".join(stream.prefix + line + b"\n" for line in found))
    if not stream.shown:
        return
    if not stream.prefix:
        stream.rest += chunk
        whole = max(stream.rest.rfind(b"\n"), stream.rest.rfind(b"\r")) + 1
        holds = stream.whole_lines and len(stream.rest) - whole <= CHUNK_BYTES
        _forward(stream, whole if holds else len(stream.rest))
        return
    *lines, stream.rest = (stream.rest + chunk).split(b"\n")
    if len(stream.rest) > LINE_BYTES_MAX:
        lines.append(stream.rest)
        stream.rest = b""
    elif b"\r" in stream.rest[:-1] and time.monotonic() >= stream.progress_due_t:
        stream.progress_due_t = time.monotonic() + PROGRESS_SECONDS
        lines.append(stream.rest)
    _write(stream, lines)


def _forward(stream: _Stream, size_bytes: int) -> None:
    """Write the beginning of what was held back, unchanged."""
    piece = stream.rest[:size_bytes]
    stream.rest = stream.rest[size_bytes:]
    stream.sink.write(piece)
    stream.sink.flush()


def _write(stream: _Stream, lines: list[bytes], end: bytes = b"\n") -> None:
    """Write lines with the rank in front.

    A progress bar returns to the start of its line again and again: its newest state is shown.
    """
    shown = (line.rstrip(b"\r").rpartition(b"\r")[2] for line in lines)
    torchs = stream.prefix.rstrip() + b": "  # PyTorch puts the rank before tracebacks, too
    stream.sink.write(b"".join(stream.prefix + line.removeprefix(torchs) + end for line in shown))
    stream.sink.flush()


def last_lines(paths: tuple[Path, Path]) -> list[str]:
    """Return the end of a rank's errors, or of its output if it wrote no errors."""
    for path in reversed(paths):
        with contextlib.suppress(OSError), path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - LAST_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
            if lines := [line for line in lines if not is_leak_report(line)]:
                return [line.rpartition("\r")[2] for line in lines[-LAST_LINES:]]
    return []

"""Read the stack that a process prints when a signal ends it.

Sources: glibc's backtrace_symbols(3) as UCX and Open MPI print it, c10's `frame #N:`, and CPython's
faulthandler.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from outrider.parsers.dumps.stacks import read_frames
from outrider.parsers.training.tracebacks import TracebackFrame, call_site

_NATIVE_FRAMES: Final = (
    re.compile(
        r"(?:^|[\s\]])(?P<path>[^\s()\[\]]{1,400})\((?P<function>[^\s()+]{0,200})\+0x[0-9a-f]{1,16}\)"
        r" ?\[0x"
    ),
    re.compile(
        r"frame #\d{1,3}: (?P<function>[\w:]{0,200}).{0,600} in (?P<path>/[^\s()]{1,400})\)"
    ),
)
#: `[HOST:PID` before the report of a signal.
_HOST: Final = re.compile(r"\[(?P<host>[A-Za-z][\w.-]{0,62}):\d{1,9}[\] ].{0,40}(?i:signal)")
#: Libraries that only pass a signal on, raise it, or run the program.
_RUNTIME: Final = re.compile(
    r"(?:^|/)(?:lib(?:c|m|pthread|gcc_s|stdc\+\+|gomp|ucs|open-pal|c10|python[\d.]*)[.-]"
    r"|ld-linux|python[\d.]*$)[^/]*$|^[^/]*$"
)
#: Other lines between two frames of one stack.
_GAP_LINES_MAX: Final = 2


class CrashStack(NamedTuple):
    """The frames of a crash, the innermost first, and the host that printed them."""

    frames: list[TracebackFrame]
    host: str | None
    is_native: bool

    @property
    def location(self) -> str:
        """The innermost frame outside the runtime, for a reader; empty: there is none."""
        if not self.is_native:
            return call_site(self.frames)
        frame = next((frame for frame in self.frames if not _RUNTIME.search(frame.path)), None)
        if frame is None:
            return ""
        library = frame.path.rpartition("/")[2]
        return f"{frame.function} ({library})" if frame.function else library


def first_crash_stack(lines: Iterable[str]) -> CrashStack | None:
    """Return the first stack in some lines; of faulthandler's, that of the current thread."""
    frames: list[TracebackFrame] = []
    host = None
    is_native = True
    other_lines = 0
    for line in lines:
        if frame := (_native_frame(line) if is_native else _python_frame(line)):
            frames.append(frame)
            other_lines = 0
        elif frames:
            other_lines += 1
            if other_lines > _GAP_LINES_MAX or not is_native:
                break
        elif "Current thread 0x" in line or "Stack (most recent call first)" in line:
            is_native = False
        elif match := _HOST.search(line):
            host = host or match["host"]
    return CrashStack(frames, host, is_native) if frames else None


def reports_signal(line: str) -> bool:
    """Return whether a line is the heading of a stack, which names the signal and not its cause."""
    return _HOST.search(line) is not None


def _native_frame(line: str) -> TracebackFrame | None:
    matches = (pattern.search(line) for pattern in _NATIVE_FRAMES if "0x" in line)
    match = next(filter(None, matches), None)
    return match and TracebackFrame(match["path"], "", match["function"])


def _python_frame(line: str) -> TracebackFrame | None:
    frames = read_frames(["  " + line[line.find('File "') :]])
    return next((TracebackFrame(at.file, str(number), at.function) for at, number in frames), None)

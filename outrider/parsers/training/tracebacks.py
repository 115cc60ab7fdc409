"""Parse Python's tracebacks: their frames, chained exceptions, rank, and whether they were handled.

The lines of ranks are distinguished by their prefixes. Where processes without a prefix print at
the same time, their tracebacks are read as one that has several exceptions.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple

from outrider.catalogue.libraries import libraries
from outrider.parsers.text.prefixes import last_message, origin, visible_text

HEADER: Final = "Traceback (most recent call last)"
#: Python prints at most 1,000 frames, but shortens recursions; real tracebacks have under 100.
LINES_MAX: Final = 400
_LINE_CHARS_MAX: Final = 4096
_CODE_CHARS_MAX: Final = 120
#: Lines between an exception and its last frame: Python's own form, and those with an excerpt.
_GAP_LINES_MAX: Final = 6
_EXCERPT_LINES_MAX: Final = 20

#: Python prints an exception below these, and continues.
_HANDLED_HEADINGS: Final = (
    *("Exception ignored ", "Error in atexit.", "--- Logging error ---"),
    *("Error in sys.excepthook:", "Error in sitecustomize;", "Error processing line "),
)
_IGNORED_HEADING: Final = "Exception ignored in"
_THREAD_HEADING: Final = "Exception in thread "
_CHAIN: Final = "above exception"
#: The outermost frames of finalizers, which print their tracebacks without a heading.
_FINALIZERS: Final = ("_run_finalizers", "_exitfunc")
#: The outermost frames of a program, and of a process that it has started.
_MAIN_THREAD: Final = re.compile(r":<module>$|:_run_module_as_main$|process\.py:run$")
_SAVES: Final = re.compile(r"(?i)(?<![a-z])sav(?:e|ing)|checkpoint|ckpt|snapshot")

_FUNCTION: Final = r"(?P<function>[\w<>.]{1,80})"
_PLAIN_FRAME: Final = re.compile(
    r'File ["\u201c](?P<path>[^"\u201d]{1,400})["\u201d], line (?P<line>\d{1,7}), in(?: |$)'
    r"(?P<function>[\w<>.]{0,80})"  # Markdown hides `<module>`
)
#: Frames above an excerpt of the source: IPython 8 and rich, IPython 7, and a notebook's cell.
_EXCERPT_FRAMES: Final = (
    re.compile(rf"(?:^File |│ |^)(?P<path>\S{{1,400}}\.py):(?P<line>\d{{1,7}}),? in {_FUNCTION}"),
    re.compile(rf"^(?P<path>\S{{1,400}}\.py|<ipython-input\S{{1,40}}) in {_FUNCTION}(?P<line>)"),
    re.compile(rf"^\[(?P<path>\S{{1,400}})\]\(\S{{1,80}}\) in {_FUNCTION}(?P<line>)"),  # Colab
    re.compile(r"^(?P<path>Cell In ?\[\d{1,7}\]), line (?P<line>\d{1,7})(?P<function>)"),
)
#: The line of an excerpt that was running.
_CURRENT_LINE: Final = re.compile(r"(?:^-{1,6}>|❱) {1,4}(?P<line>\d{1,7})[ │]+(?P<code>[^│]+)")
#: A block without any of these texts has no traceback.
_TRACEBACK_MARKERS: Final = (
    *("Traceback (most", 'File "', "File \u201c"),
    *("Cell In", "<ipython-input", "---> ", "\u2771"),
)

#: A class with its module or in camel case: another process may print `Note: ..` in between.
_EXCEPTION: Final = re.compile(
    r"(?P<type>(?:[A-Za-z_]\w{0,60}\.){1,6}\w{1,60}|(?:[A-Z][a-z]{1,20}){2,6}|Exception"
    r"|\w{1,60}(?:Error|Exception))(?::(?: (?P<message>.{0,500}).*)?)?"
)
#: Any other name counts if the statement above it raises it.
_ANY_NAME: Final = re.compile(r"(?P<type>[A-Za-z_]\w{0,60})(?:: (?P<message>.{0,500}).*)?")
#: An exception after other output in the same line.
_EXCEPTION_IN_LINE: Final = re.compile(
    r"(?<!raise )(?<!except )\b(?P<type>[A-Z]\w{0,60}(?:Error|Exception))(?::|$)(?P<message>)"
)
_LIBRARY_PATH: Final = re.compile(r"-packages/|/[Ll]ib/python\d|^<(?!ipython)")
_PACKAGE: Final = re.compile(r"-packages/(?:[^/]+\.egg/)?(\w+)")
_RANK_PREFIX: Final = re.compile(r"\[rank\d{1,7}\]: (?=  )")
_origin_of_prefix: Final = lru_cache(maxsize=1024)(origin)
_SAME_DIGITS: Final = str.maketrans("123456789", "000000000")


class TracebackFrame(NamedTuple):
    """One call of a traceback. `code` is its source line; what is not printed is empty."""

    path: str
    line: str
    function: str
    code: str = ""

    @property
    def is_own(self) -> bool:
        """Whether it is in the program's code, not in an installed package or in Python's."""
        return _LIBRARY_PATH.search(self.path) is None

    @property
    def package(self) -> str:
        """The installed package that it is in, or empty."""
        found = _PACKAGE.search(self.path)
        return found[1] if found else ""

    @property
    def location(self) -> str:
        """Its function, file and line, for a reader."""
        where = ":".join(filter(None, ("/".join(self.path.split("/")[-2:]), self.line)))
        return f"{self.function} ({where})" if self.function else where


def call_site(frames: Sequence[TracebackFrame]) -> str:
    """Return the first frame, which is the innermost, and the program's own that led there."""
    own = next((frame for frame in frames if frame.is_own), frames[0])
    return frames[0].location + ("" if own is frames[0] else f", called from {own.location}")


@dataclass(slots=True)
class RaisedException:
    """One exception of a traceback.

    Attributes:
        frames: the outermost first.
        lines: those below the last frame, up to the exception's own if that was recognized.
        type: empty if it was not, as in a traceback that is cut off.
        is_passed_on: a further exception was raised while this one was handled.
        root: the first exception of its chain, unless it is the first itself.
    """

    frames: list[TracebackFrame] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    type: str = ""
    message: str = ""
    is_passed_on: bool = False
    root: RaisedException | None = None


@dataclass(slots=True)
class Traceback:
    """A traceback with its heading and the exceptions that are chained to it.

    Attributes:
        lines: the numbers of its lines.
        is_handled: Python or a library has printed it, and the process has continued.
        ignored_lines: those that Python reports as ignored, unless they are of a save at exit.
        mentions_save: one of its lines has a word for saving a checkpoint.
    """

    rank: int | None
    lines: list[int] = field(default_factory=list)
    exceptions: list[RaisedException] = field(default_factory=list)
    has_header: bool = False
    is_handled: bool = False
    ignored_lines: list[int] = field(default_factory=list)
    mentions_save: bool = False


def parse_tracebacks(block: bytes, outline: bytes, before: bytes = b"") -> list[Traceback]:
    """Return the tracebacks that end in a block of whole lines, which count from 0.

    Args:
        outline: the different lines of the block, without their digits.
        before: the block before it, in which a traceback may begin at a negative line.
    """
    above = before.rsplit(b"\n", LINES_MAX + 1)[-LINES_MAX - 1 : -1]
    markers = (*_TRACEBACK_MARKERS, *_HANDLED_HEADINGS)
    searched = b"\n".join([*above[-_EXCERPT_LINES_MAX:], outline])
    if not any(marker.encode() in searched for marker in markers):
        return []
    headings = (*_HANDLED_HEADINGS, _THREAD_HEADING, *libraries().handled_tracebacks.headings)
    opener = re.compile("|".join(map(re.escape, (*_TRACEBACK_MARKERS, *headings, ".py"))))
    lines = b"\n".join([*above, block]).decode("utf-8", "replace").split("\n")
    readers: list[_Reader] = []
    by_process: dict[tuple[int | None, ...], _Reader] = {}
    last_line = -2 * LINES_MAX
    for number, whole in enumerate(lines, -len(above)):
        if number - last_line > LINES_MAX and not opener.search(whole):
            continue
        line = visible_text(last_message(whole)[:_LINE_CHARS_MAX]).rstrip()
        # PyTorch's own prefix is by far the most frequent, and says all that is needed.
        printer = _origin_of_prefix(tag[0]) if (tag := _RANK_PREFIX.match(line)) else origin(line)
        process = (printer.rank, printer.local_rank, printer.pid)
        reader = by_process.get(process)
        if reader is None or not reader.add(number, line):
            by_process.pop(process, None)
            reader = _Reader(number, printer.rank, headings)
            if not reader.add(number, line):
                continue
            readers.append(by_process.setdefault(process, reader))
        last_line = max(last_line, reader.traceback.lines[-1])
    return [reader.finish() for reader in readers if reader.newest_line >= 0]


class _Reader:
    """Reads one traceback from the lines of one process."""

    def __init__(self, number: int, rank: int | None, headings: tuple[str, ...]) -> None:
        self.traceback = Traceback(rank)
        self.newest_line = number
        self._headings = headings
        self._text: list[str] = []
        #: Tracebacks that have begun, and whose exception has not come yet.
        self._pending = 0
        #: Whether a heading or a sentence about a chain has announced a header.
        self._is_announced = False
        #: What is before the header or a frame in its line.
        self._prefix = ""
        self._has_excerpts = False
        self._other_lines = 0

    def add(self, number: int, line: str) -> bool:
        """Read the process's next line; return False if the traceback has ended before it."""
        gap_max = _EXCERPT_LINES_MAX if self._has_excerpts else _GAP_LINES_MAX
        if self._other_lines >= gap_max or number - self.newest_line > LINES_MAX:
            return False
        is_open = self._pending > 0 or self._is_announced or not self._text
        if _CHAIN in line and self.traceback.exceptions:
            self.traceback.exceptions[-1].is_passed_on = True
            self._is_announced = True
        elif not is_open:  # only blank lines separate chained exceptions
            self._other_lines += 1
            return not any(map(str.isalpha, self._without_prefix(line)))
        elif not (self._read_start(line) or self._read_frame(line)):
            if not self._text:
                return False
            self.newest_line = number
            if not self._read_below_frame(number, line):
                self._other_lines += bool(line)
                return True
        self._text.append(line)
        self._other_lines = 0
        self.traceback.lines.append(number)
        self.newest_line = number
        return True

    def _read_start(self, line: str) -> bool:
        """Read a header or a heading."""
        if count := line.count(HEADER):
            self._begin_exception(count)
            self.traceback.has_header = True
            self._prefix = line.partition(HEADER)[0]
            return True
        if any(map(line.__contains__, self._headings)):
            self._is_announced = True
            return True
        return False

    def _begin_exception(self, count: int = 1) -> None:
        self._pending += count
        self._is_announced = False
        handled = [raised for raised in self.traceback.exceptions[-1:] if raised.is_passed_on]
        root = (handled[0].root or handled[0]) if handled else None
        self.traceback.exceptions.append(RaisedException(root=root))

    def _read_frame(self, line: str) -> bool:
        plain = _PLAIN_FRAME.search(line)
        may_be_excerpt = plain is None and (" in " in line or "Cell In" in line)
        excerpts = (pattern.search(line) for pattern in _EXCERPT_FRAMES if may_be_excerpt)
        if (match := plain or next(filter(None, excerpts), None)) is None:
            return False
        if not self._pending or self.traceback.exceptions[-1].type:
            self._begin_exception(count=0 if self._pending else 1)
        self._has_excerpts = plain is None
        self._prefix = line[: match.start()].removesuffix("  ") if plain else ""
        raised = self.traceback.exceptions[-1]
        path = match["path"].replace("\\", "/")
        raised.frames.append(TracebackFrame(path, match["line"], match["function"]))
        raised.lines.clear()
        return True

    def _read_below_frame(self, number: int, line: str) -> bool:
        """Read a line of source code or an exception; return False for any other line."""
        text = self._without_prefix(line)
        if not text:
            return False
        exceptions = self.traceback.exceptions
        is_next = not exceptions or bool(exceptions[-1].type)
        raised = RaisedException() if is_next else exceptions[-1]
        raised.lines.append(number)
        if match := self._exception_in(text, raised):
            raised.type = match["type"]
            raised.message = match["message"] or ""
            exceptions += [raised] if is_next else []
            self._pending = max(self._pending - max(len(_EXCEPTION_IN_LINE.findall(text)), 1), 0)
            self._is_announced &= self._pending > 0
            return True
        if not raised.frames:
            return False
        frame = raised.frames[-1]
        if self._has_excerpts and (marked := _CURRENT_LINE.search(line)):
            raised.frames[-1] = frame._replace(line=marked["line"], code=_shorten(marked["code"]))
        elif not self._has_excerpts and len(raised.lines) == 1 and self._is_code(text):
            raised.frames[-1] = frame._replace(code=_shorten(text))
        else:  # further lines of a long statement, and the carets below it
            return not self._has_excerpts and text.startswith("    ")
        return True

    def _exception_in(self, text: str, raised: RaisedException) -> re.Match[str] | None:
        if text[0].isspace() and self._pending == 1:
            return None
        named = _ANY_NAME.fullmatch(text)
        if named and raised.frames and raised.frames[-1].code.startswith(f"raise {named['type']}"):
            return named
        is_source = self._has_excerpts or not (raised.frames or self._is_announced)
        whole = None if is_source and ": " not in text else _EXCEPTION.fullmatch(text)
        return whole or (None if self._has_excerpts else _EXCEPTION_IN_LINE.search(text))

    def _is_code(self, text: str) -> bool:
        """Return whether the line below a frame is its source; a paste may have no indents."""
        frame_line = self._without_prefix(self._text[-1])
        return text.startswith("   ") or frame_line.startswith("File")

    def _without_prefix(self, line: str) -> str:
        """Return a line without the traceback's prefix, in which a time may differ."""
        if line.startswith(self._prefix):
            return line[len(self._prefix) :]
        head = line[: len(self._prefix)].translate(_SAME_DIGITS).rstrip()
        has_prefix = head == self._prefix.translate(_SAME_DIGITS).rstrip()
        return line[len(self._prefix) :] if has_prefix else line

    def finish(self) -> Traceback:
        """Return the traceback."""
        text = "\n".join(self._text)
        self.traceback.mentions_save = _SAVES.search(text) is not None
        self.traceback.is_handled = self._is_handled(text)
        self.traceback.ignored_lines = self._ignored_lines(text)
        return self.traceback

    def _ignored_lines(self, text: str) -> list[int]:
        heading = self._text[0]
        is_save_at_exit = "atexit" in heading and _SAVES.search(heading) is not None
        if _IGNORED_HEADING not in heading or is_save_at_exit:
            return []
        if self.traceback.is_handled:
            return self.traceback.lines
        # It is mixed with another traceback. What began first mostly ends first.
        ends = [raised.lines[-1] for raised in self.traceback.exceptions if raised.type]
        return ends[: min(text.count(_IGNORED_HEADING), len(ends) - 1)]

    def _is_handled(self, text: str) -> bool:
        """Return whether each chain comes from an exit handler, a destructor or a logger."""
        known = libraries().handled_tracebacks
        exceptions = self.traceback.exceptions
        frames = [frame for raised in exceptions for frame in raised.frames]
        chain_count = text.count(HEADER) - text.count(_CHAIN)
        origins = sum(map(text.count, (*_HANDLED_HEADINGS, *known.headings)))
        origins += sum(frame.function in _FINALIZERS for frame in frames)
        has_side_thread = any(map(text.__contains__, known.side_threads))
        if chain_count <= 1:
            return origins > 0 or (has_side_thread and _THREAD_HEADING in text)
        if has_side_thread and all(map(_is_logger_frame, frames)):
            origins += text.count(_THREAD_HEADING)
        is_main = any(_MAIN_THREAD.search(f"{frame.path}:{frame.function}") for frame in frames)
        return origins >= chain_count and not is_main


def _is_logger_frame(frame: TracebackFrame) -> bool:
    """Return whether a frame is a logger's, or of the standard library."""
    location = f"{frame.path} in {frame.function}"
    is_standard = not (frame.is_own or frame.package)
    return is_standard or any(
        map(location.__contains__, libraries().handled_tracebacks.side_threads)
    )


def _shorten(code: str) -> str:
    code = code.strip()
    return code if len(code) <= _CODE_CHARS_MAX else f"{code[:_CODE_CHARS_MAX]} .."

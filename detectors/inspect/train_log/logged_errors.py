"""Count a log's error lines, known or not, above and below its last progress. None is judged."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Set
from typing import Final

from detectors.inspect.findings import CountedError, EvidenceLine
from detectors.inspect.input.result_lines import is_only_a_result
from outrider.parsers.text.kernel_log_prefix import is_kernel_log
from outrider.parsers.text.line_filter import DECIMAL
from outrider.parsers.text.mentions import without_mentions
from outrider.parsers.text.prefixes import last_message
from outrider.parsers.text.rules import Record
from outrider.parsers.training.trailing_errors import LINE_CHARS_MAX, is_own_failure

#: An unknown line without any of these is not looked at.
_WORDS: Final = b"rror|ERROR|CRITICAL|FATAL|ailed|annot |ould not|nable to".split(b"|")
#: Nor without glog's prefix of an error, whose digits an outline lacks.
_GLOG_WORDS: Final = (b"E ::", b"F ::")
_LEVEL: Final = re.compile(
    r"(?:^|[\s\[|:])(?:(?:ERROR|CRITICAL|FATAL)[\s\]|:]+\S|[EF]\d{3,8} \d\d:\d\d:\d)"
)
_LOWER_LEVEL: Final = re.compile(r"\b(?:INFO|DEBUG|WARN(?:ING)?)\b|(?i:level|verbosity)")
_NOT_ZERO: Final = re.compile(rb"\d{2,}|[1-9]")
_PROGRESS_KINDS: Final = ("step", "progress", "loss_line")
_ERROR_KINDS: Final = frozenset(
    {"exception", "cause", "cuda_error", "nccl_error", "storage_error", "checkpoint_failed"}
    | {"ignored_exception", "watchdog_timeout", "gloo_timeout", "barrier_timeout"}
)
#: Different errors that are kept. Further ones are only counted.
_FORMS_MAX: Final = 200
_CACHED_MAX: Final = 5000


def has_error_level(text: str) -> bool:
    """Return whether a program has logged a line as an error, whatever its words are."""
    level = _LEVEL.search(without_mentions(text), 0, 200)
    return level is not None and not _LOWER_LEVEL.search(text, 0, level.start() + 1)


class LoggedErrors:
    """The error lines of a run's files.

    Attributes:
        late: file -> the last line of each form below its last progress, if it has any progress.
    """

    def __init__(self) -> None:
        self.late: dict[str | None, dict[bytes, EvidenceLine]] = {}
        #: Lines that differ only in their digits -> the first of them.
        self._first: dict[bytes, EvidenceLine] = {}
        self._survived = Counter[EvidenceLine | None]()
        self._pending = Counter[EvidenceLine | None]()
        self._all = Counter[EvidenceLine | None]()
        self._is_error: dict[bytes, bool] = {}
        self._step: int | None = None

    def begin_file(self) -> None:
        """Continue with another file, whose steps do not show what followed these errors."""
        self._pending.clear()
        self._step = None

    def add_block(
        self,
        block: bytes,
        outline: bytes,
        start: EvidenceLine,
        records: Mapping[int, Record],
        in_tracebacks: Set[int],
    ) -> None:
        """Count the errors of the block at `start`, whose lines are numbered from 0."""
        if (progress := self._last_progress(records)) >= 0:
            self._survived.update(self._pending)
            self._pending.clear()
            self.late[start.file] = {}
        late = self.late.get(start.file, {})
        for at, form, text in self._errors(block, outline, records, in_tracebacks):
            line = EvidenceLine(line=start.line + at, text=text, file=start.file)
            if len(self._first) < _FORMS_MAX:
                self._first.setdefault(form, line)
            self._all[self._first.get(form)] += 1
            (self._survived if at < progress else self._pending)[self._first.get(form)] += 1
            if at > progress and (form in late or len(late) < _FORMS_MAX):
                late[form] = line

    def counted(self, *, with_late: bool) -> list[CountedError]:
        """Return those that progress has followed, or all; the most frequent first."""
        errors = self._all if with_late else self._survived
        return [CountedError(*counted) for counted in errors.most_common()]

    def _last_progress(self, records: Mapping[int, Record]) -> int:
        """Return the block's last line of progress, or -1. A step's evaluation is not another."""
        progress = -1
        for at, record in records.items():
            if (step := record.step) is not None and not step.is_evaluation:
                self._step = step.number
            elif step is not None and self._step is not None and step.number in (None, self._step):
                continue
            if record.kind in _PROGRESS_KINDS:
                progress = at
        return progress

    def _errors(
        self, block: bytes, outline: bytes, records: Mapping[int, Record], in_tracebacks: Set[int]
    ) -> Iterator[tuple[int, bytes, str]]:
        known = {at for at, record in records.items() if _is_known_error(record)}
        words = [word for word in (*_WORDS, *_GLOG_WORDS) if word in outline]
        if not (known or words):
            return
        suspects = set(filter(re.compile(b"|".join(words) or b"(?!)").search, outline.split(b"\n")))
        lines = block.split(b"\n")
        for at, form in enumerate(block.translate(None, DECIMAL).split(b"\n")):
            if at in known or (form in suspects and at not in records and at not in in_tracebacks):
                text = last_message(lines[at].decode("utf-8", "replace"))[:LINE_CHARS_MAX].strip()
                if at in known or self._is_unknown_error(text):
                    yield at, text.encode().translate(None, DECIMAL), text

    def _is_unknown_error(self, text: str) -> bool:
        form = _NOT_ZERO.sub(b"1", text.encode())  # `0 failed` is no error
        if (is_error := self._is_error.get(form)) is None:
            has_words = is_own_failure(text) and not is_only_a_result(text)
            is_error = (has_words or has_error_level(text)) and not is_kernel_log(text)
            if len(self._is_error) < _CACHED_MAX:
                self._is_error[form] = is_error
        return is_error


def _is_known_error(record: Record) -> bool:
    return record.kind in _ERROR_KINDS or (
        record.entry is not None and record.entry.role == "cause"
    )

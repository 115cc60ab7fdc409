"""Find the error message with which a log ends, for `outrider inspect` and for the agent.

Shells, schedulers and libraries print many errors after which a job continues. Such a line names a
cause only if the job ends right after it, and nothing else explains why.
"""

import os
import re
from collections import deque
from collections.abc import Iterable, Sequence
from errno import errorcode
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

from outrider.catalogue.message_book import KnownMessage, MessageBook
from outrider.parsers.text.kernel_log_prefix import is_kernel_log
from outrider.parsers.text.leak_reports import is_leak_report
from outrider.parsers.text.mentions import is_source_code, without_mentions
from outrider.parsers.text.prefixes import origin
from outrider.parsers.text.rules import TEXT_CHARS_MAX, Record
from outrider.parsers.text.shell_reports import fatal_signal, reports_bad_exit
from outrider.parsers.training.error_rules import as_printed
from outrider.signals import Signal

#: Characters that are read of one line.
LINE_CHARS_MAX: Final = 1000
#: Lines between a complaint and the end of the log, or the report of an exit. A program that prints
#: more has handled its error.
LINES_AFTER_MAX: Final = 10
#: Lines between an exit and the last line that says that something failed. If there is such a line,
#: the complaint is that line or shortly above it.
LINES_AFTER_FAILURE_MAX: Final = 60
_LINES_READ: Final = LINES_AFTER_MAX + LINES_AFTER_FAILURE_MAX + 1
#: A literal of this length does not occur in a line by chance.
_DISTINCTIVE_CHARS_MIN: Final = 24
#: Records of a run's regular end, and of what Python prints when it exits.
REGULAR_END_KINDS: Final = ("finished", "done", "ignored_traceback", "ignored_exception")
_PROGRESS: Final = ("step", "progress", *REGULAR_END_KINDS)
#: Records in which a launcher reports an exit.
_EXITS: Final = ("elastic_exit", "task_exit", "pod_exit")
#: Records of a rank's own failure. After one, its workers' pipes close as a matter of course.
_FAILURES: Final = frozenset(
    {"exception", "teardown", "watchdog_timeout", "nccl_error", "gloo_closed", "gloo_timeout"}
)

#: All patterns are for lines in lower case. These words say that a process ended or a part broke.
_FATAL: Final = re.compile(
    r"(?<!non-)(?<!not )(?<!non)\bfatal\b|\baborted\b|\baborting\b|core dumped|\bpanic(?:ked|:)"
    r"|terminate called|\bunrecoverable|bad termination|error executing job|^f\d{4} "
)
#: A notice says how its program continues.
_WORKAROUND: Final = re.compile(r"[.,;] (?:so |will )?(?:treat|using|skipp|assum|default|continu)")
_GIVES_UP: Final = re.compile(
    r"\b(?:(?:g(?:iving|ave) up|bailing out)(?=[^\w\s]| *$| (?:after|\w+ing)\b)"
    r"|(?:retries|attempts) exhausted|no retries left|exhausted (?:\w+ ){0,2}(?:retries|attempts))"
    rf"(?!.*{_WORKAROUND.pattern})"
)
#: A program announces its own exit. With another object, the verb is about one of its parts.
_LEAVES: Final = re.compile(
    r"(?:^|[^\w\s] |\b(?:and|so|now|info|warn|warning) +)"
    r"(?:exiting|quitting|terminating|stopping|halting|shutting down)"
    r"(?: now| (?:the )?(?:program|training|job|run))?(?:\W*$|: | (?:because|due|after|as)\b)"
)
#: Reasons for a regular exit, and helpers that come and go during a run.
_AS_PLANNED: Final = re.compile(
    r"\b(?:saved|saving|reached|done|finished|complete|success|request|max_|early|patience)"
    r"|(?:worker|thread)[\W\d]+(?:exit|quit|terminat|stop|shut)"
)
_LEVEL: Final = re.compile(r"\b(?:warn(?:ing)?|info)\b|(?:^|(?<=\[))[wi]\d{0,4} ")
_FAILED: Final = re.compile(
    r"\berror\b(?! (?:handl|report|record|type|injec|rate|analysis))"
    r"|\bfail(?:ed|ure|ing)\b|\bcould not\b"
    r"|\bunable to\b|\bcannot\b|timed out|\btimeout\b(?!\W?[=:(]| set)|\blost\b|\bh[au]ng\b"
    r"|\bno (?:usable|available)|\buncorrect|\bunhealthy|\bexceeded\b|\bxid \d|[:=] *nan\b"
    rf"|^\w{{1,60}}error\([\"']|\b(?:training|loss|run) (?:has )?diverged\b|{_GIVES_UP.pattern}"
    r"|sending nmi|\billegal\b|\bcorrupt|(?:^e\d{4} [\d:. ]{8,30}|: e )[\w/.-]{1,200}\.cc:\d+\] "
)
_INABILITY: Final = re.compile(r"\b(?:could not|unable to|cannot)\b")
#: How tools end a line about an error: with a text of strerror(3), or with what they do not find.
_TOOL_ERROR: Final = re.compile(
    rf"[:(] ?(?:{'|'.join(re.escape(os.strerror(code).lower()) for code in errorcode)})\W*$"
    r"|^[\w./-]+: .*\bnot found\b|^no (?:\w+ ){0,3}(?:devices?|hcas?) (?:were )?(?:found|detected)"
)
#: Commands of job scripts that print their own name only before a diagnostic.
_COMMANDS: Final = (
    "cp|mv|rm|ln|ls|cat|dd|mkdir|rmdir|touch|chmod|chown|u?mount|tar|gzip|xz|zstd|unzip"
    "|rsync|scp|sftp|ssh|curl|wget|awk|sed|grep|xargs|modprobe"
)
#: How a report of work done begins: with a count, an amount, a tally, or a verb for that work.
_WORK_DONE: Final = (
    r"(?:\[\w+\] )?(?:\d+\W|(?:\w+:? )?(?:\d[\d,.]* ?(?:bytes|files?|[kmgt]i?b)\b|\w+=\d+ +\w+=\d)"
    r"|(?:total|done|finished|sent|sending|created|(?:remov|cop[yi]|transferr|extract|sync"
    r"|(?:up|down)load)(?:ed|ing)|\w+ (?:completed?|done|finished|succeeded))\b)"
)
#: A diagnostic in any words: of such a command, of any about a file, or with an error's level.
#: It needs several words, unlike a setting.
_DIAGNOSTIC: Final = re.compile(
    rf"(?:/\S*/)?(?:{_COMMANDS}): (?!{_WORK_DONE})\S+ \S"
    r"|[a-z][\w.-]*: \.{0,2}/[^\s:]+: [a-z]+ [a-z]|(?:-e-|e:|\[e\]) +[a-z]+ "
    r"|(?!srun|slurm)[a-z][\w.-]*: (?:error|fatal): "
    r"|(?:\[?\d[\d/:., t-]{7,30}\]? )?(?!srun|slurm)(?:[a-z][\w.-]*:? ){0,2}"
    r"(?:(?:error|fatal|failed) ?:|[<\[](?:error|fatal)[>\]]) +\W?[a-z]\S* +[a-z'\"(]"
)
#: Any other command signs its messages with its name, in lower case and perhaps with a verb.
#: The shell's own complaints, which name a line, have entries.
_SIGNED: Final = re.compile(r"(?!srun|slurm)[a-z][\w.-]*(?: [a-z]+)?: (?!line \d)")
_SAVE_WORDS: Final = re.compile(r"sav(?:e|ing)|writ(?:e|ing)|upload|checkpoint|ckpt|snapshot")
#: An exception of any name, as Python prints it: `filelock._error.Timeout: `.
_WITH_MODULE: Final = re.compile(r"(?:\[\w{1,20}\]: )?(?:[a-z_]\w{0,60}\.){1,6}[A-Z]\w{1,60}: ")
#: An exception's type after other words or as `repr` prints it, and a root error of TensorFlow.
_TYPE: Final = re.compile(
    r"[a-z]Error ?: \S|^\w{1,60}Error\(|^\(\d\) [A-Z][\w ]{6,20}: "
    r"|\b[Ee]xception\b[^:]{0,40}(?::\d{1,4})?: \S"
)
_ERRNO: Final = re.compile(r"(?<!\wError: )\[Errno (\d{1,3})\] ")
#: A tally's item that counts nothing: `12 passed, 0 failed`. In `rank 0 failed`, 0 is a name.
_ZERO_COUNT: Final = re.compile(
    r"(^\W*|[a-z%][,;] | [|/] |[a-z] \(|[a-z] (?:and|with) |(?:s|summary|result|total): "
    r"|\d (?:passed|succeeded|ok) )0(?: [a-z]+){1,2}(?:, 0(?: [a-z]+){1,2})*"
)
#: What healthy programs and machines print, settings, fields and source code.
_HARMLESS: Final = re.compile(
    r"harmless|ignor(?:ed|ing)|fall(?:ing|s)? ?back|deprecat|will retry|retrying|warn|\binfo\b"
    r"|\bdebug\b|(?:^|\[|: )[wi]\d{0,4} |(?:\bno (?:\w+ ){0,2}|without )(?:error|failure)"
    r"|(?:error|fail\w*)\"? ?[:=] ?(?:0\b|none|null|false)|command line:|not a git repo|^wandb: "
    r"|: (?:no|n/a|0)\s*$|best[ _]\w+\W+nan|taint|\bacpi\b|apparmor|\baudit\b|\busb \d|rc = -2$"
    r"|\bdev(?:ice)? (?:fd|sr|loop)\d|write_(?:zeroes|same)|\(discard\)|invalid subnqn"
    r"|^\W*(?:\[rank\d+\]: *)?"
    r"(?:(?:raise|except|if|def|return|import|from|export)\b|file \"|frame #)"
    r"|\b(?:test|val\w{0,7}|train\w{0,3}|top-?[15]|absolute|squared?) error\W{1,4}\d+\.\d"
    r"|\.{6} |^\W*[\w.-]+ ?= ?\S+$|^\$ |\b(?:will \w+|stops|exits) (?:on|at|if|when)\b"
)


def reports_fatal_end(line: str) -> bool:
    """Return whether a line says that a process has ended."""
    return _FATAL.search(_normalized(line)) is not None


def reports_failure(line: str) -> bool:
    """Return whether a line has the words of a failure, and none that excuse them."""
    message = _normalized(line)
    return bool(_FATAL.search(message) or _FAILED.search(message)) and not _HARMLESS.search(message)


def reports_early_stop(line: str, above: str, *, has_work_left: bool) -> bool:
    """Return whether an unfinished run gives up, or exits with work left and not as planned.

    Programs log that at any level. `above` is the line before, which may give the reason.
    """
    message = _normalized(line)
    is_leaving = _LEAVES.search(message) and not _AS_PLANNED.search(f"{above.lower()} {message}")
    is_stop = _GIVES_UP.search(message) or (has_work_left and is_leaving)
    return bool(is_stop) and not _HARMLESS.search(_LEVEL.sub("", message))


def reports_tool_error(line: str) -> bool:
    """Return whether a line has the words of a failure, or the form of a tool's error."""
    message = _normalized(line)
    has_form = _TOOL_ERROR.search(message) and not _HARMLESS.search(message)
    return bool(has_form) or is_diagnostic(line) or reports_failure(line)


def is_diagnostic(line: str) -> bool:
    """Return whether a line is a command's error by its form, so no noise of a teardown."""
    message = _normalized(line)
    is_signed = _SIGNED.match(line) and (_FAILED.search(message) or _TOOL_ERROR.search(message))
    return bool(is_signed or _DIAGNOSTIC.match(message)) and not _HARMLESS.search(message)


def is_only_a_notice(line: str, *, has_finished: bool) -> bool:
    """Return whether a line only says that something was not possible, and that did no harm."""
    rest = _INABILITY.sub("", _normalized(line))
    is_serious = any(words.search(rest) for words in (_FATAL, _FAILED, _SAVE_WORDS, _TOOL_ERROR))
    has_continued = has_finished or _WORKAROUND.search(rest) is not None
    return has_continued and not (is_serious or reports_bad_exit(line))


def is_own_failure(line: str) -> bool:
    """Return whether a line says that something failed, and is no report of an exit."""
    is_error = reports_failure(line) or is_diagnostic(line)
    # The heading of torchrun's report, and the shell's report of another process.
    return is_error and not (line.endswith(".py FAILED") or fatal_signal(line))


def _normalized(line: str) -> str:
    """Return what a line asserts, in lower case: no mentions of errors, and no counts of 0."""
    message = without_mentions(line[:LINE_CHARS_MAX]).lower()
    return _ZERO_COUNT.sub(r"\1", message) if "0 " in message else message


def entry_of_trailing_error(line: str, book: MessageBook) -> KnownMessage | None:
    """Return the entry of a complaint, or of an exception that a program logs without its type."""
    message = without_mentions(as_printed(line[:LINE_CHARS_MAX]))
    is_failure = reports_failure(line) or _WITH_MODULE.match(message) or _has_type(message)
    readings = [("exception.code", message), ("last_words", message)]
    if is_failure and "[Errno " in message:
        readings.append(("exception.code", _ERRNO.sub(_with_type, message, count=1)))
    for form, text in readings:
        found = book.find("job", text, form)
        if not found or found.message.role != "cause" or found.message.is_catch_all:
            continue
        if is_failure or form == "last_words" or _is_whole_message(message, found.message):
            return found.message
    return None


def entry_of_lost_worker(line: str, above: Iterable[str], book: MessageBook) -> KnownMessage | None:
    """Return the entry of an exception which says only that a helper process has ended.

    Args:
        above: the lines above it, the nearest first. Only the frame that raised it counts.
    """

    @cache
    def frame() -> str:
        return next((text for text in islice(above, LINES_AFTER_MAX) if ".py" in text), "")

    found = book.find("job", line[:LINE_CHARS_MAX], "last_words", frame)
    return found.message if found and found.message.is_catch_all else None


def _with_type(errno: re.Match[str]) -> str:
    """Return an error number after the type of exception that Python raises for it."""
    return f"{type(OSError(int(errno[1]), '')).__name__}: {errno[0]}"


def _has_type(line: str) -> bool:
    """Return whether a line passes on an exception or a status after words of its own."""
    return bool(_TYPE.search(line)) and not (_HARMLESS.search(line.lower()) or is_source_code(line))


def _is_whole_message(line: str, entry: KnownMessage) -> bool:
    """Return whether a line without the words of a failure has enough of an exception's text."""
    known = [text for text in entry.literals if text in line]
    if matched := re.search(entry.pattern, line):
        known.append(matched[0])
    is_distinctive = any(len(text) >= _DISTINCTIVE_CHARS_MIN for text in known)
    return is_distinctive and not (_HARMLESS.search(line.lower()) or is_source_code(line))


class TrailingError(NamedTuple):
    """A line that has an entry as last words, and its number in the log."""

    entry: KnownMessage
    line: int
    text: str


def most_informative(complaints: Iterable[TrailingError]) -> TrailingError | None:
    """Return the most specific, then the first of some complaints."""
    return min(
        complaints,
        key=lambda complaint: (
            complaint.entry.is_general,
            complaint.entry.is_wrapper,
            complaint.line,
        ),
        default=None,
    )


class TrailingErrorFinder:
    """Follows a growing log, and reports whenever the complaint at its end changes."""

    def __init__(self, book: MessageBook) -> None:
        self._book = book
        self._lines = 0
        self._recent: deque[TrailingError] = deque(maxlen=_LINES_READ)
        self._last_failure: int | None = None
        self._reported: TrailingError | None = None
        self._has_failed = False
        self._lost_worker: TrailingError | None = None

    def feed(self, block: bytes, records: Sequence[tuple[int, Record]], t: float) -> list[Signal]:
        """Return the signals `rank_error` that withdraw an old complaint and report a new one.

        Args:
            block: the next whole lines. Those below the report of an exit are the launcher's.
            records: what a `Scanner` has read of them.
            t: when the agent read them, in seconds on its clock.
        """
        lines = block.removesuffix(b"\n").split(b"\n") if block else []
        if b"leaked " in block or b"nanobind" in block:
            kept = [
                at for at, line in enumerate(lines) if not is_leak_report(line.decode("latin-1"))
            ]
            lines = [lines[at] for at in kept]
            moved = {old: new for new, old in enumerate(kept)}
            records = [(moved[at], record) for at, record in records if at in moved]
        end = next((at for at, record in records if record.kind in _EXITS), len(lines))
        known = {at: record.kind for at, record in records if end - _LINES_READ <= at < end}
        progress = [at for at, what in known.items() if what in _PROGRESS]
        if progress:
            self._recent.clear()
            self._last_failure = None
        for at in range(max(0, end - _LINES_READ, *progress), end):
            if at not in known:
                self._read(lines[at].decode("utf-8", "replace"), self._lines + at)
        self._note_first_failure(lines, records)
        before = self._reported
        self._reported = self._complaint_above(self._lines + end) or self._lost_worker
        self._lines += len(lines)
        if self._reported == before:
            return []
        changes = ((before, True), (self._reported, False))
        return [
            _signal(complaint, t, is_withdrawn=is_old) for complaint, is_old in changes if complaint
        ]

    def _note_first_failure(
        self, lines: Sequence[bytes], records: Sequence[tuple[int, Record]]
    ) -> None:
        """Keep the first failure since the last progress, if it is the loss of a worker."""
        for at, record in records:
            if record.kind in _PROGRESS:
                self._has_failed = record.kind in REGULAR_END_KINDS
                self._lost_worker = None
            elif record.kind in _FAILURES and not self._has_failed:
                self._has_failed = True
                above = (lines[index].decode("utf-8", "replace") for index in reversed(range(at)))
                if entry := entry_of_lost_worker(record.text, above, self._book):
                    self._lost_worker = TrailingError(entry, self._lines + at, record.text)

    def _complaint_above(self, end: int) -> TrailingError | None:
        failure = self._last_failure
        if failure is not None and end - failure <= LINES_AFTER_FAILURE_MAX:
            end = failure + 1
        return most_informative(
            complaint
            for complaint in self._recent
            if 0 < end - complaint.line <= LINES_AFTER_MAX + 1
        )

    def _read(self, line: str, number: int) -> None:
        text = line[:LINE_CHARS_MAX].strip()
        if is_own_failure(text):
            self._last_failure = number
        if (entry := entry_of_trailing_error(text, self._book)) and not is_kernel_log(text):
            self._recent.append(TrailingError(entry, number, text))


def _signal(complaint: TrailingError, t: float, *, is_withdrawn: bool) -> Signal:
    return Signal(
        t=t,
        kind="rank_error",
        rank=origin(complaint.text).rank,
        data={"last_words": complaint.entry.name, "withdrawn": is_withdrawn},
        text=complaint.text[:TEXT_CHARS_MAX],
        source="log",
    )

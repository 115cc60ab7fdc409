"""The catalogue of known log and report messages: what each means, and what to do about it.

The entries are in `messages/*.toml`, one file for each family, and are read at the first use. The
section `[catalogue.message]` of the configuration adds and changes entries.

A site's new entries come first. Within a file, the first entry that fits a line counts. If entries
of several files fit, the most specific one does (`_specificity`), whatever the order of the files.
"""

import re
from collections.abc import Callable, Mapping
from functools import cache, lru_cache
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec
import tomli  # compiled: it reads the 900 kB of entries in half the time of `tomllib`

from outrider.base.errors import InputError
from outrider.base.shell_commands import argument
from outrider.catalogue.faults import (
    FAULTS,
    Culprit,
    Repair,
    Response,
    ResponseName,
    named_response,
)
from outrider.signals import Subject

#: `job`: what ranks and launchers print. `kernel`: the kernel's own lines. `service`: what a
#: daemon writes to a journal or beside a job. `report`: a field of a structured report or page.
#: `outcome`: how a job ended, by an exit status or by several lines; a rule asks for it by name.
Log = Literal["job", "kernel", "service", "report", "outcome"]
#: `end`: the job has made its last step. `success`: it has also reached its goal.
MessageRole = Literal["cause", "consequence", "progress", "end", "success", "harmless"]

#: The files of each log, in the order in which runbooks list their entries.
_FILES: Final[dict[Log, tuple[str, ...]]] = {
    "job": (
        *("runs", "hardware", "ascend", "rocm", "nccl", "clusters"),
        *("imports", "start", "launchers", "cuda"),
        *("data", "checkpoints", "megatron", "parallel", "compilers", "models", "frameworks"),
        *("rollouts", "graphs", "tensors", "system", "program", "workers", "exceptions"),
    ),
    "kernel": ("kernel",),
    "service": ("tools", "services"),
    "report": ("reports",),
    "outcome": ("outcomes",),
}
#: Groups of a pattern, and placeholders in advice, that name a part.
PART_NAMES: Final = ("node", "gpu", "pci", "nic")
_PLACEHOLDER: Final = re.compile(r"\{(" + "|".join(PART_NAMES) + r")\}")
_PREPOSITIONS: Final = (" on ", " of ", " to ", " from ", " for ", " at ")
_NO_DIGITS: Final = str.maketrans("", "", "0123456789")
#: Lines are filtered without their hexadecimal digits, so a literal needs other characters.
_NO_HEXADECIMAL: Final = str.maketrans("", "", "0123456789abcdef")
_LITERAL_CHARS_MIN: Final = 3
#: Lines that differ in their digits alone have the same candidates, which are remembered.
_SHAPES_MAX: Final = 2000
_SHAPE_CHARS_MAX: Final = 400


class MessageEntry(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """A new message, or changes to one of the catalogue. Keys that are not set stay as they are."""

    #: Where the message is printed: `job` (the default), `kernel`, `service` or `report`.
    log: Log | None = None
    #: Texts of which the line must contain one.
    literals: tuple[str, ...] | None = None
    #: A regular expression that the line must also match. Groups `node`, `gpu`, `pci` and `nic`
    #: name the part.
    pattern: str | None = None
    #: What the line says of a failure; the default is `cause`.
    role: MessageRole | None = None
    #: Fault class of a cause, such as `storage.hang`.
    fault: str | None = None
    #: What is to blame; the default is that of the fault class.
    culprit: Culprit | None = None
    #: What the fault needs; the default is that of the fault class.
    response: ResponseName | None = None
    #: What operators do; the default is that of the fault class.
    repair: Repair | None = None
    #: Whether a job is restarted after a rank has ended with this message. If not, the response
    #: is `notify` in place of `restart`.
    restart_helps: bool | None = None
    #: What the message means. The first sentence is the headline of a finding.
    meaning: str | None = None
    #: What to do, the first step first. `{node}`, `{gpu}`, `{pci}` and `{nic}` stand for names.
    advice: tuple[str, ...] | None = None
    #: Where the message is documented, or why the site has changed it.
    source: str | None = None
    #: Lines that the entry must match; `outrider config check` tries them.
    examples: tuple[str, ...] | None = None
    #: Lines that it must not match.
    not_examples: tuple[str, ...] | None = None


class KnownMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One entry. `MessageEntry` describes the fields that a site can set.

    Attributes:
        file: the file of the catalogue that has it; empty for a site's new entry.
        wins_over: entries of other files that may fit its lines too, and would be preferred.
        forms: kinds of records of `outrider.parsers`, of which the line must be one; an exception
            is `exception.KIND`. Such an entry needs no literals. `last_words` is a line that no
            parser knows, and after which the job ends without another reason.
        above: texts of which one must be in the line or shortly above it, as in a traceback.
        even_if_ignored: texts with which it counts at the end of a job without any step, although
            Python has ignored the exception, as it does in a destructor.
        before_steps: it names the cause only in a job that has made no step. Later the same words
            report a broken path, and the complaints of all ranks decide.
        is_general: it says little, so the line is quoted, and a more specific one nearby wins.
        is_catch_all: it knows only the kind of an exception, so any other entry of its chain wins.
            With the form `last_words`, it is for a first exception that reports a lost worker.
        is_wrapper: it passes on the exception of a worker or a rank, which is printed below it.
        is_state: a tool describes its machine. Job scripts print that too, so it ends no job.
        field: the line quotes a GPU's record, so the rules for that judge it. This is the field
            of `nvidia-smi -q` that it stands for, unless it has a name and a value of its own.
        is_of_device: a GPU or a disk gives it, so no exception of the same rank explains it.
        is_of_all_ranks: they agree on it and raise it together, so no other node would help.
    """

    name: str
    log: Log = "job"
    file: str = ""
    wins_over: tuple[str, ...] = ()
    literals: tuple[str, ...] = ()
    pattern: str = ""
    forms: tuple[str, ...] = ()
    above: tuple[str, ...] = ()
    even_if_ignored: tuple[str, ...] = ()
    role: MessageRole = "cause"
    before_steps: bool = False
    is_general: bool = False
    is_catch_all: bool = False
    is_wrapper: bool = False
    is_state: bool = False
    field: str = ""
    is_of_device: bool = False
    is_of_all_ranks: bool = False
    fault: str = ""
    culprit: Culprit | None = None
    response: Response | None = None
    repair: Repair | None = None
    restart_helps: bool | None = None
    meaning: str = ""
    advice: tuple[str, ...] = ()
    source: str = ""
    examples: tuple[str, ...] = ()
    not_examples: tuple[str, ...] = ()

    @property
    def headline(self) -> str:
        """The first sentence of its meaning."""
        return self.meaning.partition(". ")[0].rstrip(".")

    @property
    def is_never_a_consequence(self) -> bool:
        """Whether it reports an error of a device's memory, or a lost one: no program causes it."""
        return self.fault in ("gpu.ecc_contained", "gpu.ecc_uncontained", "gpu.fallen_off_bus")

    def outweighs(self, earlier: KnownMessage, line: str) -> bool:
        """Return whether its line counts in place of an earlier exception of the rank's program."""
        # A write to a terminal that was closed fails with EIO too, but names no file.
        is_of_terminal = "Input/output error" in line and "Input/output error: " not in line
        return self.is_of_device and earlier.fault == "job.app_error" and not is_of_terminal

    @property
    def vagueness(self) -> int:
        """0: it names a cause; 1: it is a general message; 2: it only reports that a rank ended."""
        return self.is_general * (2 if self.fault == "job.rank_exit" else 1)

    @property
    def asks_for(self) -> Response:
        """Its own response, or that of its class; `page` instead of a restart that cannot help."""
        response = self.response or FAULTS[self.fault].response
        is_futile = response == "restart" and self.log == "job" and not self.is_restarted
        return "page" if is_futile else response

    @property
    def is_restarted(self) -> bool:
        """Whether a job is restarted after a rank has ended with this message."""
        own = self.restart_helps
        return FAULTS[self.fault].restart_helps if own is None else own

    def advice_for(self, subject: Subject) -> tuple[str, ...]:
        """Return the advice with the names of a part.

        An unknown name is written in capitals, except that a sentence speaks of "the node".
        """
        names = subject.names()

        def name(placeholder: re.Match[str]) -> str:
            if placeholder[1] in names:
                return argument(names[placeholder[1]], placeholder[1].upper())
            before = placeholder.string[: placeholder.start()]
            is_in_sentence = placeholder[1] == "node" and before.endswith(_PREPOSITIONS)
            return "the node" if is_in_sentence else placeholder[1].upper()

        return tuple(_PLACEHOLDER.sub(name, step) for step in self.advice)


class MessageMatch(NamedTuple):
    """The entry of a line, and the parts that the line names (`PART_NAMES`)."""

    message: KnownMessage
    parts: dict[str, str]


@cache
def _load(log: Log) -> dict[str, KnownMessage]:
    folder = Path(__file__).with_name("messages")
    return {
        name: msgspec.convert({"name": name, "log": log, "file": file, **entry}, KnownMessage)
        for file in _FILES[log]
        for name, entry in tomli.loads((folder / f"{file}.toml").read_text("utf-8")).items()
    }


@cache
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern)


def _match(message: KnownMessage, line: str) -> MessageMatch | None:
    if message.literals and not any(map(line.__contains__, message.literals)):
        return None
    if not message.pattern:
        return MessageMatch(message, {})
    found = _compiled(message.pattern).search(line)
    if found is None:
        return None
    groups = found.groupdict()
    parts = {name: text for name in PART_NAMES if (text := groups.get(name))}
    if not parts.get("gpu", "0").isdecimal():
        del parts["gpu"]
    return MessageMatch(message, parts)


def _specificity(message: KnownMessage, line: str) -> tuple[object, ...]:
    """Return a key by which the most specific entry for a line is the highest."""
    literal_chars = max((len(text) for text in message.literals if text in line), default=0)
    return (
        not message.file,
        message.file == "hardware",  # any other message may quote such an error
        not message.is_catch_all,
        message.file in ("ascend", "rocm"),  # these vendors' libraries use CUDA's words too
        bool(message.above),
        not message.is_general,
        message.role == "harmless",
        literal_chars,
        message.name,
    )


class MessageBook:
    """The catalogue of messages with a site's entries.

    Raises:
        InputError: an entry of the site is incomplete, or fails one of its own examples.
    """

    def __init__(self, site: Mapping[str, MessageEntry] | None = None) -> None:
        self._site = {name: _site_message(name, entry) for name, entry in (site or {}).items()}
        self._logs: dict[Log, tuple[KnownMessage, ...]] = {}
        self._bare: dict[tuple[Log, str], tuple[tuple[str, int], ...]] = {}
        self._remembered = lru_cache(_SHAPES_MAX)(self._candidates)

    def of(self, log: Log) -> tuple[KnownMessage, ...]:
        """Return the entries of one log: the site's new ones, then those of each file."""
        if log not in self._logs:
            known = _load(log)
            new = [
                entry
                for name, entry in self._site.items()
                if entry.log == log and name not in known
            ]
            self._logs[log] = (
                *new,
                *(self._site.get(name, entry) for name, entry in known.items()),
            )
        return self._logs[log]

    def entries(self) -> list[KnownMessage]:
        """Return the entries of all logs."""
        return [entry for log in _FILES for entry in self.of(log)]

    def named(self, name: str) -> KnownMessage | None:
        """Return the entry of a name, or None."""
        known = (_load(log).get(name) for log in reversed(_FILES))  # the small files first
        return self._site.get(name) or next(filter(None, known), None)

    def outcome(self, name: str) -> KnownMessage:
        """Return an entry of `messages/outcomes.toml`, with the site's changes."""
        return self._site.get(name) or _load("outcome")[name]

    def literals(self, *logs: Log) -> tuple[str, ...]:
        """Return the texts without which a line has no entry, unless a parser matches its form."""
        entries = (entry for log in logs for entry in self.of(log) if not entry.forms)
        return tuple(text for entry in entries for text in entry.literals)

    def find(
        self, log: Log, line: str, form: str = "", above: Callable[[], str] = str
    ) -> MessageMatch | None:
        """Return the entry that fits a line best, or None.

        Args:
            form: the kind of record that a parser has made of the line.
            above: returns the lines shortly above it.
        """
        shape = line.translate(_NO_DIGITS)
        find = self._remembered if len(shape) <= _SHAPE_CHARS_MAX else self._candidates
        by_file: dict[str, MessageMatch] = {}
        for message in find(log, shape, form):
            found = None if message.file in by_file else _match(message, line)
            if found and (not message.above or _has_any(f"{above()}\n{line}", message.above)):
                by_file[message.file] = found
        if len(by_file) < 2:
            return next(iter(by_file.values()), None)
        overridden = {name for found in by_file.values() for name in found.message.wins_over}
        return max(
            by_file.values(),
            key=lambda found: (
                found.message.name not in overridden,
                _specificity(found.message, line),
            ),
        )

    def _candidates(self, log: Log, shape: str, form: str) -> tuple[KnownMessage, ...]:
        """Return the entries that may fit a line, given without its digits."""
        entries = self.of(log)
        if (log, form) not in self._bare:
            kinds = {form, form.partition(".")[0]}
            self._bare[log, form] = tuple(
                (text.translate(_NO_DIGITS), index)
                for index, entry in enumerate(entries)
                if not entry.forms or not kinds.isdisjoint(entry.forms)
                for text in entry.literals or ("",)
            )
        indices = dict.fromkeys(index for text, index in self._bare[log, form] if text in shape)
        return tuple(entries[index] for index in indices)


def _has_any(text: str, literals: tuple[str, ...]) -> bool:
    return any(map(text.__contains__, literals))


def _site_message(name: str, entry: MessageEntry) -> KnownMessage:
    known = next(filter(None, (_load(log).get(name) for log in _FILES)), None)
    changes = {
        key: value for key, value in msgspec.structs.asdict(entry).items() if value is not None
    }
    if entry.response is not None:
        changes["response"] = named_response(entry.response)
    message = msgspec.structs.replace(
        known or KnownMessage(name=name, source="the site"), **changes
    )
    if known is not None and message.log != known.log:
        raise InputError(f"catalogue.message.{name}: the log of a known entry is {known.log}")
    if known is None and message.log == "outcome":
        raise InputError(f"catalogue.message.{name}: no rule has an outcome of this name")
    if (problem := _problem(message, entry) or _failed_example(message, entry)) is not None:
        raise InputError(f"catalogue.message.{name}: {problem}")
    return message


def _problem(message: KnownMessage, entry: MessageEntry) -> str | None:
    """Return what makes an entry unusable, or None."""
    if not message.literals and not message.forms and message.log != "outcome":
        return "is not in the catalogue, so it needs `literals`"
    for text in entry.literals or ():
        if len(text.translate(_NO_HEXADECIMAL)) < _LITERAL_CHARS_MIN or "\n" in text:
            return f"the literal {text!r} needs one line with three characters besides 0-9 and a-f"
    if message.fault and message.fault not in FAULTS:
        return f"unknown fault class {message.fault!r}"
    if message.role == "cause" and not (message.fault and message.meaning):
        return "a cause needs `fault` and `meaning`"
    try:
        _compiled(message.pattern)
    except (re.error, RecursionError, OverflowError) as error:
        return f"`pattern` is not a regular expression: {error}"
    return None


def _failed_example(message: KnownMessage, entry: MessageEntry) -> str | None:
    for line in entry.examples or ():
        if _match(message, line) is None:
            return f"does not match its example {line!r}"
    for line in entry.not_examples or ():
        if _match(message, line) is not None:
            return f"matches its counter-example {line!r}"
    return None


#: The catalogue without entries of a site.
MESSAGES: Final = MessageBook()

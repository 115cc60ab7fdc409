"""Rules that turn a training-log line into a record: a literal first, then a pattern.

Every rule has a literal that its line must contain. Rules are grouped under gates, which are
literals too, so an ordinary line costs a few dozen `in` tests and no regular expression. Patterns
have bounded repeats only: no line can make one slow.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import msgspec

from outrider.catalogue.message_book import KnownMessage
from outrider.parsers.text.mentions import without_mentions
from outrider.parsers.text.prefixes import origin, stamp, visible_text
from outrider.signals import StepPayload

#: A line is cut here before a pattern is tried, so that a line of megabytes costs no more.
LINE_CHARS_MAX: Final = 4096
#: Characters of the raw line that a record keeps as evidence.
TEXT_CHARS_MAX: Final = 500


class Details(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What a line says, by the rule that matched it; None: it does not say.

    Attributes:
        kind: what the reader makes of an exception or a cancellation (`code`, `time_limit`, ..).
        peer: the other end that the line blames, as the line names it.
        ranks, tasks: ranks that the line names, and tasks of Slurm.
        seq, op, group, desc: number, operation and process group of a collective.
        verdict: what a repeated step says of the first result.
    """

    address: str | None = None
    answer: str | None = None
    call: str | None = None
    code: int | str | None = None
    completed: int | None = None
    desc: str | None = None
    device: int | None = None
    elapsed_ms: int | None = None
    enqueued: int | None = None
    errno: str | None = None
    error: str | None = None
    event: str | None = None
    exitcode: int | None = None
    finished: int | None = None
    from_rank: int | None = None
    group: str | None = None
    how: str | None = None
    job: str | None = None
    key: str | None = None
    kind: str | None = None
    level: str | None = None
    link: int | None = None
    local_gid: str | None = None
    local_peer: int | None = None
    message: str | None = None
    ms: int | None = None
    nic: str | None = None
    number: int | None = None
    numel_out: int | None = None
    op: str | None = None
    pci: str | None = None
    peer: str | None = None
    port: int | None = None
    ranks: tuple[int, ...] = ()
    reason: str | None = None
    remote_gid: str | None = None
    resource: str | None = None
    result: str | None = None
    scale: float | None = None
    seconds: float | None = None
    section: str | None = None
    seq: int | None = None
    severity: str | None = None
    side: str | None = None
    signal: str | None = None
    status: int | None = None
    step: int | None = None
    tasks: tuple[int, ...] = ()
    timeout_ms: int | None = None
    tried: str | None = None
    type: str | None = None
    vendor: int | None = None
    verdict: str | None = None
    where: str | None = None
    why: str | None = None
    worker_pid: int | None = None


NO_DETAILS: Final = Details()


class StepLine(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The metrics of a step line.

    Attributes:
        number: the step; None: the line does not say.
        is_bare_count: no word says what the number counts; it may be batches or epochs.
    """

    number: int | None
    metrics: StepPayload
    is_evaluation: bool = False
    is_bare_count: bool = False


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What one line reports; `kind` is the name of its rule.

    `wall` is in seconds since 1970 on the printer's clock, whose time zone is unknown; with
    `yearless`, the year is a guess. `rank`, `node`, `gpu`, `pid` and `local_rank` identify the
    printer of the line, unless the line names the process that it is about. A step line has a
    `step`, every other line has `details`. `entry`: the line's entry in the catalogue.
    """

    kind: str
    text: str
    rank: int | None = None
    local_rank: int | None = None
    node: str | None = None
    gpu: int | None = None
    pid: int | None = None
    wall: float | None = None
    yearless: bool = False
    details: Details = NO_DETAILS
    step: StepLine | None = None
    entry: KnownMessage | None = None


#: The text of each named group that a pattern found.
Groups = dict[str, str]


@dataclass(frozen=True)
class LineRule:
    """A named pattern with a literal that its line must contain.

    The pattern's named groups become the record's `details`; groups called rank, node, gpu, pid or
    local_rank replace what the line's prefix says. `convert` may change the groups, or return None
    to reject the line.
    """

    kind: str
    literal: str
    expression: str
    flags: int = 0
    convert: Callable[[Groups], Groups | None] | None = None

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        """The compiled pattern. A log needs few of the hundreds, and compiling all takes long."""
        return re.compile(self.expression, self.flags)


#: A literal, and the rules that are tried on lines with it.
Gate = tuple[str, tuple[LineRule, ...]]
Gates = tuple[Gate, ...]

#: Field of `Details` -> its type. `code` is a number where it looks like one.
_TYPES: Final = Details.__annotations__


def rule(
    kind: str,
    literal: str,
    pattern: str | None = None,
    *,
    flags: int = 0,
    convert: Callable[[Groups], Groups | None] | None = None,
) -> LineRule:
    """Return a rule; without a pattern, the literal alone decides."""
    expression = re.escape(literal) if pattern is None else pattern
    return LineRule(kind, literal, expression, flags, convert)


def gate(literal: str, *rules: LineRule) -> tuple[str, tuple[LineRule, ...]]:
    """Return rules that are tried only on lines with `literal`, in order."""
    return literal, rules


def gated(
    kind: str,
    literal: str,
    pattern: str | None = None,
    *,
    flags: int = 0,
    convert: Callable[[Groups], Groups | None] | None = None,
) -> Gate:
    """Return a rule whose literal is its own gate."""
    return gate(literal, rule(kind, literal, pattern, flags=flags, convert=convert))


def adding(**fields: str) -> Callable[[Groups], Groups]:
    """Return a conversion that adds constant fields to what a pattern has found."""
    return lambda groups: groups | fields


def first_record(line: str, gates: Gates, year: int) -> Record | None:
    """Return the record of the first rule that matches the line."""
    for literal, rules in gates:
        if literal in line:
            for candidate in rules:
                if (
                    candidate.literal in line
                    and (record := _apply(candidate, line, year)) is not None
                ):
                    return record
    return None


def _apply(matched: LineRule, line: str, year: int) -> Record | None:
    line = visible_text(line[:LINE_CHARS_MAX])
    match = matched.pattern.search(line)
    if match is not None and (stripped := without_mentions(line)) != line:
        match = matched.pattern.search(stripped) if matched.literal in stripped else None
    if match is None:
        return None
    groups = {name: text for name, text in match.groupdict().items() if text is not None}
    converted = groups if matched.convert is None else matched.convert(groups)
    return None if converted is None else make_record(matched.kind, line, converted, year)


def make_record(kind: str, line: str, groups: Groups, year: int) -> Record:
    """Return a record; `groups` may replace the identity that the line's prefix gives."""
    who = origin(line)
    when = stamp(line, year)
    return Record(
        kind=kind,
        text=line[:TEXT_CHARS_MAX],
        rank=_integer(groups.pop("rank", None), who.rank),
        local_rank=_integer(groups.pop("local_rank", None), who.local_rank),
        node=groups.pop("node", who.node),
        gpu=_integer(groups.pop("gpu", None), who.gpu),
        pid=_integer(groups.pop("pid", None), who.pid),
        wall=when.seconds if when else None,
        yearless=bool(when and when.yearless),
        details=_details(groups) if groups else NO_DETAILS,
    )


def _integer(text: str | None, default: int | None = None) -> int | None:
    return default if text is None else int(text)


def _details(groups: Groups) -> Details:
    """Return what the groups say; a number that is not one is left out."""
    values = dict[str, object]()
    for name, text in groups.items():
        try:
            if _TYPES.get(name) == int | None or (name == "code" and text.isdecimal()):
                values[name] = int(text)
            elif _TYPES.get(name) == float | None:
                values[name] = float(text)
            else:
                values[name] = parse_ranks(text) if name in ("ranks", "tasks") else text
        except ValueError:
            continue
    return msgspec.convert(values, Details)


def parse_ranks(text: str, limit: int = 4096) -> list[int]:
    """Return at most `limit` ranks of a list such as `3, 5, 8-11`."""
    found: list[int] = []
    for low, high in re.findall(r"(\d{1,7})(?:\s?-\s?(\d{1,7}))?", text):
        found += range(int(low), min(int(high or low), int(low) + limit) + 1)
        if len(found) >= limit:
            break
    return found[:limit]

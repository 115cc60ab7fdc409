"""Track serious-looking lines that could not be parsed, so that every result mentions them."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from detectors.inspect.findings import (
    EVIDENCE_MAX,
    EvidenceLine,
    Finding,
    FindingData,
    finding,
)
from outrider.base.shell_commands import outrider_command
from outrider.catalogue import RESPONSES
from outrider.parsers.training.scanner import parse_line
from outrider.parsers.training.tracebacks import HEADER
from outrider.signals import Subject

_NCCL_WARN_PREFIX: Final = "NCCL WARN "
_QUOTED_CHARS_MAX: Final = 200
_XID: Final = re.compile(r"\b(S?Xid)\b[^\n]{0,40}?\): ?(\d{1,5})\b")


@dataclass(slots=True)
class LineSample:
    """The first lines, and how many there were."""

    count: int = 0
    first: list[EvidenceLine] = field(default_factory=list)

    def add(self, line: EvidenceLine) -> None:
        """Count a line, and keep it if it is one of the first."""
        self.count += 1
        if len(self.first) < EVIDENCE_MAX:
            self.first.append(line)


@dataclass(slots=True)
class Unread:
    """Lines that could not be read.

    `machine`: reports of the kernel or a driver. `job`: what ranks print; it may only follow from
    another fault.
    """

    machine: LineSample = field(default_factory=LineSample)
    job: LineSample = field(default_factory=LineSample)
    #: The last unknown error above a traceback of `job` that is cut off.
    before_traceback: EvidenceLine | None = None


def last_cut_traceback(unread: Sequence[EvidenceLine]) -> EvidenceLine | None:
    """Return the last of some unread lines that begins a traceback."""
    return next((line for line in reversed(unread) if HEADER in line.text), None)


def unread_finding(unread: Sequence[Unread], found: Sequence[Finding]) -> Finding | None:
    """Return one finding about all lines that could not be read, or None if there are none.

    Args:
        unread: what was left over.
        found: the findings of the same call. A fault that needs an operator explains what the ranks
            print besides.
    """
    has_severe = any(candidate.severity >= RESPONSES.index("page") for candidate in found)
    machine = [sample.machine for sample in unread]
    parts = machine if has_severe else machine + [sample.job for sample in unread]
    count = sum(part.count for part in parts)
    if not count:
        return None
    lines = [line for part in parts for line in part.first]
    what = "1 line reports" if count == 1 else f"{count} lines report"
    they = "it was" if count == 1 else "they were"
    blind = finding(
        "monitor.blind",
        Subject(),
        f"{what} something serious and could not be read in full, so {they} not analyzed.",
        evidence=lines,
        next_steps=_next_steps(lines, of_machine=any(part.count for part in machine)),
        data=FindingData(unread_lines=count),
    )
    records = [parse_line(line.text) for line in lines if HEADER not in line.text]
    kinds = {record and record.kind for record in records}
    if _NCCL_WARN_PREFIX in lines[0].text and kinds == {"nccl_warn"}:
        headline = "NCCL gives a warning that Outrider does not know"
        quote = lines[0].text.rpartition(_NCCL_WARN_PREFIX)[2][:_QUOTED_CHARS_MAX].strip()
        step = "Look that message up; NCCL_DEBUG=INFO shows what led to it."
        return _quoting(blind, lines[0], headline, quote, step)
    before = next(filter(None, (sample.before_traceback for sample in unread)), None)
    if has_severe or before is None:
        return blind
    headline = "A traceback is cut off, and Outrider does not know the error above it"
    quote = before.text[-_QUOTED_CHARS_MAX:]
    return _quoting(blind, before, headline, quote, "Look that message up.")


def _quoting(found: Finding, line: EvidenceLine, headline: str, quote: str, step: str) -> Finding:
    """Put an unknown error first. No entry matches it, so no fault is named."""
    return replace(
        found,
        headline=headline,
        explanation=f'{headline}. Its own words: "{quote}". {found.explanation}',
        evidence=tuple(dict.fromkeys((line, *found.evidence)))[:EVIDENCE_MAX],
        next_steps=(step, *found.next_steps),
    )


def _next_steps(lines: list[EvidenceLine], *, of_machine: bool) -> tuple[str, ...]:
    codes = dict.fromkeys(
        (match[1].lower(), match[2]) for line in lines if (match := _XID.search(line.text))
    )
    explain = tuple(
        f"Look the code up: {outrider_command('explain', kind, code)}"
        for kind, code in list(codes)[:2]
    )
    others = [line for line in lines if _NCCL_WARN_PREFIX not in line.text]
    is_cut = bool(others) and all(HEADER in line.text for line in others)
    return (
        "No exception was found below this traceback: get the whole log if this one is cut off."
        if is_cut
        else "Read these lines yourself.",
        *explain,
        "Inspect the node's own kernel log: dmesg -x | outrider inspect --kind kmsg -"
        if of_machine
        else "Inspect all ranks' logs together with the node's kernel log: outrider inspect FOLDER",
    )

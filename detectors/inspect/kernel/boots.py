"""Separate the faults of a machine's current boot from those of earlier boots.

The rules see all boots, because a reboot clears some faults and not others.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from detectors.core.rules.network.port_links import BOOT_SECONDS
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding
from detectors.inspect.input.sources import Source
from detectors.inspect.kernel.advice import after_useless_reboots
from detectors.inspect.ranking import drop, lower
from outrider.parsers.text.prefixes import Stamp, seconds_between, stamp

_DAY_SECONDS: Final = 86_400
_OUTER_LINES: Final = 5
#: A line's own stamp ends within these. A later date is part of its message.
_STAMP_CHARS: Final = 36
#: As date(1) prints it. The time zone before the year is left out.
_REPORT_DATE: Final = re.compile(r"^Date: (.{8,40}?\d:\d\d:\d\d)(?: \S+){0,2}?( \d{4})?\s*$", re.M)
_UPTIME: Final = re.compile(rb"\[ {0,4}(\d{1,10})\.\d{6}\]")
_EARLY_UPTIME: Final = re.compile(rb"\[   {0,2}(\d{1,3})\.\d{6}\]")
#: A bug report's heading above the driver's lines of one boot.
_JOURNAL_HEADING: Final = re.compile(rb"journalctl -b -?\d{1,3}:\s*\n(?=\S)")
#: `Linux version` is among the first lines of a boot.
_BANNER_LINES: Final = 20


def unannounced_starts(
    block: bytes, first: int, file: str | None, *, is_report: bool
) -> Iterator[EvidenceLine]:
    """Yield the lines that follow a boot's heading, or at which the uptime starts again."""
    offsets = [match.end() for match in _JOURNAL_HEADING.finditer(block)] if is_report else []
    counted = 0
    for offset in offsets or _uptime_resets(block):
        first += block.count(b"\n", counted, offset)
        counted = offset
        text = block[offset : offset + 200].partition(b"\n")[0].decode("utf-8", "replace")
        if not is_report or stamp(text[:_STAMP_CHARS]):  # its logs are in no order
            yield EvidenceLine(line=first, text=text, file=file)


def _uptime_resets(block: bytes) -> Iterator[int]:
    for match in _EARLY_UPTIME.finditer(block):
        if int(match[1]) < BOOT_SECONDS and (end := block.rfind(b"\n", 0, match.start())) > 0:
            above = _UPTIME.search(block, block.rfind(b"\n", 0, end) + 1, end)
            if above and int(above[1]) > int(match[1]) + BOOT_SECONDS:
                yield end + 1


def all_starts(
    banners: list[EvidenceLine], unannounced: Sequence[EvidenceLine]
) -> list[EvidenceLine]:
    """Return the first line of each boot, once. `banners`: the lines `Linux version`."""

    def is_same(line: EvidenceLine, banner: EvidenceLine) -> bool:
        if (seconds := seconds_between(stamp(line.text), stamp(banner.text))) is not None:
            return abs(seconds) < BOOT_SECONDS
        is_dated = stamp(line.text) is not None
        return (
            not is_dated
            and line.file == banner.file
            and 0 <= banner.line - line.line < _BANNER_LINES
        )

    return banners + [
        line for line in unannounced if not any(is_same(line, banner) for banner in banners)
    ]


def report_date(head: str) -> Stamp | None:
    """Return when a bug report was made."""
    match = _REPORT_DATE.search(head)
    return stamp("".join(match.groups(""))) if match else None


def outer_stamps(source: Source) -> list[Stamp]:
    """Return the stamps at both ends of a log that has been read, as it may run backwards."""
    lines = source.head_text.split("\n", _OUTER_LINES)[:_OUTER_LINES]
    lines += (text for _, text in islice(source.last_lines(), _OUTER_LINES))
    return list(filter(None, (stamp(text[:_STAMP_CHARS]) for text in lines)))


class Boots:
    """The boots in the logs of one machine.

    Args:
        starts: the first line of each boot.
        date: that of the bug report which quotes them. Its `dmesg` is of the present boot.
        ends: the stamps with which the logs end.
        is_in_order: lines without a date are in the order of time within each file.
    """

    def __init__(
        self,
        starts: Sequence[EvidenceLine],
        date: Stamp | None,
        ends: Sequence[Stamp],
        *,
        is_in_order: bool,
    ) -> None:
        # A bug report quotes one boot from several logs.
        self._starts = list({stamp(line.text) or line: line for line in starts}.values())
        self._date = date
        self._ends = [date] if date else ends
        self._has_whole_dmesg = date is not None and not all(stamp(line.text) for line in starts)
        self._is_in_order = is_in_order
        dated = [line for line in self._starts if stamp(line.text)]
        if date and not all(map(self.is_before_dmesg, dated)):
            self._starts = dated  # the present boot is among them

    def mark_age(
        self, found: Finding, repeats: Sequence[EvidenceLine], context: Context
    ) -> Finding:
        """Return a finding, marked with its age if it is of an earlier boot or day.

        Args:
            repeats: lines of the same events, with the last ones, as its evidence.
        """
        lines = {*found.evidence, *repeats}
        later = [
            start for start in self._starts if all(self._follows(start, line) for line in lines)
        ]
        if not lines:
            return found
        hit = {sum(self._follows(start, line) for start in self._starts) for line in lines}
        is_recurring = len(hit) > 1 and found.needs_operator and found.fault != "node.reboot"
        if is_recurring:
            found = after_useless_reboots(found, len(hit))
        ends = [*self._ends, *(stamp(start.text) for start in later)]
        age_seconds = min(
            max([0.0, *(seconds_between(stamp(line.text), end) or 0.0 for end in ends)])
            for line in lines
        )
        days = int(age_seconds // _DAY_SECONDS)
        end = "the report" if self._date else "the end of the log"
        if not later:
            why = f"{found.explanation.rstrip('.')}. That was {days} days before {end}."
            return replace(found, explanation=why) if days > 1 else found
        age = f"{len(later)} boot{'s' * (len(later) > 1)}"
        if days:
            age += f" and at least {days} day{'s' * (days > 1)}"
        if found.response == "restart" and (days or len(later) > 1 or is_recurring):
            found = lower(found, "drain", "the job of that boot has long ended", context)
        why = f"{found.explanation.rstrip('.')}. That was {age} before {end}."
        return replace(found, explanation=why).with_data(earlier=f"{age} ago")

    def is_before_dmesg(self, line: EvidenceLine) -> bool:
        """Return whether a bug report quotes a line from before the boot that its `dmesg` shows."""
        age_seconds = seconds_between(stamp(line.text), self._date) or 0.0
        return self._has_whole_dmesg and age_seconds > _DAY_SECONDS  # for time zones

    def _follows(self, start: EvidenceLine, line: EvidenceLine) -> bool:
        if seconds := seconds_between(stamp(line.text), stamp(start.text)):
            return seconds > 0
        if self.is_before_dmesg(line) and stamp(start.text) is None:
            return True
        return self._is_in_order and start.file == line.file and start.line > line.line


def without_explained_reboots(findings: list[Finding], context: Context) -> list[Finding]:
    """Drop a machine's reboot if a graver fault preceded it: that finding counts the boots."""
    max_severity = max((found.severity for found in findings if found.data.earlier), default=0)
    return drop(
        findings,
        lambda found: found.fault == "node.reboot" and found.severity < max_severity,
        "a graver fault of an earlier boot preceded it",
        context,
    )

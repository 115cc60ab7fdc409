"""Find earlier attempts in the rotated files of a log: `train.log.2.gz`, `train.log-20260301`."""

import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from itertools import islice
from typing import Final

from detectors.inspect.train_log.attempts import LogOutline
from detectors.inspect.train_log.restarts import EndFilter
from outrider.parsers.text.prefixes import RANK_TAG, seconds_between
from outrider.parsers.training.trailing_errors import LINES_AFTER_MAX

_PACKED: Final = re.compile(r"\.(?:gz|bz2|xz|zst)$")
#: The suffixes of logrotate and of Python's handlers: a number that grows with the age, or a date.
_ROTATED: Final = re.compile(
    r"(?P<log>.+?)(?:\.(?P<number>\d{1,7})|[.-](?P<date>20\d\d-?[01]\d-?[0-3]\d[\d_-]{0,11}))"
)


def join_rotated(outlines: list[LogOutline], ends: EndFilter) -> list[LogOutline]:
    """Move the parts of rotated files to their log's outline, from the last ended run back."""
    by_name = {_PACKED.sub("", outline.source.name): outline for outline in outlines}
    joined = {outline.source: outline for outline in outlines}
    for name, rotated in _rotated_names(by_name).items():
        newest = by_name.get(name)
        if newest is None or not joined[newest.source].parts:
            continue
        newer = newest
        parts = newest.parts
        for age, match in enumerate(rotated, 1):
            older = by_name[match.string]
            is_in_turn = match["number"] in (None, str(age))  # ranks count from 0
            if not is_in_turn or _are_side_by_side(older, newer, match["number"]):
                break
            if _ends_between(older, newer, ends):
                parts = joined[older.source].parts + parts
            elif parts is not newest.parts:
                first = parts[0]._replace(rotated=(older.parts[-1].source, *parts[0].rotated))
                parts = [*older.parts[:-1], first, *parts[1:]]
            if parts is not newest.parts:
                joined[newest.source] = replace(newest, parts=parts)
                joined[older.source] = replace(older, parts=[])
            newer = older
    return [outline for outline in joined.values() if outline.parts]


def _rotated_names(names: Iterable[str]) -> dict[str, list[re.Match[str]]]:
    """Return the names of each log's rotated files, the newest first."""
    by_log = defaultdict(list)
    matches = filter(None, map(_ROTATED.fullmatch, sorted(names, reverse=True)))
    for match in sorted(matches, key=lambda match: int(match["number"] or 0)):
        by_log[match["log"]].append(match)
    return by_log


def _are_side_by_side(older: LogOutline, newer: LogOutline, number: str | None) -> bool:
    """Return whether times or rank prefixes show that a file's number is not its age."""
    if older.period and newer.period:
        return (seconds_between(older.period[1], newer.period[0]) or 0.0) < 0
    return {tag[1] for tag in RANK_TAG.finditer(older.source.head_text)} == {number}


def _ends_between(older: LogOutline, newer: LogOutline, ends: EndFilter) -> bool:
    """Return whether a run ends with one file, and the next one has steps."""
    last = "\n".join(text for _, text in islice(older.source.last_lines(), LINES_AFTER_MAX))
    has_ended = bool(older.deaths) or ends.first_line_to_parse(last.encode(), is_whole=False) == 0
    records = ends.scanner.feed(newer.source.head_text.encode())
    return has_ended and any(record.kind in ("step", "progress") for _, record in records)

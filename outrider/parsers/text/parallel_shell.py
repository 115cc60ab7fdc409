"""Split the output of `pdsh`, `clush` and Ansible by the host that printed it."""

import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

_PREFIX: Final = re.compile(r"([A-Za-z\d][\w.-]{0,252}):(?: |\r?$)")
_RULER: Final = re.compile(r"-{15,16}")
#: Machines with the same output share a heading, such as `gpu[01-04] (4)`.
_BELOW_RULER: Final = re.compile(r"(\w[\w.,\[\]-]{0,2000})(?: \(\d+\))?")
_ANSIBLE_HEADING: Final = re.compile(r"([\w.-]+) \| (?:CHANGED|SUCCESS|FAILED|UNREACHABLE)\b.*")
_LINES_TRIED: Final = 200
#: The command, and complaints about machines that did not answer, may precede a heading.
_FIRST_HEADING_LINE_MAX: Final = 10


class HostLine(NamedTuple):
    """A line without its prefix, its number, and its machine if that is known."""

    host: str | None
    number: int
    text: str


def host_lines(head: str, lines: Iterable[str]) -> Iterator[HostLine]:
    """Yield the lines of a text that begins with `head`, without prefixes and headings."""
    first = head.split("\n", _LINES_TRIED)[:_LINES_TRIED]
    if sum(1 for line in first if _PREFIX.match(line)) * 2 > sum(1 for line in first if line):
        return _behind_prefixes(lines)
    if any(line.host for line in _below_headings(first[:_FIRST_HEADING_LINE_MAX])):
        return _below_headings(lines)
    return (HostLine(None, number, line) for number, line in enumerate(lines, 1))


def outputs_by_host(text: str) -> dict[str | None, list[HostLine]]:
    """Return the lines of each machine; those of no machine are under None."""
    outputs: dict[str | None, list[HostLine]] = {}
    for line in host_lines(text, text.split("\n")):
        outputs.setdefault(line.host, []).append(line)
    return outputs


def text_of(lines: Iterable[HostLine]) -> str:
    """Return lines as one text."""
    return "\n".join(line.text for line in lines)


def _behind_prefixes(lines: Iterable[str]) -> Iterator[HostLine]:
    for number, line in enumerate(lines, 1):
        if prefix := _PREFIX.match(line):
            yield HostLine(prefix[1], number, line[prefix.end() :])
        else:
            yield HostLine(None, number, line)


def _below_headings(lines: Iterable[str]) -> Iterator[HostLine]:
    host = None
    in_heading = False
    for number, line in enumerate(lines, 1):
        if _RULER.fullmatch(line.strip()):
            in_heading = not in_heading
        elif heading := (_BELOW_RULER if in_heading else _ANSIBLE_HEADING).fullmatch(line.strip()):
            host = heading[1]
            yield HostLine(host, number, "")  # a machine may have printed nothing
        else:
            yield HostLine(host, number, line)

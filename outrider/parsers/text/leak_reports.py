"""Recognize the lines about leaked objects that nanobind prints when a process exits.

A process that has loaded Triton prints 27 of them at any exit, below its own last words. Readers
of a log's end skip them. Source: the output of ranks with torch 2.16 and Triton 3.9.
"""

import re
from typing import Final

_LEAK_REPORT: Final = re.compile(
    r"nanobind: (?:leaked \d|this is likely caused)|See https://nanobind\.readthedocs\."
    r"| - (?:leaked (?:instance|type|function) |\.\.\. skipped remainder)"
)


def is_leak_report(line: str) -> bool:
    """Return whether a line, with any prefix, belongs to that report."""
    return _LEAK_REPORT.search(line) is not None

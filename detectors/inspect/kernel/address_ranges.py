"""Explain an excerpt of a kernel log in which a large device gets no address range (BAR).

Healthy boots have such lines too, before a second attempt. In a whole log the driver's line counts.
"""

import re
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, message_finding
from detectors.inspect.input.sources import Source
from outrider.signals import Subject

#: Higher numbers are of the ROM, of virtual functions and of bridges.
_BAR: Final = re.compile(r"(?P<pci>\w{4}:\w\w:\w\w\.\d): BAR (?P<bar>[0-5])\b")
_FAILED: Final = re.compile(r"no space|failed to assign")
#: At least 256 MiB, the smallest usual window into a GPU's memory.
_LARGE: Final = re.compile(r"\[mem size 0x[1-9a-f][0-9a-f]{7,15} 64bit pref\]")


def unassigned_ranges(source: Source, context: Context) -> list[Finding]:
    """Return one finding for the large ranges that no later line assigns."""
    failed: dict[tuple[str, str], EvidenceLine] = {}
    for number, text in enumerate(source.head_text.split("\n"), 1):
        if not (match := _BAR.search(text)):
            continue
        key = (match["pci"], match["bar"])
        if _FAILED.search(text) and _LARGE.search(text):
            failed[key] = EvidenceLine(line=number, text=text.strip(), file=source.file)
        elif " assigned" in text:
            failed.pop(key, None)
    entry = context.messages.named("nvidia_region_not_assigned")
    if not failed or entry is None:
        return []
    subject = Subject(node=context.node, pci=next(iter(failed))[0])
    caveat = (
        " Only the range's size points to a GPU, and a later attempt may have succeeded: "
        "`lspci -vv` shows both."
    )
    return [replace(message_finding(entry, subject, list(failed.values()), caveat), decisive=False)]

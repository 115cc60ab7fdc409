"""Merge the secondary errors that one failed NVLink causes in several machines' kernel logs.

In live monitoring, `GpuXidRule` does this within a rack. A log's machines are replayed one by one,
because each has its own clock; here the timestamps of the log's collector are compared.
"""

import re
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from detectors.core.rules.gpus.gpu_xids import ECHO_SECONDS, NVLINK5_XIDS
from detectors.inspect.findings import EvidenceLine, Finding
from outrider.parsers.text.prefixes import stamp
from outrider.signals import Signal

#: Syslog's day and time after a month in any language.
_DAY_AND_TIME: Final = re.compile(r" (\d\d?) (\d\d):(\d\d):(\d\d)\b")


def without_secondary_errors(
    found: Sequence[Finding], signals: Mapping[EvidenceLine, Signal]
) -> list[Finding]:
    """Drop errors without a link of their own that come with a failed link of another machine.

    Args:
        signals: the signal of each line that reports an Xid.
    """
    links: list[tuple[float, int]] = []
    linkless: list[tuple[float, int]] = []
    for index, candidate in enumerate(found):
        lines = [line for line in candidate.evidence if line in signals]
        own = [line for line in lines if signals[line].value in NVLINK5_XIDS]
        if (
            candidate.fault != "gpu.nvlink"
            or candidate.response not in ("drain", "restart")
            or not own
        ):
            continue
        named = [line for line in own if signals[line].link is not None]
        if (when := _seconds((named or own)[0].text)) is not None:
            (links if named else linkless).append((when, index))
    links.sort()
    echoes: dict[int, list[int]] = {}
    for seconds, index in linkless:
        at = bisect_left(links, (seconds - ECHO_SECONDS, 0))
        if at < len(links) and links[at][0] <= seconds + ECHO_SECONDS:
            cause = links[at][1]
            if found[cause].subject.node != found[index].subject.node:
                echoes.setdefault(cause, []).append(index)
    dropped = {index for indexes in echoes.values() for index in indexes}
    return [
        _with_echoes(candidate, [found[other] for other in echoes.get(index, ())])
        for index, candidate in enumerate(found)
        if index not in dropped
    ]


def _seconds(line: str) -> float | None:
    """Return the time of a line; within its month, if that has no English name."""
    if (when := stamp(line)) is not None:
        return when.seconds
    if (found := _DAY_AND_TIME.search(line, 0, 40)) is None:
        return None
    day, hours, minutes, seconds = map(int, found.groups())
    return ((day * 24 + hours) * 60 + minutes) * 60 + seconds


def _with_echoes(cause: Finding, echoes: list[Finding]) -> Finding:
    if not echoes:
        return cause
    count = len({found.subject.node for found in echoes})
    nodes = "1 other node" if count == 1 else f"{count} other nodes"
    sentence = f"Errors of {nodes} at that time name no link of their own, and follow from it."
    return replace(cause, explanation=f"{cause.explanation.rstrip('.')}. {sentence}")

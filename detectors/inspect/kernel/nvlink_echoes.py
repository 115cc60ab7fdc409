"""Replay the Xids of several machines' kernel logs together, as a witness would get them.

A log's machines are first replayed one by one, because each has its own clock. That cannot tell
an NVLink error from its echo; here the timestamps of the log's collector order the lines.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding
from detectors.inspect.signal_replay import Recording
from outrider.parsers.text.prefixes import stamp
from outrider.signals import Signal

#: Syslog's day and time after a month in any language.
_DAY_AND_TIME: Final = re.compile(r" (\d\d?) (\d\d):(\d\d):(\d\d)\b")
_MAY_BE_ECHOES: Final = ("gpu.nvlink", "gpu.ecc_contained", "node.fabric")
_UNNAMED_DOMAIN: Final = "(these machines)"


def without_secondary_errors(
    found: Sequence[Finding], xids: Mapping[EvidenceLine, Signal], context: Context
) -> list[Finding]:
    """Return the findings with one for each fault of an NVLink domain.

    Args:
        xids: the signal of each line that reports an Xid, with its machine.
    """
    if not any(each.fault in ("gpu.nvlink", "node.fabric") for each in found):
        return list(found)
    times = {line: t for line in xids if (t := _seconds(line.text)) is not None}
    dated = {
        index: times[each.evidence[0]]
        for index, each in enumerate(found)
        if each.needs_operator and each.evidence and each.evidence[0] in times
        if each.fault in (*_MAY_BE_ECHOES, "gpu.fallen_off_bus")
    }
    nodes = {str(xids[found[index].evidence[0]].node) for index in dated}
    if len(nodes) < 2:
        return list(found)
    domains = dict.fromkeys(nodes, _UNNAMED_DOMAIN) | dict(context.nvlink_domains)
    recording = Recording(sorted(nodes), replace(context, nvlink_domains=domains))
    recording.lines_max = len(times)
    for line in sorted(times, key=times.__getitem__):
        if xids[line].node in nodes:
            recording.add(msgspec.structs.replace(xids[line], t=times[line]), line)
    fabrics = [each for each in recording.findings() if each.culprit == "switch"]
    blamed = recording.blamed_lines()
    kept: dict[int, Finding] = dict(enumerate(found))
    echoes = {
        index: kept.pop(index)
        for index in dated
        if found[index].fault in _MAY_BE_ECHOES and blamed.isdisjoint(found[index].evidence)
    }
    causes = {index: t for index, t in dated.items() if index in kept}
    for fabric in fabrics:
        hit = {xids[line].node for line in fabric.evidence}
        parts = (at for at, echo in echoes.items() if at not in kept and echo.subject.node in hit)
        if (index := next(parts, None)) is not None:
            is_unnamed = fabric.subject.rack == _UNNAMED_DOMAIN
            subject = fabric.subject.without("rack") if is_unnamed else fabric.subject
            kept[index] = replace(fabric, subject=subject, xids=())
            causes[index] = dated[index]
    if not causes:
        return list(found)
    followers = defaultdict(set)
    for index, echo in echoes.items():
        nearest = min((abs(t - dated[index]), cause) for cause, t in causes.items())[1]
        if nearest not in echoes and echo.subject.node != kept[nearest].subject.node:
            followers[nearest].add(echo.subject.node)
    for index, others in followers.items():
        kept[index] = _with_echoes(kept[index], len(others))
    return [kept[index] for index in sorted(kept)]


def _seconds(line: str) -> float | None:
    """Return the time of a line; within its month, if that has no English name."""
    if (when := stamp(line)) is not None:
        return when.seconds
    if (found := _DAY_AND_TIME.search(line, 0, 40)) is None:
        return None
    day, hours, minutes, seconds = map(int, found.groups())
    return ((day * 24 + hours) * 60 + minutes) * 60 + seconds


def _with_echoes(cause: Finding, count: int) -> Finding:
    nodes = "1 other node" if count == 1 else f"{count} other nodes"
    sentence = f"The NVLink errors of {nodes} at that time follow from it."
    return replace(cause, explanation=f"{cause.explanation.rstrip('.')}. {sentence}")

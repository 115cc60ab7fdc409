"""Replay the Xids of several machines' kernel logs together, as a witness would get them.

A log's machines are first replayed one by one, because each has its own clock. That cannot tell
an NVLink error from its echo; here the timestamps of the log's collector order the lines.
"""

import re
from bisect import bisect
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from detectors.core.rules.gpus.nvlink_errors import ECHO_SECONDS
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding
from detectors.inspect.kernel.gpu_faults import RECOVERY_ACTION
from detectors.inspect.signal_replay import Recording
from outrider.parsers.text.prefixes import stamp
from outrider.signals import Signal

#: Syslog's day and time after a month in any language.
_DAY_AND_TIME: Final = re.compile(r" (\d\d?) (\d\d):(\d\d):(\d\d)\b")
_UNNAMED_DOMAIN: Final = "(these machines)"


def without_secondary_errors(
    found: Sequence[Finding], xids: Mapping[EvidenceLine, Signal], context: Context
) -> list[Finding]:
    """Return the findings with one for each fault of an NVLink domain.

    Args:
        xids: the signal of each line that reports an Xid or a needed reset, with its machine.
    """
    if not any(each.fault in ("gpu.nvlink", "node.fabric") for each in found):
        return list(found)
    # Lines without a date count as simultaneous, so that no echo is taken for a cause.
    times = {line: _seconds(line.text) or 0.0 for line in xids}
    began = {
        index: times[each.evidence[0]]
        for index, each in enumerate(found)
        if each.evidence and each.evidence[0] in times and _takes_part(each, times)
    }
    nodes = {str(xids[found[index].evidence[0]].node) for index in began}
    if len(nodes) < 2:
        return list(found)
    lines = [line for line in xids if xids[line].node in nodes]
    lines.sort(
        key=lambda line: (
            times[line],
            xids[line].kind != "xid",
            xids[line].value == RECOVERY_ACTION,
        )
    )
    domains = dict.fromkeys(nodes, _UNNAMED_DOMAIN) | dict(context.nvlink_domains)
    recording = Recording(sorted(nodes), replace(context, nvlink_domains=domains))
    recording.lines_max = len(lines)
    for line in lines:
        recording.add(msgspec.structs.replace(xids[line], t=times[line]), line)
    fabrics = [each for each in recording.findings() if each.culprit == "switch"]
    blamed = recording.blamed_lines()
    kept: dict[int, Finding] = dict(enumerate(found))
    echoes = {
        index: kept.pop(index)
        for index in began
        if found[index].needs_operator and found[index].fault != "gpu.fallen_off_bus"
        if found[index].culprit == "switch" or blamed.isdisjoint(found[index].evidence)
    }
    echoing = {echo.subject.node for echo in echoes.values()}
    causes = [index for index in began if index in kept]
    for index in causes:
        first, last = (
            bisect(lines, began[index] + seconds, key=times.__getitem__)
            for seconds in (-ECHO_SECONDS, ECHO_SECONDS)
        )
        node = str(found[index].subject.node)
        near = {str(xids[line].node) for line in lines[first:last]}.intersection(echoing) - {node}
        if count := sum(domains.get(other) == domains.get(node) for other in near):
            kept[index] = _with_echoes(kept[index], count)
    for fabric in fabrics:
        hit = {xids[line].node for line in fabric.evidence}
        parts = (at for at, echo in echoes.items() if at not in kept and echo.subject.node in hit)
        if (at := next(parts, None)) is not None:
            is_unnamed = fabric.subject.rack == _UNNAMED_DOMAIN
            subject = fabric.subject.without("rack") if is_unnamed else fabric.subject
            kept[at] = replace(fabric, subject=subject, xids=())
            causes.append(at)
    return [kept[index] for index in sorted(kept)] if causes else list(found)


def _takes_part(found: Finding, times: Mapping[EvidenceLine, float]) -> bool:
    """Return whether a finding may be an NVLink fault or its echo."""
    codes = {xid.xid for xid in found.xids}
    is_reset = (found.fault, codes) in (("gpu.other", {RECOVERY_ACTION}), ("gpu.missing", set()))
    if found.fault == "gpu.ecc_contained" or is_reset:
        return times[found.evidence[0]] > 0
    return found.fault in ("gpu.nvlink", "node.fabric", "gpu.fallen_off_bus")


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

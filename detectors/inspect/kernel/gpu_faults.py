"""Merge driver and tool findings about the GPUs of one machine, whatever the order of lines."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import (
    EVIDENCE_MAX,
    EvidenceLine,
    Finding,
    message_finding,
    with_message,
)
from outrider.parsers.text.prefixes import seconds_between, stamp
from outrider.signals import Signal

RECOVERY_ACTION: Final = 154
#: Between an error and the recovery action that the driver derives from it.
_BURST_LINES: Final = 100
_BURST_SECONDS: Final = 300.0


def merge_by_gpu(found: list[Finding]) -> list[Finding]:
    """Add a tool's report of a lost GPU to the Xid of that GPU, which a paste may show later."""
    lost = [
        candidate
        for candidate in found
        if candidate.fault == "gpu.fallen_off_bus" and candidate.state == "open"
    ]
    joined = list(found)
    for report in (found for found in lost if not found.xids):
        for index, incident in enumerate(joined):
            is_same = report.subject.pci in (None, *(xid.pci for xid in incident.xids))
            if (
                incident.xids
                and incident.fault == report.fault
                and incident.state == "open"
                and is_same
            ):
                evidence = (*incident.evidence, *report.evidence)[:EVIDENCE_MAX]
                joined[index] = replace(incident, evidence=evidence)
                joined.remove(report)
                break
    return joined


def merge_by_machine(found: list[Finding]) -> list[Finding]:
    """Join what the driver prints for each GPU, although it is about their whole machine."""
    groups: dict[object, list[Finding]] = {}
    for at, incident in enumerate(found):
        is_setting = incident.data.message and incident.culprit in ("node", "none", "app")
        cause: object = RECOVERY_ACTION if _only_asks_for_reboot(incident) else None
        cause = incident.data.message if is_setting and incident.subject.pci else cause
        groups.setdefault(
            (cause, incident.state, incident.data.earlier) if cause else at, []
        ).append(incident)
    joined = [_joined(group) for group in groups.values()]
    for demand in list(filter(_only_asks_for_reboot, joined)):
        causes = [other for other in joined if _led_to(other, demand)]
        if cause_found := max(causes, key=lambda other: other.severity, default=None):
            joined[joined.index(cause_found)] = _with_demand(cause_found, demand)
            joined.remove(demand)
    return joined


def _only_asks_for_reboot(found: Finding) -> bool:
    return found.repair == "reboot_node" and {xid.xid for xid in found.xids} == {RECOVERY_ACTION}


def _joined(group: list[Finding]) -> Finding:
    first, *others = sorted(group, key=lambda found: -found.severity)
    if not others:
        return first
    devices = ", ".join(str(found.subject.pci) for found in others)
    return replace(
        first,
        explanation=f"{first.explanation.rstrip('.')}. The same is reported for {devices}.",
        evidence=tuple(line for found in group for line in found.evidence)[:EVIDENCE_MAX],
        xids=tuple(xid for found in group for xid in found.xids),
    )


def _led_to(error: Finding, demand: Finding) -> bool:
    """Return whether a GPU's error came with the driver's demand for a reboot."""
    if error is demand or error.state != "open" or error.data.earlier != demand.data.earlier:
        return False
    first = demand.evidence[0]
    return bool(error.xids) and any(
        line.file == first.file
        and abs(first.line - line.line) <= _BURST_LINES
        and abs(seconds_between(stamp(line.text), stamp(first.text)) or 0.0) <= _BURST_SECONDS
        for line in error.evidence
    )


def _with_demand(error: Finding, demand: Finding) -> Finding:
    return replace(
        error if error.needs_operator else demand,
        subject=error.subject,
        response=max(error, demand, key=lambda found: found.severity).response,
        repair=error.repair if error.repair == "replace_part" else demand.repair,
        explanation=f"{error.explanation.rstrip('.')}. The driver requests a reboot (Xid 154).",
        evidence=(*error.evidence, *demand.evidence)[:EVIDENCE_MAX],
        xids=(*error.xids, *(replace(xid, root=False) for xid in demand.xids)),
    )


def with_reasons(
    found: list[Finding], signals: Sequence[tuple[Signal, EvidenceLine]], context: Context
) -> list[Finding]:
    """Explain missing GPUs by a line that gives the cause, not by one that only reports them."""
    names = {candidate.data.message for candidate in found}
    reasons = [
        (entry, signal, line)
        for signal, line in signals
        if signal.data.get("event") == "message"
        and (entry := context.messages.named(signal.data["name"])) is not None
        and entry.fault == "gpu.missing"
        and not (entry.is_general or entry.name in names)
    ]

    def explained(found: Finding) -> Finding:
        names_cause = found.data.message is not None and not _is_general(found, context)
        if found.fault != "gpu.missing" or found.state != "open" or names_cause:
            return found
        for entry, signal, line in reasons:
            evidence = tuple(dict.fromkeys((line, *found.evidence)))[:EVIDENCE_MAX]
            if found.subject.pci is None:
                return message_finding(entry, found.subject, evidence)
            # The reason of one GPU must not hide that another is broken.
            if signal.pci == found.subject.pci:
                return with_message(replace(found, evidence=evidence), entry)
        return found

    return list(map(explained, found))


def _is_general(found: Finding, context: Context) -> bool:
    entry = context.messages.named(found.data.message or "")
    return entry is not None and entry.is_general

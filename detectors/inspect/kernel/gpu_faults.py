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
from outrider.signals import Signal

_RETIREMENT_FAILED: Final = 64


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


def with_failed_retirement(found: Finding) -> Finding:
    """Note that a reset may not be enough, if the GPU could not retire the memory that failed."""
    has_failed = any(xid.xid == _RETIREMENT_FAILED and not xid.sxid for xid in found.xids)
    if found.fault != "gpu.ecc_uncontained" or not has_failed:
        return found
    why = f"{found.explanation}: the bad memory could not be retired, so the error can return"
    # `GPU` in a step is a placeholder for its address.
    step = "Replace the device if it reports a failed retirement or remapping after the reset."
    return replace(found, explanation=why, next_steps=(step, *found.next_steps))

"""Join what the driver and the tools say about the GPUs of one machine, in any order of lines."""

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


def one_by_gpu(found: list[Finding]) -> list[Finding]:
    """Add a tool's report of a lost GPU to the Xid of that GPU, which a paste may show later."""
    lost = [one for one in found if one.fault == "gpu.fallen_off_bus" and one.state == "open"]
    joined = list(found)
    for report in (one for one in lost if not one.xids):
        for place, one in enumerate(joined):
            is_same = report.subject.pci in (None, *(mark.pci for mark in one.xids))
            if one.xids and one.fault == report.fault and one.state == "open" and is_same:
                evidence = (*one.evidence, *report.evidence)[:EVIDENCE_MAX]
                joined[place] = replace(one, evidence=evidence)
                joined.remove(report)
                break
    return joined


def with_reasons(
    found: list[Finding], signals: Sequence[tuple[Signal, EvidenceLine]], context: Context
) -> list[Finding]:
    """Explain missing GPUs by a line that says why, in place of one that only says so."""
    names = {one.data.message for one in found}
    reasons = [
        (entry, signal, line)
        for signal, line in signals
        if signal.data.get("event") == "message"
        and (entry := context.messages.named(signal.data["name"])) is not None
        and entry.fault == "gpu.missing"
        and not (entry.is_general or entry.name in names)
    ]

    def explained(one: Finding) -> Finding:
        says_why = one.data.message is not None and not _is_general(one, context)
        if one.fault != "gpu.missing" or one.state != "open" or says_why:
            return one
        for entry, signal, line in reasons:
            evidence = tuple(dict.fromkeys((line, *one.evidence)))[:EVIDENCE_MAX]
            if one.subject.pci is None:
                return message_finding(entry, one.subject, evidence)
            # The reason of one GPU must not hide that another is broken.
            if signal.pci == one.subject.pci:
                return with_message(replace(one, evidence=evidence), entry)
        return one

    return list(map(explained, found))


def _is_general(one: Finding, context: Context) -> bool:
    entry = context.messages.named(one.data.message or "")
    return entry is not None and entry.is_general


def with_failed_retirement(one: Finding) -> Finding:
    """Say that a reset may not be enough, if the GPU could not retire the memory that failed."""
    has_failed = any(mark.xid == _RETIREMENT_FAILED and not mark.sxid for mark in one.xids)
    if one.fault != "gpu.ecc_uncontained" or not has_failed:
        return one
    why = f"{one.explanation}: the bad memory could not be retired, so the error can return"
    # `GPU` in a step is a placeholder for its address.
    step = "Replace the device if it reports a failed retirement or remapping after the reset."
    return replace(one, explanation=why, next_steps=(step, *one.next_steps))

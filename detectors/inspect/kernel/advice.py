"""Add likely causes and repair advice to findings for which a rule gives only a fault class."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, with_message
from outrider.catalogue import FAULTS
from outrider.signals import Signal

#: Repairs that may bring a part back, and leave the cause of its fault in place.
_RESETS: Final = ("reboot_node", "reset_gpu", "check_link")
#: How the advice of a class begins that is about that cause.
_RECURRENCE_ADVICE_PREFIXES: Final = ("If it happens again", "If it stays")


def with_advice(
    found: list[Finding], signals: Sequence[tuple[Signal, EvidenceLine]], context: Context
) -> list[Finding]:
    """Explain each finding of a machine by an entry for its lines, or by its class's advice."""
    by_line = {line: signal for signal, line in signals}
    return [
        candidate
        if candidate.data.message or candidate.state != "open" or candidate.response == "ignore"
        else _by_entry(candidate, by_line, context) or _with_lasting_repair(candidate)
        for candidate in found
    ]


def _by_entry(
    found: Finding, by_line: dict[EvidenceLine, Signal], context: Context
) -> Finding | None:
    """Explain a finding by the first of its lines whose event has an entry of the same class."""
    signals = [by_line[line] for line in found.evidence if line in by_line]
    names_module = any("place" in signal.data for signal in signals)  # of the memory, by EDAC
    if found.xids or names_module or found.fault.startswith("job."):
        return None
    for signal in signals:
        match = context.messages.find("kernel", signal.text or "", signal.data.get("event", ""))
        if match and match.message.forms and match.message.fault == found.fault:
            return with_message(found, match.message)
    return None


def after_useless_reboots(found: Finding, boots: int) -> Finding:
    """Say that a fault has occurred in several boots, and advise no further reset."""
    why = f"{found.explanation.rstrip('.')}. It has occurred in {boots} boots."
    lasting = [step for step in found.next_steps if step.startswith(_RECURRENCE_ADVICE_PREFIXES)]
    if found.repair not in ("reboot_node", "reset_gpu") or not lasting:
        return replace(found, explanation=why)
    advice = lasting[0].partition(", ")[2] or lasting[0]
    steps = (
        advice[:1].upper() + advice[1:],
        *(step for step in found.next_steps if step != lasting[0]),
    )
    return replace(found, explanation=why, repair="investigate", next_steps=steps)


def _with_lasting_repair(found: Finding) -> Finding:
    """Add what to do if a reset does not last, after the first commands."""
    known = FAULTS[found.fault]
    if found.repair not in _RESETS or found.next_steps != known.first_commands:
        return found
    lasting = (step for step in known.advice if step.startswith(_RECURRENCE_ADVICE_PREFIXES))
    return replace(found, next_steps=(*found.next_steps[:2], *lasting, *found.next_steps[2:]))

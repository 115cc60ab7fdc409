"""Add causes and repairs to the findings for which a rule knows only a class."""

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
_IF_IN_VAIN: Final = ("If it happens again", "If it stays")


def with_advice(
    found: list[Finding], signals: Sequence[tuple[Signal, EvidenceLine]], context: Context
) -> list[Finding]:
    """Explain each finding of a machine by an entry for its lines, or by its class's advice."""
    by_line = {line: signal for signal, line in signals}
    return [
        one
        if one.data.message or one.state != "open" or one.response == "ignore"
        else _by_entry(one, by_line, context) or _with_lasting_repair(one)
        for one in found
    ]


def _by_entry(
    one: Finding, by_line: dict[EvidenceLine, Signal], context: Context
) -> Finding | None:
    """Explain a finding by the first of its lines whose event has an entry of the same class."""
    signals = [by_line[line] for line in one.evidence if line in by_line]
    names_module = any("place" in signal.data for signal in signals)  # of the memory, by EDAC
    if one.xids or names_module or one.fault.startswith("job."):
        return None
    for signal in signals:
        match = context.messages.find("kernel", signal.text or "", signal.data.get("event", ""))
        if match and match.message.forms and match.message.fault == one.fault:
            return with_message(one, match.message)
    return None


def _with_lasting_repair(one: Finding) -> Finding:
    """Say what to do if a reset does not last, after the first commands."""
    known = FAULTS[one.fault]
    if one.repair not in _RESETS or one.next_steps != known.first_commands:
        return one
    lasting = (step for step in known.advice if step.startswith(_IF_IN_VAIN))
    return replace(one, next_steps=(*one.next_steps[:2], *lasting, *one.next_steps[2:]))

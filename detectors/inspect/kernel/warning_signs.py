"""Evaluate kernel warnings in a log file on which live monitoring would wait for more evidence.

A witness sees whether a job exits and whether the warning recurs. A file does not show that, so
such a warning prevents a healthy verdict.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, with_message
from outrider.catalogue import FAULTS
from outrider.signals import Signal

#: Crashes from which a person must look, wherever they happened.
CRASHES_MANY: Final = 3
#: An orderly boot, and a slot that has fewer lanes by design.
_POSSIBLY_INTENDED_FAULTS: Final = ("node.reboot", "gpu.slow")
#: A service that has reached its own limit, unless it is one that runs jobs or is a training.
_SERVICE_LIMIT: Final = re.compile(
    r"oom_memcg=/system\.slice/(?!slurm|pbs|lsf|docker|containerd|kubelet|outrider)[^/,]+\.service,"
    r".*task=(?!python|pt_|torch|ray)"
)


def as_unresolved_warnings(
    found: list[Finding], signals: Sequence[tuple[Signal, EvidenceLine]], context: Context
) -> list[Finding]:
    """Mark the findings of one machine that are only watched, and give each its next step."""
    crashes = {line: signal for signal, line in signals if signal.data.get("event") == "user_fault"}
    of_slots = {
        line
        for signal, line in signals
        if signal.data.get("event") == "nic_power" or "gbps_max" in signal.data
    }
    has_cause = any(candidate.response not in ("ignore", "watch") for candidate in found)
    judged = []
    for incident in found:
        entry = context.messages.named(incident.data.message) if incident.data.message else None
        is_by_design = incident.fault in _POSSIBLY_INTENDED_FAULTS or of_slots.issuperset(
            incident.evidence
        )
        if incident.fault == "job.oom" and incident.subject.rank is None and not incident.headline:
            judged.append(_killed_process(incident, signals))
        elif (
            incident.response != "watch"
            or incident.state != "open"
            or incident.xids
            or is_by_design
        ):
            judged.append(incident)
        elif incident.evidence[0] in crashes:
            judged.append(_crash(incident, crashes, context, has_cause=has_cause))
        elif not (has_cause and entry is not None and entry.is_general):
            known = FAULTS[incident.fault]
            advice = known.advice[:1] if incident.next_steps == known.first_commands else ()
            steps = (*advice, *incident.next_steps)
            judged.append(replace(incident, prevents_healthy_verdict=True, next_steps=steps))
    return judged


def _killed_process(found: Finding, signals: Sequence[tuple[Signal, EvidenceLine]]) -> Finding:
    """Describe a kill for lack of memory whose victim is not known to be a rank."""
    kills = [
        (signal.data.get("pid"), line)
        for signal, line in signals
        if signal.data.get("event") == "oom"
    ]
    services = {pid for pid, line in kills if _SERVICE_LIMIT.search(line.text)}
    if not services or any(pid and pid not in services for pid, _ in kills):
        return replace(found, headline="A process ran out of memory")
    return replace(
        found,
        headline="A service was killed at its own memory limit",
        culprit="none",
        response="watch",
        repair="investigate",
        next_steps=("Check that the service runs again; raise its MemoryMax, or find its leak.",),
        prevents_healthy_verdict=True,
    )


def _crash(
    found: Finding, crashes: dict[EvidenceLine, Signal], context: Context, *, has_cause: bool
) -> Finding:
    """Explain crashed processes by the most telling of their lines.

    Args:
        has_cause: the machine has a graver fault, from which the crashes may follow.
    """
    matches = (
        (context.messages.find("kernel", signal.text or "", "user_fault"), line)
        for line, signal in crashes.items()
    )
    known = [(match.message, line) for match, line in matches if match]
    if not known:
        return found
    entry, line = min(known, key=lambda item: item[0].is_general)
    if entry.role != "cause":
        return replace(found, response="ignore")
    names = dict.fromkeys(str(signal.data.get("name", "a process")) for signal in crashes.values())
    is_many = len(crashes) >= CRASHES_MANY
    times = f" {len(crashes)} times" if len(crashes) > 1 else ""
    more = f" In this log, {', '.join(list(names)[:5])} crashed{times}."
    return replace(
        with_message(found, entry, more),
        evidence=tuple(dict.fromkeys((line, *found.evidence))),
        culprit="none" if is_many else entry.culprit or found.culprit,
        response="watch" if has_cause else "page" if is_many else entry.asks_for,
        repair=entry.repair or found.repair,
        decisive=False,
        prevents_healthy_verdict=True,
    )

"""Drop, downgrade and sort findings. Each change is reported with its reason, for `--verbose`."""

from collections.abc import Callable, Iterable
from dataclasses import replace

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding
from outrider.catalogue import Response

Condition = Callable[[Finding], bool]


def report(found: Finding, decision: str, reason: str, context: Context) -> None:
    """Report what has become of a finding, and why."""
    location = f" ({found.evidence[0].location})" if found.evidence else ""
    context.explain(f"{found.fault}{location} {decision}: {reason}")


def drop(
    findings: Iterable[Finding], condition: Condition, reason: str, context: Context
) -> list[Finding]:
    """Return the findings without those that meet a condition."""
    kept = []
    for found in findings:
        if condition(found):
            report(found, "is dropped", reason, context)
        else:
            kept.append(found)
    return kept


def lower(found: Finding, response: Response, reason: str, context: Context) -> Finding:
    """Return a finding with another response."""
    if found.response != response:
        report(found, f"is ranked `{response}` instead of `{found.response}`", reason, context)
    return replace(found, response=response)


def is_program_error(found: Finding) -> bool:
    """Return whether a finding pages for an error that a change of the program removes."""
    return found.fault in ("job.app_error", "job.oom") and found.response == "page"


def as_already_fixed(found: Finding, context: Context) -> Finding:
    """Return a program's error that a later run has not met: it pages nobody."""
    return replace(
        lower(found, "watch", "a later run trains without it", context),
        explanation=f"{found.explanation} Later in this log, a run trains without that error.",
        state="resolved",
        prevents_healthy_verdict=True,
    )

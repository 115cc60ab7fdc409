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

"""The ranking stage: decide which candidate findings of one attempt are incidents."""

from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding
from detectors.inspect.ranking import drop, lower, report
from detectors.inspect.train_log.candidates import Candidates
from detectors.inspect.train_log.machine_faults import is_refuted
from detectors.inspect.train_log.records import (
    TrainingLog,
)
from outrider.signals import Subject

_FOLLOW_A_NAN: Final = ("job.loss_nan", "job.app_error", "job.hang", "job.rank_exit")


def rank_candidates(candidates: Candidates, log: TrainingLog, context: Context) -> list[Finding]:
    """Return one finding for each incident, and those that are only worth a look."""
    findings = _with_tool_reports(candidates, log, context)
    results = drop(
        candidates.wrong_results,
        lambda _: log.success is not None,
        "the run reached its goal",
        context,
    )
    if any(
        found.fault in ("job.loss_nan", "gpu.sdc") and found.needs_operator for found in results
    ):
        reason = "it follows from the wrong results"
        findings = drop(findings, lambda found: found.fault in _FOLLOW_A_NAN, reason, context)
    return _join_repetitions(findings + results, context)


def _with_tool_reports(candidates: Candidates, log: TrainingLog, context: Context) -> list[Finding]:
    """Return the failures, with the reports of tools where they belong.

    Job scripts often print the state of their machine, unused ports and old counts included.
    """
    failures = candidates.failures
    reports = [found for found in candidates.tool_reports if not is_refuted(found, log)]
    grave = ("drain", "restart")  # the node needs a repair, whatever the job did
    broken = [replace(found, response="drain") for found in reports if found.response in grave]
    reports = [found for found in reports if found.response not in grave]
    reports = drop(reports, lambda _: log.success is not None, "the run reached its goal", context)
    if not (failures or log.metrics.has_steps() or log.has_ended_well()):
        return broken + reports
    reason = "it only describes the machine of a job"
    return failures + broken + [lower(found, "watch", reason, context) for found in reports]


def _join_repetitions(findings: list[Finding], context: Context) -> list[Finding]:
    """Join the findings of one fault and subject, however many episodes it caused."""
    joined: dict[tuple[str, str, Subject], Finding] = {}
    for found in findings:
        key = (found.fault, found.culprit, found.subject)
        if (earlier := joined.get(key)) is None:
            joined[key] = found
            continue
        is_stronger = (found.severity, found.state == "open") > (earlier.severity, False)
        kept, other = (found, earlier) if is_stronger else (earlier, found)
        report(other, "is joined to another", "it has the same fault and subject", context)
        joined[key] = replace(kept, evidence=earlier.evidence + found.evidence)
    return list(joined.values())

"""Derive a job's outcome from its newest attempt, and add why earlier attempts failed."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.answer import FileBatch, FilesVerdict, JobOutcome
from detectors.inspect.context import Context
from detectors.inspect.findings import Finding
from detectors.inspect.input.sources import Progress
from detectors.inspect.internal_errors import analyze_despite_bugs
from detectors.inspect.ranking import as_already_fixed, is_program_error, report
from detectors.inspect.train_log.analysis import JobAnalyzer
from detectors.inspect.train_log.jobs import JobLogs
from detectors.inspect.verdict import judge

#: Earlier attempts with the same failure that an explanation lists.
_REPETITIONS_NAMED: Final = 5


def judge_job(
    job: JobLogs,
    beside: Sequence[FileBatch],
    context: Context,
    progress: Progress,
    *,
    is_kind_guessed: bool,
) -> JobOutcome:
    """Return the outcome of a job.

    Args:
        beside: other files of the time of its newest attempt, such as kernel logs.
    """
    analyzer = JobAnalyzer()
    batches = []
    for attempt in job.attempts:
        for source in attempt.sources:
            source.on_progress(progress)
        analyzed = analyze_despite_bugs(analyzer, "train_log", attempt.sources, context)
        batches.append(FileBatch("train_log", attempt.sources, *analyzed))
    newest = judge([*beside, batches[-1]], context, is_kind_guessed=is_kind_guessed)
    earlier = [
        found.with_data(earlier=attempt.name)
        for attempt, batch in reversed(list(zip(job.attempts[:-1], batches, strict=False)))
        for found in judge([batch], context, is_kind_guessed=is_kind_guessed).findings
    ]
    findings = _without_repetitions(newest.findings, earlier, context)
    if analyzer.has_finished and not any(found.needs_operator for found in newest.findings):
        findings = [
            as_already_fixed(found, context) if is_program_error(found) else found
            for found in findings
        ]
    return JobOutcome(
        name=job.name,
        verdict=FilesVerdict(findings, newest.abstention),
        has_finished=analyzer.has_finished,
        batches=batches,
    )


def _without_repetitions(
    newest: list[Finding], earlier: list[Finding], context: Context
) -> list[Finding]:
    """Return each failure once, with the earlier attempts that had it too."""
    findings = list(newest)
    positions = {_identity(found): position for position, found in enumerate(findings)}
    repetitions: dict[int, list[str]] = {}
    for found in earlier:
        position = positions.setdefault(_identity(found), len(findings))
        if position == len(findings):
            findings.append(found)
        else:
            report(found, "is dropped", "a later attempt has the same failure", context)
            repetitions.setdefault(position, []).append(found.data.earlier or "")
    for position, attempts in repetitions.items():
        named = ", ".join(attempts[:_REPETITIONS_NAMED])
        if (more := len(attempts) - _REPETITIONS_NAMED) > 0:
            named += f" and {more} more"
        why = f"{findings[position].explanation} The same happened in {named}."
        findings[position] = replace(findings[position], explanation=why)
    return findings


def _identity(found: Finding) -> tuple[object, ...]:
    return found.subject, found.cause_key

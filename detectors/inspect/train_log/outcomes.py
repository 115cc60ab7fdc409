"""Derive a job's outcome from its newest attempt, and add why earlier attempts failed."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.answer import FilesVerdict, JobOutcome, RunOutcome
from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import CountedError, Finding
from detectors.inspect.input.result_lines import continues_after
from detectors.inspect.input.sources import Progress
from detectors.inspect.ranking import lower, report
from detectors.inspect.train_log.analysis import analyze_attempt
from detectors.inspect.train_log.attempts import period_of
from detectors.inspect.train_log.jobs import AttemptLog, JobLogs
from detectors.inspect.train_log.late_errors import with_late_errors
from detectors.inspect.train_log.loss_regressions import RunEnding
from detectors.inspect.train_log.machine_faults import is_tool_report
from detectors.inspect.train_log.records import FATAL, LATE_STEPS_MAX, WAITS, TrainingLog
from detectors.inspect.train_log.trouble import CONTEXT_LOST, ends_its_process, has_continued
from detectors.inspect.verdict import judge
from outrider.parsers.text.prefixes import seconds_between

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
    log = None
    batches = []
    for attempt in job.attempts:
        for source in attempt.sources:
            source.on_progress = progress
        batch, log = analyze_attempt(attempt.sources, context, log)
        batches.append(batch)
    newest = judge([*beside, batches[-1]], context, is_kind_guessed=is_kind_guessed)
    outcome = RunOutcome.UNKNOWN
    if log is not None:
        newest = with_late_errors(newest, log, context)
        outcome = _decide(log, batches[-1].findings, newest)
    earlier = [
        found.with_data(earlier=_with_age(attempt, job.attempts[-1]))
        for attempt, batch in reversed(list(zip(job.attempts[:-1], batches, strict=False)))
        for found in judge([batch], context, is_kind_guessed=is_kind_guessed).findings
        if found.fault != "job.planned_stop"
    ]
    findings = _without_repetitions(newest.findings, earlier, context)
    if log is not None and _has_trained(log, outcome, newest.findings):
        findings = [_as_fixed(found, context) for found in findings]
    return JobOutcome(
        name=job.name,
        verdict=FilesVerdict(findings, newest.abstention),
        outcome=outcome,
        survived=_survived(log, outcome) if log else [],
        batches=batches,
    )


def _decide(log: TrainingLog, own: list[Finding], verdict: FilesVerdict) -> RunOutcome:
    """Return a run's outcome. `own`: the findings of its logs alone."""
    if any(found.needs_operator and _has_ended_run(found, log) for found in own):
        return RunOutcome.FAILED
    if verdict.abstention or any(found.data.unread_lines for found in verdict.findings):
        return RunOutcome.UNKNOWN
    if log.end() is RunEnding.REACHED:
        return RunOutcome.ENDED_WELL
    if any(found.fault == "job.planned_stop" for found in own):
        return RunOutcome.STOPPED
    is_running = bool(log.errors.late) and all(map(has_continued, log.episodes))
    return RunOutcome.RUNNING if is_running else RunOutcome.UNKNOWN


def _has_ended_run(found: Finding, log: TrainingLog) -> bool:
    """Return whether a finding rests on a failure that no progress has followed."""
    if found.fault.startswith(("job.loss", "job.straggler", "job.dataloader_stall")):
        return any(
            episode.counts.keys() & (FATAL | WAITS)
            for episode in log.episodes[-1:]
            if not has_continued(episode)
        )
    if log.end() is RunEnding.REACHED and is_tool_report(found):
        return False
    continued: dict[tuple[str | None, int], bool] = {}
    for episode in log.episodes:
        places = ((event.file, event.line) for event in episode.records)
        continued |= dict.fromkeys(places, has_continued(episode))
    return not all(
        continued.get((line.file, line.line), line.line <= log.metrics.last_line(line.file))
        for line in found.evidence
    )


def _survived(log: TrainingLog, outcome: RunOutcome) -> list[CountedError]:
    """Return the errors that have not ended a run. Steps below its failure were printed late."""
    if outcome in (RunOutcome.ENDED_WELL, RunOutcome.RUNNING):
        return log.errors.counted(with_late=True)
    fatal = {
        (event.file, event.line)
        for episode in log.episodes
        for has_ended in [not has_continued(episode)]
        for event in episode.records
        if has_ended or ends_its_process(event)
    }
    return [
        error
        for error in log.errors.counted(with_late=False)
        if error.first is None or (error.first.file, error.first.line) not in fatal
    ]


def _with_age(attempt: AttemptLog, newest: AttemptLog) -> str:
    """Return an attempt's name, with the days between its end and that of the newest one."""
    old, new = (next(filter(None, map(period_of, run.sources)), None) for run in (attempt, newest))
    days = int((seconds_between(old[1], new[1]) or 0) // 86_400) if old and new else 0
    return f"{attempt.name}, {days} day{'s' * (days > 1)} ago" if days > 0 else attempt.name


def _has_trained(log: TrainingLog, outcome: RunOutcome, findings: list[Finding]) -> bool:
    """Return whether an attempt has trained to its end, to a planned stop, or for long."""
    if any(found.needs_operator for found in findings):
        return False
    if (end := log.end()) is RunEnding.REACHED:
        return True
    if not log.metrics.has_steps():
        return continues_after(log.sources[0], 0) and not log.has_work_left()
    is_stopped = outcome is RunOutcome.STOPPED
    return is_stopped or (end is RunEnding.UNKNOWN and log.records >= LATE_STEPS_MAX)


def _as_fixed(found: Finding, context: Context) -> Finding:
    """Resolve a program's error that the newest attempt has not met; a GPU's may come back."""
    is_of_program = found.fault in ("job.app_error", "job.oom") and found.response == "page"
    if not is_of_program or any(CONTEXT_LOST.search(line.text) for line in found.evidence):
        return found
    return replace(
        lower(found, "watch", "a later run trains without it", context),
        explanation=f"{found.explanation} Later in this log, a run trains without that error.",
        state="resolved",
        prevents_healthy_verdict=True,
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

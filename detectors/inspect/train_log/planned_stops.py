"""Distinguish a job that was asked to stop from one that failed."""

import re
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, finding
from detectors.inspect.input.unknown_lines import unknown_before
from detectors.inspect.train_log.causes import (
    HARD,
    SLACK_SECONDS,
    CauseStrength,
    cause_strength,
    exit_code,
    has_crashed,
    is_before,
    outcome_finding,
)
from detectors.inspect.train_log.records import ErrorEpisode, LogRecord, TrainingLog
from outrider.incidents import KILLED_CODES
from outrider.parsers.training.trailing_errors import (
    LINES_AFTER_MAX,
    entry_of_trailing_error,
    is_own_failure,
    reports_fatal_end,
)
from outrider.signals import Subject

#: Kinds that report that the job was asked to stop.
PLANS: Final = frozenset(
    {"cancelled", "signal_received", "user_stop", "done", "finished", "reclaim"}
)
#: Notices that may also be sent because a job is already broken: a cause that follows at once still
#: counts.
_WEAK_NOTICES: Final = frozenset({"signal_received", "done", "reclaim"})
#: Kinds of cancellations that nobody is known to have asked for -> their entries.
_UNREQUESTED_CANCELLATIONS: Final = {
    "task_failure": "slurm_task_failed",
    "unknown_reason": "slurm_reason_not_known",
}
#: A run without a step for this many usual gaps, and at least this long, hung before it was
#: stopped.
SILENT_GAPS: Final = 20
SILENT_SECONDS_MIN: Final = 1800.0
_SPOT_INSTANCE_PATTERN: Final = re.compile(
    r"\b(?:spot|preemptible) (?:vm|instance|node)", re.IGNORECASE
)
_TEARDOWN_PATTERN: Final = re.compile(
    r"what\(\): |NCCL|driver shutting down|DataLoader worker|to GCS"
)
_WORDS: Final = {
    "time_limit": "its time limit was reached; raise --time, or save and requeue it before",
    "preempted": "it was preempted",
    "evicted": "it was evicted on purpose",
    "deleted": "it was deleted",
    "requeued": "it was requeued",
    "cancelled": "it was cancelled",
}


def _is_of_another_job(record: LogRecord, context: Context) -> bool:
    """Return whether a line names another job by its number."""
    named, known = (record.details.job or ""), context.job_name or ""
    return named.isdecimal() and known.isdecimal() and named != known


def _plans(episode: ErrorEpisode, context: Context) -> list[LogRecord]:
    """Return the orders to stop, unless Slurm gives the failure of a node as its reason."""
    plans = [
        event
        for event in episode.records
        if event.kind in PLANS
        and event.details.kind not in ("node_failure", "oom")
        and not _is_of_another_job(event, context)
    ]
    plans += [
        event
        for event in episode.records
        if event.kind == "exception" and event.details.kind == "user"
    ]
    return sorted(plans, key=lambda event: event.order)


def find_planned_stop(
    episode: ErrorEpisode,
    causes: list[LogRecord],
    trouble: list[LogRecord],
    log: TrainingLog,
    context: Context,
) -> Finding | None:
    """Return a finding if the job was asked to stop before anything was wrong.

    Args:
        causes: records that name a cause by themselves. trouble: all signs of failure, consequences
            too.
    """
    if any(event.cause and event.cause.is_never_a_consequence for event in causes):
        return None
    if episode.records and (end := episode.records[0]).kind == "finished":
        return _after_the_end(end, causes, trouble, log, context)
    plans = _plans(episode, context)
    has_failed = any(
        cause_strength(event) == CauseStrength.NAMES_CAUSE or exit_code(event) not in (None, 1)
        for event in causes
    )
    if has_failed or episode.of("watchdog_timeout") or episode.recovered:
        # The end of training explains lost peers, but not a failure of the last save.
        # If steps follow, only a stage has ended.
        plans = [event for event in plans if event.kind != "done"]
    if not plans:
        return None
    plan = plans[0]
    strong = [event for event in plans if _is_strong(event)]
    if any(is_before(event, plan, 0.0 if event in causes else SLACK_SECONDS) for event in trouble):
        return None
    if any(event.kind in HARD and not (strong and is_before(strong[0], event)) for event in causes):
        return None
    if not strong and _step_cancel(plan) and any(_is_own_end(event, plans) for event in causes):
        return None
    if _follows_error_report(plan, log):
        return None
    unasked = next(
        (event for event in plans if event.details.kind in _UNREQUESTED_CANCELLATIONS), None
    )
    if unasked and not (strong and is_before(strong[0], unasked)):
        if any(exit_code(event) not in KILLED_CODES for event in causes):
            return None
        lines = [event.evidence() for event in (unasked, *trouble[:3])]
        name = _UNREQUESTED_CANCELLATIONS[unasked.details.kind or ""]
        return outcome_finding(name, context.job_subject, lines, context)
    if silent := _silent_before(plan, log, context):
        return silent
    if plan.kind in ("exception", "user_stop") and (frames := episode.of("waiting_frame")):
        why = "The job was interrupted while it waited for data. If it hung, its loader is why."
        lines = [plan.evidence(), frames[0].evidence()]
        return finding(
            "job.dataloader_stall", context.job_subject, why, evidence=lines, response="watch"
        )
    notices = [
        event
        for event in plans
        if event.kind == "reclaim" or _SPOT_INSTANCE_PATTERN.search(event.record.text)
    ]
    if notices and not any(
        event.kind == "saved" and event.order > plan.order for event in log.progress
    ):
        why = "The provider takes the machine back, and no checkpoint follows its notice."
        lines = [event.evidence() for event in notices]
        return finding(
            "node.reclaim",
            context.job_subject,
            why,
            evidence=lines,
            culprit="none",
            response="watch",
        )
    plan = strong[0] if strong else plan
    words = _WORDS.get(
        (plan.details.kind or ""),
        "it ended by itself" if plan.kind == "done" else "it was asked to stop",
    )
    if plan.kind == "signal_received":
        words += "; if nobody meant that, find the signal's sender, and start it without a terminal"
    is_handled = episode.of("done") or any(event.kind == "saved" for event in episode.progress)
    if plan.details.signal in ("SIGHUP", "1") and not (is_handled or episode.recovered):
        return hangup_finding(plan.evidence(), context)
    return finding(
        "job.planned_stop",
        Subject(
            job=context.job_name,
            node=plan.record.node if plan.details.level != "STEP" else None,
        ),
        f"The job did not fail: {words}."
        + (" The errors after that come from its shutdown." if trouble else ""),
        evidence=[plan.evidence(), *(event.evidence() for event in trouble[:3])],
        state="resolved",
    )


def hangup_finding(line: EvidenceLine, context: Context) -> Finding:
    """Return the finding of a job that SIGHUP has ended: nobody asked for that stop."""
    return outcome_finding("job_hung_up", context.job_subject, [line], context)


def _after_the_end(
    end: LogRecord,
    causes: list[LogRecord],
    trouble: list[LogRecord],
    log: TrainingLog,
    context: Context,
) -> Finding | None:
    """Return a finding if nothing but the teardown failed after a run's last step.

    What a script does after its training may fail for reasons of its own. That does not matter to
    a run that has reached its goal.
    """
    own = [
        event
        for event in causes
        if event.cause
        and event.kind != "segfault"
        and not _TEARDOWN_PATTERN.search(event.record.text)
    ]
    was_killed = any(exit_code(event) in KILLED_CODES for event in causes)
    if (
        own or was_killed or any(event.kind == "watchdog_timeout" for event in trouble)
    ) and log.success is None:
        return None
    why = "The job did not fail: it ran to its end."
    return finding(
        "job.planned_stop",
        context.job_subject,
        why + (" The errors after that are those of its teardown." if trouble else ""),
        evidence=[end.evidence(), *(event.evidence() for event in trouble[:3])],
        state="resolved",
    )


def _is_strong(plan: LogRecord) -> bool:
    # The kubelet stops a container for any reason, an eviction too.
    is_reported_stop = "Stopping container" in plan.record.text
    is_asked = plan.details.kind not in _UNREQUESTED_CANCELLATIONS and not _step_cancel(plan)
    return plan.kind not in _WEAK_NOTICES and is_asked and not is_reported_stop


def _step_cancel(plan: LogRecord) -> bool:
    """Return whether Slurm cancelled a step without a reason.

    It does so after one of the step's tasks has failed.
    """
    return (
        plan.kind == "cancelled"
        and plan.details.level == "STEP"
        and plan.details.kind == "cancelled"
    )


def _is_own_end(cause: LogRecord, plans: list[LogRecord]) -> bool:
    """Return whether a failure beside a cancelled step is not what the cancellation brings about.

    Slurm kills tasks that outlive its SIGTERM, and a task that handles it may exit with any code.
    """
    if cause.kind != "task_exit":
        return True
    was_handled = any(not _step_cancel(event) for event in plans)
    return exit_code(cause) not in (None, -9, 137) and (has_crashed(cause) or not was_handled)


def _follows_error_report(plan: LogRecord, log: TrainingLog) -> bool:
    """Return whether a job was cancelled right after it had logged that it failed.

    A time limit or a preemption comes at any moment, so only a fatal line counts before those.
    """
    if plan.kind != "cancelled":
        return False
    has_reason = plan.details.kind not in ("cancelled", *_UNREQUESTED_CANCELLATIONS)
    return any(
        (reports_fatal_end(line.text) and is_own_failure(line.text))
        or (not has_reason and entry_of_trailing_error(line.text, log.messages))
        for source in log.sources
        if source.file == plan.file
        for line in unknown_before(source, plan.line, LINES_AFTER_MAX + 1, log.messages)
    )


def _silent_before(plan: LogRecord, log: TrainingLog, context: Context) -> Finding | None:
    """Return a finding if a stopped job had made no progress for long.

    The time limit only uncovered a hang.
    """
    progress = log.metrics.last_progress()
    if plan.stamp is None or plan.kind == "done" or progress is None:
        return None
    last, usual = progress
    others = [
        event.stamp
        for event in log.progress
        if event.kind in ("saved", "phase_eval", "phase_checkpoint") and event.stamp is not None
    ]
    silent = plan.stamp - max([last, *(stamp for stamp in others if stamp <= plan.stamp)])
    if silent < max(SILENT_SECONDS_MIN, SILENT_GAPS * usual):
        return None
    return finding(
        "job.hang",
        context.job_subject,
        f"The job was stopped by its scheduler, but it had made no step for {silent / 60:.0f} min "
        "before: it hung.",
        evidence=[plan.evidence()],
        response="page",
    )

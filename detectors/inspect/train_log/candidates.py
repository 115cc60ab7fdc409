"""The stage `find causes`: collect all findings that the log of one attempt supports."""

import re
from dataclasses import dataclass, replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import MACHINE_PARTS, Finding
from detectors.inspect.input.result_lines import continues_after
from detectors.inspect.kernel.program_xids import reports_only_stop
from detectors.inspect.ranking import as_already_fixed, is_program_error
from detectors.inspect.train_log.causes import (
    CauseStrength,
    cause_strength,
    without_caught,
)
from detectors.inspect.train_log.episodes import explain_episode
from detectors.inspect.train_log.log_ends import (
    failed_nccl_call,
)
from detectors.inspect.train_log.loss_regressions import RunEnding
from detectors.inspect.train_log.machine_faults import (
    is_refuted,
    is_tool_report,
    kernel_findings,
    with_victims,
)
from detectors.inspect.train_log.records import (
    EXITS,
    LATE_STEPS_MAX,
    ErrorEpisode,
    LogRecord,
    TrainingLog,
)
from detectors.inspect.train_log.stray_errors import drop_stray_errors
from detectors.inspect.train_log.trouble import (
    ends_its_process,
    has_continued,
    is_failed_save,
)
from detectors.inspect.train_log.wrong_results import find_wrong_results

#: How C++ and PyTorch's hook print an exception that ends the process; a CUDA error does, too.
_UNCAUGHT: Final = re.compile(
    r"what\(\): |\[rank\d+\]: [\w.]+(?:Error|Exception)\b|Error: CUDA error: (?!out of)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidates:
    """The findings of an attempt before they are ranked.

    Attributes:
        failures: the causes of its episodes of trouble, and the faults that the kernel reports.
        tool_reports: what tools such as `nvidia-smi` have reported about the machines.
        wrong_results: what its losses and step times show.
    """

    failures: list[Finding]
    tool_reports: list[Finding]
    wrong_results: list[Finding]


def find_candidates(log: TrainingLog, context: Context) -> Candidates:
    """Return the findings of a log. Serious lines without one are added to its unread lines."""
    drop_stray_errors(log, context)
    _join_across_late_steps(log.episodes)
    wrong_results = find_wrong_results(log, context)
    tool_reports: list[Finding] = []
    of_kernel: list[Finding] = []
    for found in kernel_findings(log, context):
        is_of_tool = is_tool_report(found) or is_refuted(found, log)
        (tool_reports if is_of_tool else of_kernel).append(found)
    return Candidates(
        failures=_find_failures(log, of_kernel, context),
        tool_reports=tool_reports,
        wrong_results=wrong_results,
    )


def _find_failures(log: TrainingLog, of_kernel: list[Finding], context: Context) -> list[Finding]:
    """Explain each episode. A broken part explains all that the job has not survived."""
    broken_parts = [found for found in of_kernel if _is_broken_part(found)]
    others = [found for found in of_kernel if not _is_broken_part(found)]
    host_faults = _host_faults(others)
    failures: list[Finding] = []
    caused_by_parts: list[ErrorEpisode] = []
    unexplained: list[ErrorEpisode] = []
    for episode in log.episodes:
        location = episode.records[0].evidence().location
        if _is_noise(episode, log):
            context.explain(f"the errors from {location} on are dropped: the run reached its goal")
            continue
        episode.records = without_caught(episode)
        if broken_parts and not has_continued(episode):
            context.explain(f"the errors from {location} on are joined to {broken_parts[0].fault}")
            caused_by_parts.append(episode)
        elif causes := explain_episode(episode, log, context, host_faults):
            if episode.restarted:
                causes = [cause.with_data(earlier="before a restart") for cause in causes]
            failures += [_resolve_if_earlier_run(cause, episode, log, context) for cause in causes]
        elif episode.recovered:
            context.explain(f"the errors from {location} on are dropped: the job continued")
        else:
            unexplained.append(episode)
    _keep_unread(log, unexplained)
    failures += [with_victims(found, caused_by_parts, log, context) for found in broken_parts]
    return failures if log.episodes else failures + others


def _is_broken_part(found: Finding) -> bool:
    return found.needs_operator and found.culprit in MACHINE_PARTS


def _host_faults(of_kernel: list[Finding]) -> list[Finding]:
    """Return the kernel's findings that can have ended a job on healthy hardware.

    A program's fault needs no operator by itself; where it has ended the job, it does.
    """
    return [found for found in of_kernel if found.needs_operator] or [
        replace(found, response="page")
        for found in of_kernel
        if (found.response, found.fault) == ("watch", "job.app_error")
        and not reports_only_stop(found)
    ]


def _resolve_if_earlier_run(
    found: Finding, episode: ErrorEpisode, log: TrainingLog, context: Context
) -> Finding:
    """Resolve an error if a later run follows it without a launcher's lines, as in `nohup.out`."""
    is_fatal = any(map(ends_its_process, episode.records))
    if is_fatal or not is_program_error(found) or not _has_later_run(episode, log):
        return found
    return as_already_fixed(found, context)


def _has_later_run(episode: ErrorEpisode, log: TrainingLog) -> bool:
    """Return whether the log's last run follows an episode, and seems to have come to its end."""
    last = log.episodes[-1].records[-1]
    is_long = log.records - last.order > LATE_STEPS_MAX
    if not episode.recovered:
        is_alone = len(log.sources) == 1 and not episode.of(*EXITS)
        has_results = is_alone and continues_after(log.sources[0], last.line)
        return has_results and not log.has_work_left() and not log.metrics.has_steps()
    end = log.end()
    return episode.restarted and (
        end is RunEnding.REACHED or (end is RunEnding.UNKNOWN and is_long)
    )


def _is_noise(episode: ErrorEpisode, log: TrainingLog) -> bool:
    """Return whether trouble did not matter to a run that has reached its goal.

    A failed save matters, and so do an attempt that ended and a link that needs a look.
    """
    if log.success is None or log.success in episode.records:
        return False
    has_ended = episode.records[0].order < log.success.order and episode.of(*EXITS)
    of_link = episode.of("ib_completion", "ib_async", "ib_recovery")
    return not (has_ended or of_link or any(map(is_failed_save, episode.records)))


def _join_across_late_steps(episodes: list[ErrorEpisode]) -> None:
    """Join a job's end to the uncaught error before it, if it has no cause of its own.

    Launchers copy standard output and standard error separately, so steps may follow the error.
    """
    if len(episodes) < 2:
        return
    before, end = episodes[-2:]
    is_unexplained = bool(end.of(*EXITS)) and all(
        cause_strength(event) < CauseStrength.NAMES_CAUSE for event in end.records
    )
    is_near = end.records[0].order - before.records[-1].order <= LATE_STEPS_MAX
    is_uncaught = any(_UNCAUGHT.search(event.record.text) for event in before.records)
    if is_unexplained and is_near and is_uncaught and not before.of(*EXITS):
        end.records[:0] = before.records
        end.counts += before.counts
        del episodes[-2]


def _keep_unread(log: TrainingLog, silent: list[ErrorEpisode]) -> None:
    """Keep serious lines about which there is no finding.

    Args:
        silent: episodes that ended without progress, and about which there is nothing to report.
    """
    unread = [event for episode in silent for event in episode.records if _is_serious(event)]
    last = log.episodes[-1] if log.episodes else None
    if log.success is not None:
        return
    if last is None or last.recovered or (silent and silent[-1] is last):
        if log.unread and not unread and (warning := failed_nccl_call(log.unread[0], log)):
            log.sources[0].unread.job.add(warning)
        unread += log.unread
    for logged in unread:
        log.sources[0].unread.job.add(logged.evidence())


def _is_serious(event: LogRecord) -> bool:
    """Return whether a record is an error of CUDA or a serious warning of NCCL."""
    if event.kind == "ib_async":
        return False  # an error of a port has a finding; its other events are no trouble
    return event.kind == "cuda_error" or "NCCL WARN" in event.record.text

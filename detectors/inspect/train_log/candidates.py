"""The stage `find causes`: collect all findings that the log of one attempt supports."""

from dataclasses import dataclass, replace

from detectors.inspect.context import Context
from detectors.inspect.findings import MACHINE_PARTS, EvidenceLine, Finding
from detectors.inspect.input.unread import Unread
from detectors.inspect.kernel.program_xids import reports_only_stop
from detectors.inspect.train_log.episodes import explain_episode
from detectors.inspect.train_log.machine_faults import (
    is_refuted,
    is_tool_report,
    kernel_findings,
    with_victims,
)
from detectors.inspect.train_log.records import (
    EXITS,
    ErrorEpisode,
    LogRecord,
    TrainingLog,
)
from detectors.inspect.train_log.trouble import (
    has_continued,
    is_failed_save,
)
from detectors.inspect.train_log.wrong_results import find_wrong_results


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidates:
    """The findings of an attempt before they are ranked.

    Attributes:
        failures: the causes of its episodes of trouble, and the faults that the kernel reports.
        tool_reports: what tools such as `nvidia-smi` have reported about the machines.
        wrong_results: what its losses and step times show.
        unread: the serious lines that none of these explains.
    """

    failures: list[Finding]
    tool_reports: list[Finding]
    wrong_results: list[Finding]
    unread: Unread


def find_candidates(log: TrainingLog, context: Context) -> Candidates:
    """Return the findings of a log, and the serious lines without one."""
    wrong_results = find_wrong_results(log, context)
    tool_reports: list[Finding] = []
    of_kernel: list[Finding] = []
    of_machines, unread = kernel_findings(log, context)
    for found in of_machines:
        is_of_tool = is_tool_report(found) or is_refuted(found, log)
        (tool_reports if is_of_tool else of_kernel).append(found)
    failures, unexplained = _find_failures(log, of_kernel, context)
    for line in _unread_lines(log, unexplained):
        unread.job.add(line)
    return Candidates(
        failures=failures, tool_reports=tool_reports, wrong_results=wrong_results, unread=unread
    )


def _find_failures(
    log: TrainingLog, of_kernel: list[Finding], context: Context
) -> tuple[list[Finding], list[ErrorEpisode]]:
    """Return the causes of the episodes, and those without one. A broken part comes first."""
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
        if broken_parts and not has_continued(episode):
            context.explain(f"the errors from {location} on are joined to {broken_parts[0].fault}")
            caused_by_parts.append(episode)
        elif causes := explain_episode(episode, log, context, host_faults):
            failures += causes
        elif episode.recovered:
            context.explain(f"the errors from {location} on are dropped: the job continued")
        else:
            unexplained.append(episode)
    failures += [with_victims(found, caused_by_parts, log, context) for found in broken_parts]
    return (failures if log.episodes else failures + others), unexplained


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


def _is_noise(episode: ErrorEpisode, log: TrainingLog) -> bool:
    """Return whether trouble did not matter to a run that has reached its goal.

    A failed save matters, and so do an attempt that ended and a link that needs a look.
    """
    if log.success is None or log.success in episode.records:
        return False
    has_ended = episode.records[0].order < log.success.order and episode.of(*EXITS)
    of_link = episode.of("ib_completion", "ib_async", "ib_recovery")
    return not (has_ended or of_link or any(map(is_failed_save, episode.records)))


def _unread_lines(log: TrainingLog, unexplained: list[ErrorEpisode]) -> list[EvidenceLine]:
    """Return the serious lines of episodes without a finding, and those that no rule reads."""
    if log.success is not None:
        return []
    records = (event for episode in unexplained for event in episode.records)
    lines = [event.evidence() for event in records if _is_serious(event)]
    if log.episodes and not log.episodes[-1].recovered and log.episodes[-1] not in unexplained:
        return lines
    return lines + [event.evidence() for event in log.unread]


def _is_serious(event: LogRecord) -> bool:
    """Return whether a record is an error of CUDA or a serious warning of NCCL."""
    if event.kind == "ib_async":
        return False  # an error of a port has a finding; its other events are no trouble
    return event.kind == "cuda_error" or "NCCL WARN" in event.record.text

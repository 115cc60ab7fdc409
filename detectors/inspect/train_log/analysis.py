"""Run the logs of one attempt through the stages: parse, find causes, rank, trace back."""

from collections.abc import Sequence
from dataclasses import replace

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding, message_finding
from detectors.inspect.input.result_lines import ends_with_results
from detectors.inspect.input.sources import Source
from detectors.inspect.reports.nvidia_smi_sections import NvidiaSmiSections
from detectors.inspect.train_log.candidate_ranking import rank_candidates, refuted_reports
from detectors.inspect.train_log.candidates import find_candidates
from detectors.inspect.train_log.first_failure import work_back
from detectors.inspect.train_log.log_ends import (
    ends_with_full_bar,
    find_silent_exit,
    with_fatal_signal,
)
from detectors.inspect.train_log.loss_regressions import RunEnding
from detectors.inspect.train_log.records import (
    TrainingLog,
    read_log,
)
from detectors.inspect.train_log.step_metrics import LogStepMetrics
from detectors.inspect.train_log.trailing_errors import with_known_trailing_errors
from outrider.signals import Subject


class JobAnalyzer:
    """Analyzes the attempts of one job, the earliest first.

    Attributes:
        has_finished: the last of them has trained to its end.
    """

    def __init__(self) -> None:
        self.has_finished = False
        self._step_metrics: LogStepMetrics | None = None

    def __call__(self, sources: Sequence[Source], context: Context) -> list[Finding]:
        """Return the findings of the next attempt."""
        captures = [NvidiaSmiSections(source) for source in sources]
        log = _parse(sources, context, self._step_metrics)
        findings = _find_incidents(log, captures, context)
        self._step_metrics = log.metrics
        self.has_finished = log.end() is RunEnding.REACHED
        return findings


def analyze(sources: Sequence[Source], context: Context) -> list[Finding]:
    """Return the findings of the logs of one attempt."""
    return JobAnalyzer()(sources, context)


def _find_incidents(
    log: TrainingLog, captures: list[NvidiaSmiSections], context: Context
) -> list[Finding]:
    candidates = find_candidates(log, context)
    findings = rank_candidates(candidates, log, context)
    findings = _add_preceding_errors(findings, log, context)
    if not (findings or log.episodes or log.metrics.has_steps()):  # it is no job's log after all
        findings = [found for capture in captures for found in capture.findings(context)]
    if any(found.severity for found in findings):
        for note in log.machines.notes(is_node_known=context.node is not None):
            log.sources[0].note(note)
    return findings + refuted_reports(candidates, log, context) + _notes(log)


def _parse(
    sources: Sequence[Source], context: Context, earlier: LogStepMetrics | None
) -> TrainingLog:
    log = read_log(sources, context, earlier)
    has_finished = log.has_ended_well()
    for source in sources:
        source.has_finished = has_finished
        source.is_understood = (
            source.is_understood or ends_with_full_bar(source) or ends_with_results(source)
        )
    return log


def _add_preceding_errors(
    findings: list[Finding], log: TrainingLog, context: Context
) -> list[Finding]:
    """Look above the end of the first process that died, and above the end of the log."""
    findings = with_known_trailing_errors(
        [work_back(found, log) for found in findings], log, context
    )
    if not any(found.needs_operator for found in findings):
        findings = with_fatal_signal(findings, log, context) or find_silent_exit(log, context)
    return findings


def _notes(log: TrainingLog) -> list[Finding]:
    """Return the harmless messages that the catalogue explains."""
    return [
        replace(message_finding(entry, Subject(), [note.evidence()]), response="ignore")
        for note in log.notes.values()
        if (entry := note.record.entry) is not None
    ]

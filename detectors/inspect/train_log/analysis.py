"""Run the logs of one attempt through the stages: parse, find causes, rank, trace back."""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import Finding, message_finding
from detectors.inspect.input.result_lines import ends_with_results
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unread import Unread
from detectors.inspect.internal_errors import analyze_despite_bugs
from detectors.inspect.reports.nvidia_smi_sections import NvidiaSmiSections
from detectors.inspect.train_log.candidate_ranking import rank_candidates
from detectors.inspect.train_log.candidates import Candidates, find_candidates
from detectors.inspect.train_log.first_failure import work_back
from detectors.inspect.train_log.log_ends import (
    find_silent_exit,
    with_fatal_signal,
)
from detectors.inspect.train_log.records import (
    TrainingLog,
    read_log,
)
from detectors.inspect.train_log.stray_errors import settle_episodes
from detectors.inspect.train_log.trailing_errors import with_known_trailing_errors
from outrider.signals import Subject


class AnalyzedAttempt(NamedTuple):
    """The findings of an attempt, and its parsed log unless a bug has stopped the analysis."""

    batch: FileBatch
    log: TrainingLog | None


def analyze_attempt(
    sources: list[Source], context: Context, earlier: TrainingLog | None
) -> AnalyzedAttempt:
    """Analyze the logs of one attempt, which may resume from the `earlier` one."""
    log: TrainingLog | None = None

    def run_stages(usable: Sequence[Source], context: Context) -> FileBatch:
        nonlocal log
        captures = [(source.name, NvidiaSmiSections(source)) for source in usable]
        log = _parse(usable, context, earlier)
        candidates = find_candidates(log, context)
        findings = _find_incidents(candidates, log, context)
        understood = set(log.understood)
        for name, capture in captures:
            if (reported := capture.findings(context)) is not None:
                findings += reported
                understood.add(name)
        return FileBatch(
            "train_log",
            log.sources,
            findings + _notes(log),
            unread=(Unread(machine=log.unread_reports), candidates.unread),
            understood=understood,
            has_finished=log.has_ended_well(),
            has_work_left=log.has_work_left(),
        )

    batch = analyze_despite_bugs(run_stages, "train_log", sources, context)
    return AnalyzedAttempt(batch, log)


def _parse(sources: Sequence[Source], context: Context, earlier: TrainingLog | None) -> TrainingLog:
    log = read_log(sources, context, earlier.metrics if earlier else None)
    settle_episodes(log, context)
    for source in sources:
        if source.name in log.understood or ends_with_results(source):
            log.understood.add(source.name)
    return log


def _find_incidents(candidates: Candidates, log: TrainingLog, context: Context) -> list[Finding]:
    findings = with_known_trailing_errors(rank_candidates(candidates, log, context), log, context)
    # Lines that could not be read are more informative than the signal that follows them.
    if not (candidates.unread.job.count or any(found.needs_operator for found in findings)):
        findings = with_fatal_signal(findings, log, context) or find_silent_exit(log, context)
    if any(found.severity for found in findings):
        for note in log.machines.labels.notes(is_node_known=context.node is not None):
            log.sources[0].note(note)
    return [work_back(found, log) for found in findings]


def _notes(log: TrainingLog) -> list[Finding]:
    """Return the harmless messages that the catalogue explains."""
    return [
        replace(message_finding(entry, Subject(), [note.evidence()]), response="ignore")
        for note in log.notes.values()
        if (entry := note.record.entry) is not None
    ]

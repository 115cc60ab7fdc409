"""Take the logs of one attempt through the stages: parse, find causes, rank, work back."""

from collections.abc import Sequence
from dataclasses import replace

from detectors.inspect.captures import Capture
from detectors.inspect.context import Context
from detectors.inspect.findings import Finding, message_finding
from detectors.inspect.results import ends_with_results
from detectors.inspect.sources import Source
from detectors.inspect.train_log.attempts import join_attempts, split_attempts
from detectors.inspect.train_log.candidates import find_candidates
from detectors.inspect.train_log.last_words import with_known_last_words
from detectors.inspect.train_log.log_ends import (
    ends_with_full_bar,
    find_silent_exit,
    with_fatal_signal,
)
from detectors.inspect.train_log.rank import rank_candidates, refuted_reports
from detectors.inspect.train_log.records import (
    TrainingLog,
    read_log,
)
from outrider.signals import Subject


def analyze(sources: Sequence[Source], context: Context) -> list[Finding]:
    """Return the findings of one job's logs, those of its first attempt first."""
    attempts = split_attempts(sources)
    return join_attempts([(one, _analyze_attempt(one.sources, context)) for one in attempts])


def _analyze_attempt(sources: Sequence[Source], context: Context) -> list[Finding]:
    captures = [Capture(source) for source in sources]
    log = _parse(sources, context)
    candidates = find_candidates(log, context)
    findings = rank_candidates(candidates, log, context)
    findings = _work_back(findings, log, context)
    if not (findings or log.episodes or log.figures.has_steps()):  # it is no job's log after all
        findings = [found for capture in captures for found in capture.findings(context)]
    if any(found.severity for found in findings):
        for note in log.machines.notes(is_node_known=context.node is not None):
            sources[0].note(note)
    return findings + refuted_reports(candidates, log, context) + _notes(log)


def _parse(sources: Sequence[Source], context: Context) -> TrainingLog:
    log = read_log(sources, context)
    for source in sources:
        source.is_understood = (
            source.is_understood or ends_with_full_bar(source) or ends_with_results(source)
        )
    return log


def _work_back(findings: list[Finding], log: TrainingLog, context: Context) -> list[Finding]:
    """Look above the end of the first process that died, and above the end of the log."""
    findings = with_known_last_words(findings, log, context)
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

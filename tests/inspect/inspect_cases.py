"""Helpers for tests of `inspect`: cases with the expected answer, and lines of trainers."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from detectors.inspect.context import Context, make_context
from detectors.inspect.file_batch import analyzer_of
from detectors.inspect.findings import Finding, strongest_first
from detectors.inspect.input.sources import Source
from detectors.inspect.input.spool import InputSpool
from detectors.inspect.train_log.jobs import split_jobs
from detectors.inspect.train_log.outcomes import judge_job


@dataclass(frozen=True)
class Case:
    """One file and the answer that an operator expects.

    Without `culprits` there must be no finding above `watch`; empty `faults` and `subject` are not
    checked.
    """

    name: str
    text: str
    culprits: set[str] = field(default_factory=set)
    responses: set[str] = field(default_factory=set)
    faults: set[str] = field(default_factory=set)
    subject: dict[str, Any] = field(default_factory=dict)
    context: dict[str, Any] = field(default_factory=dict)


def findings_of(kind: str, sources: Sequence[Source], context: Context) -> list[Finding]:
    """Return the findings of files of one kind, without any other files."""
    if kind != "train_log":
        return analyzer_of(kind)(sources, context).findings
    with InputSpool() as spool:
        outcomes = [
            judge_job(job, [], context, lambda _: None, is_kind_guessed=False)
            for job in split_jobs(sources, spool, context.messages)
        ]
    assert not [text for job in outcomes for batch in job.batches for text in batch.failures]
    return [found for job in outcomes for found in job.verdict.findings]


def check(case: Case, kind: str, tmp_path: Path) -> None:
    """Analyze the case's text as a file of `kind` and compare the answer."""
    file = tmp_path / "input.txt"
    file.write_text(case.text, encoding="utf-8")
    found = strongest_first(
        findings_of(kind, [Source(file)], make_context(json.loads(json.dumps(case.context))))
    )
    _compare(case, found)


def _compare(case: Case, found: list[Finding]) -> None:
    answers = [
        f"{item.response}:{item.fault}:{item.culprit}:{item.subject}: {item.explanation}"
        for item in found
    ]
    if not case.culprits:
        assert all(finding.severity <= 1 for finding in found), answers
        return
    loud = [finding for finding in found if finding.severity > 1]
    assert len(loud) == 1, answers
    first = loud[0]
    names = first.subject.names()
    assert first.culprit in case.culprits, answers
    assert first.response in case.responses, answers
    assert not case.faults or first.fault in case.faults, answers
    assert not case.subject or {key: names.get(key) for key in case.subject} == case.subject, (
        answers
    )
    assert first.evidence and first.explanation


def nccl_timeout(
    rank: int,
    seq: int,
    enqueued: int,
    completed: int,
    second: int = 0,
    op: str = "ALLREDUCE",
    numel: int = 1024,
) -> str:
    tag = f"[rank{rank}]:[E626 04:13:{second:02d}.519304170 ProcessGroupNCCL.cpp"
    return (
        f"{tag}:632] [Rank {rank}] Watchdog caught collective operation timeout: "
        f"WorkNCCL(SeqNum={seq}, OpType={op}, NumelIn={numel}, NumelOut={numel}, "
        f"Timeout(ms)=600000) ran for 600060 milliseconds before timing out.\n"
        f"{tag}:2268] [PG ID 0 PG GUID 0(default_pg) Rank {rank}]  failure detected by "
        f"watchdog at work sequence id: {seq} PG status: last enqueued work: "
        f"{enqueued}, last completed work: {completed}\n"
    )


def megatron(
    step: int,
    loss: str | None = "2.011874E+00",
    grad: str = "0.311",
    ms: float = 4400.0,
    extra: str = "",
) -> str:
    shown = "" if loss is None else f" lm loss: {loss} |"
    return (
        f" iteration {step:8d}/  190000 | consumed samples: {step * 128:12d} | elapsed time "
        f"per iteration (ms): {ms:.1f} | learning rate: 2.114E-05 |"
        f"{shown} loss scale: 1.0 | grad norm: {grad} |{extra} number of skipped iterations: "
        "  0 | number of nan iterations:   0 |\n"
    )


def steps(first: int, count: int, base: float = 2.0, ms: float = 4400.0) -> str:
    return "".join(
        megatron(first + n, f"{base + ((n * 7) % 5 - 2) / 200:.6E}", ms=ms + n % 3)
        for n in range(count)
    )

"""Find hardware and host faults in a job's log, from embedded kernel lines and tool reports."""

import re
from collections import defaultdict
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import Finding
from detectors.inspect.input.unread import Unread
from detectors.inspect.kernel.embedded_lines import AS_KERNEL, KernelLines
from detectors.inspect.train_log.causes import (
    has_crashed,
    subject_of,
)
from detectors.inspect.train_log.collectives import (
    find_hang,
)
from detectors.inspect.train_log.records import (
    ErrorEpisode,
    TrainingLog,
)
from detectors.inspect.train_log.trouble import (
    is_trouble,
)
from outrider.parsers.training.scanner import parse_line

#: A process, or one of its threads, that the kernel names.
_PID: Final = re.compile(
    r"(?:Killed process |task \S{1,40}?:|pid=|\[(?=\d{1,9}\]: segfault))(\d{1,9})"
)
#: Faults with which no job starts on a GPU. One that has trained to its end did not need the tool.
_START_BLOCKING_FAULTS: Final = ("gpu.missing", "node.driver_mismatch")
#: Characters of a message that show whether it is the copy of another.
_SAME_CHARS: Final = 48


def kernel_findings(log: TrainingLog, context: Context) -> tuple[list[Finding], Unread]:
    """Return the findings about the kernel lines of each node, and the lines without one."""
    unread = Unread()
    nodes: dict[str | None, list[tuple[int, str | None, str]]] = defaultdict(list)
    by_kernel = [text for _, _, _, text in log.kernel if not text.startswith(AS_KERNEL)]
    known = {text[at : at + _SAME_CHARS] for text in by_kernel if (at := text.find("NVRM: ")) >= 0}
    for line, file, node, text in log.kernel:
        if text.startswith(AS_KERNEL) and text.removeprefix(AS_KERNEL)[:_SAME_CHARS] in known:
            continue  # a program quotes a line that the log has from the kernel itself
        nodes[node].append((line, file, text))
    found: list[Finding] = []
    if len(nodes) == 1 and next(iter(nodes)) in log.machines.labels.hosts:
        nodes = {None: nodes.popitem()[1]}  # one prompt may be a container's
    for node, lines in nodes.items():
        from detectors.inspect.kernel.analysis import analyze_kernel_logs  # seldom needed

        source = KernelLines(lines)
        source.note = log.sources[0].note
        site = replace(context, node=node or context.node)
        batch = analyze_kernel_logs([source], site)  # type: ignore[list-item]
        found += map(source.moved, batch.findings)
        for left in batch.unread:
            unread.machine.first += map(source.moved_line, left.machine.first)
            unread.machine.count += left.machine.count
    kept = [line for lines in nodes.values() for line in lines]
    copied = [number for number, _, text in kept if text.startswith(AS_KERNEL)]
    if copied and found:
        first = log.sources[0]
        why = "reads as the kernel's, but does not say who wrote it"
        first.note(f"{first.name}: line {copied[0]} {why}")
    return [candidate for candidate in found if candidate.severity >= 1], unread


def is_tool_report(found: Finding) -> bool:
    """Return whether a finding rests on a tool's description of the machine alone."""
    texts = (line.text for line in found.evidence if not line.text.startswith("nvidia-smi "))
    records = map(parse_line, texts)  # the others are fields of a whole report
    return bool(found.evidence) and all(record and record.kind == "diagnosis" for record in records)


def with_victims(
    broken: Finding, episodes: list[ErrorEpisode], log: TrainingLog, context: Context
) -> Finding:
    """Add what the ranks print to the kernel's finding that explains it.

    Their lines may name the rank that was hit.
    """
    if not episodes:
        return broken
    subject = context.job_subject | broken.subject
    trouble = [event for episode in episodes for event in episode.records if is_trouble(event)]
    if subject.rank is None:
        subject = context.rank_subject(_rank_hit(broken, episodes, log, context)) | subject
    return replace(
        broken,
        subject=subject,
        evidence=broken.evidence + tuple(event.evidence() for event in trouble[:6]),
        layers=tuple(dict.fromkeys((*broken.layers, "application"))),
        explanation=f"{broken.explanation.rstrip('.')}. What the ranks print follows from it.",
    )


def _rank_hit(
    broken: Finding, episodes: list[ErrorEpisode], log: TrainingLog, context: Context
) -> int | None:
    """Return the rank that a broken part hit.

    It is on the broken node, and the others wait for it or the kernel names its process.
    """
    node = broken.subject.node
    pids = {int(pid) for line in broken.evidence for pid in _PID.findall(line.text)}
    for episode in episodes:
        exits = episode.of("elastic_exit")
        hit = [event for event in exits if event.record.pid in pids]
        crashed = [event for event in exits if has_crashed(event)]
        if not hit and broken.fault == "job.app_error" and len(crashed) == 1:
            hit = crashed  # the kernel names the thread that crashed, the launcher its process
        for logged in hit:
            rank = subject_of(logged, episode, context).rank
            if rank is None and logged.record.local_rank is not None:
                rank = context.rank_at(node, logged.record.local_rank)
            if rank is not None:
                return rank
        hang = find_hang(episode, log, context)
        if hang is not None and node is not None and hang.subject.node == node:
            return hang.subject.rank
    return None


def is_refuted(found: Finding, log: TrainingLog) -> bool:
    """Return whether a tool found no usable driver before a run that then ended well."""
    if found.fault not in _START_BLOCKING_FAULTS or not log.has_ended_well():
        return False
    return all(log.trains_after(line) and "NVRM" not in line.text for line in found.evidence)

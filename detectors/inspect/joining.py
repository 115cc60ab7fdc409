"""Merge findings from several files that have the same cause.

Files that are given together are assumed to cover the same period. A fault of a GPU, port or
machine (kernel log, metrics) explains what a job's log reports of the same machine; it never
explains a program's own error. Findings are looked up by their machine, so the time grows linearly
with the machines.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec

from detectors.core.rules.gpus.gpu_xid_cases import PRECEDENCE
from detectors.inspect.context import Context
from detectors.inspect.findings import EVIDENCE_MAX, Finding
from detectors.inspect.ranking import lower, report
from outrider.base.host_names import HostNames
from outrider.catalogue import RESPONSES
from outrider.parsers.text.prefixes import seconds_between, stamp
from outrider.signals import Subject

#: Kinds of files whose findings are about GPUs, ports and machines, and about the job on them.
_PARTS: Final = ("kmsg", "metrics", "report")
_JOBS: Final = ("train_log", "dump")
#: What a job's log reports when a part of its machine failed.
_EFFECTS: Final = frozenset(
    {
        "job.rank_exit",
        "job.hang",
        "job.app_error",
        "link.errors",
        "nic.down",
        "link.flapping",
        "node.lost",
        "gpu.other",
        "gpu.nvlink",
        "gpu.ecc_uncontained",
        "gpu.ecc_contained",
        "gpu.fallen_off_bus",
        "gpu.driver_hang",
        "gpu.missing",
    }
)
#: Faults that both the kernel and the ranks report -> what the ranks report.
_SHARED: Final = {
    "job.oom": frozenset({"job.rank_exit", "job.oom", "job.dataloader_stall"}),
    "storage.hang": frozenset({"job.hang"}),
}
#: Faults of a port and its cable: those of one port are one incident.
_PORT: Final = frozenset(
    {"link.flapping", "link.errors", "nic.down", "nic.degraded", "nic.congestion"}
)
#: Names of parts of machines.
_PART_NAMES: Final = ("node", "uuid", "pci", "gpu", "nic", "mount", "server")
_UNKNOWN_SITE: Final = Context()
#: The clocks of two logs may differ by their time zones.
_APART_SECONDS: Final = 27 * 3600.0

FindingsByKind = dict[str, list[Finding]]


def join_findings(by_kind: FindingsByKind, context: Context) -> list[Finding]:
    """Return one finding for each incident."""
    by_kind = _with_one_name_each(by_kind)
    if len(by_kind) > 1:
        findings = join(by_kind, context)
    else:
        findings = [found for findings in by_kind.values() for found in findings]
    return _silence_minor_findings(_join_ports(findings, context), context)


class _ByMachine:
    """A list of findings that can be searched by machine."""

    def __init__(self, findings: Iterable[Finding] = ()) -> None:
        self.findings: list[Finding] = []
        self._positions: dict[str | None, list[int]] = defaultdict(list)
        for found in findings:
            self.add(found)

    def add(self, found: Finding) -> None:
        self._positions[found.subject.node].append(len(self.findings))
        self.findings.append(found)

    def find(self, found: Finding, fits: Callable[[Finding, Finding], bool]) -> int | None:
        """Return the position of the first entry that may be of a finding's machine, and fits."""
        positions: Iterable[int] = range(len(self.findings))
        if (node := found.subject.node) is not None:
            positions = sorted(self._positions[node] + self._positions[None])
        return next((at for at in positions if fits(self.findings[at], found)), None)

    def merge(self, position: int, effect: Finding, text: str, context: Context) -> None:
        """Make a finding part of an entry; `text` is added to the entry's explanation."""
        cause = self.findings[position]
        report(effect, f"is joined to {cause.fault}", "both have one cause", context)
        merged = self.findings[position] = _merge(cause, effect, text)
        if merged.subject.node != cause.subject.node:
            self._positions[cause.subject.node].remove(position)
            self._positions[merged.subject.node].append(position)


def _with_one_name_each(by_kind: FindingsByKind) -> FindingsByKind:
    """Give a node one name, where one input has it with a domain or in another case."""
    names = {candidate.subject.node for found in by_kind.values() for candidate in found}
    longest = HostNames()
    spellings: dict[str, list[str]] = {}
    for name in sorted(filter(None, names), key=lambda name: (-len(name), name)):
        host = longest.find(name) or name
        longest.add(host)
        spellings.setdefault(host, []).append(name)
    # These kinds join spellings themselves, so two of their names are two machines.
    apart = [
        {found.subject.node for found in by_kind.get(kind, ())} for kind in ("kmsg", "metrics")
    ]
    same = {
        name: found[-1]
        for found in spellings.values()
        if all(len(nodes.intersection(found)) < 2 for nodes in apart)
        for name in found
    }

    def renamed(found: Finding) -> Finding:
        node = same.get(found.subject.node or "", found.subject.node)
        return replace(found, subject=msgspec.structs.replace(found.subject, node=node))

    return {kind: [renamed(candidate) for candidate in found] for kind, found in by_kind.items()}


def _join_ports(findings: list[Finding], context: Context) -> list[Finding]:
    """Join the findings about one port to the most severe of them."""
    ports = _ByMachine()
    kept = dict(enumerate(findings))
    origins: list[int] = []
    for origin, found in sorted(kept.items(), key=lambda item: -item[1].severity):
        if found.fault not in _PORT:
            continue
        position = ports.find(found, _is_same_port)
        if position is None:
            ports.add(found)
            origins.append(origin)
            continue
        del kept[origin]
        if found.needs_operator:
            ports.merge(position, found, found.explanation, context)
            kept[origins[position]] = ports.findings[position]
        else:
            report(found, "is dropped", "another finding is about the same port", context)
    return list(kept.values())


def _is_same_port(first: Finding, second: Finding) -> bool:
    return first.subject.nic is not None and _same_part(first.subject, second.subject)


def _silence_minor_findings(findings: list[Finding], context: Context) -> list[Finding]:
    """Lower `watch` to `ignore` where the same machine or job has an incident."""
    incidents = [found.subject for found in findings if found.needs_operator]
    nodes = {subject.node for subject in incidents} - {None}
    jobs = {subject.job for subject in incidents} - {None}
    return [
        lower(found, "ignore", "its machine or job has a more severe finding", context)
        if found.response == "watch" and (found.subject.node in nodes or found.subject.job in jobs)
        else found
        for found in findings
    ]


def join(by_kind: FindingsByKind, context: Context = _UNKNOWN_SITE) -> list[Finding]:
    """Return the findings of several kinds of files, with those of one cause joined."""
    of_parts = [found for kind in _PARTS for found in by_kind.get(kind, [])]
    parts = _ByMachine(_join_parts(of_parts, context))
    others = [kind for kind in by_kind if kind not in (*_PARTS, *_JOBS)]
    rest = [found for kind in others for found in by_kind[kind]]
    for job in (found for kind in _JOBS for found in by_kind.get(kind, [])):
        position = parts.find(job, partial(_explains, context=context))
        if position is None:
            rest.append(job)
        else:
            text = f"The job's own log shows the effect: {job.observed or job.explanation}"
            parts.merge(position, job, text, context)
    return parts.findings + rest


def _join_parts(findings: list[Finding], context: Context) -> list[Finding]:
    """Join what the kernel and metrics report about one part.

    The fault that explains the other names the finding.
    """
    ambiguous = [found for found in findings if _fits_several_machines(found, findings)]
    kept = _ByMachine()
    for found in sorted(findings, key=lambda found: (-found.severity, _precedence(found))):
        if found.subject.node is None and found in ambiguous:
            continue
        position = kept.find(found, _is_about_same_part)
        if position is None:
            kept.add(found)
        else:
            kept.merge(position, found, found.explanation, context)
    return kept.findings + ambiguous


def _is_about_same_part(first: Finding, second: Finding) -> bool:
    return _same_part(first.subject, second.subject) and not (
        _is_job_fault(first) or _is_job_fault(second)
    )


def _fits_several_machines(candidate: Finding, found: list[Finding]) -> bool:
    """Return whether a finding names no machine, and several have a finding about such a part."""
    if candidate.subject.node is not None:
        return False
    nodes = {other.subject.node for other in found if _same_part(candidate.subject, other.subject)}
    return len(nodes - {None}) > 1


def _is_job_fault(found: Finding) -> bool:
    return found.fault.startswith("job.")


def _precedence(found: Finding) -> int:
    return PRECEDENCE.index(found.fault) if found.fault in PRECEDENCE else len(PRECEDENCE)


def _same_part(subject: Subject, other: Subject) -> bool:
    """Return whether two subjects name one part.

    No name that both have may differ, and one of them must be finer than the machine.
    """
    own_names, others = subject.names(), other.names()
    shared = [key for key in _PART_NAMES if key in own_names and key in others]
    return shared not in ([], ["node"]) and all(own_names[key] == others[key] for key in shared)


def _explains(part: Finding, job: Finding, context: Context) -> bool:
    """Return whether a fault of a part is the cause of what the job's log reports."""
    part_node = part.subject.node
    job_node = job.subject.node
    if part.state == "resolved" or (part_node and job_node and part_node != job_node):
        return False
    if part.data.earlier and _is_long_before(part, job):
        return False
    if part.fault in _SHARED:
        return job.fault in _SHARED[part.fault]
    if job.fault == "job.hang" and job.culprit == "gpu" and part.xids and part.culprit == "app":
        # A program's invalid access stops its GPU: the GPU is not to be blamed for the hang.
        return part.subject.gpu in (None, job.subject.gpu)
    if _is_job_fault(part) or RESPONSES.index(part.response) < RESPONSES.index("drain"):
        return False
    if job.fault == "job.app_error" and not _may_be_of_gpu(part, job, context):
        # A program's error comes from a GPU only if the log names that GPU.
        gpu = part.subject.gpu
        if gpu is None or gpu != job.subject.gpu:
            return False
    return job.fault in _EFFECTS


def _is_long_before(part: Finding, job: Finding) -> bool:
    """Return whether the time stamps put more than a day between a fault and a job's failure."""
    faults, failures = ([stamp(line.text) for line in found.evidence] for found in (part, job))
    gaps = [seconds_between(fault, failure) for fault in faults for failure in failures]
    return min((gap for gap in gaps if gap is not None), default=0.0) > _APART_SECONDS


def _may_be_of_gpu(part: Finding, job: Finding, context: Context) -> bool:
    """Return whether a device's error without a known culprit fits a broken GPU of its machine."""
    entry = context.messages.named(job.data.message) if job.data.message else None
    if entry is None or not entry.is_of_device or job.culprit != "none" or part.culprit != "gpu":
        return False
    gpus = {part.subject.gpu, job.subject.gpu} - {None}
    node, job_node = part.subject.node, job.failure.node
    return len(gpus) < 2 and not (node and job_node and HostNames([node]).find(job_node) is None)


def _merge(cause: Finding, effect: Finding, text: str) -> Finding:
    """Return the cause with the evidence of its effect; `text` is added to the explanation."""
    half = EVIDENCE_MAX // 2
    return replace(
        cause,
        subject=effect.subject | cause.subject,
        explanation=f"{cause.explanation.rstrip('.')}. {text}",
        evidence=(*cause.evidence[:half], *effect.evidence[: EVIDENCE_MAX - half]),
        xids=tuple(dict.fromkeys((*cause.xids, *effect.xids))),
        response=max(cause.response, effect.response, key=RESPONSES.index),
        layers=tuple(dict.fromkeys((*cause.layers, *effect.layers))),
        failure=cause.failure if cause.failure.lines else effect.failure,
    )

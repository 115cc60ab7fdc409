"""The table of jobs with their outcomes, and the nodes that recur among the failures."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from detectors.inspect.answer import JobOutcome, RunOutcome, is_unhealthy
from detectors.inspect.findings import strongest_first
from outrider.base.host_names import HostNames
from outrider.catalogue.faults import response_name

_NODES_SHOWN: Final = 10


def jobs_table(jobs: Sequence[JobOutcome]) -> list[str]:
    """Return the lines of the table."""
    rows = [("job", "node", "outcome")]
    rows += [(job.name, _shorten(job.failed_nodes), outcome_of(job)) for job in jobs]
    job_width = max(len(row[0]) for row in rows)
    node_width = max(len(row[1]) for row in rows)
    lines = [f"{job:{job_width}}  {node:{node_width}}  {outcome}" for job, node, outcome in rows]
    failures = _failures_by_node(jobs)
    recurring = [
        f"{node} ({count} jobs)" for node, count in failures.most_common(_NODES_SHOWN) if count > 1
    ]
    if recurring:
        lines.append(f"Nodes in more than one failure: {', '.join(recurring)}")
    return lines


def _failures_by_node(jobs: Sequence[JobOutcome]) -> Counter[str]:
    """Count the failed jobs of each node. torchrun names it with its domain, Slurm without."""
    names = {node for job in jobs for node in job.failed_nodes}
    hosts = HostNames()
    host_of: dict[str, str] = {}
    for name in sorted(names, key=lambda name: (-len(name), name)):
        host_of[name] = hosts.find(name) or name
        hosts.add(host_of[name])
    return Counter(
        host for job in jobs for host in dict.fromkeys(host_of[node] for node in job.failed_nodes)
    )


def _shorten(nodes: Sequence[str]) -> str:
    return f"{nodes[0]} +{len(nodes) - 1}" if len(nodes) > 1 else "".join(nodes) or "-"


def outcome_of(job: JobOutcome) -> str:
    """Return how a job's newest attempt went."""
    if any(batch.failures for batch in job.batches):
        return "unknown: it was not analyzed"
    findings = strongest_first(found for found in job.verdict.findings if not found.data.earlier)
    if problem := next(filter(is_unhealthy, findings), None):
        return f"{problem.title} ({problem.fault}, {response_name(problem.response)})"
    if job.verdict.abstention is not None:
        return f"unknown: {job.verdict.abstention}"
    if job.outcome is RunOutcome.ENDED_WELL:
        return "finished"
    return job.outcome if job.outcome is RunOutcome.STOPPED else "no failure in its log"

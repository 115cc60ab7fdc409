"""Format a node check's verdict as text, as JSON, and for launchers."""

from collections import defaultdict
from typing import Final

import msgspec

from outrider.base.hostlist import compress
from outrider.base.plurals import counted
from outrider.cli.check_nodes.records import CheckFinding, CheckVerdict, SpeedSummary
from outrider.cli.check_nodes.speeds import speed_text
from outrider.launcher.preflight import NodeResult
from outrider.protocol.check_output import CHECK_OUTPUT_MAX
from outrider.signals import NodeCheckResult

JSON_FORMAT: Final = 1
#: Reasons in the line of one node. JSON has all.
REASONS_MAX: Final = 3


def summary(verdict: CheckVerdict) -> str:
    """Return the result in one sentence."""
    total = counted(len(verdict.nodes) + verdict.unnamed_absent, "node")
    rounds = counted(verdict.rounds, "round")
    if verdict.has_passed:
        return f"Passed: {total}, {rounds}."
    bad = set(verdict.excluded)
    common = {node for found in verdict.findings if found.cluster_wide for node in found.nodes}
    undecided = {node for finding in verdict.findings for node in finding.nodes} - bad - common
    counts = {"failed": len(bad), "undecided": len(undecided), "absent": verdict.unnamed_absent}
    parts = [f"{count} {word}" for word, count in counts.items() if count]
    parts += [f"a cluster-wide problem on {len(common)}"] if common else []
    return f"FAILED: {', '.join(parts)} of {total}, {rounds}."


def as_text(verdict: CheckVerdict) -> str:
    """Return a line for each culprit, the speeds, the summary, and the list to exclude."""
    reasons: dict[str, list[str]] = defaultdict(list)
    for finding in verdict.findings:
        reasons[_subject(finding)].append(finding.reason)
    lines = [f"{subject}: {_joined(texts)}" for subject, texts in sorted(reasons.items())]
    if verdict.unnamed_absent:
        absent = counted(verdict.unnamed_absent, "node")
        lines.append(f"{absent} did not join; these did: {compress(verdict.nodes)}")
    lines += [*map(_speed_line, verdict.speeds), *verdict.notes, summary(verdict)]
    if verdict.excluded:
        lines.append(f"--exclude={compress(verdict.excluded)}")
    return "\n".join(lines)


def as_json(verdict: CheckVerdict) -> str:
    """Return the verdict as one JSON object."""
    head = {
        "format": JSON_FORMAT,
        "passed": verdict.has_passed,
        "exclude": compress(verdict.excluded),
    }
    return msgspec.json.encode(head | msgspec.structs.asdict(verdict)).decode()


def node_results(verdict: CheckVerdict) -> dict[str, NodeResult]:
    """Return the result of each node for itself. A node that was only late has not failed."""
    results: dict[str, NodeCheckResult] = dict.fromkeys(verdict.nodes, "passed")
    failed: set[str] = set()
    reasons: dict[str, list[str]] = defaultdict(list)
    for finding in verdict.findings:
        results.update(dict.fromkeys(finding.nodes, "unknown"))
        if finding.culprit != "undecided" and finding.test != "presence":
            failed.update(finding.nodes)
        prefixes = {"node": "", "switch": f"switch {finding.switch}: ", "undecided": "undecided: "}
        prefix = "cluster-wide: " if finding.cluster_wide else prefixes[finding.culprit]
        for node in finding.nodes:
            reasons[node].append(prefix + finding.reason)
    results.update(dict.fromkeys(failed, "failed"))
    left = len(results) + verdict.unnamed_absent - len(failed)
    headline = summary(verdict) if verdict.has_passed else "Passed."
    details = (*map(_speed_line, verdict.speeds), *verdict.notes)

    def line(node: str) -> str:
        first = f"{_joined(reasons[node])}." if reasons[node] else headline
        return " ".join((first, *details))[:CHECK_OUTPUT_MAX]  # or the site keeps only the end

    return {node: NodeResult(result, left, line(node)) for node, result in results.items()}


def _speed_line(speeds: SpeedSummary) -> str:
    test = speeds.test
    expected = "unknown"
    if speeds.expected is not None:
        expected = f"{speed_text(speeds.expected, test)} ({speeds.expected_from})"
    transport = " and ".join(speeds.transports) or "an unknown transport"
    return (
        f"{speeds.title}: lowest {speed_text(speeds.lowest, test)}, "
        f"median {speed_text(speeds.median, test)}, expected {expected}"
        + ("." if test == "gpu" else f", over {transport}.")
    )


def _joined(reasons: list[str]) -> str:
    more = [f"{len(reasons) - REASONS_MAX} more"] if len(reasons) > REASONS_MAX else []
    return "; ".join(reasons[:REASONS_MAX] + more)


def _subject(finding: CheckFinding) -> str:
    nodes = compress(finding.nodes)
    if finding.cluster_wide:
        return f"cluster-wide ({nodes})"
    if finding.culprit == "undecided":
        return f"cannot decide {'between' if len(finding.nodes) > 1 else 'about'} {nodes}"
    return f"switch {finding.switch} ({nodes})" if finding.culprit == "switch" else nodes

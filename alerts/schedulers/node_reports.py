"""Read what other tools report of nodes, and pass it on to the witnesses as evidence.

Kubernetes: conditions and events of NVSentinel and node-problem-detector. Slurm: the reasons of
nodes that others drained. That a node does not answer (`Ready`, "Not responding") is left out: it
is silence again, not a second layer. Sources: NVSentinel's integration guide, the monitors that
node-problem-detector ships, the reasons that slurmctld and NHC set.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

import structlog

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.drain_reason import read_fence
from alerts.schedulers.kube_api import KubeApi
from alerts.schedulers.kube_events import COMPONENT
from alerts.schedulers.slurm_api import make_api
from alerts.schedulers.witness_client import Report
from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import KubernetesTarget, SlurmTarget
from outrider.signals import Signal

#: Events of nodes are in this namespace.
EVENTS: Final = "/api/v1/namespaces/default/events"
#: An event that was not repeated for this long no longer counts, seconds.
EVENT_SECONDS: Final = 600.0
#: Characters of one report, reports of one node, and signals of one request.
TEXT_MAX: Final = 300
REPORTS_MAX: Final = 4
BATCH: Final = 500
#: scontrol appends who set a reason, and when.
_SET_BY: Final = re.compile(r" \[[^\]]*@[^\]]*\]$")

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class NodeConditionReport:
    """One thing that is reported of a node. `failed`: it is a failure, not only a warning."""

    node: str
    text: str
    failed: bool


def of_conditions(node: JsonObject, patterns: Iterable[str]) -> Iterator[NodeConditionReport]:
    """Yield the conditions of a Kubernetes node that report that something has failed."""
    for condition in (node.get("status") or {}).get("conditions") or ():
        name = str(condition.get("type"))
        if condition.get("status") == "True" and _is_problem(name, condition, patterns):
            text = f"condition {name}: {condition.get('message') or condition.get('reason')}"
            yield NodeConditionReport(node["metadata"]["name"], text, failed=True)


def of_event(event: JsonObject, patterns: Iterable[str], wall: float) -> NodeConditionReport | None:
    """Return a recent event of NVSentinel as a warning; it makes events of what is not fatal."""
    name = str(event.get("type"))
    when = event.get("lastTimestamp") or event["metadata"]["creationTimestamp"]
    is_recent = wall - datetime.fromisoformat(when).timestamp() <= EVENT_SECONDS
    is_own = event.get("reportingComponent") == COMPONENT
    if is_own or not (is_recent and _is_problem(name, event, patterns)):
        return None
    text = f"event {name}: {event.get('message')}"
    return NodeConditionReport(event["involvedObject"]["name"], text, failed=False)


def _is_problem(name: str, record: JsonObject, patterns: Iterable[str]) -> bool:
    return _matches(name, patterns) or _matches(str(record.get("reason")), patterns)


def _matches(text: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(text, pattern) for pattern in patterns)


async def read_kubernetes(target: KubernetesTarget) -> AsyncIterator[NodeConditionReport]:
    """Yield the reports of a cluster. One chunk is in memory at a time: nodes are large."""
    api = KubeApi(target)
    await api.open()
    try:
        async for nodes, _ in api.list_chunks("/api/v1/nodes"):
            for node in nodes:
                for report in of_conditions(node, target.failure_conditions):
                    yield report
        async for events, _ in api.list_chunks(EVENTS, fieldSelector="involvedObject.kind=Node"):
            for event in events:
                if warning := of_event(event, target.failure_conditions, time.time()):
                    yield warning
    finally:
        await api.close()


async def read_slurm(target: SlurmTarget) -> AsyncIterator[NodeConditionReport]:
    """Yield the reasons of nodes. One that is not known as a failure may be planned work."""
    api = make_api(target, is_poll=True)
    await api.open()
    try:
        for node in await api.nodes():
            reason = _SET_BY.sub("", node.reason)
            if reason not in ("", "Not responding") and read_fence(reason) is None:
                failed = _matches(reason, target.failure_reasons)
                yield NodeConditionReport(node.name, f"Slurm's reason: {reason}", failed)
    finally:
        await api.close()


class ReportReader:
    """Sends the reports of one scheduler again and again, and reports when they have ended."""

    def __init__(
        self, name: str, read: Callable[[], AsyncIterator[NodeConditionReport]], send: Report
    ) -> None:
        self._name = name
        self._read = read
        self._send = send
        self._reported: set[str] = set()

    async def run(self, seconds: float) -> None:
        """Read every `seconds` until cancelled."""
        while True:
            try:
                await self.once()
            except Exception:  # an answer in an unknown format must not end the reading
                log.exception("node_reports_bug", target=self._name)
            await asyncio.sleep(seconds)

    async def once(self) -> None:
        """Read and send once. After an incomplete reading no report counts as ended."""
        found: dict[str, list[NodeConditionReport]] = {}
        try:
            async for report in self._read():
                if len(known := found.setdefault(report.node, [])) < REPORTS_MAX:
                    known.append(report)
            ended = self._reported - found.keys()
        except (SchedulerError, InputError) as error:
            log.warning("node_reports_unreadable", target=self._name, error=str(error))
            ended = set()
        self._reported |= found.keys()
        signals = [self._signal(node, found.get(node, [])) for node in sorted({*found, *ended})]
        sent = [await self._send(signals[at : at + BATCH]) for at in range(0, len(signals), BATCH)]
        if all(sent):
            self._reported -= ended

    def _signal(self, node: str, reports: list[NodeConditionReport]) -> Signal:
        failed = any(report.failed for report in reports)
        return Signal(
            t=time.monotonic(),
            kind="node_report",
            node=node,
            source=self._name,
            value="failed" if failed else "warning" if reports else "ok",
            text="; ".join(report.text[:TEXT_MAX].rstrip("; ") for report in reports) or None,
        )


def readers(settings: AlertsConfig, send: Report) -> list[Awaitable[None]]:
    """Return the endless reading of each configured scheduler."""
    if not settings.node_reports_seconds:
        return []
    found = [
        ReportReader(cluster.name, partial(read_slurm, cluster), send) for cluster in settings.slurm
    ]
    for kube_cluster in settings.kubernetes:
        found.append(ReportReader(kube_cluster.name, partial(read_kubernetes, kube_cluster), send))
    return [reader.run(settings.node_reports_seconds) for reader in found]

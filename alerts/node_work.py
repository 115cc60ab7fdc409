"""Ask the schedulers what still runs on the nodes of an incident, for its alert."""

import asyncio
import math
import time
from collections.abc import Iterable
from typing import Final

import structlog

from alerts.page_text import WorkByNode
from alerts.schedulers.base import Scheduler, SharedNodes
from detectors.ledger.views import IncidentView

#: An alert waits at most this long for the answer, seconds.
ANSWER_SECONDS: Final = 2.0
#: After a failure, alerts are sent without asking for this long, seconds.
RETRY_SECONDS: Final = 20.0
#: Nodes of one incident that are asked about; those of a lost rack may be more.
NODES_MAX: Final = 8

log = structlog.get_logger()


class NodeWork:
    """Serves all pagers of a deliverer."""

    def __init__(self, schedulers: Iterable[Scheduler]) -> None:
        self._schedulers = [each for each in schedulers if isinstance(each, SharedNodes)]
        self._failed_t = -math.inf

    async def of(self, incident: IncidentView) -> WorkByNode:
        """Return the work on an incident's nodes; nothing if it is over, or about a job alone."""
        if incident.is_over or not self._schedulers:
            return {}
        own = None if incident.fault.startswith("job.") else incident.subject.node
        nodes = incident.out_of_service[:NODES_MAX] or ((own,) if own else ())
        return dict(zip(nodes, await asyncio.gather(*map(self._on, nodes)), strict=True))

    async def _on(self, node: str) -> dict[str, bool] | None:
        if time.monotonic() < self._failed_t + RETRY_SECONDS:
            return None
        work: dict[str, bool] = {}
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                for scheduler in self._schedulers:
                    work |= await scheduler.work_on(node)
        except Exception as error:  # whatever a scheduler answers, the alert must leave
            log.warning("node_work_unreadable", node=node, error=repr(error))
            self._failed_t = time.monotonic()
            return None
        return work

"""Run `[alerts.spare_check]` on the nodes that the council wants tested, and report the results."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import structlog

from alerts.schedulers.spare_check import check_command
from alerts.schedulers.witness_client import Report
from detectors.core.leader.council_state import NodeCheck
from detectors.ledger.protocol import Ledger, LedgerError
from detectors.ledger.views import read_leader_state
from outrider.base.system.site_commands import CommandResult, run_command, unsafe_value
from outrider.config.alerts import SpareCheck
from outrider.protocol.check_output import CHECK_OUTPUT_MAX
from outrider.signals import CheckOccasion, NodeCheckResult, Signal

POLL_SECONDS: Final = 1.0
#: A result is sent again after this time if the council still wants the test, seconds.
REPEAT_SECONDS: Final = 10.0
#: Exit statuses that say nothing about the node: wrong usage, EX_TEMPFAIL, a program that cannot be
#: run, and ssh without a connection. None: it did not start, or did not end in time.
NO_VERDICT: Final = (None, 2, 75, 126, 127, 255)

log = structlog.get_logger()


def result_signal(
    node: str, result: CommandResult, occasion: CheckOccasion, order: str = ""
) -> Signal:
    """Return how a test has ended, as a signal."""
    value: NodeCheckResult = "passed" if result.status == 0 else "failed"
    if result.status in NO_VERDICT or (result.status or 0) < 0:
        value = "unknown"
    return Signal(
        t=time.monotonic(),
        kind="node_check",
        node=node,
        source="site",
        value=value,
        data={"occasion": occasion, "order": order},
        text=result.output or result.failure,
    )


class NodeCheckRunner:
    """Keeps a command running for each node that has an order in the council's state."""

    def __init__(self, ledger: Ledger, check: SpareCheck, report: Report) -> None:
        self._ledger = ledger
        self._check = check
        self._report = report
        #: By node and order. One that was stopped stays until the council has withdrawn it, too.
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def run(self, is_leading: Callable[[], bool]) -> None:
        """Follow the council until cancelled, whenever this deliverer holds the lease."""
        try:
            while True:
                checks: Mapping[str, NodeCheck] = {}
                try:
                    if is_leading():
                        state = await self._ledger.leader_state()
                        checks = read_leader_state(state.council).node_checks
                except LedgerError as error:  # its nodes may have got work
                    log.warning("ledger_unreachable", error=str(error))
                await self.follow(checks)
                await asyncio.sleep(POLL_SECONDS)
        finally:
            await self.follow({})

    async def follow(self, checks: Mapping[str, NodeCheck]) -> None:
        """Start the tests that have an order, and stop all others."""
        wanted = {(node, check.order) for node, check in checks.items() if check.order}
        groups: dict[str, list[str]] = defaultdict(list)
        for node, order in sorted(wanted):
            groups[order].append(node)
        await _cancel([self._tasks.pop(key) for key in self._tasks.keys() - wanted])
        for node, order in wanted - self._tasks.keys():
            self._tasks[node, order] = asyncio.create_task(
                self._test(node, groups[order], checks[node])
            )

    async def stop(self, nodes: Iterable[str | None]) -> None:
        """End the tests of nodes that are about to get ranks."""
        taken = set(nodes)
        await _cancel([task for (node, _), task in self._tasks.items() if node in taken])

    async def _test(self, node: str, group: list[str], check: NodeCheck) -> None:
        if unsafe := unsafe_value(self._check.command, {"node": node}):
            result = CommandResult(None, unsafe)
        else:
            words = check_command(self._check, node, group=group)
            result = await run_command(
                words, self._check.timeout_seconds, output_max=CHECK_OUTPUT_MAX
            )
        signal = result_signal(node, result, check.occasion, check.order)
        log.info("node_check", node=node, result=signal.value, reason=signal.text)
        while True:
            await self._report([signal])
            await asyncio.sleep(REPEAT_SECONDS)


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)

"""One chaos run, the same in virtual time and with real processes."""

import asyncio
import time
from dataclasses import dataclass
from typing import Final

from detectors.ledger.protocol import LedgerError
from drills.chaos.cluster import ChaosCluster
from drills.chaos.invariants import LedgerContents, Violation, unfinished, unrecovered, unsafe
from drills.chaos.outage import OutageRun
from drills.chaos.plan import ChaosFaultKind, ChaosPlan, FailureKind, PlannedFailure, PlannedFault
from drills.chaos.site import ChaosSite

#: Until witnesses have received enough heartbeats of every node to judge it, and have stored that,
#: seconds.
WARM_UP_SECONDS: Final = 5.5
#: After the last failure everything must be well within this time, seconds.
RECOVERY_SECONDS: Final = 120.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosResult:
    """The outcome of one run. `seconds`: how long it took on its own clock."""

    plan: ChaosPlan
    violations: list[Violation]
    restarts: int
    webhooks: int
    seconds: float
    timeline: list[str]


class _Finished(Exception):
    """Ends the tasks of a run."""


async def play(plan: ChaosPlan, site: ChaosSite) -> ChaosResult:
    """Carry out a plan, and check the invariants."""
    began = time.monotonic()
    tasks = asyncio.TaskGroup()
    cluster = ChaosCluster(site, plan.seed, tasks)
    async with site.running(cluster.receive):
        try:
            async with tasks:
                tasks.create_task(cluster.run())
                violations = await _ChaosRun(site, cluster).carry_out(plan)
                raise _Finished
        except* _Finished:
            pass
    return ChaosResult(
        plan=plan,
        violations=[*violations, *(Violation("no internal error", error) for error in site.errors)],
        restarts=sum(job.attempt - 1 for job in cluster.jobs.values()),
        webhooks=len(cluster.received),
        seconds=time.monotonic() - began,
        timeline=cluster.timeline,
    )


class _ChaosRun:
    def __init__(self, site: ChaosSite, cluster: ChaosCluster) -> None:
        self._site = site
        self._cluster = cluster
        self._ledger: LedgerContents | None = None
        self._replaced = False

    async def carry_out(self, plan: ChaosPlan) -> list[Violation]:
        await asyncio.sleep(WARM_UP_SECONDS)
        if any(failure.kind is FailureKind.LEDGER_RESTORED for failure in plan.failures):
            await self._site.back_up_ledger()
        await asyncio.gather(*map(self._inject, plan.faults), *map(self._fail, plan.failures))
        found = await self._recovery()
        since = time.monotonic() if self._replaced else float("-inf")
        if not found:  # a site that only looks well would miss the next fault
            await self._inject(PlannedFault(0.0, ChaosFaultKind.RANK_KILLED, "j1", 0))
            found = await self._recovery()
        if self._ledger is not None:
            found += unsafe(self._cluster, self._ledger, since)
        if not found and plan.outage is not None:
            run = OutageRun(plan.outage, self._site, self._cluster, self._fail)
            found = await run.carry_out()
        return found

    async def _inject(self, fault: PlannedFault) -> None:
        await asyncio.sleep(fault.t)
        await self._cluster.inject(fault)

    async def _fail(self, failure: PlannedFailure) -> None:
        await asyncio.sleep(failure.t)
        kind = failure.kind
        if kind in (FailureKind.LEDGER_DELETED, FailureKind.LEDGER_RESTORED):
            self._cluster.note(f"failure: {kind}")
            self._replaced = True
            await self._site.replace_ledger(from_backup=kind is FailureKind.LEDGER_RESTORED)
            return
        self._cluster.note(f"failure: {' '.join((*failure.services, kind))} {failure.seconds:g} s")
        targets = [(kind, service) for service in failure.services or ("",)]
        self._cluster.failures.update(targets)
        async with self._site.failing(failure):
            await asyncio.sleep(failure.seconds)
        self._cluster.failures.subtract(targets)

    async def _recovery(self) -> list[Violation]:
        """Wait until everything is well. Return what is not when the time is over."""
        deadline = time.monotonic() + RECOVERY_SECONDS
        while True:
            await asyncio.sleep(1.0)
            is_late = time.monotonic() >= deadline
            found = [*unrecovered(self._cluster)]
            if found and not is_late:
                continue
            received = len(self._cluster.received)
            try:
                async with self._site.reading() as ledger:
                    self._ledger = await LedgerContents.read(ledger)
                found += unfinished(self._cluster, self._ledger)
            except LedgerError as error:
                found.append(Violation("recovered", str(error)))
            if is_late or (not found and received == len(self._cluster.received)):
                return found

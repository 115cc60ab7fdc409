"""The phases of the large-job benchmark, and the measurement of what each costs."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Final

from detectors.ledger.incident_record import read_records
from drills.harness.processes import until
from testbed.large_job.node import JOB, LargeJobNode
from testbed.large_job.site import SPARES, LargeSite, Usage, spread

#: Longest wait for any one thing, seconds.
PATIENCE_SECONDS: Final = 120.0
#: The agents read their progress pages twice a second, so the reports of a step are spread over
#: this time.
REPORT_SECONDS: Final = 0.5
#: Time in which the launchers connect to the coordinator, seconds for each.
JOIN_SECONDS_A_NODE: Final = 0.0005


class LargeJob:
    """Drives the job on a site.

    Attributes:
        figures: name -> what was measured. Those of a witness are of the one that used most.
    """

    def __init__(self, site: LargeSite, step_seconds: float) -> None:
        self.figures: dict[str, float] = {}
        self._site = site
        self._step_seconds = step_seconds
        self._size = len(site.nodes) - SPARES
        self._witnesses = [member.name for member in site.members]
        #: The attempt that makes steps; 0: the job is stalled.
        self._training = 0
        self._steps_reported = 0
        self._have_ranks_failed = False
        self._broken: list[LargeJobNode] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Let the ranks finish steps whenever all of them run."""
        task = asyncio.create_task(self._train())
        try:
            yield
        finally:
            task.cancel()

    async def _train(self) -> None:
        while True:
            attempt, began = self._training, time.monotonic()
            await asyncio.sleep(self._step_seconds if attempt else 0.01)
            if attempt and attempt == self._training:
                self._reporting = asyncio.create_task(self._report_step(attempt, began))

    async def _report_step(self, attempt: int, began: float) -> None:
        self._site.around.step += 1
        ended = time.monotonic()
        seconds = min(REPORT_SECONDS, self._step_seconds / 2)
        await spread(self._nodes_of(attempt), seconds, lambda node: node.finish_step(began, ended))
        self._steps_reported += 1

    def _nodes_of(self, attempt: int) -> list[LargeJobNode]:
        return [node for node in self._site.nodes if node.attempt == attempt]

    async def _wait(self, ready: Callable[[], bool], complaint: str) -> float:
        await until(ready, complaint, PATIENCE_SECONDS)
        return time.monotonic()

    async def _started(self, after: int) -> int:
        """Wait for an attempt after another, on all its nodes and on none that is broken."""
        first = self._site.nodes[0]

        def runs() -> bool:
            if first.attempt <= after or any(
                broken.attempt == first.attempt for broken in self._broken
            ):
                return False
            return len(self._nodes_of(first.attempt)) == self._size

        await self._wait(runs, f"no attempt after {after} started")
        return first.attempt

    async def _resume(self, attempt: int) -> None:
        """Wait until the ranks are ready, and all witnesses have that and the attempt."""
        nodes = self._nodes_of(attempt)
        await self._wait(lambda: all(node.is_ready for node in nodes), "the ranks did not attach")
        await self._site.acknowledged(REPORT_SECONDS)

        async def is_known() -> bool:
            jobs = [status.jobs.get(JOB) for status in await self._site.statuses()]
            return bool(jobs) and all(job is not None and job.attempt == attempt for job in jobs)

        await until(is_known, "the witnesses did not learn of the attempt", PATIENCE_SECONDS)
        self._training = attempt

    async def _steps(self, count: int) -> None:
        goal = self._steps_reported + count
        seconds = PATIENCE_SECONDS + count * self._step_seconds
        await until(lambda: self._steps_reported >= goal, "no steps were made", seconds)
        await self._site.acknowledged(REPORT_SECONDS)

    def _note(self, scene: str, used: Usage) -> None:
        counts = used.counts
        self.figures |= {
            f"{scene}_seconds": used.t,
            f"{scene}_witness_cpu_seconds": max(
                used.cpu_seconds[witness] for witness in self._witnesses
            ),
            f"{scene}_witness_bytes": max(
                counts[f"bytes to {witness}"] for witness in self._witnesses
            ),
            f"{scene}_witness_signals": max(
                counts[f"signals to {witness}"] for witness in self._witnesses
            ),
            f"{scene}_order_bytes": max(
                counts[f"order bytes from {witness}"] for witness in self._witnesses
            ),
            f"{scene}_descriptions": counts["descriptions"],
            f"{scene}_description_bytes": counts["description bytes"],
            f"{scene}_coordinator_bytes": counts["bytes from coordinator"],
            f"{scene}_coordinator_cpu_seconds": used.cpu_seconds["coordinator"],
        }

    def _victim(self) -> LargeJobNode:
        """Return a node of the job that is far from those that were broken before."""
        node = self._site.nodes[self._size * (2 + len(self._broken)) // 7]
        self._broken.append(node)
        return node

    async def _first_webhook(self, node: LargeJobNode) -> float:
        """Return when the first webhook about a node was received."""

        def times() -> list[float]:
            return [t for t, _, data in self._site.webhooks if data.subject.node == node.name]

        await self._wait(lambda: bool(times()), f"no webhook named {node.name}")
        return times()[0]

    async def _stopped(self, before: Usage) -> Usage:
        """Wait until the coordinator stops the ranks; return what was used just before."""
        counts = self._site.around.counts
        last = self._site.usage()

        def is_stopped() -> bool:
            nonlocal last
            if counts["launchers stopped"] > before.counts["launchers stopped"]:
                return True
            last = self._site.usage()
            return False

        await self._wait(is_stopped, "the job was not restarted")
        return last

    # --- scenes ---

    async def start(self) -> None:
        """Let the launchers join, and the job make its first step."""
        await self._site.start_coordinator()
        before = self._site.usage()
        others = self._site.nodes[2:]
        await spread(others, len(others) * JOIN_SECONDS_A_NODE, lambda node: node.launcher.open())
        attempt = await self._started(0)
        self.figures["launchers_started_seconds"] = time.monotonic() - before.t
        await self._resume(attempt)
        self._note("start", self._site.usage() - before)
        await self._steps(1)

    async def train(self, steps: int) -> None:
        """Train without a fault."""
        before, journal = self._site.usage(), self._site.journal_bytes()
        await self._steps(steps)
        used = self._site.usage() - before
        self.figures |= {
            "witness_cores": max(used.cpu_seconds[witness] for witness in self._witnesses) / used.t,
            "witness_bytes_a_second": used.counts[f"bytes to {self._witnesses[0]}"] / used.t,
            "journal_bytes_a_day": (self._site.journal_bytes() - journal) / used.t * 86_400,
        }

    async def xid(self) -> None:
        """Lose a GPU: the survivors write a snapshot, and the job restarts with a spare."""
        ledger, _ = await self._site.read_ledger()
        attempt, self._training = self._training, 0
        before, victim = self._site.usage(), self._victim()
        victim.lose_gpu()
        self.figures["xid_to_webhook_seconds"] = await self._first_webhook(victim) - before.t
        stopped = await self._stopped(before)
        self._note("snapshot", stopped - before)
        await self._resume(await self._started(attempt))
        self._note("restart", self._site.usage() - stopped)
        await self._steps(2)
        self.figures["ledger_bytes_an_incident"] = (await self._site.read_ledger())[0] - ledger

    async def xid_during_restart(self) -> None:
        """Lose a GPU, and another one while the launchers report the next attempt."""
        attempt, self._training = self._training, 0
        self._victim().lose_gpu()
        first = self._site.nodes[0]
        await self._wait(lambda: first.attempt > attempt, "the job was not restarted")
        began, victim = time.monotonic(), self._victim()
        victim.lose_gpu()
        seconds = await self._first_webhook(victim) - began
        self.figures["xid_during_restart_to_webhook_seconds"] = seconds
        await self._resume(await self._started(attempt))
        await self._steps(2)

    async def silent_node(self) -> None:
        """Lose a node's power just after a step."""
        attempt, self._training = self._training, 0
        began, victim = time.monotonic(), self._victim()
        self._site.cut_power(victim)
        self.figures["silence_to_webhook_seconds"] = await self._first_webhook(victim) - began
        attempt = await self._started(attempt)
        self.figures["silence_to_next_attempt_seconds"] = time.monotonic() - began
        await self._resume(attempt)
        await self._steps(1)

    async def failed_ranks(self) -> None:
        """Let the ranks of all emulated launchers fail together, as after a bug in the script."""
        site = self._site
        ledger, _ = await site.read_ledger()
        attempt, self._training = self._training, 0
        before = site.usage()
        self._have_ranks_failed = True
        await spread(site.nodes, REPORT_SECONDS, lambda node: node.report_exits(1, ended=False))
        await self._resume(await self._started(attempt))
        self._note("failed_ranks", site.usage() - before)
        await self._steps(1)
        self.figures["failed_ranks_ledger_bytes"] = (await site.read_ledger())[0] - ledger

    async def finish(self) -> list[str]:
        """Note the totals; return the confirmed incidents that no scene has caused."""
        site = self._site
        broken = {node.name for node in self._broken}
        records = read_records((await site.read_ledger())[1]).values()
        false = [
            f"{incident.fault} {incident.subject}"
            for incident in records
            if "confirmed" in incident.times and incident.subject.node not in broken
        ]
        if self._have_ranks_failed:  # they are one incident
            false.remove(next(text for text in false if text.startswith("job.rank_exit")))
        self.figures |= {
            "witness_peak_bytes": max(map(site.peak_bytes, self._witnesses)),
            "deliverer_peak_bytes": site.peak_bytes("deliverer"),
            "coordinator_peak_bytes": site.peak_bytes("coordinator"),
            "time_outs": site.around.counts["time-outs"],
            "refusals": site.around.counts["refusals"],
            "other_incidents": len(false),
        }
        return false

"""The outage phase of a chaos run: a job stays down while the incident of its cause is closed.

The job must have an open incident all the while, operators must be paged, and their own restart
must bring it back.
"""

import asyncio
import time
from dataclasses import replace
from typing import Final, assert_never

import msgspec

from detectors.ledger.protocol import Control, StoredIncident, encode_body
from drills.chaos.cluster import ChaosCluster
from drills.chaos.events import OPERATOR, Events, pause
from drills.chaos.invariants import RECOVERED, ROWS_MAX
from drills.chaos.judge import IS_PAGED
from drills.chaos.models.machines import Flaw, Machine
from drills.chaos.models.receiver import PAGE, Receiver
from drills.chaos.plan import RESTARTS_MAX
from drills.chaos.site import ChaosSite
from drills.chaos.story import Event, Kind, Obstacle, PlannedOutage, Violation
from outrider.incidents import OPEN

HAS_INCIDENT: Final = "a job that is down has an incident"
#: The longest time without an open incident, seconds: witnesses may be down for 13 s, and a hang is
#: found after 30 s.
UNCOVERED_SECONDS: Final = 60.0
#: How long the job is watched after its cause was closed, and how long a page may take, seconds.
WATCHED_SECONDS: Final = 90.0
PAGE_SECONDS: Final = 240.0
#: How long a restart may take that nothing hinders, seconds.
RESTART_SECONDS: Final = 45.0
POLL_SECONDS: Final = 2.0


class OutageRun:
    """Carries out a planned outage."""

    def __init__(
        self,
        plan: PlannedOutage,
        site: ChaosSite,
        cluster: ChaosCluster,
        receiver: Receiver,
        events: Events,
    ) -> None:
        self._plan = plan
        self._site = site
        self._cluster = cluster
        self._receiver = receiver
        self._events = events
        self._job = cluster.trainings[plan.job]
        self._nodes: set[str | None] = set()
        self._hold: Control | None = None

    async def carry_out(self) -> list[Violation]:
        """Return the invariants that do not hold."""
        plan = self._plan
        self._cluster.note(f"obstacle: {plan.obstacle} for {plan.job}")
        await self._put_obstacle()
        began = time.monotonic()
        attempts = self._job.attempt_count
        machine = self._stop()
        await asyncio.sleep(plan.closed_after_seconds)
        await self._close_cause(machine)
        failures = map(self._events.fail, plan.failures)
        found, *_ = await asyncio.gather(self._watch(began, attempts), *failures)
        if found is not None:
            return [found]
        await self._remove_obstacle()
        await self._command("restart", plan.job)
        if not await self._recovers():
            return [Violation(RECOVERED, f"an operator's restart of {plan.job} had no effect")]
        return []

    def _stop(self) -> Machine:
        """Let the job's ranks hang on a broken GPU, or all die. Return the node where it began."""
        needs_approval = self._plan.obstacle is Obstacle.APPROVAL
        ranks = self._job.live_ranks()
        self._nodes = {None, *(rank.node for rank in ranks)}
        machine = ranks[0].machine
        self._cluster.note(f"{self._plan.job} {'hangs' if self._plan.hangs else 'dies'}")
        if self._plan.hangs:
            ranks[0].hang()
            machine.damage(Flaw.GPU_HANGS)
            machine.report_xid(95 if needs_approval else 79)
        else:
            for rank in ranks:
                rank.exit(-9, reason="oom" if needs_approval else None)
        return machine

    async def _put_obstacle(self) -> None:
        match obstacle := self._plan.obstacle:
            case Obstacle.LIMIT:
                while await self._restarts() < RESTARTS_MAX:
                    await self._events.play(Event(0.0, Kind.RANK_KILLED, self._plan.job, 0))
                    if not await self._recovers():
                        break
            case Obstacle.PAUSE:
                self._hold = pause(None)
            case Obstacle.MAINTENANCE:
                body = encode_body(msgspec.structs.replace(OPERATOR, what="job"))
                self._hold = Control(kind="maintenance", key=self._plan.job, body=body)
            case Obstacle.APPROVAL:
                pass  # the fault is one whose mode is `advise`
            case Obstacle.ORDER_REJECTED | Obstacle.ORDER_IGNORED:
                self._receiver.obstacle = obstacle
            case _:
                assert_never(obstacle)
        if self._hold is not None:
            async with self._site.reading() as ledger:
                await ledger.put_control(self._hold)
            await asyncio.sleep(POLL_SECONDS)

    async def _remove_obstacle(self) -> None:
        """Remove what hinders an operator's restart, too; a limit and a mode stay."""
        self._receiver.obstacle = None
        if self._hold is not None:
            async with self._site.reading() as ledger:
                await ledger.put_control(replace(self._hold, seconds_left=0))
            await asyncio.sleep(POLL_SECONDS)

    async def _restarts(self) -> int:
        """Return how many restarts of the job the ledger has recorded."""
        async with self._site.reading() as ledger:
            audit = await ledger.audit(ROWS_MAX)
        restarts = (entry for entry in audit if (entry.what, entry.action) == ("action", "restart"))
        targets = (msgspec.json.decode(entry.target or b"{}") for entry in restarts)
        # An order that amends one for the same attempt does not count towards the limit.
        return len({each.get("attempt") for each in targets if each.get("job") == self._plan.job})

    async def _close_cause(self, machine: Machine) -> None:
        machine.repair()
        if self._plan.hangs:
            await self._command("release", machine.name)
        if self._plan.false_alarm:
            for incident in await self._open():
                await self._command("false_alarm", incident.incident)

    async def _watch(self, began: float, attempts: int) -> Violation | None:
        """Watch the job until it was paged for, at least for `WATCHED_SECONDS`."""
        start = covered_t = time.monotonic()
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now = time.monotonic()
            if self._job.attempt_count > attempts:
                return Violation("obstacle holds", f"{self._plan.job} was restarted in spite of it")
            incidents = await self._open()
            if incidents:
                covered_t = now
            elif now - covered_t > UNCOVERED_SECONDS:
                return Violation(
                    HAS_INCIDENT, f"{self._plan.job} has none for {now - covered_t:.0f} s"
                )
            if now - start >= WATCHED_SECONDS and self._is_paged(incidents, began):
                return None
            if now - start >= PAGE_SECONDS:
                return Violation(
                    IS_PAGED, f"no page of an open incident says so of {self._plan.job}"
                )

    def _is_paged(self, incidents: list[StoredIncident], began: float) -> bool:
        names = {incident.incident for incident in incidents}
        return any(
            webhook.t >= began
            and webhook.type == PAGE
            and webhook.data.incident in names
            and (webhook.data.reason or "").startswith(f"Job {self._plan.job} is down")
            for webhook in self._receiver.received.values()
        )

    async def _recovers(self) -> bool:
        """Wait until the job steps in another attempt, and its incidents are closed."""
        began = time.monotonic()
        deadline = began + RESTART_SECONDS
        while time.monotonic() < deadline:
            await asyncio.sleep(POLL_SECONDS)
            if self._job.steady_t > began and not any(
                incident.view().fault.startswith("job.") for incident in await self._open()
            ):
                return True
        return False

    async def _command(self, kind: str, target: str) -> None:
        await self._events.people.command([kind, target])

    async def _open(self) -> list[StoredIncident]:
        """Return the open incidents that touch the job, except those of nodes that it has left."""
        async with self._site.reading() as ledger:
            views = [
                (incident, incident.view())
                for incident in await ledger.incidents(ROWS_MAX)
                if incident.state in OPEN
            ]
        return [
            incident
            for incident, view in views
            if self._plan.job in (view.subject.job, *(view.details.jobs or ()))
            and view.subject.node in self._nodes
        ]

"""Play one story and check its invariants, in virtual time or on real processes."""

import asyncio
import contextlib
import shutil
import time
from collections.abc import Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

from alerts.schedulers import spare_check
from alerts.webhook_schema import Message
from detectors.ledger.protocol import LedgerError
from detectors.ledger.views import read_leader_state
from drills.chaos.cluster import ChaosCluster
from drills.chaos.events import Events
from drills.chaos.invariants import RECOVERED, LedgerContents, unfinished, unsafe
from drills.chaos.judge import LAG_SECONDS, TRAINS_AGAIN, Judge
from drills.chaos.models.machines import Flaw
from drills.chaos.models.on_call import OnCall
from drills.chaos.models.receiver import PAGE, Receiver
from drills.chaos.outage import OutageRun
from drills.chaos.site import ChaosSite, write_config
from drills.chaos.story import WITNESSES, Event, FailureKind, Kind, Story, Violation
from drills.chaos.virtual_site import VirtualSite, collecting_errors
from drills.harness.settings import free_members
from drills.harness.virtual_time import VirtualLoop
from outrider.config.alerts import AlertsConfig
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection

TICK_SECONDS: Final = 0.5
#: How long the jobs train before the first event, seconds. Witnesses have then received enough
#: heartbeats of every node to judge it.
WARM_UP_SECONDS: Final = 6.0
#: Where Outrider has failed, everything must be well within this time after it, seconds.
RECOVERY_SECONDS: Final = 120.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ChaosResult:
    """The outcome of one run.

    Attributes:
        commands: how often a job needed the command of a page.
        seconds: how long it took on its own clock.
    """

    story: Story
    violations: list[Violation]
    restarts: int
    webhooks: int
    commands: int
    seconds: float
    timeline: list[str]


class _Finished(Exception):
    """Ends the tasks of a run."""


def play_virtual(story: Story, folder: Path) -> ChaosResult:
    """Play a story. `folder` holds the site's files; those of the run before are deleted."""
    config = read_config(write_config(folder, free_members(len(WITNESSES)), story))
    for name in (config.get(WitnessSection).state_dir, folder / "ranks"):
        shutil.rmtree(name, ignore_errors=True)
    loop = VirtualLoop()
    site = VirtualSite(config, loop, story.seed)

    async def connect_and_play() -> ChaosResult:
        run = ChaosRun(story, site, folder)
        if story.scheduler != "webhook":
            check = config.get(AlertsConfig).spare_check
            site.receiver_types = (PAGE,)
            site.scheduler_target = partial(run.cluster.scheduler_target, check)
        with mock.patch.object(spare_check, "run_command", run.cluster.check_spare):
            return await run.play()

    with collecting_errors(site.errors):
        return loop.run(connect_and_play())


class ChaosRun:
    """One story on one site. `folder`: for the scheduler's files."""

    def __init__(self, story: Story, site: ChaosSite, folder: Path) -> None:
        self._story = story
        self._site = site
        self._tasks = tasks = asyncio.TaskGroup()
        self.cluster = cluster = ChaosCluster(story, site, tasks, folder / "ranks")
        self._judge = Judge(cluster)
        self._events = Events(cluster, site, tasks, self._judge)
        self._on_call = OnCall(self._events.people, approves=story.mode == "advise")
        self._receiver = Receiver(
            cluster.scheduler.adapter(), tasks, cluster.failures, cluster.note, self._on_page
        )
        self._found: list[Violation] = []
        self._is_over = False

    async def play(self) -> ChaosResult:
        """Play the story, until all is well or an invariant is violated."""
        began = time.monotonic()
        async with self._site.running(self._receive):
            try:
                async with self._tasks:
                    self.cluster.start()
                    await self._advance_during(self._tell())
                    self._is_over = True
                    raise _Finished
            except* _Finished:
                pass
        errors = (Violation("no internal error", error) for error in self._site.errors)
        trainings = (self.cluster.trainings[job.label] for job in self._story.jobs)
        return ChaosResult(
            story=self._story,
            violations=[*self._judge.violations(), *self._found, *errors],
            restarts=sum(training.attempt_count - 1 for training in trainings),
            webhooks=len(self._receiver.received),
            commands=self._on_call.commands,
            seconds=time.monotonic() - began,
            timeline=self.cluster.timeline,
        )

    def _receive(self, name: str, body: str) -> int:
        return 200 if self._is_over else self._receiver.receive(name, body)

    def _on_page(self, message: Message) -> None:
        self._judge.check_page(message)
        if self._story.scheduler != "webhook":
            self._tasks.create_task(self._on_call.handle(message.data))

    async def _advance_during(self, story: Coroutine[Any, Any, None]) -> None:
        told = self._tasks.create_task(story)
        while not told.done() and not self._is_lost():
            await asyncio.sleep(TICK_SECONDS)
            self.cluster.advance(TICK_SECONDS)
            self._judge.observe(time.monotonic())

    def _is_lost(self) -> bool:
        """Return whether to stop early. With a receiver, the checks at the end may show more."""
        found = {violation.invariant for violation in self._judge.violations()}
        return TRAINS_AGAIN in found if self._story.scheduler == "webhook" else bool(found)

    async def _tell(self) -> None:
        story, events = self._story, self._events
        while not self._judge.is_well(WARM_UP_SECONDS):
            await asyncio.sleep(1.0)
        for job in story.jobs:
            if story.mode == "observe" or not job.has_sdk:
                self._tasks.create_task(events.people.watch_own_job(job.label))
        if story.scheduler != "webhook":
            self._tasks.create_task(self._check_turns())
        if any(failure.kind is FailureKind.LEDGER_RESTORED for failure in story.failures):
            await self._site.back_up_ledger()
        await asyncio.gather(*map(events.play, story.events), *map(events.fail, story.failures))
        if story.scheduler == "webhook":
            await self._check_own_recovery()
            return
        while not self._judge.is_well() or self._judge.has_broken_node_in_service():
            await asyncio.sleep(1.0)
        async with self._site.reading() as ledger:
            contents = await LedgerContents.read(ledger)
        self._judge.check_orders(contents.rows)
        self._found += unsafe((), contents, float("-inf"))

    async def _check_turns(self) -> None:
        while True:
            with contextlib.suppress(LedgerError):
                async with self._site.reading() as ledger:
                    records = read_leader_state((await ledger.leader_state()).council)
                self._judge.check_turns(records, time.monotonic())
            await asyncio.sleep(LAG_SECONDS)

    async def _check_own_recovery(self) -> None:
        """Check that Outrider finishes all its work, and then handles more."""
        story = self._story
        contents = await self._settle()
        since = time.monotonic() if self._events.has_replaced_ledger else float("-inf")
        if not self._found:  # a site that only looks well would miss the next fault
            await self._events.play(Event(0.0, Kind.RANK_KILLED, story.jobs[0].label, 0))
            contents = await self._settle()
        if contents is not None:
            self._judge.check_orders(contents.rows)
            self._found += unsafe(self._receiver.received.values(), contents, since)
        if not self._found and story.outage is not None:
            self._judge.is_waiting = True
            run = OutageRun(story.outage, self._site, self.cluster, self._receiver, self._events)
            self._found += await run.carry_out()

    async def _settle(self) -> LedgerContents | None:
        """Wait until everything is well, and note what is not when the time is over."""
        deadline = time.monotonic() + RECOVERY_SECONDS
        received = self._receiver.received
        contents = None
        while True:
            await asyncio.sleep(1.0)
            is_late = time.monotonic() >= deadline
            found = self._unrecovered()
            if found and not is_late:
                continue
            count = len(received)
            try:
                async with self._site.reading() as ledger:
                    contents = await LedgerContents.read(ledger)
                found += unfinished(received, self._broken_nodes(), contents)
            except LedgerError as error:
                found.append(Violation(RECOVERED, str(error)))
            if is_late or (not found and count == len(received)):
                self._found += found
                return contents

    def _broken_nodes(self) -> list[str]:
        machines = self.cluster.machines.values()
        return [node.name for node in machines if node.flaw in (Flaw.GPU_LOST, Flaw.NO_POWER)]

    def _unrecovered(self) -> list[Violation]:
        in_service = filter(self.cluster.scheduler.is_in_service, self._broken_nodes())
        found = [Violation(RECOVERED, f"{node} is faulty and in service") for node in in_service]
        if not self._judge.is_well(WARM_UP_SECONDS):
            found.append(Violation(RECOVERED, "not all jobs train"))
        return found

"""Play one week in virtual time, and check its invariants."""

import asyncio
import contextlib
import itertools
import math
import shutil
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final
from unittest import mock

import msgspec

from alerts.schedulers import spare_check
from alerts.schedulers.base import SchedulerSender
from alerts.schedulers.slurm_suspensions import SuspensionReporter
from alerts.sender import Sender
from alerts.webhook_schema import read_message
from detectors.ledger.protocol import CommandOrigin, Control, Ledger, LedgerError, encode_body
from detectors.witness.operator_input import put_command
from drills.chaos.agents import EmulatedAgents
from drills.chaos.invariants import Violation
from drills.chaos.plan import SERVICES, WITNESSES, FailureKind, PlannedFailure
from drills.chaos.virtual_site import VirtualSite, collecting_errors
from drills.chaos.weeks.invariants import WeekJudge
from drills.chaos.weeks.kubernetes_model import KubernetesModel
from drills.chaos.weeks.launchers import Launchers
from drills.chaos.weeks.machines import Flaw, Machine
from drills.chaos.weeks.on_call import OnCall
from drills.chaos.weeks.scheduler_model import SchedulerModel, Submission
from drills.chaos.weeks.slurm_model import SlurmModel
from drills.chaos.weeks.story import NODES, Kind, Story, WeekEvent
from drills.chaos.weeks.training import StorageModel, TrainingModel
from drills.harness.settings import free_members, make_secrets, node_settings, watch_settings
from drills.harness.virtual_time import VirtualLoop
from outrider.config.alerts import AlertsConfig
from outrider.config.site import Config, read_config
from outrider.config.witness import WitnessSection
from outrider.signals import Signal
from outrider.system.site_commands import CommandResult

TICK_SECONDS: Final = 0.5
#: Interval of the agents' probes of a file system that hangs, seconds.
PROBE_SECONDS: Final = 10.0
#: Until the site's own routine finds a flaw that no signal shows, seconds. A job that has enough
#: healthy nodes must be back before.
ROUTINE_SECONDS: Final = 900.0
OPERATOR: Final = CommandOrigin(who="operator", reason="generated week")
PAGE: Final = "incident.confirmed"
_OUTAGES: Final = {
    Kind.LEADER_KILLED: (FailureKind.KILLED, ("w1", "w2", "d1")),
    Kind.SITE_DOWN: (FailureKind.KILLED, SERVICES),
    Kind.LEDGER_DOWN: (FailureKind.LEDGER_DOWN, ()),
}
_FLAWS: Final = {
    Kind.GPU_LOST: Flaw.GPU_LOST,
    Kind.POWER_LOST: Flaw.NO_POWER,
    Kind.NODE_CRASHES_RANKS: Flaw.CRASHES_RANKS,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class WeekResult:
    """The outcome of a week. `commands`: how often a job needed the command of a page."""

    story: Story
    violations: list[Violation]
    restarts: int
    commands: int
    seconds: float
    timeline: list[str]


def play_week(story: Story, folder: Path) -> WeekResult:
    """Play a week. `folder` holds the site's files; those of the week before are deleted."""
    config = _write_config(folder, story)
    for name in (config.get(WitnessSection).state_dir, folder / "ranks"):
        shutil.rmtree(name, ignore_errors=True)
    loop = VirtualLoop()
    site = VirtualSite(config, loop, story.seed)
    with collecting_errors(site.errors):
        return loop.run(_play(story, site, folder / "ranks"))


def _write_config(folder: Path, story: Story) -> Config:
    """Write the site's file. The policy is the default; only polls are rarer, to be cheap."""
    make_secrets(folder, NODES)
    members = free_members(len(WITNESSES))
    watch = watch_settings(folder, members, "poll_seconds = 0.2\n", own_credentials=True)
    ticks = "[witness]\ntick_seconds = 0.5\nstall_seconds = 1.0\njournal_bytes_max = 0\n"
    path = folder / "site.toml"
    path.write_text(
        '[site]\nname = "week"\nmode = "act"\n'
        f"[fleet]\nspares = {[*NODES[-2:]] if story.lists_spares else []}\n"
        + "".join(node_settings(node, gpus=1) for node in NODES)
        + watch.replace("[witness]\n", ticks)
        + "[alerts]\npoll_seconds = 1.0\n"
        + ('[alerts.spare_check]\ncommand = ["check", "{node}"]\n' if story.checks_spares else "")
    )
    return read_config(path)


class _Finished(Exception):
    """Ends the tasks of a week."""


async def _play(story: Story, site: VirtualSite, rank_maps: Path) -> WeekResult:
    began = time.monotonic()
    tasks = asyncio.TaskGroup()
    week = _Week(story, site, tasks, rank_maps)
    with mock.patch.object(spare_check, "run_command", week.check_spare):
        async with site.running(week.receive):
            try:
                async with tasks:
                    await week.run()
                    raise _Finished
            except* _Finished:
                pass
    errors = (Violation("no internal error", error) for error in site.errors)
    return WeekResult(
        story=story,
        violations=[*week.judge.violations(), *errors],
        restarts=sum(run.attempt_count - 1 for run in week.trainings.values()),
        commands=week.on_call.commands,
        seconds=time.monotonic() - began,
        timeline=week.timeline,
    )


class _Week:
    """The cluster, its people, and the events of a story."""

    def __init__(
        self, story: Story, site: VirtualSite, tasks: asyncio.TaskGroup, rank_maps: Path
    ) -> None:
        self.timeline: list[str] = []
        self._story = story
        self._site = site
        self._tasks = tasks
        self._began = time.monotonic()
        self._agents = EmulatedAgents(site, NODES, tasks)
        self._machines = {name: Machine(name, self._agents) for name in NODES}
        self._storage = StorageModel()
        self._scheduler: SchedulerModel = (
            SlurmModel(self._machines, rank_maps, self.note)
            if story.scheduler == "slurm"
            else KubernetesModel(self._machines, self.note)
        )
        self.trainings = {
            name: TrainingModel(
                name, self._machines, self._storage, self.note, survivors_exit=story.survivors_exit
            )
            for name in story.jobs
        }
        self._launchers = {name: Launchers(run) for name, run in self.trainings.items()}
        #: (kind, its job or node) -> how many such events last now.
        self._lasting: Counter[tuple[Kind, str]] = Counter()
        self._received: set[str] = set()
        self.judge = WeekJudge(self.trainings, self._machines, self._scheduler, self._lasting)
        self.on_call = OnCall(self._repair, self._command, self._submit_again, self.judge.is_down)
        site.receiver_types = (PAGE,)
        site.scheduler_target = self._scheduler_target

    def note(self, text: str) -> None:
        """Add a line to the timeline."""
        self.timeline.append(f"{time.monotonic() - self._began:7.1f}  {text}")

    async def run(self) -> None:
        """Play the story, and continue until all is well or an invariant is violated."""
        self._tasks.create_task(self._agents.send_heartbeats())
        for witness, node in itertools.product(WITNESSES, NODES):
            self._tasks.create_task(self._fetch_orders(witness, self._machines[node]))
        for name in self._story.jobs:
            self._submit(name)
        events = self._tasks.create_task(self._play_events())
        while not (events.done() and self.judge.is_well()) and not self.judge.violations():
            await asyncio.sleep(TICK_SECONDS)
            now = time.monotonic()
            self._scheduler.advance(now)
            for name, training in self.trainings.items():
                self._launchers[name].advance(TICK_SECONDS)
                training.advance(now)
            self.judge.observe(now)

    # --- the site's connections to the cluster ---

    def _scheduler_target(self, ledger: Ledger) -> tuple[Sender, list[SuspensionReporter]]:
        """Return what a deliverer runs for the scheduler."""
        check = self._site.config.get(AlertsConfig).spare_check
        sender = SchedulerSender(self._scheduler.adapter(), (), 12, check)
        if not isinstance(slurm := self._scheduler, SlurmModel):
            return sender, []
        return sender, [SuspensionReporter(slurm.target, ledger, self._report_as_service, slurm)]

    async def _report_as_service(self, signals: Sequence[Signal]) -> bool:
        sent = [await self._site.send_signals(name, None, list(signals)) for name in WITNESSES]
        return any(sent)

    async def _fetch_orders(self, witness: str, machine: Machine) -> None:
        after = 0
        is_connected = True
        while True:
            orders = await self._site.poll_orders(witness, machine.name, after)
            if orders is None and is_connected:
                for process in machine.processes:
                    process.report_again()
            is_connected = orders is not None
            if orders is None or not machine.has_power:
                await asyncio.sleep(1.0)
                continue
            for order in orders:
                after = max(after, order.number)
                machine.execute(order)

    async def check_spare(self, words: Sequence[str], seconds: float, **_: int) -> CommandResult:
        """Run the site's check of a spare."""
        await asyncio.sleep(1.0)
        is_broken = self._machines[words[-1]].flaw not in (None, Flaw.CRASHES_RANKS)
        self.note(f"check of {words[-1]}: {'failed' if is_broken else 'passed'}")
        return CommandResult(int(is_broken), "")

    def receive(self, name: str, body: str) -> int:
        """Handle a page."""
        if name not in self._received:
            self._received.add(name)
            message = read_message(body)
            page = message.data
            self.note(f"PAGE {page.fault} {page.subject.node or ''}: {page.reason}")
            age = time.time() - datetime.fromisoformat(message.timestamp).timestamp()
            self.judge.check_page(page, time.monotonic() - age)
            self._tasks.create_task(self.on_call.handle(page))
        return 200

    # --- people ---

    def _submit(self, job: str) -> None:
        has_launchers = self._story.jobs[job]
        program = self._launchers[job].start if has_launchers else self.trainings[job].start_plain
        self._scheduler.submit(Submission(job, program, has_launchers))

    def _submit_again(self, job: str) -> None:
        self.note(f"operator: submits {job} again")
        self._scheduler.cancel(job)
        self._submit(job)

    async def _repair(self, node: str) -> None:
        await asyncio.sleep(self._story.repair_seconds)
        self.note(f"operator: has repaired {node}")
        self._machines[node].repair()
        self._machines[node].report(_probe(hangs=self._storage.hangs))
        self._scheduler.reboot(node)

    async def _command(self, words: list[str]) -> None:
        """Give a command as soon as the site is up."""
        while self.judge.is_site_down():
            await asyncio.sleep(5.0)
        self.note(f"operator: outrider {' '.join(words)}")
        with contextlib.suppress(LedgerError):
            async with self._site.reading() as ledger:
                if words[0] == "resume":
                    await ledger.put_control(_pause(0.0))
                    if "--reset-brake" in words:
                        await put_command(ledger, "reset_brake", "*", OPERATOR)
                else:
                    origin = msgspec.structs.replace(OPERATOR, nodes=tuple(words[2:]))
                    await put_command(ledger, words[0], words[1], origin)

    # --- events ---

    async def _play_events(self) -> None:
        while not all(run.trained_seconds(time.monotonic()) > 6 for run in self.trainings.values()):
            await asyncio.sleep(1.0)
        await asyncio.gather(*map(self._play_event, self._story.events))

    async def _play_event(self, event: WeekEvent) -> None:
        await asyncio.sleep(event.t)
        ranks = self.trainings[event.job].live_ranks()
        rank = ranks[event.rank % len(ranks)] if ranks else None
        node = rank.node if rank is not None else NODES[event.rank]
        self.note(f"EVENT {event.kind} ({event.job}, {node}, {event.seconds:g} s)")
        self.judge.note_event(event.kind)
        match event.kind:
            case Kind.RANK_KILLED | Kind.JOB_HANGS:
                if rank is not None and event.kind is Kind.RANK_KILLED:
                    rank.exit(-9)
                elif rank is not None:
                    rank.hang()
            case Kind.GPU_LOST | Kind.POWER_LOST | Kind.NODE_CRASHES_RANKS:
                self._damage(self._machines[node], _FLAWS[event.kind])
            case Kind.SPARE_BREAKS:
                self._break_spare(event.job)
            case Kind.PREEMPT:
                self._scheduler.preempt(event.job)
            case Kind.MOVE:
                await self._command(["move", event.job, node])
            case Kind.SAVE | Kind.RESTART:
                await self._command([event.kind.name.lower(), event.job])
            case _:
                async with self._during(event, node):
                    await asyncio.sleep(event.seconds)
                self.note(f"over: {event.kind}")
                self.judge.note_change()

    def _break_spare(self, job: str) -> None:
        used = {rank.node for run in self.trainings.values() for rank in run.live_ranks()}
        free = [self._machines[name] for name in self._scheduler.nodes_for(job) if name not in used]
        if spare := next((machine for machine in free if machine.flaw is None), None):
            self.note(f"ranks cannot start on {spare.name}")
            self._damage(spare, Flaw.FAILS_STARTS)

    def _damage(self, machine: Machine, flaw: Flaw) -> None:
        async def find_by_routine() -> None:
            await asyncio.sleep(ROUTINE_SECONDS)
            if machine.flaw is flaw:
                self.note(f"a routine check finds and repairs {machine.name}")
                machine.repair()
                self.judge.note_change()

        machine.damage(flaw)
        if flaw in (Flaw.FAILS_STARTS, Flaw.CRASHES_RANKS):
            self._tasks.create_task(find_by_routine())

    @contextlib.asynccontextmanager
    async def _during(self, event: WeekEvent, node: str) -> AsyncIterator[None]:
        """Keep up an event that lasts. Those that overlap count as one."""
        of_node = event.kind in (Kind.DRAIN, Kind.LATE_REPORTS)
        of_job = event.kind in (Kind.SUSPEND, Kind.CANCEL)
        key = (event.kind, node if of_node else event.job if of_job else "")
        self._lasting[key] += 1
        if event.kind in _OUTAGES:
            kind, services = _OUTAGES[event.kind]
            async with self._site.failing(PlannedFailure(0.0, kind, event.seconds, services)):
                yield
            self._lasting[key] -= 1
            return
        if self._lasting[key] == 1:
            await self._switch(*key, is_on=True)
        yield
        self._lasting[key] -= 1
        if not self._lasting[key]:
            await self._switch(*key, is_on=False)

    async def _switch(self, kind: Kind, name: str, *, is_on: bool) -> None:
        scheduler = self._scheduler
        match kind:
            case Kind.STORAGE_HANGS:
                self._storage.hangs = is_on
                self._tasks.create_task(self._probe_storage())
            case Kind.LATE_REPORTS:
                (self._agents.delayed.add if is_on else self._agents.delayed.discard)(name)
            case Kind.DRAIN:
                scheduler.drain(name, is_on=is_on)
                if not is_on:  # a person who returns a node to service knows best
                    self._machines[name].stopped_t = math.inf
            case Kind.SUSPEND:
                scheduler.suspend(name, is_on=is_on)
            case Kind.CANCEL:
                (scheduler.cancel if is_on else self._submit)(name)
            case Kind.COMPETITOR:
                scheduler.occupy_idle_nodes(is_on=is_on)
            case Kind.SCHEDULER_DOWN:
                scheduler.is_down = is_on
            case _:
                assert kind is Kind.PAUSE
                while self._lasting[Kind.LEDGER_DOWN, ""]:
                    await asyncio.sleep(1.0)
                async with self._site.reading() as ledger:
                    await ledger.put_control(_pause(None if is_on else 0.0))

    async def _probe_storage(self) -> None:
        """Report the file system as the agents' probes do, until it answers."""
        hangs = self._storage.hangs
        await asyncio.sleep(PROBE_SECONDS / 2 if hangs else 0.0)
        while hangs == self._storage.hangs:
            for machine in self._machines.values():
                machine.report(_probe(hangs=hangs))
            if not hangs:
                return
            await asyncio.sleep(PROBE_SECONDS)


def _probe(*, hangs: bool) -> Signal:
    data = {"ok": not hangs, "operation": "probe", "seconds": 5.0 if hangs else 0.01}
    return Signal(t=0.0, kind="storage", mount="/shared", data=data)


def _pause(seconds_left: float | None) -> Control:
    return Control(kind="pause", key="*", body=encode_body(OPERATOR), seconds_left=seconds_left)

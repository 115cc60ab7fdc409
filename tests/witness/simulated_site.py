"""Simulates a site in virtual time: voting witnesses, receivers, a job launcher and leaders.

Leaders may be dropped at any turn. Everything else follows from the script (`site_script`) and from
the outbox, so two runs differ only if the leaders do.
"""

import contextlib
import json
import random
import zlib
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import msgspec
from msgspec.structs import replace
from witness_doubles import FakeEngine

from detectors.core.leader.council import Council
from detectors.ledger.protocol import Commit, Control, LedgerError
from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.engine_runner import EngineRunner
from detectors.witness.leading.leader import Leader
from detectors.witness.local_state.journal import Journal
from outrider.base.system.clock import ManualClock
from outrider.config.ledger import LedgerSection
from outrider.config.policy import Policy
from outrider.incidents import ResultDetail, Verdict, Vote, WitnessView
from outrider.model.fleet import Fleet, Job, Node
from outrider.signals import Signal
from testbed.stored_incidents import encoded

WITNESSES = ("w1", "w2", "w3")
NODES = [f"n{number}" for number in range(1, 13)]
JOBS = {"j1": NODES[:4], "j2": NODES[4:7], "j3": NODES[7:9]}
SPARES = tuple(NODES[9:])
FLEET = Fleet(
    nodes=tuple(
        Node(node=name, rack=f"r{index // 2}", gpus=1, address=f"10.0.0.{index}")
        for index, name in enumerate(NODES)
    ),
    jobs=tuple(
        Job(job=job, slots=tuple((node, 0) for node in nodes)) for job, nodes in JOBS.items()
    ),
    witnesses=WITNESSES,
    spares=SPARES,
)
#: Seconds of a turn, and until a vote is renewed and expires. Views come each second.
TICK, RENEW, LIFE = 0.5, 4.0, 10.0
Drop = Literal["before", "lost", "after"]


class Inline(Executor):
    """Runs everything at once, so that the script determines the order."""

    def submit(self, fn: Any, /, *args: Any, **named: Any) -> Any:
        future: Future[Any] = Future()
        try:
            future.set_result(fn(*args, **named))
        except Exception as error:
            future.set_exception(error)
        return future


class AtOnce(SqliteLedger):
    """The SQLite ledger without threads."""

    def __init__(self, path: Path) -> None:
        super().__init__(LedgerSection(path=str(path), lease_seconds=60.0))
        self._pool = self._lease_pool = Inline()  # type: ignore[assignment]

    async def open(self) -> None:
        self._open()

    async def close(self) -> None:
        for database in (self._loop_database, self._lease_database, self._database):
            if database is not None:
                database.close()


class Lossy:
    """A witness's connection to the ledger; a commit may be lost."""

    lose_commit = False

    def __init__(self, ledger: Any) -> None:
        self._ledger = ledger

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ledger, name)

    async def commit(self, commit: Commit, holder: str) -> None:
        if self.lose_commit:
            raise LedgerError("the commit was lost")
        await self._ledger.commit(commit, holder)


@dataclass
class ReportedFault:
    """What some witnesses report of one fault, until they retract it or stop voting."""

    vote: Vote
    witnesses: list[str]
    since: float
    clear: bool = False
    ends: float = float("inf")
    cast: float = float("-inf")


@dataclass
class LaunchedJob:
    """A job as its launcher knows it."""

    attempt: int = 1
    step: int = 10
    slots: list[str] = field(default_factory=list)
    steps_from: float = 0.0


class SimulatedSite:
    """A simulated site. `tick` passes half a second; `turn` is one turn of the leader."""

    def __init__(
        self, ledgers: dict[str, Any], clock: ManualClock, policy: Policy, seed: int
    ) -> None:
        self.clock, self.policy, self.seed = clock, policy, seed
        self.ways = {name: Lossy(ledger) for name, ledger in ledgers.items()}
        self.ledger: Any = ledgers["w1"]
        self.replicas = list(ledgers.values()) if len({*ledgers.values()}) > 1 else []
        self.faults: dict[str, ReportedFault] = {}
        self.jobs = {job: LaunchedJob(slots=list(nodes)) for job, nodes in JOBS.items()}
        self.silent: set[str] = set()
        self.seen: set[str] = set()
        self.later: list[tuple[float, Any]] = []
        self.changes = self.turns = 0
        self.viewed = float("-inf")
        #: No witness leads before.
        self.leaderless = float("-inf")

    async def begin(self) -> None:
        self.leaders = {name: self._leader(name) for name in WITNESSES}
        self.name = "w1"
        await self._take_over()
        for job in JOBS:
            await self._report_job(job)

    def _leader(self, name: str) -> Leader:
        journal = Journal(Path(), FLEET, name, 0)
        ledger: Any = self.ways[name]
        runner = EngineRunner(FakeEngine(), FLEET, ledger, journal, self.clock, (1, 2))
        made = Leader(
            name,
            ledger,
            runner,
            journal,
            self.clock,
            lambda state, fence: Council(FLEET, self.policy, WITNESSES, state, fence=fence),
            60.0,
            FLEET,
        )
        runner.listeners.append(made.on_signal)
        return made

    async def _take_over(self) -> None:
        lease = await self.ways[self.name].acquire("leader", self.name)
        assert lease is not None
        leader = self.leaders[self.name]
        leader.term = lease.term
        await leader._take_over()

    async def change(self) -> None:
        """Change the leader; every other time its process restarts, too."""
        self.changes += 1
        await self.ways[self.name].resign("leader", self.name)
        if self.changes % 2:
            self.leaders[self.name] = self._leader(self.name)
        else:
            self.leaders[self.name]._step_down()
        self.name = WITNESSES[(WITNESSES.index(self.name) + 1) % 3]
        await self._take_over()

    async def turn(self, drop: Drop | None) -> None:
        if self.clock.monotonic() < self.leaderless:
            return
        leader = self.leaders[self.name]
        await self.ways[self.name].acquire("leader", self.name)
        if drop == "before":
            await self.change()
        elif drop == "lost":
            self.ways[self.name].lose_commit = True
            with contextlib.suppress(LedgerError):
                await leader._work()
            self.ways[self.name].lose_commit = False
            await self.change()
        elif drop == "after":
            await leader._work()
            await self.change()
        await self.leaders[self.name]._work()

    async def tick(self, drops: dict[int, Drop]) -> None:
        """Pass half a second: planned events, votes, deliveries, then the leader's turn."""
        await self._catch_up()
        self.clock.advance(TICK)
        self.turns += 1
        now = self.clock.monotonic()
        due, self.later = (
            [entry for entry in self.later if entry[0] <= now],
            [entry for entry in self.later if entry[0] > now],
        )
        for _, call in due:
            await call()
        await self._vote(now)
        await self._deliver(now)
        await self.turn(drops.get(self.turns))
        await self._catch_up()

    async def _catch_up(self) -> None:
        """Let all replicas catch up, because a deadline starts when a replica reads it."""
        for ledger in self.replicas:
            await ledger.holder("leader")

    async def _vote(self, now: float) -> None:
        votes: list[Vote | WitnessView] = []
        for key, reported in list(self.faults.items()):
            if now >= reported.ends:
                del self.faults[key]
            elif now - reported.cast >= RENEW:
                reported.cast = now
                verdict = Verdict.CLEAR if reported.clear else Verdict.FAULTY
                details = msgspec.structs.replace(
                    reported.vote.details,
                    since=reported.since,
                    sure=reported.vote.details.sure and not reported.clear,
                )
                votes += [
                    replace(reported.vote, witness=name, t=now, verdict=verdict, details=details)
                    for name in reported.witnesses
                    if name not in self.silent
                ]
        if now - self.viewed >= 1.0:
            self.viewed = now
            votes += [self._view(name, now) for name in WITNESSES if name not in self.silent]
        await self.ledger.put_votes(votes)

    def _view(self, name: str, now: float) -> WitnessView:
        return WitnessView(
            witness=name,
            t=now,
            expires_seconds=LIFE,
            known=len(NODES),
            jobs={
                job: (state.attempt, state.step)
                for job, state in self.jobs.items()
                if now >= state.steps_from
            },
        )

    # --- the world's answers ---

    async def _deliver(self, now: float) -> None:
        """Answer each row after a while, mostly with success; the row's content decides."""
        for row in await self.ledger.due(now):
            if row.id in self.seen:
                continue
            self.seen.add(row.id)
            chance = random.Random(zlib.crc32(f"{self.seed} {len(self.seen)} {row.type}".encode()))
            self.later.append(
                (now + chance.choice((0.5, 1.0, 3.0)), self._answer(row, chance.random()))
            )

    def _answer(self, row: Any, luck: float) -> Any:
        async def answer() -> None:
            data = json.loads(row.body)["data"]
            now = self.clock.monotonic()
            if row.type == "job.snapshot.requested":
                await self.ledger.mark_sent(row.id)
                if luck > 0.3:
                    self.later.append((now + 1.0, self.committed(data["job"], data["fence"])))
            elif row.type == "job.restart.requested" and luck < 0.15 and data["replace"]:
                await self.ledger.mark_dead(
                    row.id, "the spare failed its check", ResultDetail(reason_code="spare_unfit")
                )
            elif luck < 0.1 and row.type != "job.restart.requested":
                await self.ledger.mark_dead(row.id, "no answer")
            else:
                await self.ledger.mark_done(row.id)
                if row.type == "job.restart.requested":
                    self.later.append((now + 2.0, self.restarted(data)))

        return answer

    def committed(self, job: str, fence: int) -> Any:
        async def committed() -> None:
            self.jobs[job].step += 1
            data = {"state": "committed", "fence": fence}
            self.send_signal(
                Signal(
                    t=self.clock.monotonic(),
                    kind="snapshot",
                    job=job,
                    value=self.jobs[job].step,
                    data=data,
                )
            )

        return committed

    def restarted(self, data: dict[str, Any]) -> Any:
        async def restarted() -> None:
            job = self.jobs[data["job"]]
            if data["attempt"] != job.attempt:
                return
            job.attempt += 1
            for item in data["replace"]:
                job.slots[item["slot"]] = item["to"] or item["from"]
            job.steps_from = self.clock.monotonic() + 5.0
            for key in [
                key for key, fault in self.faults.items() if fault.vote.subject.job == data["job"]
            ]:
                del self.faults[key]
            await self._report_job(data["job"])

        return restarted

    async def _report_job(self, job: str) -> None:
        """Report a job to one witness; the others read it from the ledger."""
        course = self.jobs[job]
        slots = [[node, 0] for node in course.slots]
        signal = Signal(
            t=self.clock.monotonic(),
            kind="job",
            job=job,
            value=course.attempt,
            data={"slots": slots},
        )
        for name, leader in self.leaders.items():
            if name == WITNESSES[course.attempt % 3]:
                leader._engine.observe(signal)
        body = {
            "t": signal.t,
            "kind": "job",
            "job": job,
            "value": signal.value,
            "data": signal.data,
        }
        await self.ledger.put_control(Control(kind="job", key=job, body=encoded(body)))

    async def end_silence(self) -> None:
        self.silent.clear()

    def send_signal(self, signal: Signal) -> None:
        for leader in self.leaders.values():
            leader._engine.observe(signal)

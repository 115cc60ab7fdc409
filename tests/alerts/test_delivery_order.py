"""Deliverers and leaders on one ledger in virtual time, while they stall, die and take over."""

import asyncio
import itertools
import random
import time
from collections import Counter
from dataclasses import dataclass, replace

import pytest

from alerts.deliverer import PARALLEL_TARGET, Deliverer
from alerts.sender import Attempt, no_answer
from detectors.ledger.protocol import Commit, ConflictError
from detectors.ledger.sqlite import SqliteLedger
from drills.harness.virtual_time import VirtualLoop, VirtualProcess
from outrider.config.alerts import AlertsConfig
from outrider.config.ledger import LedgerSection
from outrider.incidents import ResultDetail
from testbed.deliveries import Leader, row

CHAIN = ("job.snapshot.requested", "node.quarantine.requested", "job.restart.requested")
TARGETS = ("t1", "t2")
ACCEPTED = Attempt(outcome="accepted", reason="200", reason_code="accepted")
#: A scheduler's answer, which lets the next action begin although other targets are behind.
CARRIED_OUT = replace(ACCEPTED, detail=ResultDetail(result="done"))
LEASE_SECONDS = 3.0


class VirtualLedger(SqliteLedger):
    def _become_active(self):
        """Keep the planned check: timers in virtual time cannot say whether they are cancelled."""

    async def _write(self, function, synchronous, *, lease=False):
        return await super()._write(function, "OFF", lease=lease)


@dataclass
class Delivery:
    row: str
    sender: str
    lease_holder: str | None
    began: float
    ended: float | None = None
    attempt: Attempt | None = None

    @property
    def is_accepted(self):
        return self.attempt in (ACCEPTED, CARRIED_OUT)


class Site:
    """A ledger and its deliverers. `answer` is a coroutine function of a row."""

    def __init__(self, folder, answer, **settings):
        self.section = LedgerSection(path=str(folder / "ledger.db"), lease_seconds=LEASE_SECONDS)
        self.settings = AlertsConfig(**{"poll_seconds": 0.5} | settings)
        self.answer = answer
        self.deliveries = []
        self.processes = {}
        self._ledgers = []
        self._tasks = []

    def run(self, story):
        async def play():
            self.ledger = await self._open()
            try:
                async with asyncio.timeout(600):
                    await story()
            finally:
                for process in self.processes.values():
                    process.kill()
                ends = await asyncio.gather(*self._tasks, return_exceptions=True)
                for ledger in self._ledgers:
                    await ledger.close()
                assert not [end for end in ends if isinstance(end, Exception)]

        async def main():
            await VirtualProcess(loop).spawn(play())

        loop = VirtualLoop()
        loop.run(main())

    async def _open(self):
        ledger = VirtualLedger(self.section)
        await ledger.open()
        self._ledgers.append(ledger)
        return ledger

    async def start_deliverer(self):
        name = f"d{len(self.processes)}"
        senders = [Target(self, target, name) for target in TARGETS]
        deliverer = Deliverer(await self._open(), self.settings, senders, name, random.Random(name))
        self.processes[name] = VirtualProcess(asyncio.get_running_loop())
        self._tasks.append(self.processes[name].spawn(deliverer.run()))

    def attempts(self, row_id):
        return [delivery for delivery in self.deliveries if delivery.row == row_id]

    def accepted_at(self, row_id):
        times = (done.ended for done in self.attempts(row_id) if done.is_accepted)
        return min(times, default=float("inf"))


class Target:
    types = ()
    attempts_max = 1000

    def __init__(self, site, name, deliverer):
        self.site, self.name, self.deliverer = site, name, deliverer

    async def open(self):
        pass

    async def close(self):
        pass

    async def send(self, row, now_wall):
        holder = await self.site.ledger.holder("deliverer")
        delivery = Delivery(row.id, self.deliverer, holder, time.monotonic())
        self.site.deliveries.append(delivery)
        delivery.attempt = await self.site.answer(row)
        delivery.ended = time.monotonic()
        return delivery.attempt


class Leaders:
    """Orders chains of actions, reads their results, and keeps the terms that have ended."""

    def __init__(self, site):
        self.site, self.ledger = site, site.ledger
        self.name = "w1"
        self.terms = {}
        self.fence = 0
        self.ordered = []
        self.snapshots = {}
        self.results = []

    async def commit(self, **parts):
        while (lease := await self.ledger.acquire("leader", self.name)) is None:
            await asyncio.sleep(0.5)
        self.terms[lease.term] = self.name
        commit = Commit(term=lease.term, fence_before=self.fence, fence=self.fence + 1, **parts)
        await self.ledger.commit(commit, self.name)
        self.fence += 1
        return commit

    async def order(self, chance):
        incident = f"i{len(self.ordered)}"
        names = [f"{incident}-{step}" for step in range(len(CHAIN))]
        rows = [
            row(name, kind, incident=incident, after=tuple(names[:step]), deadline=3600.0)
            for step, (name, kind) in enumerate(zip(names, CHAIN, strict=True))
        ]
        commit = await self.commit(outbox=tuple(chance.sample(rows, len(rows))))
        self.ordered.append(names)
        with pytest.raises(ConflictError):  # the request arrives twice
            await self.ledger.commit(commit, self.name)

    async def change(self, chance):
        """Let the other witness lead; an earlier term's order then arrives late."""
        await self.commit()
        if chance.random() < 0.5:
            await self.ledger.resign("leader", self.name)
        self.name = "w2" if self.name == "w1" else "w1"
        await self.commit()
        for term, name in sorted(self.terms.items())[:-1]:
            late = Commit(
                term=term, fence_before=self.fence, fence=self.fence + 1, outbox=(row("late"),)
            )
            with pytest.raises(ConflictError):
                await self.ledger.commit(late, name)

    async def read(self):
        """Handle the results, and confirm the snapshots that all targets have accepted."""
        now = time.monotonic()
        written = [
            name
            for name, *_ in self.ordered
            if name not in self.snapshots
            and all(self.site.accepted_at(f"{name}.{target}") <= now for target in TARGETS)
        ]
        self.snapshots |= dict.fromkeys(written, now)
        results = await self.ledger.results()
        self.results += [(result.decision_id, result.outcome, now) for result in results]
        await self.commit(
            effects=tuple((name, ResultDetail(step=7)) for name in written),
            results_read=tuple(result.decision_id for result in results),
        )


@pytest.mark.parametrize("seed", range(8))
def test_each_order_is_delivered_in_order_and_has_one_result(tmp_path, seed):
    chance = random.Random(seed)

    async def answer(row):
        await asyncio.sleep(chance.choice((0.0, 0.0, 0.3, 2.0)))
        busy = Attempt(outcome="retry", reason="503", reason_code="busy", retry_seconds=2.0)
        good = CARRIED_OUT if row.target == "t1" else ACCEPTED
        return chance.choice((good, good, good, no_answer(2.0), busy))

    async def disturb_deliverer():
        if process := site.processes.get(await site.ledger.holder("deliverer")):
            if chance.random() < 0.4:
                process.kill()
                await site.start_deliverer()
            else:
                process.stopped = True
                seconds = chance.uniform(0.5, 3.0) * LEASE_SECONDS
                asyncio.get_running_loop().call_later(seconds, process.resume)

    async def story():
        leaders = Leaders(site)
        for _ in range(2):
            await site.start_deliverer()
        for _ in range(8):
            await leaders.order(chance)
            await asyncio.sleep(chance.uniform(0.0, 2.0))
            if chance.random() < 0.6:
                await disturb_deliverer()
            if chance.random() < 0.4:
                await leaders.change(chance)
            await leaders.read()
        names = [name for chain in leaders.ordered for name in chain]
        while len(leaders.results) < len(names):
            await asyncio.sleep(0.5)
            await leaders.read()
        await asyncio.sleep(4 * LEASE_SECONDS)  # stalled deliverers write their late answers
        await leaders.read()

        rows = {f"{name}.{target}" for name in names for target in TARGETS}
        assert {delivery.row for delivery in site.deliveries} == rows
        assert await Leader(site.ledger).states() == dict.fromkeys(rows, "done")
        assert Counter(result[:2] for result in leaders.results) == {
            (name, "done"): 1 for name in names
        }
        for (name, _, read_t), target in itertools.product(leaders.results, TARGETS):
            assert site.accepted_at(f"{name}.{target}") <= read_t + 0.01
        for (snapshot, quarantine, restart), target in itertools.product(leaders.ordered, TARGETS):
            assert site.attempts(f"{quarantine}.{target}")[0].began >= leaders.snapshots[snapshot]
            first_restart = site.attempts(f"{restart}.{target}")[0]
            assert first_restart.began >= site.accepted_at(f"{quarantine}.{target}")
        assert all(delivery.sender == delivery.lease_holder for delivery in site.deliveries)
        for row_id in rows:
            attempts = site.attempts(row_id)
            if len({delivery.sender for delivery in attempts}) > 1:
                continue  # a change of deliverer may repeat a delivery at any time
            for earlier, later in itertools.pairwise(attempts):
                assert not earlier.is_accepted
                assert later.began >= earlier.ended + (earlier.attempt.retry_seconds or 0.0)

    site = Site(tmp_path, answer, backoff_seconds_max=2.0, breaker_seconds=2.0)
    site.run(story)


def test_a_hanging_target_gets_single_trials_and_delays_no_other(tmp_path):
    async def answer(row):
        if row.target == "t2":
            return ACCEPTED
        await asyncio.sleep(5.0)
        return no_answer(5.0)

    async def story():
        await site.start_deliverer()
        await Leader(site.ledger).put(*(row(f"a{n}", incident=f"i{n}") for n in range(60)))
        began = time.monotonic()
        await asyncio.sleep(30.0)
        assert max(site.accepted_at(f"a{n}.t2") for n in range(60)) < began + 5.0
        stuck = [delivery for delivery in site.deliveries if delivery.row.endswith("t1")]
        assert sum(delivery.began < began + 5.0 for delivery in stuck) == PARALLEL_TARGET
        trials = [delivery for delivery in stuck if delivery.began > began + 12.0]
        assert len(trials) >= 2
        assert all(one.ended + 1.0 <= later.began for one, later in itertools.pairwise(trials))

    site = Site(tmp_path, answer)
    site.run(story)


@pytest.mark.parametrize("stall_after_seconds", [0.001 * n for n in range(1, 16, 2)])
def test_a_deliverer_that_stalls_beyond_its_lease_leaves_the_row_to_the_next(
    tmp_path, stall_after_seconds
):
    """The stall begins at each step between reading a row and sending it."""

    async def answer(_):
        await asyncio.sleep(2 * LEASE_SECONDS)
        return ACCEPTED

    async def story():
        await Leader(site.ledger).put(row("a", CHAIN[1]))
        await site.start_deliverer()
        await asyncio.sleep(stall_after_seconds)
        site.processes["d0"].stopped = True
        await site.start_deliverer()
        await asyncio.sleep(2 * LEASE_SECONDS)
        site.processes["d0"].resume()
        await asyncio.sleep(3 * LEASE_SECONDS)
        assert await Leader(site.ledger).states() == {"a.t1": "done", "a.t2": "done"}
        assert all(delivery.sender == delivery.lease_holder for delivery in site.deliveries)

    site = Site(tmp_path, answer)
    site.run(story)

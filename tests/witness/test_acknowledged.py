"""What a witness has acknowledged outlives it, also while the ledger takes nothing."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace
from support.votes import make_vote
from witness_doubles import FLEET, FakeEngine

from detectors.ledger.protocol import LedgerError
from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.engine_runner import EngineRunner
from detectors.witness.local_state.acknowledged import (
    RECALLED_SECONDS,
    SIGNAL_KEPT_SECONDS,
    SIGNALS_OF_NODE_MAX,
    VOTE_KEPT_SECONDS,
    AcknowledgedStore,
)
from detectors.witness.local_state.journal import Journal
from detectors.witness.service import Witness
from drills.chaos.plan import make_plan
from drills.chaos.site import write_config
from drills.harness.settings import free_members
from outrider.base.system.clock import ManualClock
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection
from outrider.config.site import Config, read_config
from outrider.incidents import Verdict, Vote, VoteDetails, WitnessView, confirmation
from outrider.signals import Signal, Subject, encode_batch


class FullLedger(SqliteLedger):
    """A ledger whose disk is full, or that does not answer."""

    hangs = False

    async def put_votes(self, votes: list[Vote | WitnessView]) -> None:
        if self.hangs:
            await asyncio.Event().wait()
        raise LedgerError("database or disk is full")


@pytest.mark.parametrize("hangs", [False, True], ids=["full", "hangs"])
async def test_votes_survive_a_restart_while_the_ledger_takes_none(
    hangs: bool,
    ledger: SqliteLedger,
    journal: Journal,
    clock: ManualClock,
    tmp_path: Path,
) -> None:
    full = FullLedger(LedgerSection(path=str(tmp_path / "full.db")))
    full.hangs = hangs
    engine = FakeEngine()
    engine.answers = [make_vote()]
    first = EngineRunner(engine, FLEET, full, journal, clock, (1, 2))
    first.store = AcknowledgedStore(tmp_path / "kept", clock)
    running = asyncio.create_task(first.run())
    first.observe(Signal(t=1.0, kind="xid", node="n1", value=79))
    await first.stored()  # the witness acknowledges the signal after this, and is killed
    running.cancel()
    await asyncio.wait([running])

    second = EngineRunner(FakeEngine(), FLEET, ledger, journal, clock, (1, 2))
    second.store = AcknowledgedStore(tmp_path / "kept", clock)
    second.recall([])
    second.advance()
    running = asyncio.create_task(second.run())
    while not (await ledger.read_votes(0))[1]:
        await asyncio.sleep(0.005)
    await second.stored()
    running.cancel()
    await asyncio.wait([running])


def xid_vote(node: str, clock: ManualClock) -> Vote:
    subject = Subject(node=node)
    return replace(
        make_vote("gpu.fallen_off_bus", subject),
        t=clock.monotonic(),
        evidence=(confirmation(clock.monotonic(), "xid", subject, "Xid 79"),),
        details=VoteDetails(sure=True),
    )


async def restarted(store: AcknowledgedStore, path: Path, clock: ManualClock) -> AcknowledgedStore:
    if (writing := store.flush()) is not None:
        await writing
    successor = AcknowledgedStore(path, clock)
    successor.recall()
    return successor


async def test_only_votes_that_still_hold_are_cast_again(
    tmp_path: Path, clock: ManualClock
) -> None:
    path = tmp_path / "kept"
    store = AcknowledgedStore(path, clock)
    store.add_vote(xid_vote("old", clock), of_signal=True)
    clock.advance(VOTE_KEPT_SECONDS + 1)
    for node in ("faulty", "retracted", "expired", "released"):
        store.add_vote(xid_vote(node, clock), of_signal=True)
    await restarted(store, path, clock)
    store.add_vote(replace(xid_vote("retracted", clock), verdict=Verdict.CLEAR), of_signal=True)
    store.note_in_ledger(xid_vote("expired", clock))
    clock.advance(60.0)
    store.advance()
    await restarted(store, path, clock)
    with path.open("ab") as file:
        file.write(b'{"key": "torn')
    store = await restarted(store, path, clock)
    store.forget_node("released")
    for expected in (["faulty"], ["faulty"], []):
        assert [vote.subject.node for vote in store.advance()] == expected
        clock.advance(RECALLED_SECONDS)
    await restarted(store, path, clock)


async def test_the_file_stays_small_and_is_complete_after_a_failed_write(
    tmp_path: Path, clock: ManualClock
) -> None:
    path = tmp_path / "folder" / "kept"
    path.parent.write_text("not a folder")
    store = AcknowledgedStore(path, clock)
    store.add_vote(xid_vote("first", clock), of_signal=True)
    await restarted(store, path, clock)
    assert str(path) in store.error
    path.parent.unlink()
    for _ in range(30):
        for index in range(20):
            store.add_vote(xid_vote(f"n{index}", clock), of_signal=True)
        successor = await restarted(store, path, clock)
    assert not store.error and len(successor.advance()) == 21
    assert len(path.read_bytes().splitlines()) < 200 and path.stat().st_mode & 0o077 == 0


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return read_config(write_config(tmp_path, free_members(3), make_plan(1)))


@contextlib.asynccontextmanager
async def started(config: Config, clock: ManualClock) -> AsyncIterator[Witness]:
    """Yield a witness that writes nothing to its ledger, and nothing when it ends."""
    ledger = SqliteLedger(config.get(LedgerSection))
    await ledger.open()
    ledger.clock = clock
    witness = Witness(config, "w1", ledger)
    await witness._recall()
    yield witness
    await ledger.close()


async def post(witness: Witness, node: str, *signals: Signal) -> int:
    token = witness.config.get(SecuritySection).issue(node).token
    witness.clock.advance(1.0)
    first = int(witness.clock.monotonic() * 1000)
    own = [
        replace(signal, node=node, id=f"{node}/b/1/{n}") for n, signal in enumerate(signals, first)
    ]
    async with TestClient(TestServer(witness._application())) as client:
        headers = {"Authorization": f"Bearer {token}"}
        return (await client.post("/v1/signals", data=encode_batch(own), headers=headers)).status


async def faults_after(witness: Witness, seconds: float) -> set[str]:
    witness.clock.advance(seconds)
    witness.engine.advance()
    await witness.engine.stored()
    return {vote.fault for vote in witness.engine._votes.values() if isinstance(vote, Vote)}


def of_job(kind: str, value: int | str | None, **data: object) -> Signal:
    return Signal(t=0.0, kind=kind, job="j", rank=0, value=value, data=data)


def job_on(attempt: int, *nodes: str) -> Signal:
    data = {"slots": [[node, 0] for node in nodes], "attempt": attempt}
    return Signal(t=0.0, kind="job", job="j", value=attempt, data=data)


ABORTED = of_job("process_exit", -6)
#: What is sent before a restart of the witness, what after it, and the faults that follow.
ACROSS_A_RESTART = {
    "an exit waits for its cause": ([ABORTED], [], {"job.rank_exit"}),
    "the job has stepped since": ([ABORTED, of_job("step", 5, step_s=0.5)], [], set()),
    "that step began earlier": ([ABORTED, of_job("step", 5, step_s=3.0)], [], {"job.rank_exit"}),
    "the job has restarted since": ([ABORTED, job_on(2, "n1")], [], set()),
    "the job was ending": (
        [of_job("phase", "end")],
        [of_job("process_exit", 0)],
        {"job.planned_stop"},
    ),
}


@pytest.mark.parametrize("case", ACROSS_A_RESTART)
async def test_a_signal_without_a_vote_survives_restarts(
    config: Config, clock: ManualClock, case: str
) -> None:
    before, after, faults = ACROSS_A_RESTART[case]
    for signal in (job_on(1, "n1"), *before):
        async with started(config, clock) as witness:
            assert await post(witness, "n1", signal) == 200
            assert await faults_after(witness, 0.0) == set()
    async with started(config, clock) as witness:
        await post(witness, "n1", *after)
        assert await faults_after(witness, 11.0) == faults


async def test_an_xid_is_not_held_against_a_job_that_started_later(
    config: Config, clock: ManualClock
) -> None:
    async with started(config, clock) as witness:
        await post(witness, "n1", Signal(t=0.0, kind="xid", gpu=0, value=79), job_on(1, "n1"))
    async with started(config, clock) as witness:
        await faults_after(witness, 1.0)
        votes = [vote for vote in witness.engine._votes.values() if isinstance(vote, Vote)]
        assert [vote.response for vote in votes] == ["drain"]


async def test_a_restart_gives_a_node_no_rights(config: Config, clock: ManualClock) -> None:
    async with started(config, clock) as witness:
        await post(witness, "n1", job_on(1, "n1"))
        await post(witness, "n2", job_on(1, "n2", "n1"), of_job("process_exit", -9))
    async with started(config, clock) as witness:
        assert [waits for _, waits in witness.store.kept_signals()] == [True]
        assert await faults_after(witness, 11.0) == set()


async def test_a_fault_that_is_stored_nowhere_is_not_acknowledged(
    config: Config, clock: ManualClock
) -> None:
    async with started(config, clock) as witness:
        witness.store._path.mkdir(parents=True)
        xid = Signal(t=0.0, kind="xid", gpu=0, value=79)
        assert await post(witness, "n1", job_on(1, "n1"), xid) == 503
        assert (await post(witness, "n1"), await post(witness, "n2")) == (503, 200)
        witness.store._path.rmdir()
        assert await post(witness, "n1") == 200


async def test_status_warns_while_the_ledger_is_full(
    config: Config, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with started(config, clock) as witness:
        monkeypatch.setattr(witness.ledger, "put_votes", FullLedger(LedgerSection()).put_votes)
        witness.engine.advance()
        running = asyncio.create_task(witness.engine.run())
        await asyncio.sleep(0)
        assert "disk is full" in " ".join((await witness.status()).warnings)
        running.cancel()
        await asyncio.wait([running])


async def test_a_node_that_floods_displaces_only_its_own_signals(
    tmp_path: Path, clock: ManualClock
) -> None:
    store = AcknowledgedStore(tmp_path / "kept", clock)
    for number, node in enumerate(["quiet", *["loud"] * 500]):
        store.add_signal(Signal(t=0.0, kind="xid", node=node, value=13, id=str(number)))
    store = await restarted(store, tmp_path / "kept", clock)
    assert (store.signals, store.kept_signals()[0][0].node) == (1 + SIGNALS_OF_NODE_MAX, "quiet")
    clock.advance(SIGNAL_KEPT_SECONDS + 1)
    store.advance()
    await restarted(store, tmp_path / "kept", clock)
    assert store.signals == 0

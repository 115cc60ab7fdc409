"""The engine's inputs and outputs; a bug in the core does not end the witness."""

import asyncio
import contextlib
import gzip
import json
import secrets
from pathlib import Path

import pytest
from support.votes import make_vote
from witness_doubles import FLEET, FakeEngine

from detectors.core.leader.council import Council
from detectors.core.witness.engine import Engine
from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.engine_runner import EngineRunner
from detectors.witness.local_state.journal import Journal, Ring
from outrider.base.system.clock import ManualClock
from outrider.config.policy import Policy
from outrider.incidents import CopyRequest, ProbeRequest, Vote
from outrider.signals import Signal


@pytest.fixture
def engine() -> FakeEngine:
    return FakeEngine()


@pytest.fixture
def runner(
    engine: FakeEngine, ledger: SqliteLedger, journal: Journal, clock: ManualClock
) -> EngineRunner:
    return EngineRunner(engine, FLEET, ledger, journal, clock, (9471, 9479))


def vote(reason: str) -> Vote:
    return make_vote(key="k", layers=(), reason=reason, reason_code="r")


async def settle(runner: EngineRunner, ledger: SqliteLedger) -> None:
    """Run the writer until the ledger has changed."""
    task = asyncio.create_task(runner.run())
    await ledger.changed(5.0)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def test_turns_requests_into_orders_for_the_right_nodes(
    runner: EngineRunner, engine: FakeEngine, ledger: SqliteLedger
) -> None:
    await ledger.changed(0.1)
    engine.answers = [
        ProbeRequest(decision_id="p", node="n2", probers=("n1", "n3"), reason="silent"),
        CopyRequest(decision_id="c", job="j1", reason="silent"),
    ]
    runner.observe(Signal(t=1.0, kind="xid", node="n1"))
    await settle(runner, ledger)
    orders = {node: await ledger.read_orders(node, 0) for node in ("n1", "n2", "n3")}
    assert [order.order for order in orders["n1"]] == ["probe", "copy"]
    assert [order.order for order in orders["n2"]] == ["copy"]
    assert (orders["n3"][0].node, orders["n3"][0].address, orders["n3"][0].closed_port) == (
        "n2",
        "10.0.0.2",
        9479,
    )


async def test_writes_only_the_newest_vote_on_a_suspicion(
    runner: EngineRunner, engine: FakeEngine, ledger: SqliteLedger
) -> None:
    await ledger.changed(0.1)
    for reason in ("first", "second"):
        engine.answers = [vote(reason)]
        runner.advance()
    await settle(runner, ledger)
    assert [found.reason for found in (await ledger.read_votes(0))[1]] == ["second"]


def test_continues_after_a_bug_in_the_core_and_counts_it(
    runner: EngineRunner, engine: FakeEngine
) -> None:
    runner.observe(Signal(t=1.0, kind="kernel", node="n1"))
    runner.observe(Signal(t=1.0, kind="xid", node="n1"))
    assert runner.errors == 1
    assert len(engine.heard) == 2


def test_counts_all_unknown_kinds_together(runner: EngineRunner) -> None:
    for index in range(100):
        runner.observe(Signal(t=1.0, kind=f"made-up-{index}"))
    assert runner.signals == {"unknown": 100}


@pytest.mark.parametrize("slots", [None, "text", [1, 2], [["n1"]], [["n1", 0], "x"]])
def test_tolerates_malformed_slots(runner: EngineRunner, slots: object) -> None:
    runner.observe(Signal(t=1.0, kind="job", job="j2", value=1, data={"slots": slots}))
    assert runner.jobs.get("j2") is None or all(len(slot) == 2 for slot in runner.jobs["j2"].slots)


def test_an_older_attempt_does_not_replace_a_newer_one(runner: EngineRunner) -> None:
    runner.observe(Signal(t=1.0, kind="job", job="j1", value=3, data={"slots": [["n3", 0]]}))
    runner.observe(Signal(t=1.0, kind="job", job="j1", value=2, data={"slots": [["n1", 0]]}))
    assert (runner.jobs["j1"].attempt, runner.jobs["j1"].slots) == (3, (("n3", 0),))


async def test_the_journal_is_a_trace(
    runner: EngineRunner, journal: Journal, tmp_path: Path
) -> None:
    runner.observe(Signal(t=1.5, kind="xid", node="n1", value=79))
    await journal.close()
    header, line = (
        json.loads(text)
        for text in gzip.decompress(
            (tmp_path / "journal/signals.jsonl.gz").read_bytes()
        ).splitlines()
    )
    assert header["kind"] == "fleet"
    assert [node["node"] for node in header["nodes"]] == ["n1", "n2", "n3"]
    assert line == {"t": 1.5, "kind": "xid", "node": "n1", "value": 79, "to": ["w1"]}


async def test_a_full_journal_keeps_one_older_file(tmp_path: Path) -> None:
    ring = Ring(tmp_path / "x.jsonl.gz", 300, b"header\n")
    for _ in range(50):
        ring.add(secrets.token_hex(20).encode() + b"\n")
        await ring.flush()
    ring.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["x.1.jsonl.gz", "x.jsonl.gz"]
    assert gzip.decompress((tmp_path / "x.jsonl.gz").read_bytes()).startswith(b"header\n")
    assert all(path.stat().st_size <= 400 for path in tmp_path.iterdir())


async def test_a_failing_disk_affects_only_the_journal(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    ring = Ring(tmp_path / "file" / "x.jsonl.gz", 100, b"")
    ring.add(b"line\n")
    await ring.flush()
    assert ring.dropped == 1
    assert "x.jsonl" in ring.error


def test_any_node_of_a_listed_job_can_count_its_restart(runner: EngineRunner) -> None:
    def report(node, attempt=0, **data):
        names = {"node": node, "job": "s", "source": "processes", "value": attempt}
        runner.observe(Signal(t=1.0, kind="job", data={"launch": "7", "base": 0, **data}, **names))
        return runner.jobs["s@7"].attempt, [node for node, _ in runner.jobs["s@7"].slots]

    part = {"world": 2, "members": [[1, 0]], "listed": True}
    assert report("n1", slots=[["n1", 0], ["n2", 0]]) == (0, ["n1", "n2"])
    assert report("n2", **part) == (0, ["n1", "n2"])
    assert report("n2", 1, **part) == (1, ["n1", "n2"])
    assert report("n1", 1, slots=[["n1", 0], ["n2", 0]]) == (1, ["n1", "n2"])
    assert report("n3", 2, base=2, **part) == (1, ["n1", "n2"])  # requeued: the nodes may be others
    assert report("n1", 2, base=2, slots=[["n1", 0], ["n3", 0]]) == (2, ["n1", "n3"])


@pytest.mark.parametrize("source", ["launcher", "agent"])
async def test_a_job_that_is_resumed_under_a_lower_attempt_reaches_all_witnesses(
    ledger: SqliteLedger, journal: Journal, clock: ManualClock, source: str
) -> None:
    """Without snapshots a job has no fence, so only a witness that saw its end can tell."""

    def witness(name: str) -> EngineRunner:
        engine = Engine(FLEET, Policy(), name, ("w1", "w2"))
        return EngineRunner(engine, FLEET, ledger, journal, clock, (9471, 9479))

    def description(attempt: int) -> Signal:
        whole = {"slots": [["n1", 0]], "launcher": True}
        data = whole if source == "launcher" else {"members": [[0, 0]], "world": 1}
        data |= {"launch": "uid", "attempt": attempt}
        return Signal(
            t=1.0, kind="job", job="j2", node="n1", value=attempt, source=source, data=data
        )

    present, absent = witness("w1"), witness("w2")
    council = Council(FLEET, Policy(), ("w1", "w2"))

    async def share() -> None:
        await ledger.changed(0.0)
        await settle(present, ledger)
        (control,) = await ledger.controls(0)
        absent.restore_job(control.job)
        council.observe(control.job, 1.0)

    present.observe(description(3))
    await share()
    stopped = {"launch": "uid", "attempt": 3}
    present.observe(Signal(t=1.0, kind="process_exit", job="j2", rank=0, value=143, data=stopped))
    present.observe(description(1))
    await share()
    assert [state.jobs["j2@uid"].attempt for state in (present, absent, council.cluster)] == [
        1,
        1,
        1,
    ]

"""The contract that every implementation of the ledger must keep."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from support.etcd_leases import short_leases_expire_at_end
from support.votes import make_vote
from witness_doubles import CaughtUp

from detectors.ledger import protocol, sqlite
from detectors.ledger.etcd import EtcdLedger
from detectors.ledger.protocol import (
    AuditRecord,
    Commit,
    ConflictError,
    Control,
    Ledger,
    OrderTo,
    OutboxRow,
    VerdictWrite,
)
from detectors.ledger.sqlite import SqliteLedger
from outrider.config.ledger import LedgerSection
from outrider.incidents import ResultDetail, Vote
from outrider.protocol.wire import Order
from testbed.stored_incidents import encoded, incident_write, read_incident, read_incidents


def a_vote(witness: str = "w1", key: str = "node.lost|n1|b/1", expires: float = 600.0) -> Vote:
    return make_vote(
        key=key, witness=witness, incarnation="b/1", repair="investigate", expires_seconds=expires
    )


def a_row(
    decision: str,
    after: tuple[str, ...] = (),
    deadline: float = 600.0,
    kind: str = "job.restart.requested",
) -> OutboxRow:
    return OutboxRow(
        id=decision,
        decision_id=decision,
        incident="i1",
        action="restart",
        type=kind,
        body="{}",
        fence=1,
        after=after,
        deadline_seconds=deadline,
    )


@pytest.fixture
def lease_seconds() -> float:
    return 60.0


@pytest.fixture(params=["sqlite", pytest.param("etcd", marks=pytest.mark.real)])
async def pair(
    request: pytest.FixtureRequest, tmp_path: Path, lease_seconds: float
) -> AsyncIterator[tuple[Ledger, Ledger]]:
    """Yield two users of one ledger, like two processes."""
    if request.param == "etcd":
        endpoint = request.getfixturevalue("etcd")
        section = LedgerSection(
            backend="etcd",
            endpoints=(endpoint,),
            prefix=f"/{tmp_path.name}/",
            lease_seconds=lease_seconds,
        )
        made = [EtcdLedger(section), EtcdLedger(section)]
        users: list[Any] = [CaughtUp(user, made) for user in made]
    else:
        section = LedgerSection(path=str(tmp_path / "ledger.db"), lease_seconds=lease_seconds)
        made = users = [SqliteLedger(section), SqliteLedger(section)]  # type: ignore[assignment]
    for opening in made:
        await opening.open()
    yield users[0], users[1]
    for closing in made:
        await closing.close()


async def test_one_leader_at_a_time(pair: tuple[Ledger, Ledger]) -> None:
    first, second = pair
    lease = await first.acquire("leader", "w1")
    assert lease is not None
    assert lease.term == 1
    assert await second.acquire("leader", "w2") is None
    renewed = await first.acquire("leader", "w1")
    assert renewed is not None
    assert renewed.term == 1
    assert await second.holder("leader") == "w1"


async def test_a_new_leader_has_a_higher_term_and_the_former_cannot_commit(
    pair: tuple[Ledger, Ledger],
) -> None:
    first, second = pair
    old = await first.acquire("leader", "w1")
    assert old is not None
    await first.resign("leader", "w1")
    new = await second.acquire("leader", "w2")
    assert new is not None
    assert new.term > old.term
    with pytest.raises(ConflictError) as caught:
        await first.commit(Commit(term=old.term, fence_before=0, fence=1), "w1")
    assert caught.value.reason_code == "lease"
    assert (await second.leader_state()).fence == 0


async def test_the_fence_only_grows(pair: tuple[Ledger, Ledger]) -> None:
    ledger, _ = pair
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    await ledger.commit(Commit(term=lease.term, fence_before=0, fence=3), "w1")
    for before, after in ((0, 4), (3, 2)):
        with pytest.raises(ConflictError) as caught:
            await ledger.commit(Commit(term=lease.term, fence_before=before, fence=after), "w1")
        assert caught.value.reason_code == "fence"
    assert (await ledger.leader_state()).fence == 3


async def test_a_refused_commit_writes_nothing(pair: tuple[Ledger, Ledger]) -> None:
    ledger, other = pair
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    verdict = VerdictWrite(
        subject="n1",
        incarnation="b/1",
        version_before=0,
        incident="i1",
        fault="node.lost",
        state="confirmed",
    )
    await ledger.commit(
        Commit(
            term=lease.term, fence_before=0, fence=1, verdicts=(verdict,), claims=(("n9", "i1"),)
        ),
        "w1",
    )
    write = incident_write({"incident": "i2"}, {}, "confirmed")
    for clash in ({"verdicts": (verdict,)}, {"claims": (("n9", "i2"),)}):
        with pytest.raises(ConflictError):
            await ledger.commit(
                Commit(
                    term=lease.term,
                    fence_before=1,
                    fence=2,
                    incidents=(write,),
                    outbox=(a_row("d2"),),
                    **clash,
                ),
                "w1",
            )
    state = await other.leader_state()
    assert (state.fence, state.verdicts, state.claims) == (1, {("n1", "b/1"): 1}, {"n9": "i1"})
    assert await read_incidents(other) == []
    assert await other.list_rows() == []


async def test_reads_votes_from_a_position_and_keeps_the_newest_of_a_witness(
    pair: tuple[Ledger, Ledger],
) -> None:
    first, second = pair
    await first.put_votes([a_vote("w1"), a_vote("w2")])
    place, votes = await second.read_votes(0)
    assert [vote.witness for vote in votes] == ["w1", "w2"]
    await first.put_votes([a_vote("w1")])
    place, votes = await second.read_votes(place)
    assert [vote.witness for vote in votes] == ["w1"]
    _, everything = await second.read_votes(0)
    assert len(everything) == 2


async def test_a_vote_that_has_expired_is_not_read(pair: tuple[Ledger, Ledger]) -> None:
    ledger, _ = pair
    async with short_leases_expire_at_end():
        await ledger.put_votes([a_vote("w1", expires=-1.0)])
        assert (await ledger.read_votes(0))[1] == []


async def test_a_vote_that_is_read_late_expires_at_the_same_time(
    pair: tuple[Ledger, Ledger], monkeypatch: pytest.MonkeyPatch
) -> None:
    ledger, _ = pair
    await ledger.put_votes([a_vote(expires=1000.0)])
    for module in (protocol, sqlite):
        monkeypatch.setattr(
            module, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 700.0)
        )
    _, [read] = await ledger.read_votes(0)
    assert 0.0 < read.expires_seconds <= 300.0


async def test_a_row_shows_whether_its_result_was_handled(
    pair: tuple[Ledger, Ledger],
) -> None:
    ledger, other = pair
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    await ledger.commit(
        Commit(term=lease.term, fence_before=0, fence=0, outbox=(a_row("d1"), a_row("d2"))), "w1"
    )
    await ledger.mark_done("d1")
    await ledger.commit(
        Commit(term=lease.term, fence_before=0, fence=0, results_read=("d1",)), "w1"
    )
    assert {row.id: row.reported for row in await other.list_rows()} == {"d1": True, "d2": False}


async def test_another_user_notices_a_change(pair: tuple[Ledger, Ledger]) -> None:
    first, second = pair
    await second.changed(0.1)
    waiting = asyncio.create_task(second.changed(60.0))
    await first.put_votes([a_vote()])
    assert await waiting


async def commit_rows(ledger: Ledger, *rows: OutboxRow) -> None:
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    fence = (await ledger.leader_state()).fence
    await ledger.commit(Commit(term=lease.term, fence_before=fence, fence=fence, outbox=rows), "w1")


async def test_a_row_waits_for_the_one_before_it(pair: tuple[Ledger, Ledger]) -> None:
    ledger, deliverer = pair
    await commit_rows(ledger, a_row("a"), a_row("b", after=("a",)))
    assert [row.id for row in await deliverer.due(time.monotonic())] == ["a"]
    await deliverer.mark_done("a")
    assert [row.id for row in await deliverer.due(time.monotonic())] == ["b"]


async def test_a_row_does_not_wait_for_one_past_its_deadline(
    pair: tuple[Ledger, Ledger],
) -> None:
    ledger, deliverer = pair
    await commit_rows(ledger, a_row("a", deadline=500.0), a_row("b", after=("a",)))
    assert [row.id for row in await deliverer.due(time.monotonic() + 501.0)] == ["a", "b"]


async def test_retries_a_failed_row_and_a_dead_one_only_when_requeued(
    pair: tuple[Ledger, Ledger],
) -> None:
    ledger, deliverer = pair
    await commit_rows(ledger, a_row("a"))
    await deliverer.mark_failed("a", "500", retry_seconds=300.0)
    assert await deliverer.due(time.monotonic()) == []
    assert [row.attempts for row in await deliverer.due(time.monotonic() + 301.0)] == [1]
    await deliverer.mark_dead("a", "gave up")
    assert await deliverer.due(time.monotonic() + 301.0) == []
    assert [result.outcome for result in await ledger.results()] == ["failed"]
    assert await deliverer.requeue("a")
    assert not await deliverer.requeue("a")
    assert [row.attempts for row in await deliverer.due(time.monotonic())] == [0]


async def test_a_row_sent_to_two_targets_is_done_when_both_are(pair: tuple[Ledger, Ledger]) -> None:
    ledger, deliverer = pair
    await commit_rows(ledger, a_row("a"), a_row("b", after=("a",)))
    rows = await deliverer.fan_out("a", ["slurm", "pager"])
    assert [row.id for row in rows] == ["a.slurm", "a.pager"]
    await deliverer.mark_done("a.slurm")
    assert await ledger.results() == []
    assert "b" not in [row.id for row in await deliverer.due(time.monotonic())]
    await deliverer.mark_done("a.pager")
    assert [(result.decision_id, result.outcome) for result in await ledger.results()] == [
        ("a", "done")
    ]


ANSWERS = {
    "received": ("done", ResultDetail(status=200)),
    "receiver refuses": ("dead", ResultDetail(reason_code="refused")),
    "receiver hangs": ("pending", None),
    "restarted": ("done", ResultDetail(result="done", attempt=2)),
    "cancelled": ("done", ResultDetail(result="job_over")),
    "bad spare": ("dead", ResultDetail(result="failed", reason_code="spare_unfit")),
    "not mine": ("dead", ResultDetail(result="failed", reason_code="no_such_job")),
}


@pytest.mark.parametrize("targets", [("a", "z"), ("z", "a")])
@pytest.mark.parametrize(
    ("deciding", "other", "outcome"),
    [
        ("cancelled", "received", "done"),
        ("cancelled", "not mine", "done"),
        ("restarted", "receiver refuses", "done"),
        ("restarted", "receiver hangs", "done"),
        ("restarted", "cancelled", "done"),
        ("bad spare", "received", "failed"),
        ("bad spare", "receiver refuses", "failed"),
        ("bad spare", "receiver hangs", "failed"),
        ("receiver refuses", "received", "failed"),
    ],
)
async def test_one_targets_answer_does_not_hide_anothers(
    pair: tuple[Ledger, Ledger], targets: tuple[str, str], deciding: str, other: str, outcome: str
) -> None:
    ledger, deliverer = pair
    await commit_rows(ledger, a_row("r", deadline=-1.0))
    await deliverer.fan_out("r", list(targets))
    errors = set()
    for target, name in zip(targets, (deciding, other), strict=True):
        state, detail = ANSWERS[name]
        if state == "done":
            await deliverer.mark_done(f"r.{target}", detail)
        elif state == "dead":
            await deliverer.mark_dead(f"r.{target}", name, detail)
            errors.add(f"{target}: {name}")
    (result,) = await ledger.results()
    assert result.outcome == outcome
    assert msgspec.structs.replace(result.detail, error=None) == ANSWERS[deciding][1]
    assert set(result.detail.error.split("; ") if result.detail.error else ()) == errors


async def test_returns_a_result_until_it_was_handled(pair: tuple[Ledger, Ledger]) -> None:
    ledger, _ = pair
    await commit_rows(ledger, a_row("a"))
    await ledger.mark_done("a", ResultDetail(status=200))
    assert [result.detail for result in await ledger.results()] == [ResultDetail(status=200)]
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    await ledger.commit(Commit(term=lease.term, fence_before=0, fence=0, results_read=("a",)), "w1")
    assert await ledger.results() == []


async def test_returns_each_order_once_for_each_node_and_in_order(
    pair: tuple[Ledger, Ledger],
) -> None:
    first, second = pair
    probe = Order(number=0, id="p1", order="probe", node="n1")
    await first.put_orders([OrderTo(to="n2", order=probe), OrderTo(to="n3", order=probe)])
    await second.put_orders(
        [
            OrderTo(to="n2", order=probe),
            OrderTo(to="n2", order=Order(number=0, id="c1", order="copy")),
        ]
    )
    orders = await second.read_orders("n2", 0)
    assert [order.id for order in orders] == ["p1", "c1"]
    assert await first.read_orders("n2", orders[-1].number) == []
    assert await first.read_orders("n1", 0) == []


async def test_a_stop_order_is_kept_until_the_node_is_released(pair: tuple[Ledger, Ledger]) -> None:
    ledger, _ = pair
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    stop = OrderTo(
        to="n1", order=Order(number=0, id="s1", order="stop", fence=1), keep_seconds=None
    )
    await ledger.commit(Commit(term=lease.term, fence_before=0, fence=1, orders=(stop,)), "w1")
    assert [order.order for order in await ledger.read_orders("n1", 0)] == ["stop"]
    await ledger.commit(
        Commit(term=lease.term, fence_before=1, fence=1, orders_cleared=("n1",)), "w1"
    )
    assert await ledger.read_orders("n1", 0) == []


async def test_keeps_controls_until_they_are_deleted(pair: tuple[Ledger, Ledger]) -> None:
    first, second = pair
    await first.put_control(
        Control(kind="maintenance", key="n1", body=encoded({"by": "anna"}), seconds_left=100.0)
    )
    await first.put_control(Control(kind="pause", key="*", body=encoded({})))
    assert [(control.kind, control.key) for control in await second.controls()] == [
        ("maintenance", "n1"),
        ("pause", "*"),
    ]
    assert (await second.control("maintenance", "n1")).origin == (await first.controls())[0].origin
    assert await second.control("maintenance", "*") is None
    await second.put_control(
        Control(kind="maintenance", key="n1", body=encoded({}), seconds_left=0)
    )
    assert [control.kind for control in await first.controls()] == ["pause"]
    assert await first.control("maintenance", "n1") is None


async def test_a_job_that_is_known_is_not_read_again_until_it_changes(
    pair: tuple[Ledger, Ledger],
) -> None:
    first, second = pair
    await first.put_control(Control(kind="job", key="j1", body=encoded({"value": 1})))
    await first.put_control(Control(kind="pause", key="*", body=encoded({})))
    place = (await second.controls())[0].number
    assert [control.kind for control in await second.controls(place)] == ["pause"]
    await first.put_control(Control(kind="job", key="j1", body=encoded({"value": 2})))
    assert [control.kind for control in await second.controls(place)] == ["pause", "job"]


async def test_finds_an_incident_by_the_beginning_of_its_id(
    pair: tuple[Ledger, Ledger],
) -> None:
    ledger, _ = pair
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    for state in ("suspected", "confirmed"):
        write = incident_write({"incident": "abcdef", "state": state}, {"event": state})
        await ledger.commit(
            Commit(
                term=lease.term,
                fence_before=0,
                fence=0,
                incidents=(write,),
                audit=(AuditRecord(incident="abcdef", what=state),),
            ),
            "w1",
        )
    found = await read_incident(ledger, "abc")
    assert found is not None
    assert found["state"] == "confirmed"
    assert [line["event"] for line in found["history"]] == ["suspected", "confirmed"]
    assert len(await ledger.audit(incident="abcdef")) == 2
    assert await read_incident(ledger, "x") is None


async def test_an_action_past_its_deadline_has_timed_out(
    pair: tuple[Ledger, Ledger],
) -> None:
    ledger, _ = pair
    await commit_rows(ledger, a_row("a", deadline=-1.0), a_row("b"))
    assert [(result.decision_id, result.outcome) for result in await ledger.results()] == [
        ("a", "timed_out")
    ]


async def test_an_effect_ends_an_action_before_its_receiver_does(
    pair: tuple[Ledger, Ledger],
) -> None:
    ledger, deliverer = pair
    await commit_rows(ledger, a_row("a", kind="job.snapshot.requested"), a_row("b", after=("a",)))
    await deliverer.mark_sent("a")
    assert [row.id for row in await deliverer.due(time.monotonic())] == []
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    await ledger.commit(
        Commit(term=lease.term, fence_before=0, fence=0, effects=(("a", ResultDetail(step=7)),)),
        "w1",
    )
    assert [row.id for row in await deliverer.due(time.monotonic())] == ["b"]
    assert [result.detail for result in await ledger.results()] == [ResultDetail(step=7)]


@pytest.mark.parametrize(("result", "due"), [("done", ["b.slurm"]), (None, [])])
async def test_a_silent_receiver_holds_back_only_its_own_rows_once_a_scheduler_has_acted(
    pair: tuple[Ledger, Ledger], result: str | None, due: list[str]
) -> None:
    ledger, deliverer = pair
    await commit_rows(ledger, a_row("a"), a_row("b", after=("a",)))
    for row in "ab":
        await deliverer.fan_out(row, ["slurm", "hook"])
    await deliverer.mark_done("a.slurm", ResultDetail(result=result))
    assert [row.id for row in await deliverer.due(time.monotonic())] == ["a.hook", *due]


async def test_only_nodes_with_new_orders_are_woken(pair: tuple[Ledger, Ledger]) -> None:
    first, second = pair
    place, _ = await second.new_orders(0)
    await first.put_orders(
        [OrderTo(to="n2", order=Order(number=0, id="p1", order="probe", node="n1"))]
    )
    place, nodes = await second.new_orders(place)
    assert nodes == {"n2"}
    assert await second.new_orders(place) == (place, set())


@pytest.mark.parametrize("lease_seconds", [0.5])
async def test_a_leader_whose_lease_has_expired_cannot_commit(pair: tuple[Ledger, Ledger]) -> None:
    first, second = pair
    async with short_leases_expire_at_end():
        lease = await first.acquire("leader", "w1")
    assert lease is not None
    while await second.holder("leader") is not None:
        await asyncio.sleep(0.1)
    with pytest.raises(ConflictError):
        await first.commit(Commit(term=lease.term, fence_before=0, fence=1), "w1")

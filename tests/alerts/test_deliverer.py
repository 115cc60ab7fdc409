"""The deliverer with real ledgers and receivers: at least once, in order, no endless retries."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable

import msgspec
import pytest

from alerts.deliverer import Deliverer
from alerts.disabled_targets import CircuitBreaker, disabled_targets, enable_target
from alerts.registry import make_senders
from detectors.ledger import make_ledger
from detectors.ledger.protocol import Control, Ledger
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import Target
from outrider.incidents import ResultDetail
from testbed.deliveries import SECRET, Leader, row, until
from testbed.stored_incidents import encoded

QUICK = {
    "poll_seconds": 0.01,
    "backoff_seconds": 0.01,
    "backoff_seconds_max": 0.05,
    "breaker_seconds": 0.2,
}
#: Runs a test on SQLite and on etcd.
on_both = pytest.mark.parametrize(
    "leader", ["sqlite", pytest.param("etcd", marks=pytest.mark.real)], indirect=True
)
SNAPSHOT, QUARANTINE, RESTART = (
    "job.snapshot.requested",
    "node.quarantine.requested",
    "job.restart.requested",
)


@pytest.fixture
async def deliver(leader: Leader) -> AsyncIterator[Callable[..., Deliverer]]:
    """Start deliverers for given targets."""
    tasks: list[asyncio.Task[None]] = []

    def start(
        *targets: Target, holder: str = "d1", ledger: Ledger | None = None, **settings: float
    ) -> Deliverer:
        ledger = ledger or leader.ledger
        config = AlertsConfig(targets=targets, **(QUICK | settings))
        deliverer = Deliverer(
            ledger, config, make_senders(config, ledger, "site"), holder, random.Random(7)
        )
        deliverer.task = asyncio.create_task(deliverer.run())
        tasks.append(deliverer.task)
        return deliverer

    yield start
    for task in tasks:
        await end(task)


async def end(task: asyncio.Task[None]) -> None:
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def stop(deliverer: Deliverer) -> None:
    """Stop one deliverer before the test ends."""
    await end(deliverer.task)


def to(receiver, secret_file: str, name: str = "t1", **more: object) -> Target:
    settings = {"timeout_seconds": 60.0} | more
    return Target(name=name, url=receiver.url, secret_files=(secret_file,), **settings)


async def state_is(leader: Leader, name: str, state: str) -> None:
    async def reached() -> bool:
        return (await leader.states()).get(name) == state

    await until(reached)


@on_both
async def test_delivers_row_to_targets_that_handle_its_type(
    leader, deliver, serve, secret_file
) -> None:
    all_, some, none = await serve(), await serve(), await serve()
    deliver(
        to(all_, secret_file),
        to(some, secret_file, "t2", types=(RESTART,)),
        to(none, secret_file, "t3", types=(SNAPSHOT,)),
    )
    await leader.put(row("a"))
    await state_is(leader, "a.t2", "done")
    await state_is(leader, "a.t1", "done")
    assert (all_.ids, some.ids, none.ids) == (["a.t1"], ["a.t2"], [])


@on_both
async def test_delivers_actions_of_one_incident_in_order(
    leader, deliver, serve, secret_file
) -> None:
    receiver = await serve(500, 500, 200)
    deliver(to(receiver, secret_file))
    await leader.put(
        row("c", RESTART, after=("b",)), row("b", QUARANTINE, after=("a",)), row("a", SNAPSHOT)
    )
    await state_is(leader, "a.t1", "sent")
    assert receiver.ids == ["a.t1"] * 3
    await leader.confirm_snapshot("a.t1")
    await state_is(leader, "c.t1", "done")
    assert receiver.ids == ["a.t1"] * 3 + ["b.t1", "c.t1"]


@on_both
async def test_missing_snapshot_delays_restart_only_until_its_deadline(
    leader, deliver, serve, secret_file
) -> None:
    receiver = await serve()
    deliver(to(receiver, secret_file))
    await leader.put(row("a", SNAPSHOT, deadline=600.0), row("b", after=("a",), deadline=1200.0))
    await state_is(leader, "a.t1", "sent")
    assert receiver.ids == ["a.t1"]
    await leader.commit(waits_extended=(("a", 0.2),))
    await state_is(leader, "b.t1", "done")
    assert receiver.ids == ["a.t1", "b.t1"]


@pytest.mark.parametrize(
    ("answers", "state", "tries", "code"),
    [
        ((500, 503, 200), "done", 3, None),
        (((503, {"retry-after": "0"}), 200), "done", 2, None),
        ((401,), "dead", 4, "unauthorised"),
        (((302, {"location": "http://127.0.0.1:9/elsewhere"}),), "dead", 1, "redirect"),
        ((422,), "dead", 1, "refused"),
        ((410,), "dead", 1, "gone"),
    ],
    ids=["fails twice", "asks to wait", "wrong token", "redirects", "refuses", "gone"],
)
async def test_answer_decides_final_state_of_row(
    leader, deliver, serve, secret_file, answers, state, tries, code
) -> None:
    receiver = await serve(*answers)
    deliver(to(receiver, secret_file, attempts_max=4))
    await leader.put(row("a"))
    await state_is(leader, "a.t1", state)
    assert len(receiver.got) == tries
    (found,) = await leader.ledger.list_rows()
    assert found.detail.reason_code == code


async def test_resends_with_same_id_after_time_out(leader, deliver, serve, secret_file) -> None:
    async def hang(_) -> int:
        await asyncio.Event().wait()

    receiver = await serve(hang, 200)
    deliver(to(receiver, secret_file, timeout_seconds=0.2, attempts_max=10_000))
    await leader.put(row("a"))
    await state_is(leader, "a.t1", "done")
    assert len(receiver.ids) >= 2 and set(receiver.ids) == {"a.t1"}


@on_both
async def test_target_stays_disabled_for_next_deliverer_until_enabled(
    leader, deliver, serve, secret_file
) -> None:
    receiver = await serve(410, 200)
    first = deliver(to(receiver, secret_file))
    await leader.put(row("a"))
    await state_is(leader, "a.t1", "dead")
    await stop(first)
    other = make_ledger(leader.section)
    await other.open()
    try:
        second = deliver(to(receiver, secret_file), holder="d2", ledger=other)
        await leader.put(row("b"))
        await state_is(leader, "b.t1", "dead")
        assert receiver.ids == ["a.t1"]
        (gone,) = await disabled_targets(leader.ledger)
        assert (gone.target, "410" in gone.reason) == ("t1", True)
        assert not await enable_target(leader.ledger, "t2", "no such")
        assert await enable_target(leader.ledger, "t1", "moved back")
        await until(lambda: not second.routes["t1"].breaker.disabled)
        assert await leader.ledger.requeue("b.t1")
        await state_is(leader, "b.t1", "done")
        assert receiver.ids == ["a.t1", "b.t1"]
        entries = [entry for entry in await leader.ledger.audit() if entry.what == "enable"]
        assert [(msgspec.json.decode(entry.target), entry.why) for entry in entries] == [
            ("t1", "moved back")
        ]
        await stop(second)
    finally:
        await other.close()


def test_late_success_does_not_enable_disabled_target() -> None:
    breaker = CircuitBreaker(5, 30.0)
    breaker.record("gone", 1.0)
    breaker.record("accepted", 1.1)
    assert breaker.is_open(1.2)


def test_pause_of_a_failing_target_begins_short_and_doubles() -> None:
    breaker = CircuitBreaker(5, 30.0)
    for _ in range(20):  # most were in flight when it opened
        breaker.record("retry", 100.0)
    pauses = [breaker.closed_at - 100.0]
    for _ in range(6):
        now = breaker.closed_at
        assert breaker.capacity(16, 0, now - 0.01) == 0 and breaker.capacity(16, 0, now) == 1
        breaker.record("retry", now)
        pauses.append(breaker.closed_at - now)
    assert pauses == [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0]
    breaker.record("accepted", 500.0)
    assert breaker.capacity(16, 0, 500.0) == 16


@on_both
async def test_delivers_requeued_dead_letter(leader, deliver, serve, secret_file) -> None:
    receiver = await serve(422, 200)
    deliver(to(receiver, secret_file))
    await leader.put(row("a"))
    await state_is(leader, "a.t1", "dead")
    assert await leader.ledger.requeue("a.t1")
    await state_is(leader, "a.t1", "done")


@on_both
async def test_dry_run_records_body_without_sending(leader, deliver, serve, secret_file) -> None:
    receiver = await serve()
    deliver(to(receiver, secret_file))
    message = row("a", dry_run=True, job="j1")
    await leader.put(message)
    await state_is(leader, "a", "done")
    (found,) = await leader.ledger.list_rows()
    assert receiver.got == []
    assert found.detail == ResultDetail(dry_run=True, would_send=message.body, to=("t1",))


async def test_action_without_target_becomes_dead_letter(leader, deliver) -> None:
    deliver()
    await leader.put(row("a", RESTART), row("b", "incident.confirmed"))
    await state_is(leader, "a", "dead")
    await state_is(leader, "b", "done")


@on_both
async def test_pause_holds_actions_until_their_deadline(
    leader, deliver, serve, secret_file
) -> None:
    receiver = await serve()
    await leader.ledger.put_control(Control(kind="pause", key="*", body=encoded({"who": "ann"})))
    chain = (row("q", QUARANTINE), row("r", RESTART, after=("q",)))
    late = (
        row("late", RESTART, incident="i2", deadline=0.2),
        row("news", "incident.confirmed", incident="i3"),
        row("back", "node.release.requested", incident="i4"),
    )
    await leader.put(*chain, *late)
    deliver(to(receiver, secret_file))
    await state_is(leader, "late", "dead")
    await state_is(leader, "back.t1", "done")
    await state_is(leader, "news.t1", "done")
    assert sorted(receiver.ids) == ["back.t1", "news.t1"]
    (dead,) = await leader.ledger.list_rows(state="dead")
    assert (dead.detail.reason_code, "paused all actions" in dead.error) == ("paused", True)
    await leader.ledger.put_control(
        Control(kind="pause", key="*", body=encoded({}), seconds_left=0)
    )
    await state_is(leader, "r.t1", "done")
    assert receiver.ids[2:] == ["q.t1", "r.t1"]


async def test_reloads_replaced_secret_file(leader, deliver, serve, secret_file) -> None:
    receiver = await serve()
    deliver(to(receiver, secret_file, attempts_max=10_000))
    with open(secret_file, "w", encoding="ascii") as file:
        file.write("whsec_" + "bmV3" * 8)
    await leader.put(row("a"))
    await state_is(leader, "a.t1", "failed")
    with open(secret_file, "w", encoding="ascii") as file:
        file.write(SECRET + "\n")
    await state_is(leader, "a.t1", "done")


@on_both
async def test_standby_takes_over_when_active_deliverer_stops(
    leader, deliver, serve, secret_file
) -> None:
    receiver = await serve()
    first = deliver(to(receiver, secret_file), holder="d1")

    async def held() -> bool:
        return await leader.ledger.holder("deliverer") == first.holder

    await until(held)
    other = make_ledger(leader.section)
    await other.open()
    try:
        second = deliver(to(receiver, secret_file), holder="d2", ledger=other)
        await leader.put(*(row(f"a{n}", incident=f"i{n}") for n in range(50)))

        async def all_done() -> bool:  # deliveries in flight may be repeated when a deliverer stops
            return list((await leader.states()).values()) == ["done"] * 50

        await until(all_done)
        await stop(first)

        async def taken_over() -> bool:
            return await leader.ledger.holder("deliverer") == second.holder

        await until(taken_over)
        await leader.put(row("b", incident="b"))
        await until(lambda: "b.t1" in receiver.effects)
        await stop(second)
    finally:
        await other.close()
    assert sorted(receiver.ids) == sorted(set(receiver.ids)), "no row was sent twice"


async def test_audits_every_attempt(leader, deliver, serve, secret_file) -> None:
    receiver = await serve(500, 200)
    deliver(to(receiver, secret_file))
    await leader.put(row("a"))
    await state_is(leader, "a.t1", "done")

    async def audited() -> bool:
        return len(await leader.ledger.audit(incident="i1")) == 2

    await until(audited)
    entries = await leader.ledger.audit(incident="i1")
    assert [entry.outcome for entry in entries] == ["accepted", "retry"]
    assert all(
        entry.wall.startswith("20") and entry.who == "deliverer" and entry.why for entry in entries
    )

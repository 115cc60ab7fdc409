"""Restarts of jobs that `outrider run` started: its launchers first, then the scheduler."""

import asyncio
import random

import pytest

from alerts.deliverer import Deliverer
from alerts.registry import make_senders
from alerts.schedulers.launcher import LauncherRestarts
from detectors.core.leader.council_state import CouncilState, JobRecord
from detectors.core.leader.stored_state import encode_state
from detectors.ledger.protocol import Control, OutboxRow
from outrider.config.alerts import AlertsConfig, SpareCheck
from outrider.config.targets import Target
from outrider.model.recovery.restart_budget import FailureCount, FirstStep
from testbed.deliveries import Leader, Receiver, row, until
from testbed.stored_incidents import encoded

LOST = [{"slot": 1, "from": "n2", "to": None}]


async def report_job(leader: Leader, attempt: int, nodes: str, spares: str, **more: object) -> None:
    """Write the job's row as a witness does after the launcher's report."""
    slots = [[node, 0] for node in nodes.split()]
    data = {"slots": slots, "spares": spares.split(), "launcher": True, "attempt": attempt} | more
    signal = {"t": 1.0, "kind": "job", "job": "llm", "value": attempt, "data": data}
    await leader.ledger.put_control(Control(kind="job", key="llm", body=encoded(signal)))


async def restart_ordered(leader: Leader, node: str) -> object:
    orders = await leader.ledger.read_orders(node, 0)
    return next((order for order in orders if order.order == "restart"), None)


@pytest.fixture
async def receiver(serve) -> Receiver:
    return await serve(200)


@pytest.fixture
def scheduler_webhook(secret_file: str, receiver: Receiver) -> Target:
    return Target(
        name="scheduler", url=receiver.url, secret_files=(secret_file,), timeout_seconds=60.0
    )


async def deliver(leader: Leader, *targets: Target, start_seconds: float = 600.0) -> asyncio.Task:
    config = AlertsConfig(targets=targets, poll_seconds=0.01)
    senders = make_senders(config, leader.ledger, "site")
    deliverer = Deliverer(leader.ledger, config, senders, "d1", random.Random(7))
    deliverer.launchers = LauncherRestarts(leader.ledger, start_seconds)
    return asyncio.create_task(deliverer.run())


@pytest.mark.parametrize("with_scheduler", [False, True])
async def test_launchers_restart_the_job_in_its_allocation(
    leader: Leader, receiver: Receiver, scheduler_webhook: Target, with_scheduler: bool
) -> None:
    await report_job(leader, 1, "n1 n2", "n3")
    task = await deliver(leader, *([scheduler_webhook] if with_scheduler else []))
    await leader.put(
        row("r1", job="llm", attempt=1, replace=LOST, placement={"in_allocation": True})
    )
    await until(lambda: restart_ordered(leader, "n1"))
    order = await restart_ordered(leader, "n3")
    assert (order.job, order.attempt, order.fence, order.without) == ("llm", 1, 1, ("n2",))
    assert await restart_ordered(leader, "n2") is None, "the lost node"
    await report_job(leader, 2, "n1 n3", "")

    async def all_done() -> bool:
        return set((await leader.states()).values()) == {"done"}

    await until(all_done)
    assert receiver.got == [], "the scheduler has nothing to do"
    task.cancel()


@pytest.mark.parametrize("why", ["no spare", "no launcher"])
async def test_scheduler_restarts_what_the_launchers_cannot(
    leader: Leader, receiver: Receiver, scheduler_webhook: Target, why: str
) -> None:
    await report_job(
        leader, 1003, "n1 n2", "" if why == "no spare" else "n3", launcher=why != "no launcher"
    )
    task = await deliver(leader, scheduler_webhook)
    placement = {"in_allocation": why != "no spare"}
    await leader.put(row("r1", job="llm", attempt=1003, replace=LOST, placement=placement))
    await until(lambda: receiver.got)
    attempt = receiver.got[0][1]["data"]["attempt"]
    assert attempt == (1003 if why == "no launcher" else 2), "schedulers count the starts of a job"
    task.cancel()


async def test_a_spare_in_the_allocation_is_checked_before_the_launchers_get_the_order(
    leader: Leader,
) -> None:
    await report_job(leader, 1, "n1 n2", "n3 n4")
    check = SpareCheck(command=("test", "{node}", "!=", "n3"))
    moves = [{"slot": 1, "from": "n2", "to": "n3"}]
    order = row("r1", job="llm", attempt=1, replace=moves, placement={"in_allocation": True})
    refusal = await LauncherRestarts(leader.ledger, check=check).restart(order)
    assert (refusal.reason_code, refusal.detail.nodes) == ("spare_unfit", ("n3",))
    assert await restart_ordered(leader, "n1") is None


@pytest.mark.parametrize(
    ("snapshot", "steps_in", "is_graceful"),
    [
        ("unanswered", 2, True),
        ("unanswered", 1, False),
        ("of another job", 2, False),
        ("committed", 2, False),
        ("stalled", 2, False),
        ("too slow", 2, False),
    ],
)
async def test_ranks_that_have_not_answered_their_snapshot_save_before_they_end(
    leader: Leader, snapshot: str, steps_in: int, is_graceful: bool
) -> None:
    await report_job(leader, 2, "n1 n2", "n3")
    job = "vit" if snapshot == "of another job" else "llm"
    order = row("r1", after=("s1",), job="llm", attempt=2, placement={"in_allocation": True})
    record = JobRecord(failures=FailureCount(first_step=FirstStep(steps_in, 1, 0.0)))
    await leader.commit(
        outbox=(row("s1", "job.snapshot.requested", deadline=5.0, job=job), order),
        council=encode_state(CouncilState(jobs={"llm": record})),
        waits_extended=(("s1", 600.0),) if snapshot in ("stalled", "too slow") else (),
        waits_ended=("s1",) if snapshot == "stalled" else (),
    )
    if snapshot == "committed":
        await leader.confirm_snapshot("s1")
    task = asyncio.create_task(LauncherRestarts(leader.ledger, 600.0).restart(order))
    await until(lambda: restart_ordered(leader, "n1"))
    task.cancel()
    assert (await restart_ordered(leader, "n1")).placement.graceful is is_graceful


async def test_launchers_that_start_nothing_are_reported_to_the_controller(leader: Leader) -> None:
    await report_job(leader, 1, "n1 n2", "n3")
    order = row("r1", job="llm", attempt=1, replace=LOST, placement={"in_allocation": True})
    outcome = await LauncherRestarts(leader.ledger, start_seconds=0).restart(order)
    assert (await restart_ordered(leader, "n1")).without == ("n2",)
    assert (outcome.outcome, outcome.reason_code) == ("refused", "no_start")


@pytest.mark.parametrize(
    ("more", "has_launchers", "is_passed_on"),
    [
        ({}, True, True),
        ({}, False, False),
        ({"has_launchers": False}, True, False),
        ({"graceful": True}, True, False),
        ({"suspects": ["n2"]}, True, False),
    ],
)
async def test_launchers_leave_a_lost_node_while_the_scheduler_finds_another(
    leader: Leader,
    more: dict[str, object],
    has_launchers: bool,
    is_passed_on: bool,
) -> None:
    await report_job(leader, 1, "n1 n2", "", launcher=has_launchers)
    placement = {"in_allocation": False, "has_launchers": True} | more
    order = row("r1", job="llm", attempt=1, replace=LOST, placement=placement)
    restarts = LauncherRestarts(leader.ledger)
    assert isinstance(await restarts.restart(order), OutboxRow)
    assert await restart_ordered(leader, "n1") is None
    await restarts.wait_for_nodes(order)
    passed_on = await restart_ordered(leader, "n1")
    assert (passed_on and passed_on.without) == (("n2",) if is_passed_on else None)

"""What names all nodes of a job is stored, decoded and judged once."""

import asyncio

import msgspec
import pytest
from test_node_rights import Site, description, membership

from detectors.ledger.protocol import OrderTo
from detectors.witness.intake.job_descriptions import BatchDecoder
from detectors.witness.intake.job_membership import typed_job
from detectors.witness.intake.node_rights import NodeRights
from detectors.witness.order_board import OrderBoard
from outrider.model.fleet import Job
from outrider.protocol.wire import Order, decode_orders, rank_ranges
from outrider.signals import Signal, encode_batch

NODES = [f"n{number}" for number in range(200)]
SLOTS = [(node, gpu) for node in NODES for gpu in range(8)]
SURVIVORS = tuple(rank for rank in range(len(SLOTS)) if rank not in (8, 9, 77))
PUBLISH = Order(number=0, id="p", order="publish", job="j", rank_ranges=rank_ranges(SURVIVORS))


async def test_an_agent_gets_the_ranks_of_a_shared_order_as_ranges(ledger):
    board = OrderBoard(ledger)
    await board.refresh()
    poll = asyncio.create_task(board.poll("n5", 0, 60.0))
    await ledger.put_orders([OrderTo(nodes=tuple(NODES), order=PUBLISH)])
    await board.refresh()
    short = await poll
    (new,) = decode_orders(short)
    assert new.with_listed_ranks().ranks == SURVIVORS and len(short) < 200
    assert await board.poll("n5", new.number, 0.0) == await board.poll("other", 0, 0.0) == b"[]"


async def test_own_and_shared_orders_come_in_their_order_and_end(ledger):
    board = OrderBoard(ledger)
    own = [OrderTo(to="n1", order=Order(number=0, id=name, order="probe")) for name in "ac"]
    over = OrderTo(nodes=("n1", "n2"), order=Order(number=0, id="x", order="copy"), keep_seconds=-1)
    await ledger.put_orders([own[0], OrderTo(nodes=("n1", "n2"), order=PUBLISH), over, own[1]])
    for _ in range(2):  # before and after the board has read the ledger
        assert [order.id for order in decode_orders(await board.poll("n1", 0, 0.0))] == [
            "a",
            "p",
            "c",
        ]
        assert [order.id for order in decode_orders(await board.poll("n2", 0, 0.0))] == ["p"]
        await board.refresh()


def described(node, **data):
    job = Signal(t=1.0, kind="job", node=node, job="j", value=1, source="launcher", data=data)
    return encode_batch([Signal(t=1.0, kind="xid", node=node, value=79), job])


@pytest.mark.parametrize("form", [{"slots": SLOTS}, {"nodes": [(node, 8) for node in NODES]}])
def test_all_launchers_descriptions_share_their_slots(form):
    decoder = BatchDecoder()
    (xid, first), (_, second) = (decoder.decode(described(n, fence=3, **form)) for n in NODES[:2])
    assert (xid.value, first.node, second.node) == (79, "n0", "n1")
    assert first.data == {"fence": 3, "slots": tuple(SLOTS)}
    assert typed_job(second).data["slots"] is first.data["slots"]


def test_malformed_large_descriptions_are_refused():
    decoder = BatchDecoder()
    assert typed_job(decoder.decode(described("n0", slots=[*SLOTS, (1, 2)]))[1]) is None
    for nodes in ([("n0", 0)], [("n0", 1024)] * 1000, "n0"):
        with pytest.raises(msgspec.ValidationError):
            decoder.decode(described("n0", nodes=nodes))


def test_a_deputys_description_waits_for_all_nodes_also_behind_its_own_ranks():
    site = Site()
    assert site.send("n0", description(*NODES)) == []
    for rank, node in enumerate(NODES):
        assert not site.jobs
        site.send(node, membership(rank, world=len(NODES)))
    assert len(site.jobs["j"].slots) == len(NODES)


async def test_long_polls_end_together_and_never_late(ledger, monkeypatch):
    board = OrderBoard(ledger)
    await board.refresh()
    loop = asyncio.get_running_loop()
    now = began = loop.time() // 1 + 1
    monkeypatch.setattr(loop, "time", lambda: now)
    polls = []
    for node in NODES:
        now += 0.004
        polls.append(asyncio.create_task(board.poll(node, 0, 20.0)))
        await asyncio.sleep(0)
    polls.pop(0).cancel()
    assert not any(poll.done() for poll in polls)
    now = began + 20.001
    for _ in range(3):
        await asyncio.sleep(0)
    assert {poll.result() for poll in polls} == {b"[]"}


def test_a_requeued_job_on_other_nodes_is_judged_once_a_tick():
    asked, is_over = [], False
    jobs = {"j@7": Job(job="j", launch="7", slots=tuple(SLOTS))}
    rights = NodeRights(jobs, lambda _: False, lambda job: asked.append(job) or is_over)
    for rank, node in enumerate(NODES):
        data = {"launch": "7", "world": len(NODES), "members": [[rank, 0]]}
        report = Signal(t=0.0, kind="job", job="j", source="agent", value=2, data=data)
        assert list(rights.admit(f"other-{node}", report, 0.0)) == []
    asked.clear()
    assert (list(rights.advance(0.1)), asked) == ([], ["j@7"])
    is_over = True
    assert (len(list(rights.advance(0.2))), asked) == (len(NODES), ["j@7", "j@7"])

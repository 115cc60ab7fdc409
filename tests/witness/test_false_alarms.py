"""A false alarm hides no later fault."""

import asyncio

from detectors.ledger.views import read_leader_state
from detectors.witness.operator_input import CommandOrigin, forget_xids, put_command
from drills.harness.settings import node_settings
from outrider.signals import Signal
from testbed.stepped_witness import SteppedClock, SteppedWitness


async def test_an_xid_after_a_false_alarm_is_a_new_incident(tmp_path):
    clock = SteppedClock()
    witness = SteppedWitness(tmp_path, node_settings("n1", gpus=1), clock, 1000)
    ledger = witness.ledger

    async def broken_by():
        for _ in range(15):
            clock.now += 1.0
            await witness.turn()
            await asyncio.sleep(0)
        return read_leader_state((await ledger.leader_state()).council).node_faults.get("n1", [])

    async with witness.leading():
        witness.hear(Signal(t=clock.now, kind="xid", node="n1", gpu=0, value=79))
        [first] = await broken_by()
        [stored] = await ledger.incidents(10)
        await put_command(ledger, "false_alarm", first, CommandOrigin(who="sre"))
        await forget_xids(ledger, stored.view(), CommandOrigin(who="sre"))
        assert await broken_by() == []
        witness.hear(Signal(t=clock.now, kind="xid", node="n1", gpu=0, value=79))
        [second] = await broken_by()
        assert second != first

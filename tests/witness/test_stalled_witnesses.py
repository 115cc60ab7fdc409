"""Whole witnesses in virtual time: their own stall is no node's silence."""

import asyncio
import itertools

import pytest

from drills.chaos.plan import make_plan
from drills.chaos.site import write_config
from drills.chaos.story import WITNESSES, FailureKind, PlannedFailure
from drills.chaos.virtual_site import VirtualLoop, VirtualSite, collecting_errors
from drills.harness.settings import free_members
from outrider.config.site import read_config


@pytest.mark.parametrize("stalled", [WITNESSES[:1], WITNESSES], ids=["one", "all"])
def test_stalled_witnesses_suspect_no_node_until_one_is_silent(tmp_path, stalled):
    story = make_plan(1)
    loop = VirtualLoop()
    site = VirtualSite(read_config(write_config(tmp_path, free_members(3), story)), loop, 1)
    nodes = list(story.nodes)
    sequence = itertools.count(1)

    async def suspected_after(seconds):
        for seq in itertools.islice(sequence, seconds):
            for witness, node in itertools.product(WITNESSES, nodes):
                site.send_heartbeat(witness, node, "boot", seq)
            await asyncio.sleep(1.0)
        async with site.reading() as ledger:
            incidents = await ledger.incidents(100)
        return {incident.view().subject.node for incident in incidents}.intersection(story.nodes)

    async def play():
        async with site.running(lambda *_: 200):
            await suspected_after(20)
            async with site.failing(PlannedFailure(0.0, FailureKind.STOPPED, 9.0, stalled)):
                await suspected_after(9)
            assert await suspected_after(10) == set()
            silent = nodes.pop()
            assert await suspected_after(15) == {silent}

    with collecting_errors(site.errors):
        loop.run(play())
    assert site.errors == []


@pytest.mark.parametrize(("down_seconds", "is_lost"), [(3.0, False), (20.0, True)])
def test_a_stall_of_the_others_does_not_count_against_a_witness(tmp_path, down_seconds, is_lost):
    loop = VirtualLoop()
    site = VirtualSite(read_config(write_config(tmp_path, free_members(3), make_plan(1))), loop, 1)

    def stopped(witnesses):
        return site.failing(PlannedFailure(0.0, FailureKind.STOPPED, 0.0, witnesses))

    async def play():
        async with site.running(lambda *_: 200):
            await asyncio.sleep(20.0)
            async with stopped(WITNESSES[2:]):
                await asyncio.sleep(5.0)
                async with stopped(WITNESSES[:2]):
                    await asyncio.sleep(60.0)
                await asyncio.sleep(down_seconds)
            await asyncio.sleep(5.0)
            async with site.reading() as ledger:
                faults = {incident.view().fault for incident in await ledger.incidents(100)}
            assert ("monitor.witness_lost" in faults) == is_lost

    with collecting_errors(site.errors):
        loop.run(play())
    assert site.errors == []

"""A node's removal is the first order to reach a target that returns. In virtual time."""

import asyncio
import time

import pytest
from msgspec.structs import replace
from test_page_retries import Site

from alerts.sender import classify_answer, unreachable
from testbed.deliveries import Leader, row


@pytest.mark.parametrize("has_proxy", [False, True])
@pytest.mark.parametrize("away_seconds", [3.0, 65.0, 900.0])
def test_a_drain_arrives_within_two_seconds_of_its_targets_return_and_before_the_restart(
    tmp_path, away_seconds, has_proxy
):
    site = Site(tmp_path, "webhook")
    site.receiver.types = ()
    arrivals = {}

    async def story():
        return_t = time.monotonic() + away_seconds

        async def send(row, now_wall):
            if time.monotonic() < return_t and has_proxy:
                return classify_answer(503, None, None, "", now_wall)
            if time.monotonic() < return_t:
                return unreachable(OSError("refused"))
            arrivals[row.action] = time.monotonic() - return_t
            return classify_answer(200, None, None, "", now_wall)

        site.receiver.send = send
        drain = replace(row("d", "node.drain.requested", node="n1"), action="drain")
        restart = replace(row("r", job="llm", after=("d",)), action="restart")
        await Leader(site.ledger).put(drain, restart)
        await asyncio.sleep(away_seconds + 10)

    site.poll_seconds = 0.2
    site.run(story)
    assert list(arrivals) == ["drain", "restart"]
    assert arrivals["drain"] < 2


def test_a_restart_that_times_out_behind_a_drain_names_the_absent_target(tmp_path):
    site = Site(tmp_path, "webhook")
    site.receiver.types = ()
    errors = {}

    async def story():
        async def send(row, now_wall):
            return unreachable(OSError("refused"))

        site.receiver.send = send
        drain = replace(row("d", "node.drain.requested", node="n1"), action="drain")
        restart = replace(row("r", job="llm", after=("d",)), action="restart")
        drain = replace(drain, deadline_seconds=2 * restart.deadline_seconds)
        await Leader(site.ledger).put(drain, restart)
        await asyncio.sleep(restart.deadline_seconds + 1)
        for result in await site.ledger.results():
            errors[result.decision_id] = result.detail.error

    site.run(story)
    assert errors["r"].endswith(": cannot be reached: refused")

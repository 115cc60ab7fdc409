"""The agent passes the order of a replay to the ranks of later attempts of the same submission."""

from collections.abc import Callable
from typing import Any

import pytest
from agent_site import Site

from outrider.protocol.wire import RerunPlan
from testbed.fake_witness import AgentClient


@pytest.mark.real
def test_only_later_attempts_of_the_submission_get_the_order(
    make_site: Callable[..., Site],
) -> None:
    site = make_site()
    site.start()

    def answer(**start: Any) -> dict[str, Any]:
        client = AgentClient(site.socket)
        hello = {"hello": "rank", "job": "j1", "slot": 0, "rank": 0, "world": 2, "launch": "7"}
        try:
            return client.request(hello | start)
        finally:
            client.close()

    witness = site.witnesses[0]
    plan = RerunPlan(first=20, last=23, earliest=3)
    witness.order(
        number=1, id="r", order="drop", job="j1", attempt=1, fence=5, launch="7", replay=plan
    )
    site.await_orders(2)
    first = answer(attempt=1, fence=4)
    assert first["ok"] and "replay" not in first and "figures" not in first
    assert answer(attempt=2, fence=5)["replay"] == {
        "first": 20,
        "last": 23,
        "earliest": 3,
        "fence": 5,
        "skips": False,
    }
    other = answer(attempt=3, fence=6, launch="8")
    assert other["ok"] and "replay" not in other

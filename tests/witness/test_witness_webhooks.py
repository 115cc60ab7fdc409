"""Webhooks and orders follow the contract."""

import json
from typing import Any

import pytest
from witness_doubles import FLEET, action_target, change, ledger_writes, record

from detectors.witness import webhook_bodies
from outrider.config.policy import Policy
from outrider.incidents import Action, ActionName, NodeTarget, Replace
from outrider.model.refusals import parse_refusal

JOBS = {job.job: job for job in FLEET.jobs}


def an_action(name: ActionName, **target: Any) -> Action:
    return Action(
        t=1.0,
        decision_id="d1",
        incident="i1",
        action=name,
        target=action_target(name, **target),
        fence=7,
        deadline_seconds=5.0,
        reason="why",
    )


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("snapshot", "job.snapshot.requested"),
        ("quarantine", "node.quarantine.requested"),
        ("drain", "node.drain.requested"),
        ("restart", "job.restart.requested"),
        ("agent_restart", "agent.restart.requested"),
        ("release", "node.release.requested"),
        ("page", "incident.confirmed"),
    ],
)
def test_each_action_has_its_webhook(name: ActionName, kind: str) -> None:
    replace = [{"slot": 1, "from": "n2", "to": "n3"}]
    resume = {"step": 4, "manifest": "m", "rule": "newest"}
    order = an_action(name, replace=replace, resume=resume, fault="node.lost")
    row = webhook_bodies.action_row(order, record(), 0.0)
    body = json.loads(row.body)
    assert (row.type, body["type"], body["timestamp"]) == (kind, kind, "1970-01-01T00:00:00.000Z")
    data = body["data"]
    assert (data["incident"], data["fault"], data["fence"], data["dry_run"]) == (
        "i1",
        "node.lost",
        7,
        False,
    )
    # What the action names goes first; the rest comes from the incident, which is about n1.
    assert (data["job"], data["node"]) == (order.job, order.node or "n1")
    moves = (replace, resume) if name == "restart" else ([], None)
    assert (data["replace"], data["resume"]) == moves
    assert row.awaits_effect == (name == "snapshot")


def test_only_a_restart_has_the_nodes_of_the_next_attempt() -> None:
    job = JOBS["j1"]
    replace = [
        {"slot": 1, "from": job.slots[1][0], "to": "n9"},
        {"slot": 99, "from": "n1", "to": "n9"},
    ]
    slots = {}
    for name in ("restart", "snapshot", "quarantine"):
        row = webhook_bodies.action_row(
            an_action(name, job="j1", node="n2", replace=replace), record(), 0.0, job
        )
        slots[name] = json.loads(row.body)["data"].get("slots")
    wanted = [node for node, _ in job.slots]
    wanted[1] = "n9"
    assert slots == {"restart": wanted, "snapshot": None, "quarantine": None}
    assert webhook_bodies.next_slots((Replace(slot=0, from_="n1"),), job)[0] is None


def test_all_nodes_of_a_job_are_ordered_to_publish_a_snapshot() -> None:
    """Also those of lost ranks: their agents have the copies that these ranks made."""
    items = webhook_bodies.action_orders(
        an_action("snapshot", job="j1", ranks=[0], attempt=1, step=None), JOBS
    )
    assert [item.nodes for item in items] == [("n1", "n2")]
    order = items[0].order.with_listed_ranks()
    assert (order.order, order.ranks, order.fence, order.deadline_s) == ("publish", (0,), 7, 5.0)


def test_a_quarantined_node_gets_a_stop_order_without_expiry() -> None:
    (item,) = webhook_bodies.action_orders(an_action("quarantine", node="n2"), JOBS)
    assert (item.to, item.order.order, item.order.fence, item.keep_seconds) == (
        "n2",
        "stop",
        7,
        None,
    )


def test_no_orders_for_refused_actions_and_dry_runs() -> None:
    for extra in ({"refusal": parse_refusal("paused")}, {"dry_run": True}):
        action = Action(
            t=1.0,
            decision_id="d1",
            incident="i1",
            action="quarantine",
            target=NodeTarget(node="n2"),
            fence=7,
            deadline_seconds=5.0,
            **extra,
        )
        assert webhook_bodies.action_orders(action, JOBS) == []


def test_no_orders_for_unknown_ranks_or_jobs() -> None:
    assert webhook_bodies.action_orders(an_action("snapshot", job="j1", ranks=[9]), JOBS) == []
    assert webhook_bodies.action_orders(an_action("snapshot", job="unknown"), JOBS) == []


def test_an_incident_keeps_when_each_thing_happened() -> None:
    writes = ledger_writes(wall=0.0)
    writes.add_decision(change("suspected"))
    writes.add_decision(change("confirmed"))
    writes.add_decision(an_action("restart", job="j1"))
    found = writes.records["i1"]
    assert set(found.times) == {"suspected", "confirmed", "restart"}
    assert found.opened == "1970-01-01T00:00:00.000Z"


def test_copies_in_memory_are_dropped_before_a_restart_from_the_last_good_snapshot():
    def orders(rule):
        action = an_action("restart", job="j1", attempt=3, resume={"rule": rule})
        return {
            (node, addressed.order.order, addressed.order.attempt)
            for addressed in webhook_bodies.action_orders(action, JOBS)
            for node in addressed.nodes
        }

    assert orders("last_good") == {(node, "drop", 3) for node, _ in JOBS["j1"].slots}
    assert not orders("newest")


def test_an_agent_that_was_away_gets_the_order_to_discard_as_long_as_it_keeps_copies():
    action = an_action("restart", job="j1", attempt=3, resume={"rule": "last_good"})
    (addressed,) = webhook_bodies.action_orders(action, JOBS)
    assert addressed.keep_seconds >= Policy().wait_seconds + Policy().init_seconds

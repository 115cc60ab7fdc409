"""Commands are checked before they are written; incidents show what waits for approval."""

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import click
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from click.testing import CliRunner
from test_witness_webhooks import an_action
from witness_doubles import FLEET, change, ledger_writes

from detectors.ledger.protocol import AuditRecord, Commit, Control, StoredIncident
from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.views import AuditView, IncidentView, SiteStatus, read_view
from detectors.witness.api import operators
from detectors.witness.api.client import RefusedError
from detectors.witness.api.operators import check_approval
from detectors.witness.api.server import Access, HttpRoutes, Refusal, Role
from detectors.witness.status.metrics import Histograms, Metrics
from outrider.cli.operators import commands, terminal_output
from outrider.config.policy import Policy, ScopeRule
from outrider.config.site import Config
from outrider.incidents import OperatorEvent
from outrider.model.refusals import parse_refusal
from testbed.stored_incidents import encoded, incident_write

OPERATOR = {"Authorization": f"Bearer {'o' * 32}"}
WAITS = "mode advise: needs an operator's approval"
LATE = "approval: no answer in time"
ADVISE, OBSERVE = Policy(mode="advise"), Policy(mode="observe")
Client = TestClient[web.Request, web.Application]


def held(why: str, name: Any = "restart", **target: Any) -> Any:
    """Return the refusal of an action."""
    return replace(an_action(name, **(target or {"job": "j1"})), refusal=why and parse_refusal(why))


def incident_after(*events: Any) -> dict[str, Any]:
    """Return a confirmed incident after these actions and commands, as the ledger stores it."""
    writes = ledger_writes(wall=60.0)
    writes.add_decision(change())
    for event in events:
        if isinstance(event, OperatorEvent):
            writes.add_command(event)
        else:
            writes.add_decision(event)
    lines = [msgspec.json.decode(write.line) for write in writes.incidents]
    return {**msgspec.json.decode(writes.incidents[-1].record), "history": lines}


def with_approval(picture: dict[str, Any], policy: Policy) -> Any:
    """Return an incident's JSON as the witness answers it."""
    stored = StoredIncident(incident="i1", state=picture["state"], json=encoded(picture))
    return msgspec.json.decode(operators.with_approval(stored, policy))


async def write(ledger: SqliteLedger, *names: str) -> None:
    lease = await ledger.acquire("leader", "w1-1")
    assert lease is not None
    picture = incident_after(held("mode observe: recorded only"))
    writes = tuple(
        incident_write({**picture, "incident": name}, picture["history"][-1], "confirmed")
        for name in names
    )
    await ledger.commit(Commit(term=lease.term, fence_before=0, fence=0, incidents=writes), "w1-1")


def pages(ledger: SqliteLedger, policy: Policy) -> HttpRoutes:
    async def status() -> SiteStatus:
        return SiteStatus()

    made = HttpRoutes(
        Access({Role.OPERATOR: ("o" * 32,), Role.VIEWER: ("o" * 32,)}),
        Config({}, None),
        ledger,
        status,
    )
    operators.add_routes(made, Metrics(list, Histograms()), lambda: FLEET, policy)
    return made


@pytest.fixture
async def client(ledger: SqliteLedger) -> AsyncIterator[Client]:
    async with TestClient(TestServer(pages(ledger, OBSERVE).application(10_000))) as made:
        yield made


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("release", {"node": "nosuch"}, "unknown node 'nosuch' (nodes: n1, n2, n3)"),
        ("release", {"node": "n12"}, "unknown node 'n12' (nearest: n2, n1"),
        ("maintenance", {"node": "nosuch"}, "unknown node 'nosuch'"),
        ("maintenance", {"job": "j2"}, "unknown job 'j2' (nearest: j1)"),
        (
            "ack",
            {"incident": "nosuch"},
            "no incident begins with 'nosuch' (incidents: 0123abcd, 0123ffff)",
        ),
        (
            "approve",
            {"incident": "0123abce"},
            "no incident begins with '0123abce' (nearest: 0123abcd",
        ),
        (
            "false_alarm",
            {"incident": "0123"},
            "2 incidents begin with '0123': 0123abcd99, 0123ffff99",
        ),
    ],
)
async def test_refuses_an_unknown_target_and_suggests_similar_names(
    client: Client, ledger: SqliteLedger, path: str, body: dict[str, Any], expected: str
) -> None:
    await write(ledger, "0123abcd99", "0123ffff99")
    async with client.post(f"/v1/{path}", json=body, headers=OPERATOR) as answer:
        reply = (await answer.json())["error"]
    assert (answer.status, reply[: len(expected)], "\n" in reply) == (404, expected, False)
    assert await ledger.controls() == []


async def test_ends_maintenance_of_a_node_that_was_removed_from_the_fleet(
    client: Client, ledger: SqliteLedger
) -> None:
    await ledger.put_control(
        Control(kind="maintenance", key="n9", body=encoded({"what": "node"}), seconds_left=60.0)
    )
    for path, body in (
        ("maintenance", {"node": "n9", "on": False}),
        ("maintenance", {"node": "n1"}),
    ):
        async with client.post(f"/v1/{path}", json=body, headers=OPERATOR) as answer:
            assert answer.status == 200
    assert [
        control.key for control in await ledger.controls() if control.kind == "maintenance"
    ] == ["n1"]


async def test_finds_the_audit_of_an_incident_by_the_beginning_of_its_id(
    client: Client, ledger: SqliteLedger
) -> None:
    """An unknown id must not look like an incident without actions."""
    await write(ledger, "0123abcd99", "0123ffff99")
    await ledger.put_audit([AuditRecord(incident="0123abcd99", what="ack")])
    for name, status in (("0123abcd99", 200), ("0123a", 200), ("0123", 404), ("nosuch", 404)):
        async with client.get(f"/v1/audit?incident={name}", headers=OPERATOR) as answer:
            reply = await answer.json()
        assert answer.status == status and (
            status == 404 or [entry["what"] for entry in reply] == ["ack"]
        )


async def test_finds_a_state_behind_any_number_of_others(client, ledger, monkeypatch) -> None:
    await write(ledger, "a", "b", "c")
    resolve = "UPDATE incidents SET state = 'resolved' WHERE incident != 'a'"
    await ledger._write(lambda database: database.execute(resolve), "NORMAL")
    monkeypatch.setattr("detectors.witness.api.operators.LISTED_MAX", 2)
    async with client.get("/v1/incidents?state=confirmed&limit=1", headers=OPERATOR) as answer:
        assert [incident["incident"] for incident in await answer.json()] == ["a"]


async def test_a_folded_sweep_leaves_room_for_older_incidents(client, ledger) -> None:
    await write(ledger, "gpu", "first", "a", "b")
    count = (
        "UPDATE incidents SET picture = CAST(json_set(CAST(picture AS TEXT), '$.extra',"
        " json_object('counted_in', 'first')) AS BLOB) WHERE incident IN ('a', 'b')"
    )
    await ledger._write(lambda database: database.execute(count), "NORMAL")
    for query, rows in (
        ("", [("b", None), ("a", None)]),
        ("&fold=sweeps", [("first", {"confirmed": 2}), ("gpu", None)]),
    ):
        async with client.get(f"/v1/incidents?limit=2{query}", headers=OPERATOR) as answer:
            assert [(row["incident"], row.get("others")) for row in await answer.json()] == rows
    resolve = "UPDATE incidents SET state = 'resolved' WHERE incident = 'first'"
    await ledger._write(lambda database: database.execute(resolve), "NORMAL")
    async with client.get("/v1/incidents?limit=2&fold=sweeps", headers=OPERATOR) as answer:
        rows = [(row["incident"], row.get("others")) for row in await answer.json()]
    assert rows == [("b", {"confirmed": 1}), ("first", None)]


async def test_refuses_an_unknown_state(client: Client, ledger: SqliteLedger) -> None:
    await write(ledger, "0123abcd99")
    for state, status in (("confirmed", 200), ("refuted", 200), ("confrmed", 400)):
        async with client.get(f"/v1/incidents?state={state}", headers=OPERATOR) as answer:
            reply = await answer.json()
        assert answer.status == status
    assert reply["error"].startswith("state: 'confrmed' is not one of suspected, confirmed")


async def test_an_approval_says_if_nothing_waits_for_it(client, ledger, monkeypatch) -> None:
    monkeypatch.setattr("detectors.witness.api.operators.check_approval", lambda *_: None)
    await write(ledger, "0123abcd99")
    async with client.post("/v1/approve", json={"incident": "0123"}, headers=OPERATOR) as answer:
        assert (await answer.json())["nothing_waits"]


async def test_refuses_an_approval_in_mode_observe(client: Client, ledger: SqliteLedger) -> None:
    await write(ledger, "0123abcd99")
    async with client.post("/v1/approve", json={"incident": "0123"}, headers=OPERATOR) as answer:
        assert answer.status == 409
        assert (await answer.json())[
            "error"
        ] == "incident 0123abcd: the mode is observe: actions are only recorded; nothing was done"
    assert await ledger.controls() == []


@pytest.mark.parametrize(
    ("policy", "incident", "why"),
    [
        (ADVISE, incident_after(held(WAITS)), None),
        (
            ADVISE,
            incident_after(held("mode observe: recorded only")),
            None,
        ),  # the mode was raised since
        (ADVISE, incident_after(), None),
        (OBSERVE, incident_after(), "the mode is observe"),
        (Policy(mode="act"), incident_after(held("brake: 3 nodes within a minute")), None),
        (
            Policy(mode="act", jobs={"j1": ScopeRule(mode="observe")}),
            incident_after(held("mode observe")),
            "the mode is observe",
        ),
        (ADVISE, incident_after(held(LATE)), "the time to approve is over"),
        (
            ADVISE,
            incident_after(held(WAITS), held(LATE)),
            "the time to approve",
        ),
        (ADVISE, {**incident_after(), "state": "resolved"}, "is resolved: nothing was done"),
    ],
)
def test_checks_whether_an_approval_can_have_an_effect(
    policy: Policy, incident: dict[str, Any], why: str | None
) -> None:
    if why is None:
        check_approval(read_view(IncidentView, incident), policy)
        return
    with pytest.raises(Refusal, match=why):
        check_approval(read_view(IncidentView, incident), policy)


@pytest.mark.parametrize(("status", "ends"), [(409, 1), (404, None)])
def test_approve_exits_with_1_if_it_has_no_effect(
    status: int, ends: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Witness:
        def post(self, *_: Any) -> Any:
            raise RefusedError("w1 refuses: nothing was done", status)

    monkeypatch.setattr(commands, "_client", lambda config: Witness())
    done = CliRunner().invoke(commands.approve, ["0123"], standalone_mode=False)
    assert (done.return_value, isinstance(done.exception, RefusedError)) == (ends, ends is None)
    assert ("nothing was done" in click.unstyle(done.output)) == (ends == 1)


def test_shows_what_waits_for_approval_until_when_and_what_happens_then(
    capsys: pytest.CaptureFixture[str],
) -> None:
    why = WAITS
    picture = incident_after(
        held(why, "quarantine", node="n2", job="j1"), held(why), an_action("page")
    )
    reply = with_approval(picture, Policy(mode="advise", approval_seconds=1800.0))
    assert reply["approval"] == {
        "for": ["quarantine of node n2", "restart of job j1"],
        "since": "1970-01-01T00:01:00.000Z",
        "until": "1970-01-01T00:31:00Z",
        "default": "refuse",
    }
    terminal_output.print_incidents([read_view(IncidentView, reply)])
    shown = " ".join(capsys.readouterr().out.split())
    assert (
        "waits for approval of quarantine of node n2, restart of job j1,"
        " until 01-01 00:31:00 UTC, then nothing is done" in shown
    )
    assert "outrider approve i1" in shown
    acts = with_approval(picture, Policy(mode="advise", approval_default="act"))
    assert "then it is done" in terminal_output.incident_text(read_view(IncidentView, acts)).plain
    assert (
        "without a time limit"
        in terminal_output.incident_text(
            read_view(
                IncidentView, with_approval(picture, Policy(mode="advise", approval_seconds=0.0))
            )
        ).plain
    )


@pytest.mark.parametrize(
    "after",
    [
        [an_action("restart", job="j1")],
        [held(LATE)],
        [held("paused: an operator stopped all actions")],
    ],
    ids=["done", "too late", "held back by something else"],
)
def test_an_action_done_or_refused_otherwise_does_not_wait_for_approval(after: list[Any]) -> None:
    assert "approval" not in with_approval(incident_after(held(WAITS), *after), ADVISE)


def test_nothing_waits_after_an_approval_or_the_end_of_the_incident() -> None:
    waits = incident_after(held(WAITS))
    assert "approval" in with_approval(waits, ADVISE)
    event = OperatorEvent(kind="approve", target="i1", who="ann", reason="")
    approved = incident_after(held(WAITS), event)
    assert "approval" not in with_approval(approved, ADVISE)
    assert "approval" not in with_approval({**waits, "state": "resolved"}, ADVISE)


async def test_lists_and_single_incidents_show_what_waits_for_approval(
    ledger: SqliteLedger,
) -> None:
    lease = await ledger.acquire("leader", "w1-1")
    assert lease is not None
    picture = incident_after(held(WAITS))
    write = incident_write({**picture, "incident": "i1"}, picture["history"][-1], "confirmed")
    await ledger.commit(
        Commit(term=lease.term, fence_before=0, fence=0, incidents=(write,)), "w1-1"
    )
    async with TestClient(TestServer(pages(ledger, ADVISE).application(10_000))) as client:
        async with client.get("/v1/incidents", headers=OPERATOR) as answer:
            (listed,) = await answer.json()
        async with client.get("/v1/incidents/i1", headers=OPERATOR) as answer:
            whole = await answer.json()
    assert listed["approval"]["for"] == whole["approval"]["for"] == ["restart of job j1"]


def test_audit_names_an_incident_once_and_times_are_in_utc(
    capsys: pytest.CaptureFixture[str],
) -> None:
    name = "0123abcd4567"
    wall = "2026-05-17T09:08:07Z"
    terminal_output.print_audit(
        [AuditView(wall=wall, who="ann", what="ack", incident=name, target=name, why="mine")]
    )
    assert capsys.readouterr().out.count("0123abcd") == 1
    assert (
        "05-17 09:08:07 UTC"
        in terminal_output.incident_text(IncidentView(incident=name, opened=wall)).plain
    )

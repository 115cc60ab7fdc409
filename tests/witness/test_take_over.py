"""What a new leader reads again from the ledger, and what not."""

import json
from typing import Any

import pytest
from msgspec.structs import replace
from support.councils import state_of_version_4
from witness_doubles import FLEET, FakeCouncil, Office, action, change, vote

from detectors.core.leader.council import Council
from detectors.core.leader.stored_state import decode_state
from detectors.ledger.protocol import Control
from detectors.witness.leading.leader import stored_commands
from outrider.config.policy import Policy
from outrider.incidents import ActionResult, OperatorEvent, ResultDetail, Verdict, Vote, VoteDetails
from outrider.model.formats import LaterFormatError
from outrider.signals import Signal
from testbed.stored_incidents import encoded, read_incident, read_incidents

SNAPSHOT = action("snapshot", "s", job="j1", attempt=1, ranks=[0])
RESTART = action(
    "restart", "r", job="j1", attempt=1, replace=[{"slot": 1, "from": "n2", "to": "n3"}]
)


def commands(office: Office) -> list[tuple[str, str]]:
    return [
        (event.kind, event.target)
        for event in office.council.heard
        if isinstance(event, OperatorEvent)
    ]


def results(office: Office) -> list[tuple[str, str]]:
    return [
        (event.decision_id, event.outcome)
        for event in office.council.heard
        if isinstance(event, ActionResult)
    ]


@pytest.mark.parametrize(
    ("kind", "key", "ends"), [("pause", "*", "resume"), ("maintenance", "n2", "maintenance_off")]
)
async def test_a_lasting_command_that_ends_without_a_leader_ends(
    office: Office, kind: str, key: str, ends: str
) -> None:
    """Otherwise all actions would stay stopped."""
    await office.ledger.put_control(Control(kind=kind, key=key, body=encoded({"who": "ann"})))
    await office.turn()
    await office.ledger.put_control(
        Control(kind=ends, key=key, body=encoded({"who": "bob"}), seconds_left=60.0)
    )
    await office.ledger.put_control(Control(kind=kind, key=key, body=encoded({}), seconds_left=0))
    await office.begin()
    await office.turn()
    assert commands(office) == [(ends, key)]
    assert [entry.who for entry in await office.ledger.audit()] == ["bob", "ann"]


def test_the_state_of_a_later_release_is_refused() -> None:
    with pytest.raises(LaterFormatError, match="the council's state in the ledger: has format 99"):
        decode_state(b'{"version": 99}')


async def test_a_new_leader_does_not_repeat_a_lasting_command(office: Office) -> None:
    await office.ledger.put_control(Control(kind="pause", key="*", body=encoded({"who": "ann"})))
    await office.turn()
    await office.begin()
    await office.turn()
    assert commands(office) == [] and len(await office.ledger.audit()) == 1


async def test_records_a_result_that_arrived_without_a_leader(office: Office) -> None:
    await office.turn(change(), RESTART)
    await office.ledger.mark_done("r", ResultDetail(status=200))
    await office.begin()
    await office.turn()
    found = await read_incident(office.ledger, "i1")
    assert found is not None and "restart_done" in found["times"]
    await office.begin()
    await office.turn()
    assert results(office) == [], "and it is heard once"


async def test_records_the_result_of_a_requeued_row(office: Office) -> None:
    await office.turn(change(), RESTART)
    await office.ledger.mark_dead("r", "no answer")
    await office.turn()
    assert await office.ledger.requeue("r")
    await office.ledger.mark_done("r")
    await office.turn()
    found = await read_incident(office.ledger, "i1")
    assert found is not None
    assert [line["outcome"] for line in found["history"] if line["event"] == "action_result"] == [
        "failed",
        "done",
    ]


async def test_a_snapshot_committed_before_a_change_of_leader_is_done(office: Office) -> None:
    """Every witness gets the signal; the previous leader did not commit it."""
    await office.turn(change(), SNAPSHOT)
    office.leader._step_down()
    for fence, step in ((1, 12), (0, 13)):
        office.leader.on_signal(
            Signal(
                t=1.0,
                kind="snapshot",
                job="j1",
                value=step,
                data={"state": "committed", "fence": fence},
            )
        )
    await office.begin()
    await office.turn()
    assert results(office) == [("s", "done")]
    over = {"t": 1.0, "kind": "job", "job": "j1", "value": 1, "data": {"over": True}}
    await office.ledger.put_control(Control(kind="job", key="j1", body=encoded(over)))
    await office.turn()
    await office.begin()
    assert not office.leader._signals, "of a job that is over nothing is kept"


async def test_a_restart_uses_the_ranks_of_the_newest_attempt_in_the_ledger(office: Office) -> None:
    """This witness was cut off when the job began its second attempt."""
    job = {
        "t": 1.0,
        "kind": "job",
        "job": "j1",
        "value": 2,
        "data": {"slots": [["n3", 0], ["n2", 0]]},
    }
    await office.ledger.put_control(Control(kind="job", key="j1", body=encoded(job)))
    await office.turn(
        change(),
        action(
            "restart", "r", job="j1", attempt=2, replace=[{"slot": 1, "from": "n2", "to": "n1"}]
        ),
    )
    [row] = [row for row in await office.ledger.list_rows() if row.id == "r"]
    assert '"slots":["n3","n1"]' in row.body


async def test_counts_the_votes_on_one_fault_together(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new leader reads all votes at once; a minority's first vote must not end the incident."""
    witnesses, policy = ("w1", "w2", "w3"), Policy(mode="act")
    monkeypatch.setattr(
        office.leader,
        "_make_council",
        lambda state, fence: Council(FLEET, policy, witnesses, state, fence=fence),
    )
    await office.begin()
    doubt = replace(
        vote(),
        key="node.memory|node=n2|b",
        fault="node.memory",
        response="page",
        decisive=True,
        details=VoteDetails(sure=True),
    )
    doubts = [replace(doubt, witness=witness) for witness in witnesses]
    await office.ledger.put_votes(doubts)
    await office.turn()
    await office.ledger.put_votes(
        [replace(doubt, verdict=Verdict.CLEAR, witness="w1"), *doubts[1:]]
    )
    await office.begin()
    await office.turn()
    [picture] = await read_incidents(office.ledger)
    assert picture["state"] not in ("resolved", "refuted")
    assert sorted(row.type for row in await office.ledger.list_rows()) == ["incident.confirmed"]


async def test_commits_changes_that_no_decision_reports(office: Office) -> None:
    office.council.state.past.append("i0")
    await office.turn()
    assert office.leader.commits == 1
    await office.turn()
    assert office.leader.commits == 1


async def test_drops_the_oldest_closed_records_first(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Operators would be notified again of incidents that a leader forgot."""
    monkeypatch.setattr("detectors.witness.leading.leader.RECORDS_MAX", 2)
    for name in ("i1", "i2"):
        await office.turn(change("resolved", incident=name))
    await office.begin()
    await office.turn(change("resolved", incident="i3"))
    assert list(office.leader._records) == ["i2", "i3"]


async def test_does_not_repeat_votes_on_which_the_council_failed(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Votes that are read again are the same, though less of their life is left."""
    whole = FakeCouncil.observe

    def fails(self: FakeCouncil, event: Any, now: float) -> Any:
        if isinstance(event, Vote) and event.witness == "w1":
            raise ValueError("a bug of our own")
        return whole(self, event, now)

    monkeypatch.setattr(FakeCouncil, "observe", fails)
    await office.ledger.put_votes([vote(), replace(vote(), key="other")])
    with pytest.raises(ValueError, match="a bug of our own"):
        await office.turn()
    await office.ledger.put_votes([replace(vote(), witness="w2")])
    with pytest.raises(ValueError, match="a bug of our own"):
        await office.begin()
        await office.turn()
    await office.begin()
    await office.turn()
    assert [
        (event.key, event.witness) for event in office.council.heard if isinstance(event, Vote)
    ] == [("k", "w2")]


def test_reads_the_council_state_of_an_earlier_version() -> None:
    memory = state_of_version_4("lost_gpu_act")
    del memory["version"]
    for name in ("past", "doubted", "shown", "odd"):
        del memory[name]
    del memory["recovery"]["actions"]
    state = decode_state(json.dumps(memory).encode())
    assert list(state.recovery.quarantined) == ["n2"] and stored_commands(state) == {}


def test_fake_council_has_the_interface_of_the_real_one() -> None:
    """The fake has nothing that the real council lacks."""
    names: list[Any] = [name for name in vars(FakeCouncil) if not name.startswith("_")]
    assert [name for name in names if not hasattr(Council, name)] == []

"""A ledger that an earlier version wrote is read, shown and continued.

`data/ledger_v1.sql` and `data/etcd_v1.txt` were written before incidents became typed records.
"""

import json
import sqlite3
import zlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from simulated_site import WITNESSES, AtOnce, SimulatedSite

from detectors.ledger import protocol, sqlite, statements
from detectors.ledger.etcd_replica import Replica
from detectors.ledger.incident_record import read_records
from detectors.ledger.statements import (
    decode_vote,
    encode_vote,
    incidents,
    leader_state,
)
from outrider.base.system.clock import ManualClock
from outrider.config.ledger import LedgerSection
from outrider.config.policy import FaultRule, Policy
from outrider.incidents import Vote
from outrider.protocol.wire import Order
from testbed.stored_incidents import read_incident, read_incidents

DATA = Path(__file__).parent / "data"
#: The ledger's clock when the files were written, seconds.
WRITTEN_AT = 1019.0
POLICY = Policy(
    mode="act",
    brake_nodes=10,
    faults={
        "gpu.ecc_contained": FaultRule(mode="advise"),
        "agent.lost": FaultRule(mode="observe"),
    },
)
STATES = {
    "2a2bf1a629af0bbf": ("node.lost", "resolved"),
    "b971ecff8b9f9674": ("gpu.thermal", "refuted"),
    "db4322edfbd4a12e": ("gpu.fallen_off_bus", "recovering"),
    "a156f37e5eeeb227": ("agent.lost", "confirmed"),
    "9b40e345f07e544c": ("gpu.ecc_contained", "confirmed"),
    "b3476c5a80c1789b": ("gpu.thermal", "suspected"),
    "1d6ec128fe8a196f": ("node.memory", "confirmed"),
    "183cd3dadf623965": ("node.lost", "acting"),
}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    made = ManualClock(WRITTEN_AT)
    for module in (protocol, sqlite, statements):
        monkeypatch.setattr(
            module, "time", SimpleNamespace(monotonic=made.monotonic, time=made.wall)
        )
    monkeypatch.setattr(statements, "boot_id", lambda: "fixture")
    return made


@pytest.fixture
async def stored(tmp_path: Path, clock: ManualClock) -> AsyncIterator[AtOnce]:
    with sqlite3.connect(tmp_path / "ledger.db") as database:
        database.executescript((DATA / "ledger_v1.sql").read_text(encoding="utf-8"))
    database.close()
    made = AtOnce(tmp_path / "ledger.db")
    await made.open()
    yield made
    await made.close()


async def states(stored: AtOnce) -> dict[str, tuple[str, str]]:
    return {
        incident["incident"]: (incident["fault"], incident["state"])
        for incident in await read_incidents(stored)
    }


async def test_shows_every_incident_in_its_state(stored: AtOnce) -> None:
    assert await states(stored) == STATES
    found = await read_incident(stored, "183c")
    assert found is not None
    assert [line["event"] for line in found["history"]][:2] == ["suspected", "confirmed"]
    assert {row["type"] for row in found["actions"]} >= {"job.restart.requested"}
    assert found["audit"] and found["extra"]["incarnation"] == "b1"


async def test_reads_votes_claims_and_controls(stored: AtOnce) -> None:
    _, votes = await stored.read_votes(0)
    assert {"node.lost", "gpu.ecc_contained"} <= {v.fault for v in votes if isinstance(v, Vote)}
    assert (await stored.leader_state()).claims["n12"] == "183cd3dadf623965"
    assert ("maintenance", "n8") in {
        (control.kind, control.key) for control in await stored.controls()
    }


async def test_writes_incidents_and_votes_with_the_same_keys(stored: AtOnce) -> None:
    """During an upgrade witnesses of both versions share the ledger."""
    rows = await read_incidents(stored)
    records = read_records(await stored.incidents())
    for row in rows:
        assert json.loads(msgspec.json.encode(records[row["incident"]])) == row
    assert stored._database is not None
    bodies = [body for (body,) in stored._database.execute("SELECT body FROM votes")]
    assert bodies
    for body in bodies:
        written = json.loads(encode_vote(decode_vote(body)))
        expected = json.loads(body)
        if not expected["extra"].get("sure", True):
            del expected["extra"]["sure"]  # false is the default
        if view := expected["extra"].get("view"):  # the earlier version ignores what it lacks
            written["extra"]["view"] = {key: written["extra"]["view"][key] for key in view}
        assert written | {"reason": ""} == expected | {"reason": ""}


async def test_a_new_leader_finishes_an_open_incident(stored: AtOnce, clock: ManualClock) -> None:
    site = SimulatedSite(dict.fromkeys(WITNESSES, stored), clock, POLICY, seed=0)
    site.jobs["j3"].attempt = 2
    site.jobs["j3"].slots[1] = "n10"
    await site.begin()
    await site.tick({})
    assert await states(stored) == STATES
    fence = (await stored.leader_state()).fence
    [row] = [
        row
        for row in await stored.list_rows(incident="183cd3dadf623965")
        if row.type == "job.restart.requested"
    ]
    await stored.mark_done(row.id)
    await site.tick({})
    assert (await states(stored))["183cd3dadf623965"] == ("node.lost", "recovering")
    await site.restarted(
        {"job": "j2", "attempt": 1, "replace": [{"slot": 0, "from": "n5", "to": "n12"}]}
    )()
    for _ in range(14):
        await site.tick({})
    assert (await states(stored))["183cd3dadf623965"] == ("node.lost", "resolved")
    assert (await stored.leader_state()).fence >= fence


async def test_reads_the_entries_of_an_etcd_ledger(clock: ManualClock) -> None:
    replica = Replica(LedgerSection(), clock)  # type: ignore[arg-type]
    for number, line in enumerate((DATA / "etcd_v1.txt").read_text(encoding="utf-8").splitlines()):
        kind, _, value = line.partition(" ")
        if kind == "log":
            replica.apply(f"log/{number}", zlib.compress(value.encode()), number)
        else:
            replica.vote(value, value.encode())
    _, votes = replica.read_votes(0)
    assert replica.refused_entries == 0
    [incident] = incidents(replica.database, 10)
    assert (incident.view().fault, incident.state) == ("node.lost", "acting")
    assert leader_state(replica.database).claims == {"n10": incident.incident}
    assert len(votes) == 2
    replica.close()


async def test_fences_and_orders_grow_after_a_ledger_was_lost(tmp_path: Path) -> None:
    section = LedgerSection(path=str(tmp_path / "ledger.db"), lease_seconds=60.0)
    numbers = []
    for _ in range(2):
        ledger = sqlite.SqliteLedger(section)
        await ledger.open()
        order = Order(number=0, id="a", order="copy")
        await ledger.put_orders([protocol.OrderTo(to="n1", order=order)])
        [order] = await ledger.read_orders("n1", 0)
        numbers.append(order.number)
        (tmp_path / "ledger.db").unlink()
        with pytest.raises(protocol.LedgerReplacedError, match="was deleted or replaced"):
            await ledger.changed(0.01)
        await ledger.close()
    assert numbers[0] < numbers[1]

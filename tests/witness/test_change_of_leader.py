"""A change of leader at any moment changes nothing in what is done.

A `simulated_site` runs a random script under one leader, and again under leaders that are dropped
without notice: before a turn, between reading and commit, or right after it. The ledgers end with
the same content, except for two things that are only written with the next decision: votes on a
confirmed incident, and the newest snapshot of a job that has not failed.
"""

import json
import os
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import structlog
from simulated_site import NODES, WITNESSES, AtOnce, Drop, SimulatedSite
from site_script import live
from witness_doubles import CaughtUp

from detectors.ledger import etcd, etcd_replica, protocol, sqlite, statements
from detectors.ledger.etcd import EtcdLedger
from outrider.base.system.clock import ManualClock
from outrider.config.ledger import LedgerSection
from testbed.stored_incidents import read_incident, read_incidents

#: Scripts that are played, six times each, and the first of them; a night may play more.
SCRIPTS, FIRST = int(os.environ.get("SITE_SCRIPTS", "6")), int(os.environ.get("SITE_FIRST", "0"))
WAYS: tuple[Drop, ...] = ("before", "lost", "after")
#: The orders that take a fence of their own; the restart of an agent does not.
FENCED = ("node.quarantine.", "node.drain.", "job.restart.")


async def outcome(site: SimulatedSite) -> dict[str, Any]:
    """Return everything that leaders wrote to the ledger."""
    state, rows = await site.ledger.leader_state(), await site.ledger.list_rows(limit=10_000)
    recovery = msgspec.json.decode(state.council or b"{}").get("recovery", {})
    records = {
        record["incident"]: {**record, "votes": None}
        for record in await read_incidents(site.ledger, 10_000)
    }
    loops = {job: numbers[1:] for job, numbers in recovery.get("loops", {}).items() if numbers[1]}
    return {
        "rows": [
            (row.id, row.type, row.incident, json.loads(row.body)["data"], row.after, row.state)
            for row in reversed(rows)
        ],
        "pictures": records,
        "history": {name: await history(site, name) for name in records},
        "orders": {
            node: [
                (order.id, order.order, order.fence)
                for order in await site.ledger.read_orders(node, 0)
            ]
            for node in NODES
        },
        "audit": [
            msgspec.structs.replace(entry, leader="", term=0)
            for entry in reversed(await site.ledger.audit(10_000))
        ],
        "claims": state.claims,
        "fence": state.fence,
        "recovery": {**recovery, "loops": loops},
    }


async def history(site: SimulatedSite, incident: str) -> list[dict[str, Any]]:
    found = await read_incident(site.ledger, incident)
    return [{**line, "votes": None} for line in found["history"]] if found is not None else []


@pytest.fixture(scope="module", autouse=True)
def quiet() -> Iterator[None]:
    """Disable the log of thousands of decisions."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    yield
    structlog.reset_defaults()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    """Return the site's clock, which the ledger uses, too."""
    made = ManualClock(1000.0)
    for module in (protocol, sqlite, statements, etcd, etcd_replica):
        monkeypatch.setattr(
            module, "time", SimpleNamespace(monotonic=made.monotonic, time=made.wall)
        )
    return made


def plan(way: Drop | str, seed: int, turns: int) -> dict[int, Drop]:
    """Return turn -> how the leader is dropped: at every turn, or at a few random ones."""
    if way in WAYS:
        return dict.fromkeys(range(1, turns + 1), way)
    chance = random.Random(f"{way} {seed}")
    return {turn: chance.choice(WAYS) for turn in chance.sample(range(1, turns), 4)}


async def play(
    users: list[Any], clock: ManualClock, seed: int, drops: dict[int, Drop]
) -> tuple[dict[str, Any], int]:
    """Run a script. Return the content of the ledger and the number of turns."""
    clock._now = 1000.0
    for user in users:
        await user.open()
    connections = (
        [CaughtUp(user, users) for user in users] if len(users) > 1 else users * len(WITNESSES)
    )
    site = await live(dict(zip(WITNESSES, connections, strict=True)), clock, seed, drops)
    found = await outcome(site)
    for user in users:
        await user.close()
    return found, site.turns


_UNDISTURBED: dict[int, tuple[dict[str, Any], int]] = {}


async def undisturbed(folder: Path, clock: ManualClock, seed: int) -> tuple[dict[str, Any], int]:
    """Return what `play` does under one leader."""
    if seed not in _UNDISTURBED:
        _UNDISTURBED[seed] = await play([AtOnce(folder / "one")], clock, seed, {})
    return _UNDISTURBED[seed]


@pytest.mark.slow(quick=[f"{FIRST}-{next(iter(WAYS))}"])
@pytest.mark.sampled(count=4)
@pytest.mark.parametrize("way", [*WAYS, "now and then", "at other times"])
@pytest.mark.parametrize("seed", range(FIRST, FIRST + SCRIPTS))
async def test_a_change_of_leader_changes_nothing(
    tmp_path: Path, clock: ManualClock, seed: int, way: str
) -> None:
    expected, turns = await undisturbed(tmp_path, clock, seed)
    fences = [row[3]["fence"] for row in expected["rows"] if row[1].startswith(FENCED)]
    assert fences == sorted(set(fences)), "they only grow"
    found, _ = await play([AtOnce(tmp_path / "other")], clock, seed, plan(way, seed, turns))
    for name, value in expected.items():
        assert found[name] == value, name


@pytest.mark.slow
@pytest.mark.real
async def test_a_change_of_leader_changes_nothing_on_etcd(
    etcd: str, tmp_path: Path, clock: ManualClock
) -> None:
    """All replicas end with the same content as one leader on SQLite."""
    seed = FIRST + 4
    expected, turns = await undisturbed(tmp_path, clock, seed)
    drops = dict.fromkeys(range(1, turns, 5), WAYS[1]) | plan("now and then", seed, turns)
    section = LedgerSection(
        backend="etcd", endpoints=(etcd,), prefix=f"/{tmp_path.name}/", lease_seconds=60.0
    )
    found, _ = await play([EtcdLedger(section) for _ in WITNESSES], clock, seed, drops)
    for name, value in expected.items():
        assert found[name] == value, name

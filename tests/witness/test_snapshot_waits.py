"""A restart waits for a snapshot while its ranks make progress, on both kinds of ledger."""

import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from witness_doubles import Office, action, change

from detectors.ledger import etcd, etcd_replica, make_ledger, sqlite, statements
from detectors.witness.local_state.journal import Journal
from outrider.base.system.clock import ManualClock
from outrider.config.ledger import LedgerSection
from outrider.incidents import ActionResult
from outrider.signals import Signal

SNAPSHOT = replace(action("snapshot", "s", job="j1", ranks=[0]), deadline_seconds=5.0)
RESTART = replace(action("restart", "r", fence=2, job="j1"), after=("s",))


@pytest.fixture(params=["sqlite", pytest.param("etcd", marks=pytest.mark.real)])
def section(request: pytest.FixtureRequest, tmp_path: Path) -> LedgerSection:
    if request.param == "sqlite":
        return LedgerSection(path=str(tmp_path / "ledger.db"), lease_seconds=60.0)
    endpoints = (request.getfixturevalue("etcd"),)
    prefix = f"/{tmp_path.name}/"
    return LedgerSection(backend="etcd", endpoints=endpoints, prefix=prefix, lease_seconds=60.0)


@pytest.fixture
async def site(
    section: LedgerSection, journal: Journal, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Office]:
    """Return a leader that has just ordered a snapshot and a restart, on the test's clock."""
    for module in (sqlite, statements, etcd, etcd_replica):
        monkeypatch.setattr(
            module, "time", SimpleNamespace(monotonic=clock.monotonic, time=clock.wall)
        )
    ledger: Any = make_ledger(section)
    await ledger.open()
    office = Office(ledger, journal, clock)
    await office.begin()
    await office.turn(change(), SNAPSHOT, RESTART)
    yield office
    await ledger.close()


def report(site: Office, state: str = "writing", job: str = "j1", node=None, **data: Any) -> None:
    data = {"state": state, "fence": 1, **data}
    now = site.clock.monotonic()
    site.leader.on_signal(Signal(t=now, kind="snapshot", job=job, node=node, value=12, data=data))


async def is_due(site: Office, row: str = "r") -> bool:
    return row in {row.id for row in await site.ledger.due(site.clock.monotonic())}


async def seconds_until_due(
    site: Office, writing_seconds: int, row: str = "r", limit: int = 700, **signal: Any
) -> int | None:
    """Let time pass, with a report of progress in each of the first seconds."""
    for second in range(1, limit + 1):
        site.clock.advance(1.0)
        if second <= writing_seconds:
            report(site, **signal)
        if second % 20 == 0:
            await site.ledger.acquire("leader", "w1-1")
        await site.turn()
        if await is_due(site, row):
            return second
    return None


def outcomes(site: Office) -> dict[str, str]:
    results = [event for event in site.council.heard if isinstance(event, ActionResult)]
    return {
        result.decision_id: result.outcome for result in results if result.decision_id in ("s", "r")
    }


@pytest.mark.parametrize(("writing", "due"), [(0, 5), (2, 7), (90, 95), (700, 600)])
async def test_the_restart_follows_the_last_progress_by_the_deadline(
    site: Office, writing: int, due: int
) -> None:
    commits = site.leader.commits
    assert await seconds_until_due(site, writing) == due
    await site.turn()
    assert outcomes(site) == {"s": "timed_out"}
    assert site.leader.commits - commits <= 4, "extended, ended, its result, and that of the notice"
    (restart,) = [row for row in await site.ledger.list_rows() if row.id == "r"]
    assert restart.deadline - site.clock.monotonic() == 55, "as without the wait"


async def test_the_restart_follows_a_slow_commit_at_once(site: Office) -> None:
    assert await seconds_until_due(site, 100, limit=100) is None
    report(site, "committed")
    await site.turn()
    assert await is_due(site)
    assert outcomes(site) == {"s": "done"}


async def test_a_restart_in_place_does_not_wait_for_the_disk_if_all_states_are_in_memory(
    site: Office,
) -> None:
    data = {"state": "writing", "fence": 1}  # an agent, about the copy of a lost rank
    now = site.clock.monotonic()
    site.leader.on_signal(Signal(t=now, kind="snapshot", job="j1", source="agent", data=data))
    assert await seconds_until_due(site, 100, in_memory=True) == 6
    assert outcomes(site) == {"s": "done"}


async def test_one_rank_without_a_copy_in_memory_is_waited_for(site: Office) -> None:
    assert await seconds_until_due(site, 3, limit=3, in_memory=True) is None
    report(site)
    assert await seconds_until_due(site, 20, in_memory=True) == 25


@pytest.mark.parametrize(
    ("moves", "reported", "due"),
    [
        pytest.param({"n1": "n8"}, {}, 6, id="a spare of the allocation"),
        pytest.param({"n1": "n5"}, {}, 25, id="a spare of the site"),
        pytest.param({"n1": None}, {}, 25, id="the scheduler chooses"),
        pytest.param({"n1": "n8", "n3": "n9"}, {}, 25, id="two nodes"),
        pytest.param({"n1": "n8", "n3": "n9"}, {"states": [0], "state_count": 1}, 6, id="replicas"),
        pytest.param({"n1": "n8"}, {"states": "0"}, 25, id="an invalid report"),
        pytest.param({"n1": "n8"}, {"on_other_node": None}, 25, id="no replica and no partner"),
        pytest.param({"n1": "n8"}, {"node": "n1"}, 25, id="only the replaced node has a copy"),
    ],
)
async def test_a_replacement_waits_for_the_disk_unless_another_node_has_its_state(
    site: Office, monkeypatch, moves, reported, due
) -> None:
    monkeypatch.setattr(site.leader._engine, "spares_of", lambda job: ("n8", "n9"))
    listed = [{"slot": 0, "from": node, "to": spare} for node, spare in moves.items()]
    moved = action("restart", "r2", fence=4, job="j1", replace=listed)
    await site.turn(change(), replace(moved, after=("s",)))
    signal = {"in_memory": True, "on_other_node": True, "node": "n2"} | reported
    assert await seconds_until_due(site, 20, **signal) == due


@pytest.mark.parametrize("signal", [{"fence": 0}, {"fence": "1"}, {"job": "j2"}, {"observed_s": 0}])
async def test_other_and_outdated_reports_hold_nothing_back(
    site: Office, signal: dict[str, Any]
) -> None:
    assert await seconds_until_due(site, 20, **signal) == 5


@pytest.mark.parametrize("seed", range(5))
async def test_the_newest_progress_counts_in_whatever_order_reports_arrive(
    site: Office, seed: int
) -> None:
    chance = random.Random(seed)
    ages = [0, *(chance.uniform(0, 10) for _ in range(4))]
    chance.shuffle(ages)
    assert await seconds_until_due(site, 10, limit=10) is None
    for age in ages:
        report(site, observed_s=site.clock.monotonic() - age)
    assert await seconds_until_due(site, 0) == 5


@pytest.mark.parametrize(("writing", "due"), [(10, 15), (0, 1)])
async def test_the_wait_holds_over_a_change_of_leader(
    site: Office, journal: Journal, writing: int, due: int
) -> None:
    assert await seconds_until_due(site, 3, limit=3) is None
    site.clock.advance(20.0)  # no witness leads
    assert not await is_due(site)
    successor = Office(site.ledger, journal, site.clock)
    await successor.begin()
    assert await seconds_until_due(successor, writing) == due


async def test_the_restart_of_a_second_fault_waits_for_the_first_snapshot(site: Office) -> None:
    assert await seconds_until_due(site, 3, limit=3) is None
    await site.turn(
        change(incident="i2"),
        replace(SNAPSHOT, decision_id="s2", incident="i2", fence=3),
        replace(RESTART, decision_id="r2", incident="i2", fence=4, after=("s2",)),
    )
    assert await seconds_until_due(site, 20, "r2") == 25

"""An incident's state shows what was done, in every mode: real council, leader and ledger."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from simulated_site import WITNESSES, AtOnce, SimulatedSite
from site_script import suspect

from detectors.ledger import protocol, sqlite, statements
from detectors.ledger.protocol import Control
from outrider.base.system.clock import ManualClock
from outrider.config.policy import Mode, Policy
from testbed.stored_incidents import encoded, read_incident, read_incidents

Start = Callable[[Policy], Awaitable[SimulatedSite]]


class SlowSite(SimulatedSite):
    """A site where nothing is delivered unless the test does it."""

    async def _deliver(self, now: float) -> None:
        """Deliver nothing."""


@pytest.fixture
async def start(
    tmp_path: Path, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Start]:
    times = SimpleNamespace(monotonic=clock.monotonic, time=clock.wall)
    for module in (protocol, statements, sqlite):
        monkeypatch.setattr(module, "time", times)
    ledger = AtOnce(tmp_path / "ledger.db")
    await ledger.open()

    async def start(policy: Policy) -> SimulatedSite:
        site = SlowSite(dict.fromkeys(WITNESSES, ledger), clock, policy, seed=0)
        await site.begin()
        return site

    yield start
    await ledger.close()


async def incident(site: SimulatedSite) -> dict[str, Any]:
    (found,) = await read_incidents(site.ledger)
    return found


async def confirm(site: SimulatedSite, fault: str, node: str) -> dict[str, Any]:
    """Let all witnesses report a fault, and return the incident."""
    suspect(site, fault, node, list(WITNESSES), sure=True)
    for _ in range(3):
        await site.tick({})
    return await incident(site)


@pytest.mark.parametrize(
    ("mode", "fault", "state"),
    [
        ("observe", "node.lost", "confirmed"),
        ("observe", "agent.lost", "confirmed"),
        ("advise", "node.lost", "confirmed"),
        ("advise", "gpu.ecc_contained", "confirmed"),
        ("act", "node.memory", "confirmed"),
        ("act", "gpu.thermal", "confirmed"),
        ("act", "gpu.ecc_contained", "acting"),
        ("act", "node.lost", "acting"),
    ],
)
async def test_an_incident_is_acting_only_if_something_was_ordered(
    start: Start, mode: Mode, fault: str, state: str
) -> None:
    site = await start(Policy(mode=mode))
    found = await confirm(site, fault, "n1")
    assert found["state"] == state
    ordered = {row.type for row in await site.ledger.list_rows()} - {"incident.confirmed"}
    assert bool(ordered) == (state == "acting")


@pytest.mark.parametrize("mode", ["observe", "advise"])
async def test_a_job_that_restarts_by_itself_makes_no_incident_recovering(
    start: Start, mode: Mode
) -> None:
    site = await start(Policy(mode=mode))
    await confirm(site, "node.lost", "n1")
    await site.restarted({"job": "j1", "attempt": 1, "replace": []})()
    states = set()
    for _ in range(14):
        await site.tick({})
        states.add((await incident(site))["state"])
    assert states == {"confirmed", "resolved"}


async def test_an_approved_incident_acts_recovers_and_is_resolved(start: Start) -> None:
    site = await start(Policy(mode="advise"))
    found = await confirm(site, "node.lost", "n1")
    assert {action["action"] for action in found["waits"]["actions"]} >= {"quarantine", "restart"}
    approval = Control(
        kind="approve", key=found["incident"], body=encoded({"who": "ann"}), seconds_left=60.0
    )
    await site.ledger.put_control(approval)
    await site.tick({})
    found = await incident(site)
    assert (found["state"], found["approved"], found.get("waits")) == ("acting", "ann", None)

    (restart,) = [row for row in await site.ledger.list_rows() if row.action == "restart"]
    await site.ledger.mark_done(restart.id)
    await site.tick({})
    assert (await incident(site))["state"] == "recovering"

    replace = [{"slot": 0, "from": "n1", "to": "n10"}]
    await site.restarted({"job": "j1", "attempt": 1, "replace": replace})()
    for _ in range(14):
        await site.tick({})
    assert (await incident(site))["state"] == "resolved"


async def test_a_new_attempt_means_recovery_even_if_no_delivery_was_reported(start: Start) -> None:
    site = await start(Policy(mode="act"))
    found = await confirm(site, "node.lost", "n1")
    moved = [{"slot": 0, "from": "n1", "to": "n10"}]
    await site.restarted({"job": "j1", "attempt": 1, "replace": moved})()
    await site.tick({})
    whole = await read_incident(site.ledger, found["incident"])
    assert (whole["state"], whole["history"][-1]["event"]) == ("recovering", "recovering")

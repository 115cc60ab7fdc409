"""A post to Alertmanager that is slow does not undo a later one about the same incident."""

import asyncio
import time
from datetime import datetime

import pytest

from alerts.sender import Attempt
from alerts.targets.alertmanager import AlertmanagerSender
from outrider.config.alerts import AlertsConfig
from outrider.config.targets import AlertmanagerTarget
from testbed.deliveries import row
from testbed.stored_incidents import incident_write


class SlowFirstPost(AlertmanagerSender):
    """Records posts as they arrive, and holds back the first one. Nothing in it waits for I/O."""

    def __init__(self, ledger) -> None:
        target = AlertmanagerTarget(name="am", urls=("http://127.0.0.1:9",))
        super().__init__(target, AlertsConfig(), ledger, "site", {})
        self.is_posting = asyncio.Event()
        self.may_arrive = asyncio.Event()
        self.arrived: list[tuple[str, str]] = []

    async def _post(self, alerts, now_wall):
        if not self.is_posting.is_set():
            self.is_posting.set()
            await self.may_arrive.wait()
        for alert in alerts:
            has_ended = datetime.fromisoformat(alert["endsAt"]).timestamp() <= now_wall + 1
            self.arrived.append((alert["labels"]["incident"], "ended" if has_ended else "firing"))
        return Attempt(outcome="accepted", reason="200", reason_code="ok")


@pytest.fixture
def store(leader, monkeypatch):
    """Return a function that writes an incident; reading it then takes no turn of the loop."""
    read = leader.ledger.incident
    stored = {}

    async def write(name: str, state: str) -> None:
        record = {
            "incident": name,
            "state": state,
            "fault": "node.lost",
            "subject": {"node": "n2"},
            "opened": "2020-01-01T00:00:00Z",
            "times": {"page": 1.0},
        }
        await leader.commit(incidents=(incident_write(record, {"event": state}),))
        stored[name] = await read(name)

    async def read_at_once(name: str):
        return stored.get(name)

    monkeypatch.setattr(leader.ledger, "incident", read_at_once)
    return write


@pytest.mark.parametrize("first", ["row", "repeat"])
async def test_the_end_of_an_alert_does_not_overtake_an_earlier_post(leader, store, first) -> None:
    await store("i1", "confirmed")
    sender = SlowFirstPost(leader.ledger)
    confirmed = row("a", "incident.confirmed")
    slow = asyncio.create_task(
        sender.send(confirmed, time.time()) if first == "row" else sender._repeat()
    )
    await sender.is_posting.wait()
    await store("i1", "resolved")
    end = asyncio.create_task(sender.send(row("b", "incident.resolved"), time.time()))
    await asyncio.sleep(0)
    sender.may_arrive.set()
    await asyncio.gather(slow, end)
    await sender.close()
    assert sender.arrived == [("i1", "firing"), ("i1", "ended")]


async def test_a_slow_post_delays_no_other_incident(leader, store) -> None:
    await store("i1", "confirmed")
    await store("i2", "confirmed")
    sender = SlowFirstPost(leader.ledger)
    slow = asyncio.create_task(sender.send(row("a", "incident.confirmed"), time.time()))
    await sender.is_posting.wait()
    other = row("b", "incident.confirmed", incident="i2")
    fast = asyncio.create_task(sender.send(other, time.time()))
    await asyncio.sleep(0)
    sender.may_arrive.set()
    await asyncio.gather(slow, fast)
    await sender.close()
    assert sender.arrived == [("i2", "firing"), ("i1", "firing")]

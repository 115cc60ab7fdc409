"""Pages outlast an outage of their receiver: real deliverers on one ledger, in virtual time."""

import asyncio
import random
import sqlite3
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from alerts.deliverer import PAGE, Deliverer
from alerts.sender import Attempt, Sender, classify_answer
from alerts.targets.notify import NotifySender
from detectors.ledger.protocol import OutboxRow
from detectors.ledger.sqlite import SqliteLedger
from detectors.ledger.statements import prepare
from detectors.witness.status.health import ServiceFacts, judge_health
from detectors.witness.status.service_reports import DELIVERER, ServiceReporter, read_reports
from drills.harness.virtual_time import VirtualLoop, VirtualProcess
from outrider.config.alerts import AlertsConfig
from outrider.config.ledger import LedgerSection
from outrider.config.site import read_config
from outrider.config.targets import NotifyTarget
from outrider.model.coverage import Coverage
from outrider.model.site_health import HealthCheck
from testbed.deliveries import Leader, row
from testbed.stored_incidents import incident_write

HOUR = 3600.0


class MemoryLedger(SqliteLedger):
    """The ledger's own statements, without threads and files."""

    def __init__(self) -> None:
        super().__init__(LedgerSection(lease_seconds=30.0))
        self.database = sqlite3.connect(":memory:", isolation_level=None)
        prepare(self.database)

    def _check_identity(self) -> None:
        pass

    async def changed(self, timeout_seconds: float) -> bool:
        await asyncio.sleep(timeout_seconds)
        return False

    async def _read(self, function):
        await asyncio.sleep(0)
        return function(self.database)

    async def _write(self, function, synchronous, *, lease=False):
        return await self._read(function)


class Receiver:
    """Both a notification service and a webhook's target."""

    name = "pager"
    attempts_max = 12

    def __init__(self) -> None:
        self.types: tuple[str, ...] = (PAGE,)
        self.status = 503
        self.never: set[str] = set()
        self.attempts = 0
        self.accepted: list[str] = []

    def add(self, servers: str) -> bool:
        return True

    async def async_notify(self, **message: str) -> bool:
        return await self._answer(message["title"]) == 200

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def send(self, row: OutboxRow, now_wall: float) -> Attempt:
        return classify_answer(await self._answer(row.id), None, None, "", now_wall)

    async def _answer(self, message: str) -> int:
        await asyncio.sleep(0.1)
        self.attempts += 1
        status = 500 if message in self.never else self.status
        self.accepted += [message] * (status == 200)
        return status


class Site:
    def __init__(self, folder: Path, kind: str) -> None:
        self.receiver = Receiver()
        self.poll_seconds = 2.0
        self._kind = kind
        self._urls = folder / "urls"
        self._urls.write_text("made-up://pager\n")
        self._urls.chmod(0o600)
        self._task: asyncio.Task[None] | None = None

    def run(self, story: Callable[[], Awaitable[None]]) -> None:
        async def play() -> None:
            self.ledger = MemoryLedger()
            try:
                await self.restart()
                await story()
            finally:
                await self._stop()
                self.ledger.database.close()

        async def main() -> None:
            await VirtualProcess(loop).spawn(play())

        loop = VirtualLoop()
        loop.run(main())

    async def restart(self) -> None:
        await self._stop()
        settings = AlertsConfig(poll_seconds=self.poll_seconds)
        sender: Sender = self.receiver
        if self._kind == "notify":
            target = NotifyTarget(name="pager", url_file=str(self._urls))
            sender = NotifySender(target, settings, self.ledger, "site", lambda: self.receiver)
        reporter = ServiceReporter(DELIVERER, read_config(None), (), self.ledger)
        holder = f"d{time.monotonic()}"
        deliverer = Deliverer(
            self.ledger, settings, [sender], holder, random.Random(7), reporter=reporter
        )
        self._task = asyncio.create_task(deliverer.run())

    async def _stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def write(self, incident: str, *rows: str, state: str = "confirmed") -> None:
        record = {"incident": incident, "state": state, "fault": "node.lost"}
        await Leader(self.ledger).commit(
            incidents=(incident_write(record | {"subject": {"node": incident}}, {}),),
            outbox=tuple(row(name, PAGE, incident=incident) for name in rows),
        )

    async def health(self) -> str:
        facts = ServiceFacts(reports=read_reports(await self.ledger.controls()))
        return judge_health(facts, Coverage(), (), 0, ()).state_of(HealthCheck.PAGER)


@pytest.mark.parametrize("kind", ["notify", "webhook"])
def test_a_page_arrives_once_within_a_minute_after_an_outage_of_six_hours(
    tmp_path: Path, kind: str
) -> None:
    site = Site(tmp_path, kind)

    async def story() -> None:
        for name in ("i1", "i2", "i3"):
            await site.write(name, name)
        for _ in range(3):
            await asyncio.sleep(2 * HOUR)
            await site.restart()
            await asyncio.sleep(1.0)
            assert await site.health() == "failing"
        assert site.receiver.attempts < 6 * HOUR / 20
        site.receiver.status = 200
        await asyncio.sleep(60.0)
        assert len(set(site.receiver.accepted)) == 3
        await asyncio.sleep(600.0)
        assert len(site.receiver.accepted) == 3
        assert await site.health() == "healthy"

    site.run(story)


def test_several_rows_of_an_incident_notify_once_also_after_a_restart(tmp_path: Path) -> None:
    site = Site(tmp_path, "notify")
    site.receiver.status = 200

    async def story() -> None:
        await site.write("i1", "a", "b")
        await asyncio.sleep(60.0)
        await site.restart()
        await site.write("i1", "c")
        await asyncio.sleep(60.0)
        assert set((await Leader(site.ledger).states()).values()) == {"done"}
        assert len(site.receiver.accepted) == 1

    site.run(story)


def test_a_page_is_given_up_when_its_alert_has_ended(tmp_path: Path) -> None:
    site = Site(tmp_path, "webhook")

    async def story() -> None:
        await site.write("i1", "a")
        await asyncio.sleep(HOUR)
        await site.write("i1", state="resolved")
        await asyncio.sleep(90.0)
        assert await Leader(site.ledger).states() == {"a.pager": "dead"}
        assert await site.health() == "healthy"

    site.run(story)


def test_pages_that_are_never_accepted_hold_back_no_other(tmp_path: Path) -> None:
    site = Site(tmp_path, "webhook")
    site.receiver.never = {"a.pager", "b.pager"}

    async def story() -> None:
        await site.write("i1", "a", "b", "c")
        await asyncio.sleep(HOUR)
        site.receiver.status = 200
        await asyncio.sleep(120.0)
        assert site.receiver.accepted == ["c.pager"]
        await asyncio.sleep(600.0)
        await site.write("i2", "d")
        await asyncio.sleep(3.0)
        assert site.receiver.accepted == ["c.pager", "d.pager"]

    site.run(story)


@pytest.mark.parametrize(("types", "health"), [((PAGE,), "failing"), ((), "healthy")])
def test_a_refused_page_fails_the_health_if_its_target_asks_for_pages(
    tmp_path: Path, types: tuple[str, ...], health: str
) -> None:
    site = Site(tmp_path, "webhook")
    site.receiver.status = 422
    site.receiver.types = types

    async def story() -> None:
        await site.write("i1", "a")
        await asyncio.sleep(60.0)
        assert (site.receiver.attempts, await site.health()) == (1, health)

    site.run(story)

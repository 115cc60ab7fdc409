"""The SQLite ledger: reboots, bounds, and files that are not a ledger."""

import asyncio
import contextlib
import sqlite3
import time
from pathlib import Path

import msgspec
import pytest
from test_ledger_contract import a_row, a_vote

from detectors.ledger import statements
from detectors.ledger.protocol import (
    AuditRecord,
    Commit,
    Control,
    LedgerError,
    LedgerReplacedError,
    OrderTo,
)
from detectors.ledger.sqlite import SqliteLedger
from outrider.config.ledger import LedgerSection
from outrider.protocol.wire import Order
from testbed.stored_incidents import encoded, incident_write, read_incidents


async def opened(path: Path) -> SqliteLedger:
    ledger = SqliteLedger(LedgerSection(path=str(path), lease_seconds=60.0))
    await ledger.open()
    return ledger


async def test_after_a_reboot_open_work_gets_its_whole_time_and_votes_are_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "ledger.db"
    before = await opened(path)
    assert before.clock.offset == 0.0
    before.clock.offset = 50_000.0  # as if the machine had been up for long
    lease = await before.acquire("leader", "w1")
    assert lease is not None
    await before.acquire("leader", "w1")
    stop = OrderTo(to="n1", order=Order(number=0, id="s", order="stop"), keep_seconds=None)
    await before.commit(
        Commit(
            term=1, fence_before=0, fence=4, outbox=(a_row("d", deadline=60.0),), orders=(stop,)
        ),
        "w1",
    )
    await before.mark_failed("d", "500", retry_seconds=3600.0)
    await before.put_votes([a_vote()])
    await before.put_control(
        Control(kind="maintenance", key="n1", body=encoded({}), seconds_left=100.0)
    )
    stood_at = before.clock.monotonic()
    await before.close()
    monkeypatch.setattr(statements, "boot_id", lambda: "another-boot")
    rebooted_at = time.monotonic()
    after = await opened(path)
    assert after.clock.monotonic() >= stood_at - 1.0
    assert (await after.leader_state()).fence == 4
    assert (await after.read_votes(0))[1] == []
    (row,) = await after.due(time.monotonic())
    assert row.deadline >= rebooted_at + 60.0
    assert [order.order for order in await after.read_orders("n1", 0)] == ["stop"]
    assert [control.key for control in await after.controls()] == ["n1"]
    lease = await after.acquire("leader", "w2")
    assert lease is not None
    assert lease.term == 2
    await after.close()


@pytest.mark.parametrize(
    "content", [b"this is not a database, but a text file of some length\n" * 20, None]
)
async def test_reports_a_file_that_is_not_a_ledger_in_one_line(
    tmp_path: Path, content: bytes | None
) -> None:
    path = tmp_path / "ledger.db"
    if content is None:
        path.mkdir()
    else:
        path.write_bytes(content)
    with pytest.raises(LedgerError, match="cannot be opened as a ledger") as caught:
        await opened(path)
    assert "\n" not in str(caught.value)


async def test_a_ledger_of_another_version_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "ledger.db"
    await (await opened(path)).close()
    monkeypatch.setattr(statements, "VERSION", 2)
    with pytest.raises(LedgerError, match="of version 1, this program writes version 2"):
        await opened(path)


async def test_tables_stay_within_their_bounds(tmp_path: Path) -> None:
    bounds = {"votes_max": 5, "orders_max": 5, "rows_max": 5}
    ledger = SqliteLedger(
        LedgerSection(path=str(tmp_path / "ledger.db"), lease_seconds=60.0, **bounds)
    )
    await ledger.open()
    try:
        open_one = incident_write({"incident": "open"}, {}, "acting")
        stop = OrderTo(to="n1", order=Order(number=0, id="stop", order="stop"), keep_seconds=None)
        assert await ledger.acquire("leader", "w1") is not None
        await ledger.commit(
            Commit(term=1, fence_before=0, fence=0, incidents=(open_one,), orders=(stop,)), "w1"
        )
        for index in range(20):
            await ledger.put_votes([a_vote(key=f"k{index}")])
            lease = await ledger.acquire("leader", "w1")
            assert lease is not None
            row = a_row(f"d{index}")
            order = OrderTo(to="n1", order=Order(number=0, id=f"o{index}", order="copy"))
            over = incident_write({"incident": f"i{index}"}, {}, "resolved")
            await ledger.commit(
                Commit(
                    term=1,
                    fence_before=0,
                    fence=0,
                    outbox=(row,),
                    orders=(order,),
                    audit=(AuditRecord(what="x"),),
                    incidents=(over,),
                    results_read=(f"d{index - 1}",),
                ),
                "w1",
            )
            await ledger.mark_done(row.id)
        assert len((await ledger.read_votes(0))[1]) == 5
        assert [order.id for order in await ledger.read_orders("n1", 0)] == [
            "stop",
            *(f"o{index}" for index in range(15, 20)),
        ]
        assert [incident["incident"] for incident in await read_incidents(ledger)] == [
            *(f"i{index}" for index in range(19, 14, -1)),
            "open",
        ]
        assert len(await ledger.audit()) == 5
        assert len(await ledger.list_rows()) <= 7
    finally:
        await ledger.close()


async def test_reports_a_full_disk_writes_nothing_partly_and_recovers(
    tmp_path: Path,
) -> None:
    ledger = await opened(tmp_path / "ledger.db")
    assert await ledger.acquire("leader", "w1") is not None
    commit = Commit(
        term=1, fence_before=0, fence=4, outbox=tuple(a_row(f"d{number}") for number in range(2000))
    )
    database = ledger._database
    assert database is not None

    def pages(number: int) -> None:
        database.execute(f"PRAGMA max_page_count={number}")

    loop = asyncio.get_running_loop()
    await loop.run_in_executor(ledger._pool, pages, 1)  # as many as there are
    with pytest.raises(LedgerError, match="full"):
        await ledger.commit(commit, "w1")
    assert await ledger.list_rows() == []
    assert (await ledger.leader_state()).fence == 0

    def ended(database: sqlite3.Connection) -> None:
        """Fail as SQLite does when the disk is full: it ends the transaction first."""
        database.execute("ROLLBACK")
        raise sqlite3.OperationalError("database or disk is full")

    with pytest.raises(LedgerError, match="disk is full"):
        await ledger._write(ended, "FULL")
    await loop.run_in_executor(ledger._pool, pages, 1 << 20)
    await ledger.commit(commit, "w1")
    assert len(await ledger.list_rows(limit=5000)) == 2000
    await ledger.close()


@pytest.mark.parametrize("lost", ["restored in place", "-wal", "-shm"])
async def test_notices_a_ledger_that_is_another_one_in_the_same_file(
    tmp_path: Path, lost: str
) -> None:
    path = tmp_path / "ledger.db"
    ledger = await opened(path)
    with (
        contextlib.closing(sqlite3.connect(path)) as live,
        contextlib.closing(sqlite3.connect(":memory:")) as backup,
    ):
        live.backup(backup)
        await (await opened(path)).close()
        assert await ledger.acquire("leader", "w1"), "a backup or another process changes nothing"
        await ledger.changed(0.0)
        if lost == "restored in place":  # as `.restore` of the program sqlite3 does
            backup.backup(live)
        else:
            Path(f"{path}{lost}").unlink()
    try:
        with pytest.raises(LedgerReplacedError):
            async with asyncio.timeout(60):
                while True:
                    await ledger.changed(0.1)
        with pytest.raises(LedgerError, match="replaced"):
            await ledger.acquire("leader", "w1")
    finally:
        await ledger.close()


async def test_writes_nothing_into_a_restored_ledger_before_it_has_noticed(tmp_path: Path) -> None:
    path = tmp_path / "ledger.db"
    ledger = SqliteLedger(LedgerSection(path=str(path), poll_seconds=1.0))
    await ledger.open()
    with (
        contextlib.closing(sqlite3.connect(path)) as live,
        contextlib.closing(sqlite3.connect(":memory:")) as backup,
    ):
        live.backup(backup)
        backup.backup(live)
    try:
        with pytest.raises(LedgerError, match="replaced"):
            await ledger.put_control(Control(kind="kept", key="w1", body=encoded({})))
    finally:
        await ledger.close()


async def test_frequent_reads_do_not_wait_behind_a_blocked_write(tmp_path: Path) -> None:
    ledger = await opened(tmp_path / "ledger.db")
    with contextlib.closing(sqlite3.connect(tmp_path / "ledger.db", isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        write = asyncio.create_task(
            ledger.put_control(Control(kind="pause", key="all", body=msgspec.Raw(b"{}")))
        )
        await asyncio.sleep(0)
        assert (await ledger.controls(), await ledger.read_votes(0)) == ([], (0, []))
        assert not write.done()
    await write
    assert [control.kind for control in await ledger.controls()] == ["pause"]
    await ledger.close()


async def test_a_quiet_process_checks_less_often_until_it_votes_on_a_fault(tmp_path, monkeypatch):
    pauses = []

    def planned(now, seconds):
        pauses.append(seconds)
        return now + 3600

    monkeypatch.setattr("detectors.ledger.sqlite.next_multiple", planned)
    ledger = await opened(tmp_path / "ledger.db")
    try:
        await ledger.acquire("leader", "w1")
        await ledger.put_votes([msgspec.structs.replace(a_vote(), response="watch")])
        assert pauses == [0.1]
        await ledger.put_votes([msgspec.structs.replace(a_vote(), response="restart")])
        assert pauses == [0.1, 0.02]
    finally:
        await ledger.close()

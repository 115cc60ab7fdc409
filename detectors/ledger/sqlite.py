"""The single-machine ledger: a SQLite file in WAL mode, with one transaction for each write.

`synchronous` is FULL for what must survive a power cut (verdicts, fence, claims, outbox, a new
leader's term, operator commands) and NORMAL for votes, renewals and probes, which expire in
seconds. `PRAGMA data_version` is read each `poll_seconds` to notice commits.

Writes and most reads run in threads. What is read after every commit is read in the event loop: it
takes microseconds, a tenth of the cost of using a thread, and in WAL mode it waits for no writer.

The ledger counts as replaced if its file, write-ahead log or shared memory is a different file, or
if a backup was restored into it. SQLite's backup interface raises `PRAGMA schema_version` for that.
"""

import asyncio
import contextlib
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Literal

from detectors.ledger import statements
from detectors.ledger.protocol import (
    Audit,
    AuditRecord,
    Commit,
    Control,
    GroupCommit,
    LeaderState,
    Lease,
    LedgerClock,
    LedgerError,
    LedgerReplacedError,
    OrderTo,
    OutboxRow,
    RowState,
    StoredIncident,
    wait_and_clear,
)
from detectors.ledger.statements import keep_time, prepare
from outrider.base.errors import OutriderError
from outrider.base.system.clock import next_multiple
from outrider.config.ledger import LedgerSection
from outrider.incidents import ActionResult, ResultDetail, Vote, WitnessView
from outrider.protocol.wire import Order

#: Longest wait for another process's transaction, seconds; ours take milliseconds.
BUSY_SECONDS = 5.0
#: Waking for a check costs far more than the check. So a process that has taken no part in a
#: decision for so many seconds waits so many times as long between checks, up to so many seconds.
#: A fault ends that at once, because each witness writes its vote.
QUIET_SECONDS = 5.0
QUIET_POLL_TIMES = 5
QUIET_POLL_SECONDS_MAX = 0.1


class SqliteLedger:
    """Implements `Ledger` on SQLite."""

    def __init__(self, section: LedgerSection) -> None:
        self._section = section
        self._path = Path(section.path)
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="ledger")
        # Leases have their own thread and connection: a renewal must not wait behind other writes.
        self._lease_pool = ThreadPoolExecutor(1, thread_name_prefix="ledger-lease")
        self._database: sqlite3.Connection | None = None
        self._lease_database: sqlite3.Connection | None = None
        self._loop_database: sqlite3.Connection | None = None
        self._next_watch: asyncio.TimerHandle | None = None
        #: Until when it checks each `poll_seconds`, on the event loop's clock.
        self._active_until = 0.0
        self._data_version: int | None = None
        self._changed = asyncio.Event()
        self._inodes: dict[Path, tuple[int, int] | None] = {}
        self._schema_version = 0
        self._is_restored = False
        #: Leases that this process may hold, as (name, holder).
        self._held: set[tuple[str, str]] = set()
        self._deliveries = GroupCommit(self._write_all)
        self.clock = LedgerClock()

    async def open(self) -> None:
        try:
            await self._run(self._open)
        except OutriderError:
            await self.close()
            raise
        self._watch()

    async def close(self) -> None:
        if self._next_watch is not None:
            self._next_watch.cancel()
        if self._loop_database is not None:  # first, because the last one to close writes the file
            self._loop_database.close()
        for pool, database in (
            (self._lease_pool, self._lease_database),
            (self._pool, self._database),
        ):
            if database is not None:
                await asyncio.get_running_loop().run_in_executor(pool, database.close)
            pool.shutdown()

    async def changed(self, timeout_seconds: float) -> bool:
        has_changed = await wait_and_clear(self._changed, timeout_seconds)
        if self._is_replaced():
            # Other processes would use another file, and both would have a leader.
            raise LedgerReplacedError(f"{self._path} was deleted or replaced: starting again")
        return has_changed

    def _is_replaced(self) -> bool:
        return self._is_restored or any(
            _inode_of(path) != inode for path, inode in self._inodes.items()
        )

    def _check_identity(self) -> None:
        """Refuse to write to a file that other processes no longer use."""
        if self._is_replaced():
            raise LedgerError(f"{self._path} was deleted or replaced")

    def warnings(self) -> list[str]:
        return []

    # Leases

    async def acquire(self, name: str, holder: str) -> Lease | None:
        def renew(database: sqlite3.Connection) -> Lease | None:
            now = time.monotonic()
            until = now + self._section.lease_seconds
            row = database.execute(
                "UPDATE leases SET until = ? WHERE name = ? AND holder = ? AND until > ?"
                " RETURNING term",
                (until, name, holder, now),
            ).fetchone()
            if row and name == "leader":
                keep_time(database, self.clock.monotonic())
            return Lease(term=row[0], seconds_left=self._section.lease_seconds) if row else None

        def take(database: sqlite3.Connection) -> Lease | None:
            now = time.monotonic()
            row = database.execute(
                "SELECT term, until FROM leases WHERE name = ?", (name,)
            ).fetchone()
            term, until = row or (0, 0.0)
            if until > now:
                return None
            database.execute(
                "INSERT OR REPLACE INTO leases VALUES (?, ?, ?, ?)",
                (name, holder, term + 1, now + self._section.lease_seconds),
            )
            return Lease(term=term + 1, seconds_left=self._section.lease_seconds)

        if (name, holder) in self._held:
            if lease := await self._write(renew, "NORMAL", lease=True):
                return lease
            self._held.discard((name, holder))
        # A standby only reads: it must not queue for the file's one write lock.
        present = await self.holder(name)
        if present not in (None, holder):
            return None
        self._held.add((name, holder))
        return await self._write(renew if present else take, "FULL", lease=True)

    async def resign(self, name: str, holder: str) -> None:
        await self._write(
            lambda database: database.execute(
                "UPDATE leases SET until = 0 WHERE name = ? AND holder = ?", (name, holder)
            ),
            "FULL",
        )

    async def holder(self, name: str) -> str | None:
        query = "SELECT holder FROM leases WHERE name = ? AND until > ?"
        row = await self._read_at_once(
            lambda database: database.execute(query, (name, time.monotonic())).fetchone()
        )
        return row[0] if row else None

    # Votes

    async def put_votes(self, votes: list[Vote | WitnessView]) -> None:
        if any(isinstance(vote, Vote) and vote.response != "watch" for vote in votes):
            self._become_active()
        await self._write(
            lambda database: statements.put_votes(
                database, votes, time.monotonic(), self._section.votes_max
            ),
            "NORMAL",
        )

    async def read_votes(self, after: int) -> tuple[int, list[Vote | WitnessView]]:
        return await self._read_at_once(
            lambda database: statements.read_votes(database, after, time.monotonic())
        )

    # The leader's transaction

    async def leader_state(self) -> LeaderState:
        return await self._read(statements.leader_state)

    async def commit(self, commit: Commit, holder: str) -> None:
        def write(database: sqlite3.Connection) -> None:
            now = time.monotonic()
            statements.check_lease(database, commit, holder, now)
            statements.write_commit(database, commit, now, self._section)

        self._become_active()
        await self._write(write, "FULL")

    # Orders

    async def put_orders(self, orders: list[OrderTo]) -> None:
        self._become_active()
        await self._write(
            lambda database: statements.put_orders(database, orders, time.monotonic()), "NORMAL"
        )

    async def read_orders(self, node: str, after: int, limit: int = 100) -> list[Order]:
        return await self._read(
            lambda database: statements.read_orders(database, node, after, limit, time.monotonic())
        )

    async def new_orders(self, after: int) -> tuple[int, set[str]]:
        return await self._read_at_once(lambda database: statements.new_orders(database, after))

    async def shared_orders(self, after: int) -> list[OrderTo]:
        return await self._read(
            lambda database: statements.shared_orders(database, after, time.monotonic())
        )

    # Outbox

    async def due(self, now: float, limit: int = 100) -> list[OutboxRow]:
        return await self._read(lambda database: statements.due_rows(database, now, limit))

    async def fan_out(self, row_id: str, targets: list[str]) -> list[OutboxRow]:
        rows: list[OutboxRow] = await self._deliveries.write(
            lambda database: statements.fan_out(database, row_id, targets, time.monotonic())
        )
        return rows

    async def mark_sent(
        self, row_id: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        await self._mark(
            lambda database: statements.mark_row(database, row_id, "sent", detail), audit
        )

    async def mark_done(
        self, row_id: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        await self._mark(
            lambda database: statements.mark_row(database, row_id, "done", detail), audit
        )

    async def mark_failed(
        self, row_id: str, error: str, retry_seconds: float, audit: Audit = ()
    ) -> None:
        next_try = time.monotonic() + retry_seconds
        await self._mark(
            lambda database: statements.mark_failed(database, row_id, error, next_try), audit
        )

    async def mark_dead(
        self, row_id: str, error: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        await self._mark(
            lambda database: statements.mark_dead(database, row_id, error, detail), audit
        )

    async def _mark(self, update: Callable[[sqlite3.Connection], None], audit: Audit) -> None:
        def write(database: sqlite3.Connection) -> None:
            update(database)
            statements.put_audit(database, list(audit))

        await self._deliveries.write(write)

    async def _write_all(self, writes: list[Callable[[sqlite3.Connection], Any]]) -> list[Any]:
        self._become_active()
        return await self._write(lambda database: [write(database) for write in writes], "FULL")

    async def requeue(self, row_id: str) -> bool:
        return await self._write(
            lambda database: statements.requeue(database, row_id, time.monotonic()), "FULL"
        )

    async def list_rows(
        self, state: RowState | None = None, incident: str | None = None, limit: int = 200
    ) -> list[OutboxRow]:
        return await self._read(
            lambda database: statements.list_rows(database, state, incident, limit)
        )

    async def results(self) -> list[ActionResult]:
        return await self._read_at_once(
            lambda database: statements.results(database, time.monotonic())
        )

    # Operator commands, incidents, audit

    async def put_control(self, *controls: Control) -> None:
        await self._write(
            lambda database: statements.put_controls(database, controls, time.monotonic()), "FULL"
        )

    async def controls(self, jobs_after: int = 0) -> list[Control]:
        return await self._read_at_once(
            lambda database: statements.controls(database, time.monotonic(), jobs_after)
        )

    async def control(self, kind: str, key: str) -> Control | None:
        return await self._read_at_once(
            lambda database: statements.control(database, time.monotonic(), kind, key)
        )

    async def incidents(
        self, limit: int = 200, *, since: str = "", until: str = "", state: str = ""
    ) -> list[StoredIncident]:
        return await self._read(
            lambda database: statements.incidents(database, limit, since, until, state)
        )

    async def incident(self, incident: str) -> StoredIncident | None:
        return await self._read(lambda database: statements.incident(database, incident))

    async def put_audit(self, entries: list[AuditRecord]) -> None:
        await self._write(lambda database: statements.put_audit(database, entries), "FULL")

    async def audit(
        self,
        limit: int = 200,
        incident: str | None = None,
        *,
        since: str = "",
        until: str = "",
        what: str = "",
    ) -> list[AuditRecord]:
        return await self._read(
            lambda database: statements.audit(database, limit, incident, since, until, what)
        )

    # The event loop's own connection

    def _plan_watch(self) -> None:
        loop = asyncio.get_running_loop()
        now, seconds = loop.time(), self._section.poll_seconds
        if now >= self._active_until:
            seconds = max(seconds, min(QUIET_POLL_TIMES * seconds, QUIET_POLL_SECONDS_MAX))
        self._next_watch = loop.call_at(next_multiple(now, seconds), self._watch)

    def _become_active(self) -> None:
        now = asyncio.get_running_loop().time()
        was_quiet = now >= self._active_until
        self._active_until = now + QUIET_SECONDS
        if was_quiet and self._next_watch is not None and not self._next_watch.cancelled():
            self._next_watch.cancel()
            self._plan_watch()

    def _watch(self) -> None:
        self._plan_watch()
        database = self._connection(self._loop_database)
        try:
            version = database.execute("PRAGMA data_version").fetchone()[0]
            if version == self._data_version:
                return
            self._is_restored |= _schema_version(database) != self._schema_version
        except sqlite3.Error:
            return  # busy; the next read shows the change
        self._data_version = version
        self._changed.set()

    async def _read_at_once[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        if self._loop_database is not None:
            # The thread waits for a file that is locked, and reports other errors.
            with contextlib.suppress(sqlite3.Error):
                return function(self._loop_database)
        return await self._read(function)

    # The worker thread

    def _open(self) -> None:
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._database = sqlite3.connect(self._path, timeout=BUSY_SECONDS, isolation_level=None)
            self._path.chmod(0o600)
            self._inodes[self._path] = _inode_of(self._path)
            self.clock.offset = prepare(self._database)
            for suffix in ("-wal", "-shm"):  # SQLite adds them to where a link leads
                path = Path(f"{self._path.resolve()}{suffix}")
                self._inodes[path] = _inode_of(path)
            self._schema_version = _schema_version(self._database)
            self._lease_database = sqlite3.connect(
                self._path, timeout=BUSY_SECONDS, isolation_level=None, check_same_thread=False
            )
            self._loop_database = sqlite3.connect(
                self._path, timeout=0, isolation_level=None, check_same_thread=False
            )
        except (sqlite3.Error, OSError) as error:
            raise LedgerError(f"{self._path}: cannot be opened as a ledger: {error}") from None

    async def _run[T](self, function: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._pool, function)

    async def _read[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        def work() -> T:
            try:
                return function(self._connection(self._database))
            except sqlite3.Error as error:
                raise LedgerError(f"{self._path}: {error}") from None

        return await self._run(work)

    async def _write[T](
        self,
        function: Callable[[sqlite3.Connection], T],
        synchronous: Literal["FULL", "NORMAL"],
        *,
        lease: bool = False,
    ) -> T:
        def work() -> T:
            database = self._connection(self._lease_database if lease else self._database)
            self._check_identity()
            try:
                database.execute(f"PRAGMA synchronous={synchronous}")
                database.execute("BEGIN IMMEDIATE")
                try:
                    if _schema_version(database) != self._schema_version:
                        raise LedgerError(f"{self._path} was replaced by a backup")
                    value = function(database)
                    database.execute("COMMIT")
                except BaseException:
                    if database.in_transaction:  # a full disk has ended it already
                        database.execute("ROLLBACK")
                    raise
            except sqlite3.Error as error:
                raise LedgerError(f"{self._path}: {error}") from None
            return value

        return await asyncio.get_running_loop().run_in_executor(
            self._lease_pool if lease else self._pool, work
        )

    def _connection(self, database: sqlite3.Connection | None) -> sqlite3.Connection:
        if database is None:
            raise LedgerError(f"{self._path}: the ledger is not open")
        return database


def _schema_version(database: sqlite3.Connection) -> int:
    version: int = database.execute("PRAGMA schema_version").fetchone()[0]
    return version


def _inode_of(path: Path) -> tuple[int, int] | None:
    """Return what identifies a file; None if it does not exist."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return found.st_dev, found.st_ino

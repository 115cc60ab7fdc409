"""Tables of the ledger, and its SQL statements as functions on a connection.

`now` is CLOCK_MONOTONIC of this machine, seconds. Each function is one transaction of its caller.
"""

import json
import sqlite3
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from detectors.core.leader.state_changes import join_rows
from detectors.ledger.action_results import TargetAnswer, combine_answers
from detectors.ledger.protocol import (
    AuditRecord,
    Commit,
    ConflictError,
    Control,
    LeaderState,
    OrderTo,
    OutboxRow,
    RowState,
    StoredIncident,
    VerdictWrite,
)
from outrider.config.ledger import LedgerSection
from outrider.incidents import ActionResult, ResultDetail, Vote, WitnessView
from outrider.protocol.wire import UNREADABLE, Order

log = structlog.get_logger()

#: History lines kept for one incident: a flapping fault must not fill the disk.
HISTORY_MAX = 500

#: Votes that one statement writes.
VOTES_PER_STATEMENT: Final = 100
#: Longest error text that is kept, characters.
ERROR_MAX: Final = 500

_encode = msgspec.json.encode
_audit_decoder = msgspec.json.Decoder(AuditRecord)
_decode = msgspec.json.decode
_vote_decoder = msgspec.json.Decoder(Vote)
_order_decoder = msgspec.json.Decoder(Order)
_after_decoder = msgspec.json.Decoder(tuple[str, ...])
_detail_decoder = msgspec.json.Decoder(ResultDetail)


# --- votes ---

#: A witness's view is stored in the form of a vote.
_VIEW_AS_VOTE: Final[dict[str, object]] = {
    "verdict": "clear",
    "fault": "monitor.witness_lost",
    "culprit": "monitor",
    "incarnation": "",
    "response": "watch",
    "repair": "none",
    "layers": [],
    "evidence": [],
    "reason": "what this witness sees",
    "reason_code": "view",
    "decisive": False,
}

#: Changes with every change of the tables; a file of another version is refused.
VERSION: Final = 1

#: Order of delivery. A job that waits for its recovery costs more than a notice that is late.
URGENCY: Final = (
    "CASE action WHEN 'page' THEN 2 WHEN 'resolved' THEN 2 WHEN 'drain' THEN 1 ELSE 0 END"
)

# Times are CLOCK_MONOTONIC of this machine.
SCHEMA: Final = f"""
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS leases (name TEXT PRIMARY KEY, holder TEXT NOT NULL,
  term INTEGER NOT NULL, until REAL NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS votes (seq INTEGER PRIMARY KEY AUTOINCREMENT, key TEXT NOT NULL,
  witness TEXT NOT NULL, body BLOB NOT NULL, until REAL NOT NULL, UNIQUE (key, witness));
CREATE TABLE IF NOT EXISTS verdicts (seq INTEGER PRIMARY KEY AUTOINCREMENT, subject TEXT NOT NULL,
  incarnation TEXT NOT NULL, version INTEGER NOT NULL, incident TEXT NOT NULL, fault TEXT NOT NULL,
  state TEXT NOT NULL, UNIQUE (subject, incarnation));
CREATE TABLE IF NOT EXISTS claims (spare TEXT PRIMARY KEY, incident TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS incidents (seq INTEGER PRIMARY KEY AUTOINCREMENT,
  incident TEXT NOT NULL UNIQUE, state TEXT NOT NULL, picture BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS history (seq INTEGER PRIMARY KEY AUTOINCREMENT, incident TEXT NOT NULL,
  line BLOB NOT NULL);
CREATE INDEX IF NOT EXISTS history_incident ON history (incident);
CREATE TABLE IF NOT EXISTS outbox (seq INTEGER PRIMARY KEY AUTOINCREMENT, id TEXT NOT NULL UNIQUE,
  decision_id TEXT NOT NULL, incident TEXT NOT NULL, action TEXT NOT NULL, type TEXT NOT NULL,
  body TEXT NOT NULL, fence INTEGER NOT NULL, target TEXT NOT NULL, after TEXT NOT NULL,
  dry_run INTEGER NOT NULL, state TEXT NOT NULL, attempts INTEGER NOT NULL, next_try REAL NOT NULL,
  deadline REAL NOT NULL, deadline_seconds REAL NOT NULL, error TEXT NOT NULL, detail TEXT NOT NULL,
  told INTEGER NOT NULL DEFAULT 0);
CREATE INDEX IF NOT EXISTS outbox_due ON outbox ({URGENCY}, seq)
  WHERE state IN ('pending', 'failed');
DROP INDEX IF EXISTS outbox_open;
CREATE INDEX IF NOT EXISTS outbox_unreported ON outbox (decision_id, state, deadline)
  WHERE told = 0;
CREATE INDEX IF NOT EXISTS votes_until ON votes (until);
CREATE INDEX IF NOT EXISTS outbox_decision ON outbox (decision_id);
CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY AUTOINCREMENT, node TEXT NOT NULL,
  id TEXT NOT NULL, kind TEXT NOT NULL, body BLOB NOT NULL, until REAL, UNIQUE (node, id));
CREATE TABLE IF NOT EXISTS controls (number INTEGER PRIMARY KEY AUTOINCREMENT, kind TEXT NOT NULL,
  key TEXT NOT NULL, body BLOB NOT NULL, until REAL, seconds REAL, UNIQUE (kind, key));
CREATE TABLE IF NOT EXISTS audit (seq INTEGER PRIMARY KEY AUTOINCREMENT, incident TEXT,
  body BLOB NOT NULL);
CREATE INDEX IF NOT EXISTS audit_incident ON audit (incident);
"""


def boot_id() -> str:
    """Return the id of this boot: CLOCK_MONOTONIC is comparable only within one boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()


def _use_write_ahead_log(database: sqlite3.Connection) -> None:
    """Set the journal mode. For this change, SQLite itself does not wait for another writer."""
    until = time.monotonic() + database.execute("PRAGMA busy_timeout").fetchone()[0] / 1000
    while True:
        try:
            database.execute("PRAGMA journal_mode=WAL")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or time.monotonic() >= until:
                raise
            time.sleep(0.01)
        else:
            return


def prepare(database: sqlite3.Connection) -> float:
    """Create the tables if needed, and adjust stored times after a reboot.

    Returns:
        Offset of the ledger's clock, seconds.

    Raises:
        sqlite3.DatabaseError: the file is not a ledger, or one of another version.
    """
    _use_write_ahead_log(database)
    database.execute("BEGIN IMMEDIATE")
    try:
        for statement in SCHEMA.split(";"):
            if statement.strip():
                database.execute(statement)
        version = _meta(database, "version")
        if version is None:
            database.execute(
                "INSERT INTO meta VALUES ('version', ?), ('fence', '0')", (str(VERSION),)
            )
            # Only in a new file: running processes take a changed schema for a restored backup.
            database.execute("CREATE INDEX outbox_incident ON outbox (incident)")
            database.execute("CREATE INDEX controls_until ON controls (until)")
        elif version != str(VERSION):
            raise sqlite3.DatabaseError(
                f"it is a ledger of version {version}, this program writes version {VERSION}"
            )
        raise_order_numbers(database, int(time.time() * 1000))
        if _meta(database, "boot") != boot_id():
            start_boot(database)
        offset = float(_meta(database, "clock_offset") or 0.0)
        database.execute("COMMIT")
    except BaseException:
        if database.in_transaction:
            database.execute("ROLLBACK")
        raise
    return offset


def raise_order_numbers(database: sqlite3.Connection, floor: int) -> None:
    """Continue the numbers of orders above `floor`, which is taken from a clock.

    Agents ask for orders above the last one that they received. They would miss those of a new
    file, or of one that was restored from a backup.
    """
    changed = database.execute(
        "UPDATE sqlite_sequence SET seq = max(seq, ?) WHERE name = 'orders'", (floor,)
    )
    if changed.rowcount == 0:
        database.execute("INSERT INTO sqlite_sequence (name, seq) VALUES ('orders', ?)", (floor,))


def keep_time(database: sqlite3.Connection, now: float) -> None:
    """Store the ledger's time, so that it continues after a reboot."""
    database.execute("INSERT OR REPLACE INTO meta VALUES ('clock_last', ?)", (repr(now),))


def start_boot(database: sqlite3.Connection) -> None:
    """Adjust stored times to a new boot.

    Votes and leases are over; open work gets its whole time again. The ledger's clock continues
    from the last stored time, because how long the machine was off is unknown.
    """
    now = time.monotonic()
    offset = max(0.0, float(_meta(database, "clock_last") or 0.0) - now)
    database.execute("INSERT OR REPLACE INTO meta VALUES ('clock_offset', ?)", (repr(offset),))
    database.execute("INSERT OR REPLACE INTO meta VALUES ('boot', ?)", (boot_id(),))
    database.execute("DELETE FROM votes")
    database.execute("DELETE FROM orders WHERE until IS NOT NULL")
    database.execute("UPDATE leases SET until = 0")
    database.execute("UPDATE outbox SET next_try = 0, deadline = ? + deadline_seconds", (now,))
    database.execute("UPDATE controls SET until = ? + seconds WHERE seconds IS NOT NULL", (now,))


def version_of(database: sqlite3.Connection) -> int:
    """Return the version of a ledger's tables."""
    return int(_meta(database, "version") or 1)


def _meta(database: sqlite3.Connection, name: str) -> str | None:
    row = database.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchone()
    return row[0] if row else None


class _ReasonCode(msgspec.Struct):
    reason_code: str


_reason_code_decoder = msgspec.json.Decoder(_ReasonCode)


def encode_vote(vote: Vote | WitnessView) -> bytes:
    """Return a vote or view as stored JSON."""
    if isinstance(vote, Vote):
        return _encode(vote)
    view = msgspec.to_builtins(vote)
    witness = view.pop("witness")
    stored = _VIEW_AS_VOTE | {
        "key": vote.key,
        "witness": witness,
        "subject": {"witness": witness},
        "t": view.pop("t"),
        "expires_seconds": view.pop("expires_seconds"),
        "extra": {"view": view},
    }
    return _encode(stored)


def decode_vote(body: bytes | msgspec.Raw) -> Vote | WitnessView:
    """Read what `encode_vote` returned. Raise msgspec.MsgspecError if it is something else."""
    if _reason_code_decoder.decode(body).reason_code != "view":
        return _vote_decoder.decode(body)
    stored = _decode(body)
    common = {name: stored[name] for name in ("witness", "t", "expires_seconds")}
    return msgspec.convert({**stored["extra"]["view"], **common}, WitnessView)


def put_votes(
    database: sqlite3.Connection, votes: list[Vote | WitnessView], now: float, votes_max: int
) -> None:
    """Write votes in place of earlier ones with the same key and witness; delete expired ones."""
    # Not `executemany`: after each row it waits for Python's lock, while it holds that of the file.
    for start in range(0, len(votes), VOTES_PER_STATEMENT):
        some = votes[start : start + VOTES_PER_STATEMENT]
        rows = [
            (vote.key, vote.witness, encode_vote(vote), now + vote.expires_seconds) for vote in some
        ]
        database.execute(
            "INSERT OR REPLACE INTO votes (key, witness, body, until) VALUES "  # noqa: S608
            + ", ".join(["(?, ?, ?, ?)"] * len(rows)),
            [value for row in rows for value in row],
        )
    database.execute("DELETE FROM votes WHERE until < ?", (now,))
    database.execute(
        "DELETE FROM votes WHERE seq <= (SELECT MAX(seq) FROM votes) - ?", (votes_max,)
    )


def read_votes(
    database: sqlite3.Connection, after: int, now: float
) -> tuple[int, list[Vote | WitnessView]]:
    """Return valid votes after a position, with the remaining time of each."""
    rows = database.execute(
        "SELECT seq, body, until FROM votes WHERE seq > ? AND +until > ? ORDER BY seq", (after, now)
    ).fetchall()
    votes = []
    for position, body, until in rows:
        try:
            votes.append(msgspec.structs.replace(decode_vote(body), expires_seconds=until - now))
        except UNREADABLE as error:  # it must not hide the others
            log.warning("vote_unreadable", position=position, error=str(error))
    return (rows[-1][0] if rows else after), votes


# --- the leader's commit ---


def leader_state(database: sqlite3.Connection) -> LeaderState:
    """Return what a new leader starts from."""
    meta = dict(database.execute("SELECT name, value FROM meta ORDER BY name").fetchall())
    rows = {name: text for name, text in meta.items() if name.startswith("/")}
    verdicts = database.execute("SELECT subject, incarnation, version FROM verdicts").fetchall()
    return LeaderState(
        fence=int(meta["fence"]),
        council=join_rows(rows) or meta.get("council", "").encode() or None,
        verdicts={(subject, incarnation): version for subject, incarnation, version in verdicts},
        claims=dict(database.execute("SELECT spare, incident FROM claims").fetchall()),
    )


def council_state(database: sqlite3.Connection) -> str:
    """Return the council's state as JSON, unless it is in rows; empty: there is none."""
    return _meta(database, "council") or ""


def check_lease(database: sqlite3.Connection, commit: Commit, holder: str, now: float) -> None:
    """Raise ConflictError unless `holder` leads in the commit's term."""
    found = database.execute(
        "SELECT holder, term, until FROM leases WHERE name = 'leader'"
    ).fetchone()
    if found is None or found[0] != holder or found[1] != commit.term or found[2] <= now:
        raise ConflictError("lease", f"{holder} no longer leads (term {commit.term})")


def write_commit(
    database: sqlite3.Connection,
    commit: Commit,
    now: float,
    bounds: LedgerSection,
    first_order: int | None = None,
) -> None:
    """Write a commit inside the caller's transaction; the caller has checked the lease.

    Args:
        first_order: number of the first new order, where the caller numbers them.

    Raises:
        ConflictError: the caller must roll back.
    """
    _raise_fence(database, commit)
    for verdict in commit.verdicts:
        _swap_verdict(database, verdict)
    for spare in commit.releases:
        database.execute("DELETE FROM claims WHERE spare = ?", (spare,))
    for spare, incident in commit.claims:
        _claim(database, spare, incident)
    database.executemany(
        "INSERT INTO history (incident, line) VALUES (?, ?)",
        [(change.incident, bytes(change.line)) for change in commit.incidents],
    )
    last = {change.incident: index for index, change in enumerate(commit.incidents)}
    for index in sorted(last.values()):
        change = commit.incidents[index]
        database.execute(
            "INSERT OR REPLACE INTO incidents (incident, state, picture) VALUES (?, ?, ?)",
            (change.incident, change.state, bytes(change.record)),
        )
        database.execute(
            "DELETE FROM history WHERE incident = ?1 AND seq <= (SELECT seq FROM history"
            " WHERE incident = ?1 ORDER BY seq DESC LIMIT 1 OFFSET ?2)",
            (change.incident, HISTORY_MAX),
        )
    for row in commit.outbox:
        insert_row(database, row, now)
    for node in commit.orders_cleared:
        database.execute("DELETE FROM orders WHERE node = ? AND kind = 'stop'", (node,))
    put_orders(database, commit.orders, now, first_order)
    put_audit(database, list(commit.audit))
    put_controls(database, commit.controls, now)
    for number in commit.controls_done:
        database.execute("DELETE FROM controls WHERE number = ?", (number,))
    for decision, seconds in commit.waits_extended:
        _extend_wait(database, decision, seconds)
    for decision in commit.waits_ended:
        _end_wait(database, decision, now)
    for decision, detail in commit.effects:
        database.execute(
            "UPDATE outbox SET state = 'done', error = '', detail = ? WHERE decision_id = ?",
            (_encode_text(detail), decision),
        )
    for decision in commit.results_read:
        database.execute("UPDATE outbox SET told = 1 WHERE decision_id = ?", (decision,))
    _write_council(database, commit)
    _trim(database, now, bounds)


def _write_council(database: sqlite3.Connection, commit: Commit) -> None:
    if commit.council is not None:
        database.execute("DELETE FROM meta WHERE name GLOB '/*'")
        database.execute(
            "INSERT OR REPLACE INTO meta VALUES ('council', ?), ('council_id', ?)",
            (commit.council.decode(), commit.council_id),
        )
    if not commit.council_rows:
        return
    if commit.council_id != _meta(database, "council_id"):
        raise ConflictError("state", "another commit has changed the council's state")
    rows = (_encode(commit.council_rows).decode(),)
    database.execute("INSERT OR REPLACE INTO meta SELECT key, value FROM json_each(?)", rows)
    database.execute(
        "DELETE FROM meta WHERE name IN (SELECT key FROM json_each(?) WHERE value = '')", rows
    )


def _raise_fence(database: sqlite3.Connection, commit: Commit) -> None:
    stored = int(database.execute("SELECT value FROM meta WHERE name = 'fence'").fetchone()[0])
    if stored != commit.fence_before or commit.fence < stored:
        raise ConflictError("fence", f"the fence is {stored}, not {commit.fence_before}")
    if commit.fence > stored:
        database.execute("UPDATE meta SET value = ? WHERE name = 'fence'", (str(commit.fence),))


def _swap_verdict(database: sqlite3.Connection, verdict: VerdictWrite) -> None:
    verdict_key = (verdict.subject, verdict.incarnation)
    found = database.execute(
        "SELECT version FROM verdicts WHERE subject = ? AND incarnation = ?", verdict_key
    ).fetchone()
    version = found[0] if found else 0
    if version != verdict.version_before:
        raise ConflictError(
            "verdict", f"{verdict.subject} ({verdict.incarnation}) is at version {version}"
        )
    database.execute(
        "INSERT OR REPLACE INTO verdicts (subject, incarnation, version, incident, fault, state)"
        " VALUES (?, ?, ?, ?, ?, ?)",
        (*verdict_key, version + 1, verdict.incident, verdict.fault, verdict.state),
    )


def _claim(database: sqlite3.Connection, spare: str, incident: str) -> None:
    database.execute("INSERT OR IGNORE INTO claims VALUES (?, ?)", (spare, incident))
    owner = database.execute("SELECT incident FROM claims WHERE spare = ?", (spare,)).fetchone()[0]
    if owner != incident:
        raise ConflictError("claim", f"spare {spare} belongs to incident {owner}")


def _trim(database: sqlite3.Connection, now: float, bounds: LedgerSection) -> None:
    """Keep every table within its bound; open incidents and `stop` orders are not dropped early."""
    database.execute("DELETE FROM orders WHERE until < ?", (now,))
    database.execute("DELETE FROM controls WHERE until < ?", (now,))
    for kind in ("until IS NOT NULL", "until IS NULL"):
        # Rows are counted: on etcd the numbers of two entries are far apart.
        database.execute(
            f"DELETE FROM orders WHERE {kind} AND number <="  # noqa: S608 - fixed texts
            f" (SELECT number FROM orders WHERE {kind} ORDER BY number DESC LIMIT 1 OFFSET ?)",
            (bounds.orders_max,),
        )
    for table in ("incidents", "history", "audit", "verdicts"):
        over = " AND state IN ('resolved', 'refuted')" if table == "incidents" else ""
        database.execute(
            f"DELETE FROM {table} WHERE seq <= (SELECT MAX(seq) FROM {table}) - ?{over}",  # noqa: S608 - fixed names
            (bounds.rows_max,),
        )
    database.execute(
        "DELETE FROM outbox WHERE told = 1 AND state IN ('done', 'dead')"
        " AND seq <= (SELECT MAX(seq) FROM outbox) - ?",
        (bounds.rows_max,),
    )


# --- the outbox ---

_COLUMNS: Final = (
    "id, decision_id, incident, action, type, body, fence, target, after, dry_run, state, attempts,"
    " next_try, deadline, deadline_seconds, error, detail, told"
)

# A row waits for those in its `after` that are open and within their deadline. Once a
# scheduler has carried out such an action, only the rows of the same target still wait for it.
_DUE: Final = f"""
SELECT {_COLUMNS} FROM outbox AS row
WHERE state IN ('pending', 'failed') AND next_try <= :now AND NOT EXISTS (
  SELECT 1 FROM outbox AS before WHERE before.incident = row.incident
  AND before.decision_id IN (SELECT value FROM json_each(row.after))
  AND before.state NOT IN ('done', 'dead') AND before.deadline > :now
  AND (before.target = row.target OR NOT EXISTS (
    SELECT 1 FROM outbox AS other WHERE other.incident = row.incident
    AND other.decision_id = before.decision_id AND other.state = 'done'
    AND json_extract(other.detail, '$.result') IN ('done', 'already'))))
ORDER BY {URGENCY}, seq LIMIT :limit"""  # noqa: S608 - no outside text in it


def insert_row(database: sqlite3.Connection, row: OutboxRow, now: float) -> None:
    """Add a row; one whose id exists already is left as it is."""
    database.execute(
        f"INSERT OR IGNORE INTO outbox ({_COLUMNS}) VALUES (?{', ?' * 17})",  # noqa: S608
        (
            row.id,
            row.decision_id,
            row.incident,
            row.action,
            row.type,
            row.body,
            row.fence,
            row.target,
            json.dumps(row.after),
            int(row.dry_run),
            row.state,
            row.attempts,
            0.0,
            now + row.deadline_seconds,
            row.deadline_seconds,
            row.error,
            _encode_text(row.detail),
            int(row.reported),
        ),
    )


def due_rows(database: sqlite3.Connection, now: float, limit: int) -> list[OutboxRow]:
    """Return rows to deliver now, the most urgent first."""
    return [_row(found) for found in database.execute(_DUE, {"now": now, "limit": limit})]


def list_rows(
    database: sqlite3.Connection, state: RowState | None, incident: str | None, limit: int
) -> list[OutboxRow]:
    """Return rows of a state or an incident, newest first."""
    found = database.execute(
        f"SELECT {_COLUMNS} FROM outbox"  # noqa: S608
        " WHERE (?1 IS NULL OR state = ?1) AND (?2 IS NULL OR incident = ?2)"
        " ORDER BY seq DESC LIMIT ?3",
        (state, incident, limit),
    )
    return [_row(row) for row in found]


def fan_out(
    database: sqlite3.Connection, row_id: str, targets: list[str], now: float
) -> list[OutboxRow]:
    """Replace a row without target by one for each target."""
    found = database.execute(
        f"SELECT {_COLUMNS} FROM outbox WHERE id = ? AND target = ''",  # noqa: S608 (constant)
        (row_id,),
    ).fetchone()
    if found is None or not targets:
        return []
    row = _row(found)
    database.execute("DELETE FROM outbox WHERE id = ?", (row_id,))
    for target in targets:
        addressed = msgspec.structs.replace(row, id=f"{row_id}.{target}", target=target)
        insert_row(database, addressed, now)
        database.execute(
            "UPDATE outbox SET deadline = ? WHERE id = ?", (row.deadline, addressed.id)
        )
    placed = database.execute(
        f"SELECT {_COLUMNS} FROM outbox WHERE decision_id = ? ORDER BY seq",  # noqa: S608
        (row.decision_id,),
    )
    return [_row(other) for other in placed]


def mark_row(
    database: sqlite3.Connection, row_id: str, state: RowState, detail: ResultDetail | None
) -> None:
    """Set a row to `sent` or `done`; one that is done stays done, however late the others come."""
    database.execute(
        "UPDATE outbox SET state = ?, attempts = attempts + 1, error = '', detail = ?"
        " WHERE id = ? AND state != 'done'",
        (state, _encode_text(detail or ResultDetail()), row_id),
    )


def mark_failed(database: sqlite3.Connection, row_id: str, error: str, next_try: float) -> None:
    """Record a failed attempt."""
    database.execute(
        "UPDATE outbox SET state = 'failed', attempts = attempts + 1, error = ?, next_try = ?"
        " WHERE id = ? AND state IN ('pending', 'failed')",
        (error[:ERROR_MAX], next_try, row_id),
    )


def mark_dead(
    database: sqlite3.Connection, row_id: str, error: str, detail: ResultDetail | None
) -> None:
    """Give a row up."""
    database.execute(
        "UPDATE outbox SET state = 'dead', error = ?, detail = ? WHERE id = ? AND state != 'done'",
        (error[:ERROR_MAX], _encode_text(detail or ResultDetail()), row_id),
    )


def requeue(database: sqlite3.Connection, row_id: str, now: float) -> bool:
    """Make a dead row pending again. Return False if there is none with this id."""
    return bool(
        database.execute(
            "UPDATE outbox SET state = 'pending', attempts = 0, next_try = 0, told = 0,"
            " deadline = ? + deadline_seconds WHERE id = ? AND state = 'dead'",
            (now, row_id),
        ).rowcount
    )


def _extend_wait(database: sqlite3.Connection, decision: str, seconds: float) -> None:
    """Let a snapshot take `seconds` from its order. Doing so again changes nothing."""
    query = "SELECT incident, deadline_seconds FROM outbox WHERE decision_id = ?"
    if (found := database.execute(query, (decision,)).fetchone()) is not None:
        incident, before = found
        _move_deadlines(database, incident, decision, seconds - before)
        database.execute(
            "UPDATE outbox SET deadline = deadline + ?1 - deadline_seconds, deadline_seconds = ?1"
            " WHERE decision_id = ?2",
            (seconds, decision),
        )


def _end_wait(database: sqlite3.Connection, decision: str, now: float) -> None:
    """End the wait for a snapshot; with no seconds left, `start_boot` does not begin it again."""
    query = "SELECT incident, deadline FROM outbox WHERE decision_id = ?"
    if (found := database.execute(query, (decision,)).fetchone()) is not None:
        incident, deadline = found
        _move_deadlines(database, incident, decision, min(0.0, now - deadline))
        database.execute(
            "UPDATE outbox SET deadline = MIN(deadline, ?), deadline_seconds = 0"
            " WHERE decision_id = ?",
            (now, decision),
        )


def _move_deadlines(
    database: sqlite3.Connection, incident: str, snapshot: str, seconds: float
) -> None:
    """Move the deadlines of the actions that wait for a snapshot.

    Other snapshots do not wait: their orders are sent with the commit.
    """
    database.execute(
        "UPDATE outbox SET deadline = deadline + ?1, deadline_seconds = deadline_seconds + ?1"
        " WHERE told = 0 AND incident = ?2 AND action != 'snapshot'"
        " AND ?3 IN (SELECT value FROM json_each(outbox.after))",
        (seconds, incident, snapshot),
    )


def results(database: sqlite3.Connection, now: float) -> list[ActionResult]:
    """Return the outcomes that the council has not handled, oldest first."""
    found = database.execute(
        "SELECT decision_id, incident, target, state, error, detail FROM outbox WHERE told = 0"
        " AND decision_id IN (SELECT decision_id FROM outbox WHERE told = 0 AND decision_id IN"
        " (SELECT decision_id FROM outbox WHERE told = 0"
        " AND (state IN ('done', 'dead') OR deadline <= ?1)) GROUP BY decision_id"
        " HAVING SUM(state IN ('done', 'dead')) = COUNT(*) OR MIN(deadline) <= ?1"
        " ORDER BY MIN(seq) LIMIT 500) ORDER BY seq",
        (now,),
    ).fetchall()
    answers: dict[str, list[TargetAnswer]] = {}
    failing = "SELECT target, error FROM outbox WHERE incident = ? AND state = 'failed'"
    for decision, incident, target, state, error, detail in found:
        answer = TargetAnswer(target, state, error, _read_detail(detail))
        for ahead, why in database.execute(failing, (incident,)) if state == "pending" else ():
            if ahead and target in ("", ahead):  # it waits behind that row
                answer = TargetAnswer(ahead, "failed", why, answer.detail)
        answers.setdefault(decision, []).append(answer)
    return [combine_answers(decision, of_targets) for decision, of_targets in answers.items()]


def _encode_text(detail: ResultDetail) -> str:
    return _encode(detail).decode()


def _read_detail(text: str) -> ResultDetail:
    """Read what `_encode_text` or an earlier version wrote."""
    try:
        return _detail_decoder.decode(text)
    except msgspec.ValidationError:
        return ResultDetail(note=text[:ERROR_MAX])


def _row(found: tuple[Any, ...]) -> OutboxRow:
    (
        row_id,
        decision,
        incident,
        action,
        kind,
        body,
        fence,
        target,
        after,
        dry_run,
        state,
        attempts,
        next_try,
        deadline,
        deadline_seconds,
        error,
        detail,
        reported,
    ) = found
    return OutboxRow(
        id=row_id,
        decision_id=decision,
        incident=incident,
        action=action,
        type=kind,
        body=body,
        fence=fence,
        target=target,
        after=_after_decoder.decode(after),
        dry_run=bool(dry_run),
        state=state,
        attempts=attempts,
        next_try=next_try,
        deadline=deadline,
        deadline_seconds=deadline_seconds,
        error=error,
        detail=_read_detail(detail),
        reported=bool(reported),
    )


# --- orders ---

#: Node of the row of an order for several nodes.
SHARED: Final = ""


class _SharedOrder(msgspec.Struct, frozen=True):
    order: Order
    nodes: tuple[str, ...]


_shared_decoder = msgspec.json.Decoder(_SharedOrder)


def put_orders(
    database: sqlite3.Connection,
    orders: tuple[OrderTo, ...] | list[OrderTo],
    now: float,
    first: int | None = None,
) -> None:
    """Add orders; an `id` that a node has already is ignored. `first`: number of the first one."""
    for index, item in enumerate(orders):
        until = None if item.keep_seconds is None else now + item.keep_seconds
        database.execute(
            "INSERT OR IGNORE INTO orders (number, node, id, kind, body, until)"
            " VALUES (?, ?, ?, ?, ?, ?)",
            (
                None if first is None else first + index,
                item.to,
                item.order.id,
                item.order.order,
                _encode(item.order if item.to else _SharedOrder(item.order, item.nodes)),
                until,
            ),
        )


def read_orders(
    database: sqlite3.Connection, node: str, after: int, limit: int, now: float
) -> list[Order]:
    """Return the valid orders for a node with a number above `after`."""
    rows = database.execute(
        "SELECT number, body FROM orders WHERE node = ? AND number > ?"
        " AND (until IS NULL OR until > ?) ORDER BY number LIMIT ?",
        (node, after, now, limit),
    ).fetchall()
    orders = [
        msgspec.structs.replace(_order_decoder.decode(body), number=number) for number, body in rows
    ]
    orders += [
        shared.order for shared in shared_orders(database, after, now) if node in shared.nodes
    ]
    return sorted(orders, key=lambda order: order.number)[:limit]


def shared_orders(database: sqlite3.Connection, after: int, now: float) -> list[OrderTo]:
    """Return the valid orders for several nodes with a number above `after`."""
    rows = database.execute(
        "SELECT number, body, until FROM orders WHERE node = ? AND number > ? AND until > ?"
        " ORDER BY number",
        (SHARED, after, now),
    )
    found = []
    for number, body, until in rows:
        try:
            shared = _shared_decoder.decode(body)
        except UNREADABLE:  # from the replica of an earlier version, which has dropped the nodes
            continue
        order = msgspec.structs.replace(shared.order, number=number)
        found.append(OrderTo(order=order, nodes=shared.nodes, keep_seconds=until - now))
    return found


def new_orders(database: sqlite3.Connection, after: int) -> tuple[int, set[str]]:
    """Return the new position, and the nodes with own orders after the position `after`."""
    rows = database.execute(
        "SELECT number, node FROM orders WHERE number > ? ORDER BY number", (after,)
    ).fetchall()
    return (rows[-1][0] if rows else after), {node for _, node in rows if node != SHARED}


# --- operator commands and jobs ---


def put_controls(
    database: sqlite3.Connection, entries: Iterable[Control], now: float, first: int | None = None
) -> None:
    """Write entries, or delete those whose `seconds_left` is 0. `first`: the first one's number."""
    for index, entry in enumerate(entries):
        left = entry.seconds_left
        if left == 0:
            database.execute(
                "DELETE FROM controls WHERE kind = ? AND key = ?", (entry.kind, entry.key)
            )
            continue
        number = None if first is None else first + index
        until = None if left is None else now + left
        database.execute(
            "INSERT OR REPLACE INTO controls (number, kind, key, body, until, seconds)"
            " VALUES (?, ?, ?, ?, ?, ?)",
            (number, entry.kind, entry.key, bytes(entry.body), until, left),
        )


def controls(database: sqlite3.Connection, now: float, jobs_after: int) -> list[Control]:
    """Return all valid entries by number; jobs only above `jobs_after`."""
    # In this form SQLite searches its indexes, and skips the jobs that were read before.
    wanted = (
        "number IN (SELECT number FROM controls WHERE kind < 'job'"
        " UNION ALL SELECT number FROM controls WHERE kind > 'job'"
        " UNION ALL SELECT number FROM controls WHERE number > ?)"
    )
    return _valid_controls(database, now, wanted, jobs_after)


def control(database: sqlite3.Connection, now: float, kind: str, key: str) -> Control | None:
    """Return one entry, if it is valid."""
    return next(iter(_valid_controls(database, now, "kind = ? AND key = ?", kind, key)), None)


def _valid_controls(
    database: sqlite3.Connection, now: float, condition: str, *values: str | int
) -> list[Control]:
    rows = database.execute(
        "SELECT number, kind, key, body, until FROM controls WHERE (until IS NULL OR until > ?)"  # noqa: S608 - fixed texts
        f" AND {condition} ORDER BY number",
        (now, *values),
    ).fetchall()
    return [
        Control(
            number=number,
            kind=kind,
            key=key,
            body=msgspec.Raw(body),
            seconds_left=None if until is None else until - now,
        )
        for number, kind, key, body, until in rows
    ]


# --- incidents and audit ---


def incidents(
    database: sqlite3.Connection, limit: int, since: str = "", until: str = "", state: str = ""
) -> list[StoredIncident]:
    """Return incidents that were open between two ISO times, last changed first."""
    rows = database.execute(
        "SELECT incident, state, picture FROM incidents"
        " WHERE (?2 = '' OR state NOT IN ('resolved', 'refuted')"
        "  OR json_extract(CAST(picture AS TEXT), '$.wall') >= ?2)"
        " AND (?3 = '' OR json_extract(CAST(picture AS TEXT), '$.opened') <= ?3)"
        " AND ?4 IN ('', state) ORDER BY seq DESC LIMIT ?1",
        (limit, since, until, state),
    ).fetchall()
    return [
        StoredIncident(incident=name, state=state, json=msgspec.Raw(record))
        for name, state, record in rows
    ]


def incident(database: sqlite3.Connection, name: str) -> StoredIncident | None:
    """Return one incident with history, actions and audit; `name` may be its unique beginning."""
    found = database.execute(
        "SELECT incident, state, picture FROM incidents WHERE substr(incident, 1, ?) = ? LIMIT 2",
        (len(name), name),
    ).fetchall()
    if len(found) != 1:
        return None
    whole, state, record = found[0]
    lines = database.execute(
        "SELECT line FROM history WHERE incident = ? ORDER BY seq", (whole,)
    ).fetchall()
    entries = database.execute(
        "SELECT body FROM audit WHERE incident = ? ORDER BY seq", (whole,)
    ).fetchall()
    rows = list_rows(database, None, whole, 200)
    complete = {
        **_decode(record),
        "history": [msgspec.Raw(line[0]) for line in lines],
        "actions": rows[::-1],
        "audit": [msgspec.Raw(entry[0]) for entry in entries],
    }
    return StoredIncident(incident=whole, state=state, json=msgspec.Raw(_encode(complete)))


def put_audit(database: sqlite3.Connection, entries: list[AuditRecord]) -> None:
    """Write audit entries."""
    database.executemany(
        "INSERT INTO audit (incident, body) VALUES (?, ?)",
        [(entry.incident or None, _encode(entry)) for entry in entries],
    )


def audit(
    database: sqlite3.Connection,
    limit: int,
    name: str | None,
    since: str = "",
    until: str = "",
    what: str = "",
) -> list[AuditRecord]:
    """Return audit entries between two ISO times, newest first."""
    rows = database.execute(
        "SELECT body FROM audit WHERE (?1 IS NULL OR incident = ?1)"
        " AND (?5 = '' OR json_extract(CAST(body AS TEXT), '$.what') = ?5)"
        " AND (?3 = '' OR json_extract(CAST(body AS TEXT), '$.wall') >= ?3)"
        " AND (?4 = '' OR json_extract(CAST(body AS TEXT), '$.wall') <= ?4)"
        " ORDER BY seq DESC LIMIT ?2",
        (name, limit, since, until, what),
    ).fetchall()
    return [_audit_decoder.decode(row[0]) for row in rows]

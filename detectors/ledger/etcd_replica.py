"""A process's replica of the etcd ledger, and how it follows the log in etcd.

The replica is an in-memory SQLite database with the tables of the one-machine ledger. Every process
applies the same entries in etcd's order and so reaches the same state: a commit that conflicts is
refused by every replica. Times in it are this machine's: a deadline starts when this process reads
the entry, so it never ends early.
"""

import asyncio
import contextlib
import sqlite3
import time
import zlib
from collections import OrderedDict
from itertools import count, islice, takewhile
from typing import Any, Final

import msgspec
import structlog

from detectors.ledger import statements
from detectors.ledger.etcd_client import VALUE_BYTES_MAX, CompactedError, Etcd, Pair
from detectors.ledger.etcd_seals import Seals
from detectors.ledger.protocol import (
    Audit,
    AuditRecord,
    Commit,
    ConflictError,
    Control,
    LedgerClock,
    LedgerError,
    LedgerReplacedError,
    OrderTo,
    RowState,
    TooLargeError,
    wait_and_clear,
)
from detectors.ledger.statements import prepare, raise_order_numbers, start_boot
from outrider.config.ledger import LedgerSection
from outrider.incidents import ResultDetail, Vote, WitnessView
from outrider.model.formats import MARK, LaterFormatError, check_format, marked_format
from outrider.protocol.wire import UNREADABLE

log = structlog.get_logger()

#: Of entries and the base. Format 2 adds entries of many controls, and the rows of a large state.
#: All else keeps format 1, so that witnesses can be upgraded one at a time.
FORMAT: Final = 2
_MARKED: Final = f"{MARK}{FORMAT} ".encode()
#: Order numbers reserved for each revision.
ORDERS_AN_ENTRY: Final = 100_000
#: Outcomes of entries kept for their writers.
OUTCOMES_MAX: Final = 10_000
#: Value of an entry that was written in parts (no compressed entry begins so).
PARTS: Final = b"parts:"
#: Parts kept until their entry arrives.
PARTS_MAX: Final = 128
#: How long an entry may take from etcd's answer to this replica, seconds; usually 2-3 ms.
APPLY_SECONDS: Final = 5.0
#: A replica that has lost the connection for longer must not be read any more, seconds.
STALE_SECONDS: Final = 3.0
#: Wait before a broken watch is started again, seconds.
RETRY_SECONDS: Final = 0.2
#: A commit counts as one more entry for so many rows: a process that starts must apply each.
ROWS_AN_ENTRY: Final = 20
#: The oldest votes among which each read drops the expired ones.
VOTES_EXPIRED_AT_ONCE: Final = 500
#: Beginning of a value that has several votes.
VOTES: Final = b"votes:"


# --- entries of the log ---


class CommitEntry(msgspec.Struct, frozen=True, tag="commit"):
    commit: Commit
    #: The writer's clock, microseconds since 1970: orders are numbered above it, so that agents get
    #: them also from an etcd that was replaced. 0: by the revision, as earlier versions did.
    orders_above: int = 0


class ChangesEntry(CommitEntry, frozen=True, tag="changes"):
    """A commit of a release up to 0.5.0 whose state of the council is made from the one before.

    Attributes:
        pieces: new text, or start and end in the state before. The start of an incident is between.
        checksum: CRC-32 of the result.
    """

    pieces: list[str | tuple[int, int]] = []
    checksum: int = 0

    def completed(self, before: str) -> Commit:
        """Return the commit with its state. Raise ConflictError if `before` is another one."""
        texts = (
            piece if isinstance(piece, str) else before[piece[0] : piece[1]]
            for piece in self.pieces
        )
        state = '{"id":'.join(texts).encode()
        if zlib.crc32(state) != self.checksum:
            raise ConflictError("state", "another commit has changed the council's state")
        return msgspec.structs.replace(self.commit, council=state)


def commit_entry(commit: Commit, orders_above: int) -> CommitEntry:
    """Return a commit's entry, with only the last record of each incident."""
    last = {write.incident: write for write in commit.incidents}
    unused = msgspec.Raw(b"null")
    writes = tuple(
        incident
        if incident is last[incident.incident]
        else msgspec.structs.replace(incident, record=unused)
        for incident in commit.incidents
    )
    return CommitEntry(msgspec.structs.replace(commit, incidents=writes), orders_above)


class MarkEntry(msgspec.Struct, frozen=True, tag="mark"):
    row: str
    state: RowState
    detail: ResultDetail
    audit: Audit = ()


class FailedEntry(msgspec.Struct, frozen=True, tag="failed"):
    row: str
    error: str
    retry_seconds: float
    audit: Audit = ()


class DeadEntry(msgspec.Struct, frozen=True, tag="dead"):
    row: str
    error: str
    detail: ResultDetail
    audit: Audit = ()


class RequeueEntry(msgspec.Struct, frozen=True, tag="requeue"):
    row: str


class FanOutEntry(msgspec.Struct, frozen=True, tag="fan_out"):
    row: str
    targets: list[str]


class OrdersEntry(msgspec.Struct, frozen=True, tag="orders"):
    orders: list[OrderTo]
    orders_above: int = 0


class ControlEntry(msgspec.Struct, frozen=True, tag="control"):
    control: Control


class ControlsEntry(msgspec.Struct, frozen=True, tag="controls"):
    controls: tuple[Control, ...]


class AuditEntry(msgspec.Struct, frozen=True, tag="audit"):
    entries: list[AuditRecord]


DeliveryEntry = MarkEntry | FailedEntry | DeadEntry | FanOutEntry


class DeliveriesEntry(msgspec.Struct, frozen=True, tag="deliveries"):
    entries: list[DeliveryEntry]


Entry = (
    CommitEntry
    | ChangesEntry
    | DeliveriesEntry
    | MarkEntry
    | FailedEntry
    | DeadEntry
    | RequeueEntry
    | FanOutEntry
    | OrdersEntry
    | ControlEntry
    | ControlsEntry
    | AuditEntry
)

#: Of votes. They keep growing when a replica is replaced.
_positions = count(1)
_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Entry)
_vote_decoder = msgspec.json.Decoder(tuple[float, msgspec.Raw])


def pack(entry: Entry) -> bytes:
    """Return an entry as stored in etcd; compressed, because a commit has the council's state."""
    has_rows = isinstance(entry, CommitEntry) and entry.commit.council_rows
    mark = _MARKED if has_rows or isinstance(entry, ControlsEntry) else b""
    return mark + zlib.compress(_encoder.encode(entry), 1)


def unpack(value: bytes) -> Entry:
    """Read what `pack` returned. Raise msgspec.MsgspecError or zlib.error if it is not an entry."""
    return _decoder.decode(zlib.decompress(value.removeprefix(_MARKED)))


def _check_format(value: bytes, name: str) -> None:
    check_format(marked_format(value[:20].decode("latin-1")), FORMAT, f"etcd: {name}")


def pack_vote(vote: Vote | WitnessView, now: float) -> bytes:
    """Return a vote with its writer's clock, so that a reader can convert its times."""
    return _encoder.encode((now, msgspec.Raw(statements.encode_vote(vote))))


def join_votes(votes: list[bytes]) -> list[bytes]:
    """Return packed votes as one value, or as few as etcd accepts. Raises TooLargeError."""
    value = VOTES + zlib.compress(b"\n".join(votes), 1)
    if len(value) <= VALUE_BYTES_MAX:
        return [value]
    if not (half := len(votes) // 2):
        raise TooLargeError(f"etcd: a vote has {len(value)} bytes")
    return join_votes(votes[:half]) + join_votes(votes[half:])


def unpack_votes(value: bytes, now: float) -> list[Vote | WitnessView]:
    """Read a value of `pack_vote` or `join_votes`. Raises as `unpack` does."""
    if not value.startswith(VOTES):
        return [unpack_vote(value, now)]
    return [unpack_vote(line, now) for line in zlib.decompress(value[len(VOTES) :]).split(b"\n")]


def unpack_vote(value: bytes, now: float) -> Vote | WitnessView:
    """Read what `pack_vote` returned, with times on the reader's clock; transit counts as 0 s."""
    written, body = _vote_decoder.decode(value)
    vote = statements.decode_vote(body)
    shift = now - written
    if isinstance(vote, WitnessView):
        return msgspec.structs.replace(vote, t=vote.t + shift)
    return vote.shifted(shift)


# --- the replica ---


class Replica:
    """One process's copy of the ledger.

    Attributes:
        revision: the etcd revision up to which the log was applied.
        entries: number of entries applied since the last base; see `ROWS_AN_ENTRY`.
        refused_entries: number of entries that could not be read, or were not signed.
    """

    def __init__(self, section: LedgerSection, clock: LedgerClock) -> None:
        self._section = section
        self._clock = clock
        self.database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        prepare(self.database)
        self.revision = 0
        self.entries = 0
        self.refused_entries = 0
        #: Key -> a vote as stored, and when it arrived.
        self._new_votes: dict[str, tuple[bytes, float]] = {}
        #: Key and witness -> the position of a decoded vote, when it expires, and the vote.
        self._votes: dict[tuple[str, str], tuple[int, float, Vote | WitnessView]] = {}
        self._outcomes: OrderedDict[str, Any] = OrderedDict()

    def close(self) -> None:
        """Drop the copy."""
        self.database.close()

    def apply(self, key: str, value: bytes, revision: int) -> None:
        """Apply an entry of the log, and keep its outcome. Raises LaterFormatError."""
        if key in self._outcomes:  # written a second time
            return
        _check_format(value, key)
        try:
            entry = unpack(value)
        except (zlib.error, *UNREADABLE):  # forged or damaged: every replica skips it
            self.refused_entries += 1
            return
        self.entries += 1
        self.database.execute("BEGIN")
        outcome: Any
        try:
            outcome = self._run(entry, revision)
            self.database.execute("COMMIT")
        except ConflictError as error:
            self.database.execute("ROLLBACK")
            outcome = error
        except BaseException:
            self.database.execute("ROLLBACK")
            raise
        self._outcomes[key] = outcome
        while len(self._outcomes) > OUTCOMES_MAX:
            self._outcomes.popitem(last=False)

    def outcome(self, key: str) -> Any:
        """Return the outcome of an entry.

        Raises:
            ConflictError: it was refused.
            KeyError: it was not applied.
        """
        outcome = self._outcomes[key]
        self._outcomes[key] = None
        if isinstance(outcome, ConflictError):
            raise outcome
        return outcome

    def vote(self, key: str, value: bytes | None) -> None:
        """Note a vote; None: it has expired. Only a leader needs it decoded."""
        if value == b"":
            self.refused_entries += 1
            return
        self._new_votes.pop(key, None)
        if value is not None and len(self._new_votes) < self._section.votes_max:
            self._new_votes[key] = (value, self._clock.monotonic())

    def read_votes(self, after: int) -> tuple[int, list[Vote | WitnessView]]:
        """Return the valid votes after a position, with what is left of their life."""
        now, votes = self._clock.monotonic(), self._votes
        for value, arrived in self._new_votes.values():
            try:
                some = unpack_votes(value, arrived)
            except (zlib.error, *UNREADABLE):
                self.refused_entries += 1
                continue
            for vote in some:
                votes.pop((vote.key, vote.witness), None)
                votes[vote.key, vote.witness] = (
                    next(_positions),
                    arrived + vote.expires_seconds,
                    vote,
                )
        self._new_votes.clear()
        surplus = len(votes) - self._section.votes_max
        for at, key in enumerate(list(islice(votes, max(surplus, 0) + VOTES_EXPIRED_AT_ONCE))):
            if at < surplus or votes[key][1] <= now:
                del votes[key]
        new = list(takewhile(lambda entry: entry[0] > after, reversed(votes.values())))
        return new[0][0] if new else after, [
            msgspec.structs.replace(vote, expires_seconds=until - now)
            for _, until, vote in reversed(new)
            if until > now
        ]

    def load(self, whole: bytes) -> None:
        """Read another process's compressed tables, and convert its times to this machine."""
        _check_format(whole, "the base")
        self.database.deserialize(zlib.decompress(whole))
        check_format(statements.version_of(self.database), statements.VERSION, "etcd: the base")
        start_boot(self.database)

    def _run(self, entry: Entry, revision: int) -> Any:
        database = self.database
        now = time.monotonic()
        number = revision * ORDERS_AN_ENTRY
        first_order: int | None = number
        if isinstance(entry, CommitEntry | OrdersEntry) and entry.orders_above:
            raise_order_numbers(database, entry.orders_above)
            first_order = None
        if isinstance(entry, MarkEntry | FailedEntry | DeadEntry):
            statements.put_audit(database, list(entry.audit))
        match entry:
            case DeliveriesEntry(entries):
                return [self._run(entry, revision) for entry in entries]
            case CommitEntry(commit):
                if isinstance(entry, ChangesEntry):
                    commit = entry.completed(statements.council_state(database))
                self.entries += len(commit.council_rows) // ROWS_AN_ENTRY
                return statements.write_commit(database, commit, now, self._section, first_order)
            case MarkEntry(row, state, detail):
                return statements.mark_row(database, row, state, detail)
            case FailedEntry(row, error, retry_seconds):
                return statements.mark_failed(database, row, error, now + retry_seconds)
            case DeadEntry(row, error, detail):
                return statements.mark_dead(database, row, error, detail)
            case RequeueEntry(row):
                return statements.requeue(database, row, now)
            case FanOutEntry(row, targets):
                return statements.fan_out(database, row, targets, now)
            case OrdersEntry(orders):
                return statements.put_orders(database, orders, now, first_order)
            case ControlEntry(control):
                return statements.put_controls(database, [control], now, number)
            case ControlsEntry(controls):
                return statements.put_controls(database, controls, now, number)
            case AuditEntry(entries):
                return statements.put_audit(database, entries)


# --- following the log ---


class Follower:
    """Keeps a replica up to date, a few milliseconds behind etcd.

    After a lost connection it continues from its last revision, or from the newest base if etcd has
    compacted that revision.

    Attributes:
        holders: lease -> who holds it.
        task: the task that follows the log; None before `start`.
    """

    def __init__(
        self, section: LedgerSection, etcd: Etcd, clock: LedgerClock, seals: Seals
    ) -> None:
        self.replica = Replica(section, clock)
        self.holders: dict[str, str] = {}
        self.task: asyncio.Task[None] | None = None
        self._section = section
        self._etcd = etcd
        self._clock = clock
        self._prefix = section.prefix.rstrip("/") + "/"
        self._changed = asyncio.Event()
        self._advanced = asyncio.Condition()
        self._broken_since: float | None = None
        self._parts: dict[str, bytes] = {}
        self._seals = seals
        #: The newest write that was applied: an etcd that does not have it is another one.
        self._newest: Pair | None = None
        #: Why this process has to start again; empty: it need not.
        self._outdated = ""

    async def start(self) -> None:
        """Read everything, then follow. Raise LedgerError if etcd cannot be reached."""
        await self._load(set_clock=True)
        self.task = asyncio.create_task(self.follow())

    async def stop(self) -> None:
        """Stop following; the replica stays as it is."""
        if self.task is not None:
            self.task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self.task

    def key(self, kind: str, name: str) -> str:
        """Return the key in etcd under which something of a kind is stored."""
        return f"{self._prefix}{kind}/{name}"

    async def changed(self, timeout_seconds: float) -> bool:
        """Wait until anything changes. Return False after the timeout."""
        has_changed = await wait_and_clear(self._changed, timeout_seconds)
        if self._outdated:
            raise LedgerReplacedError(self._outdated)
        return has_changed

    def database(self) -> sqlite3.Connection:
        """Return the replica's tables. Raise LedgerError if they may be outdated."""
        if self._broken_since is not None and time.monotonic() - self._broken_since > STALE_SECONDS:
            raise LedgerError("etcd: the connection is lost; what this process has may be outdated")
        if self.task is not None and self.task.done():
            raise LedgerError("etcd: the replica no longer follows; see the log")
        return self.replica.database

    async def reach(self, revision: int) -> None:
        """Wait until the replica has applied `revision`."""
        try:
            async with asyncio.timeout(APPLY_SECONDS), self._advanced:
                await self._advanced.wait_for(lambda: self.replica.revision >= revision)
        except TimeoutError:
            raise LedgerError(
                f"etcd: revision {revision} did not arrive within {APPLY_SECONDS:g} s"
            ) from None

    async def follow(self) -> None:
        """Apply changes as they come, until cancelled or until this process has to start again."""
        try:
            await self._follow_until_replaced()
            self._outdated = "etcd was emptied or restored from a backup: starting again"
        except LaterFormatError as error:
            self._outdated = str(error)
        self._changed.set()

    async def _follow_until_replaced(self) -> None:
        while True:
            try:
                if self._newest is not None and not await self._etcd.has_written(self._newest):
                    return
                async for pairs in self._etcd.watch(self._prefix, self.replica.revision + 1):
                    for pair in pairs:
                        self._apply(pair)
                    await self._advance_to(
                        max((pair.revision for pair in pairs), default=self.replica.revision)
                    )
                    if pairs:
                        self._changed.set()
                    await asyncio.sleep(0)  # leases are renewed between the batches of a backlog
            except LedgerError as error:
                self._broken_since = self._broken_since or time.monotonic()
                log.warning("ledger_unreachable", error=str(error))
                await asyncio.sleep(RETRY_SECONDS)
            except CompactedError:
                await self._reload()

    async def _reload(self) -> None:
        try:
            self.replica.close()
            self.replica = Replica(self._section, self._clock)
            await self._load()
            self._newest = None  # its revision may be compacted, too
            self._changed.set()
        except LedgerError as error:
            log.warning("ledger_unreachable", error=str(error))
            await asyncio.sleep(RETRY_SECONDS)

    async def _load(self, *, set_clock: bool = False) -> None:
        """Read the base, every later entry of the log, votes and leases, all of one revision."""
        pairs, revision = await self._etcd.read(self._prefix)
        by_key = {pair.key: pair for pair in pairs}
        stored_clock = by_key.get(self.key("clock", ""))
        if set_clock and stored_clock is not None and (seconds := self._unseal(stored_clock)):
            # Before the votes, whose times are converted to this clock. The stored time is at most
            # a third of a lease old if a witness leads now.
            with contextlib.suppress(ValueError):  # signed, and this process has no key
                self._clock.offset = float(seconds) - time.monotonic()
        head = by_key.get(self.key("base-head", ""))
        base_revision = self._load_base(head, by_key) if head is not None else 0
        for pair in pairs:
            is_vote = pair.key.startswith(self.key("vote", ""))
            if is_vote and self._seals.is_outdated(pair.revision, revision):
                continue  # it would count as new; a witness renews those that still hold
            if pair.revision > base_revision or not pair.key.startswith(self.key("log", "")):
                self._apply(pair)
        await self._advance_to(revision)

    def _load_base(self, head: Pair, by_key: dict[str, Pair]) -> int:
        """Read the base. Return its revision."""
        try:
            base = msgspec.json.decode(self._unseal(head))
            revision = int(base["revision"])
            keys = [self.key("base", f"{revision}/{index:06}") for index in range(base["chunks"])]
            self.replica.load(b"".join(self._unseal(by_key[key]) for key in keys))
        except (KeyError, zlib.error, *UNREADABLE):
            raise LedgerError(
                f"etcd: {self._prefix} is damaged, or signed with another [ledger] key_file"
            ) from None
        return revision

    def _unseal(self, pair: Pair, joined: bytes | None = None) -> bytes:
        """Return a pair's value; an empty one, which no reader accepts, if it is not genuine."""
        return self._seals.unseal(pair.key, joined or pair.value, pair.revision) or b""

    def _apply(self, pair: Pair) -> None:
        kind, _, name = pair.key.removeprefix(self._prefix).partition("/")
        if not pair.deleted and kind in ("log", "vote", "clock") and pair.key.isascii():
            self._newest = pair
        match kind:
            case "part" if not pair.deleted:
                self._parts[name] = pair.value
                while len(self._parts) > PARTS_MAX:
                    self._parts.pop(next(iter(self._parts)))
            case "log" if not pair.deleted:
                value = self._unseal(pair, self._join_parts(name, pair.value))
                self.replica.apply(pair.key, value, pair.revision)
            case "vote":
                self.replica.vote(pair.key, None if pair.deleted else self._unseal(pair))
            case "base-head":
                self.replica.entries = 0
            case "lease" if pair.deleted:
                self.holders.pop(name, None)
            case "lease":
                with contextlib.suppress(KeyError, TypeError, *UNREADABLE):
                    self.holders[name] = str(msgspec.json.decode(pair.value)["holder"])
            case _:
                pass

    def _join_parts(self, name: str, value: bytes) -> bytes:
        """Return an entry's value, joined if it was written in parts."""
        parts = value.removeprefix(PARTS)
        if parts == value or not parts.isdigit() or len(parts) > 3:
            return value
        return b"".join(self._parts.pop(f"{name}/{index:06}", b"") for index in range(int(parts)))

    async def _advance_to(self, revision: int) -> None:
        self._broken_since = None
        async with self._advanced:
            self.replica.revision = revision
            self._advanced.notify_all()

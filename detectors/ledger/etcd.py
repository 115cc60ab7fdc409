"""The distributed ledger: a log in etcd that every process applies to its own replica.

What must be decided once goes through the log (see `etcd_replica`): etcd orders the entries, a
comparison with the leader's lease keeps a former leader out, and each replica checks a commit's
verdicts, fence and claims alike. Votes are keys that expire, leases are etcd leases. Reading needs
no call to etcd.
"""

import asyncio
import contextlib
import sqlite3
import time
import uuid
import zlib
from pathlib import Path
from typing import Any

import msgspec
import structlog

from detectors.ledger import etcd_replica, statements
from detectors.ledger.etcd_client import (
    VALUE_BYTES_MAX,
    Etcd,
    EtcdAccess,
    delete,
    has_value,
    is_absent,
    put,
)
from detectors.ledger.etcd_replica import PARTS, PARTS_MAX, Entry, Follower
from detectors.ledger.etcd_seals import Seals
from detectors.ledger.protocol import (
    Audit,
    AuditRecord,
    Commit,
    ConflictError,
    Control,
    GroupCommit,
    LeaderState,
    Lease,
    LedgerClock,
    LedgerError,
    OrderTo,
    OutboxRow,
    RowState,
    StoredIncident,
    TooLargeError,
)
from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject
from outrider.base.system.tls import verifying_context
from outrider.config.ledger import LedgerSection
from outrider.config.security import read_private_lines, read_secrets
from outrider.incidents import ActionResult, ResultDetail, Vote, WitnessView
from outrider.model.formats import LaterFormatError
from outrider.protocol.wire import Order

log = structlog.get_logger()

#: Operations in one transaction; etcd's default limit is 128.
OPERATIONS = 100
#: More votes at once share a key: each key costs etcd and every process that watches it.
SINGLE_VOTES_MAX = 16
#: Larger ones do too, because a shared value is compressed: etcd keeps every revision of a key.
SINGLE_VOTES_BYTES_MAX = 8 << 10
#: More controls at once share an entry of the log.
SINGLE_CONTROLS_MAX = 8
#: How often old revisions are compacted, seconds, and how many are kept for watches that are late.
COMPACT_SECONDS = 300.0
REVISIONS_KEPT = 10_000
#: Entries after which the log is replaced by a base, so that a new process has little to read.
FOLD_ENTRIES = 2_000


class EtcdLedger:
    """Implements `Ledger` on etcd."""

    def __init__(self, section: LedgerSection) -> None:
        self._section = section
        self._etcd = Etcd(section.endpoints, _access_of(section))
        self.clock = LedgerClock()
        keys = read_secrets(Path(section.key_file)) if section.key_file else ()
        self._seals = Seals(tuple(map(bytes.fromhex, keys)))
        self._deliveries = GroupCommit(self._append_deliveries)
        self._follower = Follower(section, self._etcd, self.clock, self._seals)
        self._key = self._follower.key
        self._compacted = time.monotonic()
        #: The newest task that replaces the log by a base. No commit waits for it.
        self.folding: asyncio.Task[None] | None = None
        self._leases: dict[str, tuple[str, int]] = {}
        #: Life of votes -> their newest lease, and when it was granted.
        self._vote_leases: dict[float, tuple[str, float]] = {}
        #: Key of a vote -> its longest life, and when that ends.
        self._vote_lives: dict[str, tuple[float, float]] = {}

    async def open(self) -> None:
        try:
            await self._etcd.open()
            await self._follower.start()
        except LedgerError, LaterFormatError:
            await self.close()
            raise

    async def close(self) -> None:
        if self.folding is not None:
            await self.folding
        await self._follower.stop()
        with contextlib.suppress(LedgerError):
            for lease, _ in self._leases.values():
                await self._etcd.revoke(lease)
        await self._etcd.close()
        self._follower.replica.close()

    async def changed(self, timeout_seconds: float) -> bool:
        return await self._follower.changed(timeout_seconds)

    @property
    def replica(self) -> sqlite3.Connection:
        """This process's copy of the tables, to read. Raises LedgerError if it is outdated."""
        return self._follower.database()

    def warnings(self) -> list[str]:
        found = []
        if not self._section.key_file:
            found.append("write access to etcd can order any action: set [ledger] key_file")
        if count := self._follower.replica.refused_entries:
            found.append(
                f"{count} entries in etcd were ignored: they are forged, their writer has another"
                " [ledger] key_file, or etcd was emptied while they were on their way"
            )
        return found

    def _seal(self, key: str, value: bytes) -> bytes:
        known = max(self._etcd.revision, self._follower.replica.revision)
        return self._seals.seal(key, value, known)

    def _put(self, key: str, value: bytes, lease: str = "0") -> JsonObject:
        """Return the put of a signed value."""
        return put(key, self._seal(key, value), lease)

    # Leases

    async def acquire(self, name: str, holder: str) -> Lease | None:
        self._follower.database()  # raises: a process that cannot read must not keep others out
        key, held = self._key("lease", name), self._leases.get(name)
        if held is not None:
            lease, term = held
            if await self._etcd.keep_alive(lease):
                if name == "leader":
                    await self._compact()
                    await self._etcd.transact(
                        [],
                        [self._put(self._key("clock", ""), repr(self.clock.monotonic()).encode())],
                    )
                return Lease(term=term, seconds_left=self._section.lease_seconds)
            await self.resign(name, holder)  # etcd deletes the key of an expired lease later
        if self._follower.holders.get(name) not in (None, holder):
            return None
        terms, _ = await self._etcd.read(self._key("term", name))
        before = next((pair for pair in terms if pair.key == self._key("term", name)), None)
        term = int(before.value) + 1 if before else 1
        lease = await self._etcd.grant(self._section.lease_seconds)
        same_term = (
            has_value(before.key, before.value) if before else is_absent(self._key("term", name))
        )
        value = _lease_value(holder, term)
        won, revision = await self._etcd.transact(
            [is_absent(key), same_term],
            [put(key, value, lease), put(self._key("term", name), str(term).encode())],
        )
        if not won:
            await self._etcd.revoke(lease)
            return None
        self._leases[name] = (lease, term)
        await self._follower.reach(revision)
        return Lease(term=term, seconds_left=self._section.lease_seconds)

    async def resign(self, name: str, holder: str) -> None:
        held = self._leases.pop(name, None)
        if held is not None:
            await self._follower.reach(await self._etcd.revoke(held[0]))

    async def holder(self, name: str) -> str | None:
        self._follower.database()  # raises if the connection is lost
        return self._follower.holders.get(name)

    # Votes

    async def put_votes(self, votes: list[Vote | WitnessView]) -> None:
        now = time.monotonic()
        self._vote_lives = {key: entry for key, entry in self._vote_lives.items() if entry[1] > now}
        by_life: dict[float, list[Vote | WitnessView]] = {}
        for vote in votes:
            # The vote before may be under another key, and must not outlast this one there.
            life, _ = self._vote_lives.get(vote.key, (0.0, 0.0))
            if vote.expires_seconds >= life:
                self._vote_lives[vote.key] = (vote.expires_seconds, now + vote.expires_seconds)
            by_life.setdefault(max(life, vote.expires_seconds), []).append(vote)
        for seconds, some in by_life.items():
            await self._put_votes(some, seconds)

    async def _put_votes(self, votes: list[Vote | WitnessView], seconds: float) -> None:
        """Write votes that stay in etcd for the same time."""
        lease = await self._lease_for_votes(seconds, time.monotonic())
        wrote = self.clock.monotonic()
        each = {f"{vote.witness}/{vote.key}": etcd_replica.pack_vote(vote, wrote) for vote in votes}
        writes = [each]
        if len(each) > SINGLE_VOTES_MAX or sum(map(len, each.values())) > SINGLE_VOTES_BYTES_MAX:
            shared = etcd_replica.join_votes(list(each.values()))
            writes = [{uuid.uuid4().hex: value} for value in shared]
        for values in writes:
            puts = [
                self._put(self._key("vote", name), value, lease) for name, value in values.items()
            ]
            _, revision = await self._etcd.transact([], puts)
            await self._follower.reach(revision)

    async def _lease_for_votes(self, seconds: float, now: float) -> str:
        """Return an etcd lease that all votes of one second share, to spare etcd the work."""
        lease, granted = self._vote_leases.get(seconds, ("", 0.0))
        if not lease or now - granted > 1.0:
            lease = await self._etcd.grant(seconds + 1.0)
            self._vote_leases[seconds] = (lease, now)
        return lease

    async def read_votes(self, after: int) -> tuple[int, list[Vote | WitnessView]]:
        self._follower.database()  # raises if the connection is lost
        return self._follower.replica.read_votes(after)

    # What goes through the log

    async def commit(self, commit: Commit, holder: str) -> None:
        lease = has_value(self._key("lease", "leader"), _lease_value(holder, commit.term))
        await self._append(etcd_replica.commit_entry(commit, int(self.clock.wall() * 1e6)), [lease])
        is_folding = self.folding is not None and not self.folding.done()
        if self._follower.replica.entries >= FOLD_ENTRIES and not is_folding:
            self.folding = asyncio.create_task(self._try_to_fold(lease))

    async def put_orders(self, orders: list[OrderTo]) -> None:
        await self._append(etcd_replica.OrdersEntry(orders, int(self.clock.wall() * 1e6)))

    async def fan_out(self, row_id: str, targets: list[str]) -> list[OutboxRow]:
        rows: list[OutboxRow] = await self._deliveries.write(
            etcd_replica.FanOutEntry(row_id, targets)
        )
        return rows

    async def mark_sent(
        self, row_id: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        await self._deliveries.write(
            etcd_replica.MarkEntry(row_id, "sent", detail or ResultDetail(), audit)
        )

    async def mark_done(
        self, row_id: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        await self._deliveries.write(
            etcd_replica.MarkEntry(row_id, "done", detail or ResultDetail(), audit)
        )

    async def mark_failed(
        self, row_id: str, error: str, retry_seconds: float, audit: Audit = ()
    ) -> None:
        await self._deliveries.write(etcd_replica.FailedEntry(row_id, error, retry_seconds, audit))

    async def mark_dead(
        self, row_id: str, error: str, detail: ResultDetail | None = None, audit: Audit = ()
    ) -> None:
        await self._deliveries.write(
            etcd_replica.DeadEntry(row_id, error, detail or ResultDetail(), audit)
        )

    async def requeue(self, row_id: str) -> bool:
        return bool(await self._append(etcd_replica.RequeueEntry(row_id)))

    async def put_control(self, *controls: Control) -> None:
        if len(controls) > SINGLE_CONTROLS_MAX:
            await self._append(etcd_replica.ControlsEntry(controls))
            return
        for control in controls:
            await self._append(etcd_replica.ControlEntry(control))

    async def put_audit(self, entries: list[AuditRecord]) -> None:
        await self._append(etcd_replica.AuditEntry(entries))

    # What the replica answers

    async def leader_state(self) -> LeaderState:
        return statements.leader_state(self._follower.database())

    async def read_orders(self, node: str, after: int, limit: int = 100) -> list[Order]:
        return statements.read_orders(
            self._follower.database(), node, after, limit, time.monotonic()
        )

    async def new_orders(self, after: int) -> tuple[int, set[str]]:
        return statements.new_orders(self._follower.database(), after)

    async def shared_orders(self, after: int) -> list[OrderTo]:
        return statements.shared_orders(self._follower.database(), after, time.monotonic())

    async def due(self, now: float, limit: int = 100) -> list[OutboxRow]:
        return statements.due_rows(self._follower.database(), now, limit)

    async def list_rows(
        self, state: RowState | None = None, incident: str | None = None, limit: int = 200
    ) -> list[OutboxRow]:
        return statements.list_rows(self._follower.database(), state, incident, limit)

    async def results(self) -> list[ActionResult]:
        return statements.results(self._follower.database(), time.monotonic())

    async def controls(self, jobs_after: int = 0) -> list[Control]:
        return statements.controls(self._follower.database(), time.monotonic(), jobs_after)

    async def control(self, kind: str, key: str) -> Control | None:
        return statements.control(self._follower.database(), time.monotonic(), kind, key)

    async def incidents(
        self, limit: int = 200, *, since: str = "", until: str = "", state: str = ""
    ) -> list[StoredIncident]:
        return statements.incidents(self._follower.database(), limit, since, until, state)

    async def incident(self, incident: str) -> StoredIncident | None:
        return statements.incident(self._follower.database(), incident)

    async def audit(
        self,
        limit: int = 200,
        incident: str | None = None,
        *,
        since: str = "",
        until: str = "",
        what: str = "",
    ) -> list[AuditRecord]:
        return statements.audit(self._follower.database(), limit, incident, since, until, what)

    # The log

    async def _append(self, entry: Entry, compare: list[JsonObject] | None = None) -> Any:
        """Write an entry and wait until this replica has applied it. Return its outcome."""
        name = uuid.uuid4().hex
        key = self._key("log", name)
        value = self._seal(key, etcd_replica.pack(entry))
        if len(value) > VALUE_BYTES_MAX:
            value = await self._put_parts(name, value)
        # A call that timed out is repeated at another member, and both may arrive. The second must
        # not move the entry to a later position in the log.
        won, revision = await self._etcd.transact(
            [is_absent(key), *(compare or ())], [put(key, value)]
        )
        if not won:
            written, _ = await self._etcd.read(key, keys_only=True)
            if not written and compare:
                raise ConflictError("lease", "this witness no longer leads")
            revision = written[0].revision if written else 0
        await self._follower.reach(revision)
        try:
            return self._follower.replica.outcome(key)
        except KeyError:
            raise LedgerError("etcd: an entry was written, but not applied here") from None

    async def _append_deliveries(self, entries: list[etcd_replica.DeliveryEntry]) -> list[Any]:
        if len(entries) == 1:
            return [await self._append(entries[0])]
        return list(await self._append(etcd_replica.DeliveriesEntry(entries)))

    async def _put_parts(self, name: str, value: bytes) -> bytes:
        """Write an entry that is too large for etcd in parts. Return the value that names them."""
        parts = [
            value[start : start + VALUE_BYTES_MAX]
            for start in range(0, len(value), VALUE_BYTES_MAX)
        ]
        if len(parts) > PARTS_MAX:  # no replica would join them
            raise TooLargeError(f"etcd: an entry has {len(value)} bytes")
        for index, part in enumerate(parts):
            await self._etcd.transact([], [put(self._key("part", f"{name}/{index:06}"), part)])
        return PARTS + str(len(parts)).encode()

    async def _try_to_fold(self, leads: JsonObject) -> None:
        try:
            await self._fold(leads)
        except LedgerError as error:  # the next base replaces these entries too
            log.warning("ledger_unreachable", error=str(error))

    async def _fold(self, leads: JsonObject) -> None:
        """Write the replica as the new base, then delete the entries that it replaces."""
        replica = self._follower.replica
        revision, tables = replica.revision, replica.database.serialize()
        replica.entries = 0
        whole = await asyncio.to_thread(zlib.compress, tables, 3)
        chunks = [
            whole[start : start + VALUE_BYTES_MAX // 2]
            for start in range(0, len(whole), VALUE_BYTES_MAX // 2)
        ]
        for index, chunk in enumerate(chunks):
            await self._etcd.transact(
                [leads], [self._put(self._key("base", f"{revision}/{index:06}"), chunk)]
            )
        head = msgspec.json.encode({"revision": revision, "chunks": len(chunks)})
        won, _ = await self._etcd.transact([leads], [self._put(self._key("base-head", ""), head)])
        if not won:
            return
        old, _ = await self._etcd.read(self._key("base", ""), keys_only=True)
        replaced = [
            pair.key for pair in old if not pair.key.startswith(self._key("base", f"{revision}/"))
        ]
        entries, _ = await self._etcd.read(self._key("log", ""), keys_only=True)
        entries += (await self._etcd.read(self._key("part", ""), keys_only=True))[0]
        replaced += [pair.key for pair in entries if pair.revision <= revision]
        for start in range(0, len(replaced), OPERATIONS):
            await self._etcd.transact(
                [leads], [delete(key) for key in replaced[start : start + OPERATIONS]]
            )
        log.info("ledger_folded", revision=revision, bytes=len(whole), entries=len(replaced))

    async def _compact(self) -> None:
        """Compact old revisions of etcd: votes alone make several a second."""
        now = time.monotonic()
        if not self._section.compact or now - self._compacted < COMPACT_SECONDS:
            return
        self._compacted = now
        revision = self._follower.replica.revision - REVISIONS_KEPT
        if revision <= 0:
            return
        try:
            await self._etcd.call("/v3/kv/compaction", {"revision": str(revision)})
        except LedgerError as error:  # it must not cost the leader its lease
            if "has been compacted" not in str(error):
                advice = "set etcd's --auto-compaction-retention, and [ledger] compact = false"
                log.warning("etcd_not_compacted", error=str(error), advice=advice)


def _lease_value(holder: str, term: int) -> bytes:
    return msgspec.json.encode({"holder": holder, "term": term})


def _access_of(section: LedgerSection) -> EtcdAccess:
    """Return the login and certificate for etcd. Raise InputError if a file cannot be used."""
    password = read_private_lines(Path(section.password_file))[0] if section.user else ""
    tls = None
    if section.tls_ca or section.tls_cert:
        try:
            tls = verifying_context(section.tls_ca)
            if section.tls_cert:
                tls.load_cert_chain(section.tls_cert, section.tls_key)
        except OSError as error:  # also what `ssl` raises
            files = " or ".join(filter(None, (section.tls_ca, section.tls_cert, section.tls_key)))
            raise InputError(f"cannot be used: {error.strerror or error}", file=files) from None
    return EtcdAccess(user=section.user, password=password, tls=tls)

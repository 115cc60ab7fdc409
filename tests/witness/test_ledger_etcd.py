"""The ledger on a real etcd: late starts, lost connections, dead leaders."""

import asyncio
import dataclasses
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace
from support.etcd_leases import short_leases_expire_at_end
from test_ledger_contract import a_row, a_vote

from detectors.core.leader.council_state import CouncilState, JobRecord
from detectors.core.leader.state_changes import StateChanges
from detectors.core.leader.stored_state import decode_state
from detectors.ledger import etcd as etcd_ledger
from detectors.ledger import etcd_seals
from detectors.ledger.etcd import EtcdLedger
from detectors.ledger.etcd_client import Etcd, Pair, after, code, put
from detectors.ledger.protocol import (
    AuditRecord,
    Commit,
    Control,
    LedgerError,
    LedgerReplacedError,
    OrderTo,
    TooLargeError,
)
from outrider.config.ledger import LedgerSection
from outrider.config.security import write_secret
from outrider.incidents import VoteDetails
from outrider.model.formats import LaterFormatError
from outrider.protocol.wire import Order
from testbed.stored_incidents import encoded, incident_write, read_incident, read_incidents

pytestmark = pytest.mark.real


@pytest.fixture
def section(etcd: str, tmp_path: Path) -> LedgerSection:
    return LedgerSection(
        backend="etcd", endpoints=(etcd,), prefix=f"/{tmp_path.name}/", lease_seconds=60.0
    )


@pytest.fixture
async def ledger(section: LedgerSection) -> AsyncIterator[EtcdLedger]:
    made = EtcdLedger(section)
    await made.open()
    yield made
    await made.close()


async def commit(ledger: EtcdLedger, index: int, **parts: Any) -> None:
    lease = await ledger.acquire("leader", "w1")
    assert lease is not None
    write = incident_write({"incident": f"i{index}"}, {"event": "confirmed"}, "confirmed")
    fence = (await ledger.leader_state()).fence
    await ledger.commit(
        Commit(term=lease.term, fence_before=fence, fence=fence + 1, incidents=(write,), **parts),
        "w1",
    )
    if ledger.folding is not None:
        await ledger.folding


async def test_a_process_that_starts_after_a_new_base_knows_everything_once(
    ledger: EtcdLedger, section: LedgerSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_ledger, "FOLD_ENTRIES", 5)
    for index in range(7):
        await commit(
            ledger,
            index,
            outbox=(a_row(f"d{index}"),),
            audit=(AuditRecord(incident=f"i{index}", what="x"),),
        )
    await ledger.put_control(Control(kind="pause", key="*", body=encoded({})))
    await ledger.mark_done("d3")
    entries, _ = await ledger._etcd.read(ledger._key("log", ""))
    assert len(entries) < 7
    late = EtcdLedger(section)
    await late.open()
    try:
        assert (await late.leader_state()).fence == 7
        assert [row.id for row in await late.due(time.monotonic())] == [
            "d0",
            "d1",
            "d2",
            "d4",
            "d5",
            "d6",
        ]
        assert len(await late.audit()) == 7
        assert len(await read_incidents(late)) == 7
        assert [control.kind for control in await late.controls()] == ["pause"]
        found = await read_incident(late, "i1")
        assert found is not None
        assert len(found["history"]) == 1
        # Both go on alike from there.
        await commit(ledger, 8, outbox=(a_row("d8"),))
        await late._follower.reach(ledger._follower.replica.revision)
        assert (await late.leader_state()).fence == 8
    finally:
        await late.close()


async def test_another_witness_can_lead_after_the_lease_of_a_dead_leader(
    section: LedgerSection, ledger: EtcdLedger
) -> None:
    dead = EtcdLedger(replace(section, lease_seconds=2.0))
    await dead.open()
    asked_t = time.monotonic()
    async with short_leases_expire_at_end():
        lease = await dead.acquire("leader", "w1")
        assert lease is not None
        await ledger._follower.reach(dead._follower.replica.revision)
        assert await ledger.acquire("leader", "w2") is None
    dead._leases.clear()  # it is gone and gives nothing back
    await dead.close()
    async with asyncio.timeout(60):
        while (new := await ledger.acquire("leader", "w2")) is None:
            await ledger.changed(1.0)
    assert time.monotonic() >= asked_t + 2.0, "not before the lease has ended"
    assert new.term == lease.term + 1


async def test_a_vote_expires_in_etcd(ledger: EtcdLedger) -> None:
    async with short_leases_expire_at_end():
        await ledger.put_votes([a_vote(expires=1.0)])
        await ledger.put_votes([a_vote("w2")])
    async with asyncio.timeout(60):
        while len((await ledger._etcd.read(ledger._key("vote", "")))[0]) != 1:
            await ledger.changed(1.0)
    assert [vote.witness for vote in (await ledger.read_votes(0))[1]] == ["w2"]


async def test_continues_from_the_last_revision_after_a_broken_watch(
    ledger: EtcdLedger, section: LedgerSection
) -> None:
    other = EtcdLedger(section)
    whole = other._etcd.watch
    breaks = iter([True, True, False])

    async def fragile(prefix: str, revision: int) -> AsyncIterator[list[Pair]]:
        if next(breaks, False):
            raise LedgerError("the watch broke")
        async for pairs in whole(prefix, revision):
            yield pairs

    other._etcd.watch = fragile  # type: ignore[method-assign]
    await other.open()
    try:
        await commit(ledger, 1)
        await other._follower.reach(ledger._follower.replica.revision)
        assert len(await read_incidents(other)) == 1
    finally:
        await other.close()


async def test_reads_everything_again_after_a_compaction(
    ledger: EtcdLedger, section: LedgerSection
) -> None:
    other = EtcdLedger(section)
    await other.open()
    try:
        assert other._follower.task is not None
        other._follower.task.cancel()
        for index in range(3):
            await commit(ledger, index)
        await ledger._etcd.call(
            "/v3/kv/compaction", {"revision": str(ledger._follower.replica.revision)}
        )
        other._follower.task = asyncio.create_task(other._follower.follow())
        await other._follower.reach(ledger._follower.replica.revision)
        assert len(await read_incidents(other)) == 3
    finally:
        await other.close()


async def test_reports_an_unreachable_etcd_in_one_line() -> None:
    ledger = EtcdLedger(
        LedgerSection(backend="etcd", endpoints=("http://127.0.0.1:9", "http://127.0.0.1:10"))
    )
    with pytest.raises(
        LedgerError,
        match=r"etcd cannot be reached: http://127\.0\.0\.1:9: .*; http://127\.0\.0\.1:10: ",
    ):
        await ledger.open()


async def test_skips_unreadable_entries(ledger: EtcdLedger) -> None:
    from detectors.ledger.etcd_client import put

    await ledger._etcd.transact(
        [], [put(ledger._key("log", "junk"), b"junk"), put(ledger._key("vote", "junk"), b"{}")]
    )
    await commit(ledger, 1)
    assert (await ledger.read_votes(0))[1] == []
    assert ledger._follower.replica.refused_entries == 2
    assert len(await read_incidents(ledger)) == 1


async def test_another_endpoint_serves_when_the_first_does_not(etcd: str) -> None:
    client = Etcd(("http://127.0.0.1:9", etcd))
    await client.open()
    try:
        _, revision = await client.read("/none/")
        assert revision > 0
    finally:
        await client.close()


async def test_writes_a_commit_in_parts_if_it_is_too_large_for_etcd(
    ledger: EtcdLedger, section: LedgerSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_ledger, "VALUE_BYTES_MAX", 2000)
    chance = random.Random(1)
    rows = tuple(a_row(chance.randbytes(16).hex()) for _ in range(300))
    await commit(ledger, 1, outbox=rows)
    assert len(await ledger.list_rows(limit=1000)) == 300
    late = EtcdLedger(section)
    await late.open()
    try:
        assert len(await late.list_rows(limit=1000)) == 300
        assert late._follower._parts == {}
    finally:
        await late.close()
    monkeypatch.setattr(etcd_ledger, "FOLD_ENTRIES", 1)
    await commit(ledger, 2)
    parts, _ = await ledger._etcd.read(ledger._key("part", ""), keys_only=True)
    assert parts == []  # the revision also grows when leases of other tests end


async def test_a_process_that_starts_late_reads_votes_with_the_ledgers_times(
    ledger: EtcdLedger, section: LedgerSection
) -> None:
    """The clocks of two machines differ by their uptimes."""
    ledger.clock.offset += 90 * 86_400.0
    for _ in range(2):
        assert await ledger.acquire("leader", "w1") is not None
    now = ledger.clock.monotonic()
    await ledger.put_votes([replace(a_vote(), t=now, details=VoteDetails(since=now - 1.0))])
    late = EtcdLedger(section)
    await late.open()
    try:
        _, [vote] = await late.read_votes(0)
        assert vote.t == pytest.approx(late.clock.monotonic(), abs=600.0)
        assert vote.t - vote.details.since == pytest.approx(1.0)
    finally:
        await late.close()


async def test_keeps_a_stop_order_however_many_orders_follow(ledger: EtcdLedger) -> None:
    """A node out of service must stop whenever it returns."""
    stop = OrderTo(to="n1", order=Order(number=0, id="s", order="stop"), keep_seconds=None)
    copies = [
        OrderTo(to="n1", order=Order(number=0, id=name, order="copy")) for name in ("c1", "c2")
    ]
    for index, order in enumerate((stop, *copies)):
        await commit(ledger, index, orders=(order,))
    assert [order.id for order in await ledger.read_orders("n1", 0)] == ["s", "c1", "c2"]


async def require_login(address: str, folder: Path, user: str) -> LedgerSection:
    """Turn logins on. Return the settings of `root`, or of `site`, who has only its prefix."""
    section = LedgerSection(
        backend="etcd", endpoints=(address,), user=user, password_file=str(folder / "password")
    )
    (folder / "password").write_text("secret\n")
    (folder / "password").chmod(0o600)
    admin = Etcd((address,))
    await admin.open()
    for name in {"root", user}:
        await admin.call("/v3/auth/user/add", {"name": name, "password": "secret"})
        await admin.call("/v3/auth/role/add", {"name": name})
        await admin.call("/v3/auth/user/grant", {"user": name, "role": name})
    keys = {"key": code(section.prefix), "range_end": code(after(section.prefix))}
    await admin.call(
        "/v3/auth/role/grant", {"name": user, "perm": {"permType": "READWRITE", **keys}}
    )
    await admin.call("/v3/auth/enable", {})
    with pytest.raises(LedgerError):
        await admin.read("/")
    await admin.close()
    return section


async def test_a_user_with_only_its_prefix_leads_and_follows(own_etcd: str, tmp_path: Path) -> None:
    section = await require_login(own_etcd, tmp_path, "site")
    leader = EtcdLedger(replace(section, lease_seconds=60.0))
    follower = EtcdLedger(section)
    try:
        await leader.open()
        await follower.open()
        with pytest.raises(LedgerError, match="permission denied"):
            await leader._etcd.read("/")
        await commit(leader, 1)
        async with asyncio.timeout(60):
            while not await follower.incidents():
                await follower.changed(0.1)
        assert await follower.acquire("leader", "w2") is None
    finally:
        await leader.close()
        await follower.close()
    (tmp_path / "password").write_text("wrong\n")
    refused = EtcdLedger(section)
    with pytest.raises(LedgerError, match="invalid user ID or password"):
        await refused.open()
    await refused.close()


async def test_logs_in_again_when_etcd_has_forgotten_the_token(
    own_etcd: str, tmp_path: Path
) -> None:
    section = await require_login(own_etcd, tmp_path, "root")
    ledger = EtcdLedger(section)
    await ledger.open()
    await commit(ledger, 1)
    ledger._etcd._login = {"Authorization": "outdated.1"}
    await commit(ledger, 2)
    ledger._etcd._login = {}  # as after a login that failed during an election
    await commit(ledger, 3)
    assert len(await ledger.incidents()) == 3
    await ledger.close()


async def test_a_refusal_of_the_gateway_in_plain_text_is_reported_in_its_words() -> None:
    async def refuse(_request: web.Request) -> web.Response:
        return web.Response(status=400, text="CommonName of client will be ignored\n")

    application = web.Application()
    application.router.add_post("/v3/kv/range", refuse)
    async with TestServer(application) as server:
        client = Etcd((f"http://127.0.0.1:{server.port}",))
        await client.open()
        with pytest.raises(LedgerError, match="range: CommonName of client"):
            await client.read("/")
        await client.close()


@pytest.mark.parametrize("forgers_key", ["", "guessed"])
async def test_who_can_write_to_etcd_without_the_key_orders_nothing(
    section: LedgerSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forgers_key: str
) -> None:
    monkeypatch.setattr(etcd_seals, "REVISIONS_LATE_MAX", 5)
    for name in ("key", "guessed"):
        write_secret(tmp_path / name)
    section = replace(section, key_file=str(tmp_path / "key"))
    own, late = EtcdLedger(section), EtcdLedger(section)
    forger = EtcdLedger(replace(section, key_file=forgers_key and str(tmp_path / forgers_key)))
    await own.open()
    await forger.open()
    try:
        release = Control(kind="release", key="n1", body=encoded({}))
        await own.put_control(release)
        (genuine,), _ = await own._etcd.read(own._key("log", ""))
        await own.put_control(dataclasses.replace(release, seconds_left=0))
        await forger._etcd.transact([], [put(genuine.key + "-copy", genuine.value)])
        await commit(forger, 1, outbox=(a_row("forged"),))
        await forger.put_votes([a_vote()])
        await forger.put_control(release)
        await forger.put_orders([OrderTo(to="n1", order=Order(number=0, id="o", order="stop"))])
        await forger._etcd.transact([], [put(genuine.key, genuine.value)])
        assert await forger.due(time.monotonic()), "the forgery itself is well-formed"
        await forger.resign("leader", "w1")
        await own._follower.reach(forger._follower.replica.revision)
        monkeypatch.setattr(etcd_ledger, "FOLD_ENTRIES", 1 if forgers_key else 100)
        await commit(own, 2, outbox=(a_row("genuine"),))
        await late.open()
        for reader in (own, late):
            assert [row.id for row in await reader.due(time.monotonic())] == ["genuine"]
            assert (await reader.read_votes(0))[1] == []
            assert await reader.controls() == []
            assert await reader.read_orders("n1", 0) == []
        assert "forged" in own.warnings()[0]
    finally:
        for user in (own, late, forger):
            await user.close()


async def test_a_vote_that_was_kept_from_expiring_does_not_count_again(
    section: LedgerSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_seals, "REVISIONS_LATE_MAX", 5)
    write_secret(tmp_path / "key")
    section = replace(section, key_file=str(tmp_path / "key"))
    own, late = EtcdLedger(section), EtcdLedger(section)
    await own.open()
    try:
        await own.put_votes([replace(a_vote(), witness="old", expires_seconds=60.0)])
        (vote,), _ = await own._etcd.read(own._key("vote", ""))
        await own._etcd.transact([], [put(vote.key, vote.value)])  # without its lease
        for _ in range(5):
            await own.put_audit([AuditRecord(what="x")])
        await own.put_votes([replace(a_vote(), witness="new", expires_seconds=60.0)])
        await late.open()
        assert [vote.witness for vote in (await late.read_votes(0))[1]] == ["new"]
    finally:
        await own.close()
        await late.close()


async def test_a_write_that_arrives_twice_is_applied_once(
    ledger: EtcdLedger, monkeypatch: pytest.MonkeyPatch
) -> None:
    transact = ledger._etcd.transact

    async def twice(*arguments: Any) -> Any:
        await transact(*arguments)
        return await transact(*arguments)

    monkeypatch.setattr(ledger._etcd, "transact", twice)
    await ledger.put_audit([AuditRecord(what="x")])
    (entry,), _ = await ledger._etcd.read(ledger._key("log", ""))
    assert len(await ledger.audit()) == 1 and entry.revision == entry.created


async def test_a_process_that_no_longer_follows_the_log_keeps_no_lease(ledger: EtcdLedger) -> None:
    assert await ledger.acquire("deliverer", "d1") is not None
    await ledger._follower.stop()
    with pytest.raises(LedgerError, match="no longer follows"):
        await ledger.acquire("deliverer", "d1")


async def test_writes_only_what_changes_in_a_large_state(
    ledger: EtcdLedger, section: LedgerSection
) -> None:
    chance = random.Random(1)
    jobs = {f"é{index}": JobRecord(jobset=chance.randbytes(200).hex()) for index in range(1000)}
    state = CouncilState()
    changes = StateChanges(state)
    state.jobs = jobs
    for index in range(6):
        del state.jobs[f"é{index * 7}"]
        state.job("é999").jobset = f'changed "{index}'
        state.job(f"new{index}")
        whole, rows = changes.take(())
        await commit(ledger, index, council=whole, council_rows=rows)
        assert decode_state((await ledger.leader_state()).council) == state
    entries, _ = await ledger._etcd.read(ledger._key("log", ""))
    assert [len(entry.value) < 2000 for entry in entries] == [False, *[True] * 5]
    late = EtcdLedger(section)
    await late.open()
    try:
        assert decode_state((await late.leader_state()).council) == state
    finally:
        await late.close()


async def test_many_votes_share_a_key_and_none_outlasts_a_later_one(ledger: EtcdLedger) -> None:
    await ledger.put_votes([a_vote(key=f"k{index}", expires=100.0) for index in range(500)])
    async with short_leases_expire_at_end():
        await ledger.put_votes([a_vote(key="k7", expires=0.5), a_vote(key="short", expires=0.5)])
    async with asyncio.timeout(60):
        while len(ledger._follower.replica._new_votes) > 2:
            await ledger.changed(1.0)
    await ledger.changed(0.2)
    _, votes = await ledger.read_votes(0)
    assert {vote.key for vote in votes} == {f"k{index}" for index in range(500)} - {"k7"}


async def test_a_refused_compaction_does_not_cost_the_lease(
    ledger: EtcdLedger, monkeypatch
) -> None:
    """Newer versions of etcd let only root compact."""
    await commit(ledger, 1)
    call = ledger._etcd.call
    refused = []

    async def without_root(path, body):
        if path.endswith("/compaction"):
            refused.append(body)
            raise LedgerError("etcdserver: permission denied")
        return await call(path, body)

    monkeypatch.setattr(ledger._etcd, "call", without_root)
    monkeypatch.setattr("detectors.ledger.etcd.COMPACT_SECONDS", -1e9)
    monkeypatch.setattr("detectors.ledger.etcd.REVISIONS_KEPT", 0)
    assert await ledger.acquire("leader", "w1") and await ledger.acquire("leader", "w1")
    assert refused


async def test_an_entry_of_a_later_format_stops_the_reader(ledger: EtcdLedger) -> None:
    await ledger._etcd.transact([], [put(ledger._key("log", "later"), b"format=3 ...")])
    with pytest.raises(LedgerReplacedError, match="has format 3"):
        async with asyncio.timeout(60):
            while True:
                await ledger.changed(0.1)
    with pytest.raises(LaterFormatError, match="has format 3"):
        await EtcdLedger(ledger._section).open()


@pytest.mark.filterwarnings("ignore:Sending a large body")
@pytest.mark.parametrize("size_bytes", [1_700_000, 3_000_000], ids=["etcd's limit", "gRPC's"])
async def test_a_request_that_is_too_large_is_no_outage(
    ledger: EtcdLedger, size_bytes: int
) -> None:
    with pytest.raises(TooLargeError):
        await ledger._etcd.transact([], [put("/large", bytes(size_bytes))])


async def test_a_vote_that_is_too_large_is_refused_for_good(ledger: EtcdLedger) -> None:
    large = replace(a_vote(), reason=random.Random(1).randbytes(1 << 20).hex())
    with pytest.raises(TooLargeError):
        await ledger.put_votes([large])


async def test_jobs_of_one_write_are_read_in_their_order(ledger: EtcdLedger) -> None:
    await ledger.put_control(
        *(Control(kind="job", key=key, body=encoded({})) for key in "zabcdefghi")
    )
    first, *others = await ledger.controls()
    assert await ledger.controls(first.number) == others
    assert [entry.key for entry in others] == list("abcdefghi")

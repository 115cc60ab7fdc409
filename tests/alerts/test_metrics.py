"""The deliverer's metrics endpoint."""

import asyncio
import json
import re
from collections.abc import AsyncIterator

import aiohttp
import pytest
from msgspec.structs import replace

from alerts.deliverer import DelivererMetrics
from detectors.ledger.protocol import LedgerError
from detectors.witness.api import server
from drills.harness.ports import free_port
from outrider.base.errors import InputError
from outrider.config.alerts import AlertsConfig
from outrider.incidents import ResultDetail
from outrider.metrics import METRICS
from testbed.deliveries import Leader, row


async def test_exposes_attempts_breakers_and_rows(leader: Leader) -> None:
    port = free_port()
    metrics = DelivererMetrics()
    metrics.attempt("t1", "accepted", 0.02)
    metrics.breaker("t1", True)
    await leader.put(row("a"), row("b"), row("c"))
    await leader.ledger.mark_dead("a", "no")
    await leader.ledger.mark_dead("c", "its job waits", ResultDetail(reason_code="no_spare"))
    page = metrics.serve(AlertsConfig(metrics_port=port), leader.ledger)
    async with (
        page,
        aiohttp.ClientSession() as session,
        session.get(f"http://127.0.0.1:{port}/metrics") as answer,
    ):
        text = await answer.text()
    assert 'outrider_deliveries_total{outcome="accepted",target="t1"} 1.0' in text
    assert 'outrider_target_breaker_open{target="t1"} 1.0' in text
    assert 'outrider_outbox_rows{state="dead"} 1.0' in text
    assert 'outrider_outbox_rows{state="pending"} 1.0' in text
    for name in re.findall(r"^# TYPE (\S+)", text, re.MULTILINE):
        assert name.removesuffix("_created") in METRICS or name.endswith("_created")


@pytest.mark.parametrize(
    ("removal", "incident", "count"),
    [("failed", "i1", 1), ("done", "i1", 0), (None, "", 0), ("failed", "i2", 0)],
    ids=["still-in-service", "of-another-scheduler", "deleted-and-released", "later-fault"],
)
async def test_an_unknown_node_is_a_dead_letter_while_nothing_has_taken_it_out(
    leader: Leader, removal: str | None, incident: str, count: int
) -> None:
    order = replace(row("a", "node.quarantine.requested", node="n2"), action="quarantine")
    nodes = {"n2": {"state": "broken", "incident": incident, "removal": removal}} if removal else {}
    await leader.commit(outbox=(order,), council=json.dumps({"nodes": nodes}).encode())
    await leader.ledger.mark_dead("a", "no such node", ResultDetail(reason_code="no_such_node"))
    text = (await DelivererMetrics().text(leader.ledger)).decode()
    assert f'outrider_outbox_rows{{state="dead"}} {count}.0' in text


@pytest.mark.parametrize(("token", "status"), [("good", 200), ("bad", 401), ("", 401)])
async def test_requires_viewer_token(leader: Leader, token: str, status: int) -> None:
    port = free_port()
    page = DelivererMetrics().serve(AlertsConfig(metrics_port=port), leader.ledger, ("good",))
    headers = {"Authorization": f"Bearer {token}"}
    async with (
        page,
        aiohttp.ClientSession() as session,
        session.get(f"http://127.0.0.1:{port}/metrics", headers=headers) as answer,
    ):
        assert answer.status == status


async def test_rejects_public_address_without_token(leader: Leader) -> None:
    with pytest.raises(InputError, match="viewer_token_file"):
        async with DelivererMetrics().serve(
            AlertsConfig(metrics_port=9, metrics_address="0.0.0.0"), leader.ledger
        ):
            pass


async def test_omits_rows_while_ledger_is_unreachable(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(**_: object) -> None:
        raise LedgerError("gone")

    monkeypatch.setattr(leader.ledger, "list_rows", broken)
    assert b"outrider_outbox_rows{" not in await DelivererMetrics().text(leader.ledger)


@pytest.fixture
async def port(leader: Leader) -> AsyncIterator[int]:
    free = free_port()
    async with DelivererMetrics().serve(AlertsConfig(metrics_port=free), leader.ledger, ("good",)):
        yield free


async def exchange(port: int, request: bytes) -> bytes:
    """Return all that the server sends before it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n" + request)
    try:
        return await asyncio.wait_for(reader.read(), 60)
    finally:
        writer.close()


async def test_a_token_that_is_not_utf8_is_refused_plainly(port: int) -> None:
    assert (await exchange(port, b"Authorization: Bearer \xff\r\n\r\n")).startswith(b"HTTP/1.1 401")


async def test_a_request_that_never_ends_is_closed(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "UNPROVEN_SECONDS", 0.05)
    assert await exchange(port, b"X-Slow: ") == b""

"""Witnesses with TLS: all clients check the certificate and never fall back to clear text."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web
from tls_files import authority, openssl, port_of, signed

from alerts.schedulers.witness_client import SignalSender
from collectors.agent.uplink.spool import Spool
from collectors.agent.uplink.transport import WitnessLink
from detectors.witness.api import server
from detectors.witness.api.client import Client
from outrider.base.errors import InputError, OutriderError
from outrider.base.system.tls import client_context, server_context
from outrider.cli.operators.doctor import request_orders
from outrider.config.security import SecuritySection, write_secret
from outrider.config.site import Config, read_config
from outrider.config.witness import Member, WitnessSection
from outrider.protocol.wire import encode_acknowledgement, encode_orders
from outrider.signals import Signal, decode_batch
from testbed.deliveries import until

pytestmark = pytest.mark.real


class Answering:
    """A minimal witness that answers its clients."""

    def __init__(self) -> None:
        self.signals: list[Signal] = []

    def application(self) -> web.Application:
        app = web.Application()
        app.router.add_get("/v1/status", self._status)
        app.router.add_get("/v1/orders", self._orders)
        app.router.add_post("/v1/signals", self._take)
        return app

    async def _status(self, request: web.Request) -> web.Response:
        return web.json_response({"scheme": request.scheme})

    async def _orders(self, _: web.Request) -> web.Response:
        return web.Response(body=encode_orders([]))

    async def _take(self, request: web.Request) -> web.Response:
        signals = decode_batch(await request.read())
        self.signals += signals
        return web.Response(body=encode_acknowledgement(signals[-1].id))


@pytest.fixture
async def serve(tmp_path: Path) -> AsyncIterator[Callable]:
    """Start a witness with a certificate of the authority `ours`. Return it and its `Member`."""
    runners = []

    async def start(trusted: str = "ours", *, port_wanted: int = 0) -> tuple[Answering, Config]:
        ours = authority(tmp_path, "ours")
        cert, key = signed(tmp_path, ours)
        ca = ours if trusted == "ours" else authority(tmp_path, trusted)
        for before in runners:  # one connection at a time
            await before.cleanup()
        witness = Answering()
        runners.append(
            await server.serve(
                witness.application(), "127.0.0.1", port_wanted, server_context(str(cert), str(key))
            )
        )
        port = port_of(runners[-1])
        for name in ("agent", "viewer"):
            write_secret(tmp_path / name)
        site = tmp_path / "site.toml"
        site.write_text(
            f'[[witness.members]]\nname = "w1"\nhttp_port = {port}\nheartbeat_port = 9\ntls_cert '
            f'= "{cert}"\ntls_key = "{key}"\n'
            f'tls_ca = "{ca}"\n[security]\nagent_token_file = '
            f'"{tmp_path}/agent"\nviewer_token_file = "{tmp_path}/viewer"\n'
        )
        return witness, read_config(str(site))

    yield start
    for runner in runners:
        await runner.cleanup()


def link_of(config: Config, folder: Path) -> tuple[WitnessLink, Spool]:
    (member,) = config.get(WitnessSection).members
    spool = Spool(folder / "spool", ("w1",), node="n1", boot="b", start=1, bytes_max=1 << 20)
    return WitnessLink(
        node="n1",
        boot="b",
        member=member,
        token="t",
        spool=spool,
        wait_seconds=0.2,
        on_orders=lambda *_: None,
    ), spool


async def end(link: WitnessLink) -> None:
    """Stop the server's threads first, so that no handshake is interrupted."""
    link.stop()
    for thread in link._threads:
        await asyncio.to_thread(thread.join, 60.0)


async def asked(config: Config) -> Any:
    return await asyncio.to_thread(Client(config).get, "/v1/status")


async def test_clients_connect_with_trusted_authority(
    serve, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    witness, config = await serve()
    (member,) = config.get(WitnessSection).members
    assert member.url.startswith("https://")
    assert await asked(config) == {"scheme": "https"}
    assert await SignalSender(config.get(WitnessSection), config.get(SecuritySection)).send(
        [Signal(t=1.0, kind="step", id="a/b/0/1")]
    )
    assert (await asyncio.to_thread(request_orders, member, "t", "n1")).state in ("ok", "warn")
    link, spool = link_of(config, tmp_path)
    link.start()
    try:
        spool.add(Signal(t=2.0, kind="step", value=7))
        await until(lambda: [signal.value for signal in witness.signals] == [None, 7])
        assert "connection_lost" not in caplog.text
        assert link.errors == 0
    finally:
        await end(link)


async def test_running_clients_reload_authority(serve, tmp_path: Path) -> None:
    witness, config = await serve()
    (member,) = config.get(WitnessSection).members
    client, (link, spool) = Client(config), link_of(config, tmp_path)
    link.start()
    try:
        assert await asyncio.to_thread(client.get, "/v1/status") == {"scheme": "https"}
        spool.add(Signal(t=1.0, kind="step", value=7))
        await until(lambda: len(witness.signals) == 1)
        before = (tmp_path / "ours.pem").read_bytes()
        witness, _ = await serve(
            port_wanted=member.http_port
        )  # same names, but another key of the authority
        assert (tmp_path / "ours.pem").read_bytes() != before
        assert await asyncio.to_thread(client.get, "/v1/status") == {"scheme": "https"}
        spool.add(Signal(t=2.0, kind="step", value=8))
        await until(lambda: [signal.value for signal in witness.signals] == [8])
    finally:
        await end(link)


async def test_clients_send_nothing_to_untrusted_witness(serve, tmp_path: Path) -> None:
    witness, config = await serve("strange")
    (member,) = config.get(WitnessSection).members
    with pytest.raises(OutriderError, match="certificate verify failed"):
        await asked(config)
    assert not await SignalSender(config.get(WitnessSection), config.get(SecuritySection)).send(
        [Signal(t=1.0, kind="step")]
    )
    finding = await asyncio.to_thread(request_orders, member, "t", "n1")
    assert (finding.state, "certificate verify failed" in finding.text) == ("fail", True)
    link, spool = link_of(config, tmp_path)
    link.start()
    try:
        spool.add(Signal(t=2.0, kind="step", value=7))
        await until(lambda: link.errors >= 2)
        assert (link.up, link.sent) == (False, 0)
    finally:
        await end(link)
    assert witness.signals == []


def test_reports_invalid_files_in_one_line(tmp_path: Path) -> None:
    ours = authority(tmp_path, "ours")
    cert, key = signed(tmp_path, ours)
    with pytest.raises(InputError, match="cannot be used as certificate"):
        server_context(str(cert), str(ours.with_suffix(".key").rename(tmp_path / "other.key")))
    key.chmod(0o604)
    with pytest.raises(InputError, match="open to everybody"):
        server_context(str(cert), str(key))
    with pytest.raises(InputError, match="holds no certificate"):
        client_context(str(key))
    locked = tmp_path / "locked.key"
    openssl(
        "pkey", "-aes256", "-passout", "pass:word", "-in", tmp_path / "other.key", "-out", locked
    )
    locked.chmod(0o600)
    with pytest.raises(InputError, match="without a pass phrase"):
        server_context(str(ours), str(locked))
    with pytest.raises(
        msgspec.ValidationError, match="tls_ca needs tls_cert"
    ):  # a token in clear text, although TLS was expected
        msgspec.convert({"name": "w1", "http_port": 1, "heartbeat_port": 2, "tls_ca": "x"}, Member)
    with pytest.raises(msgspec.ValidationError, match="belong together"):
        msgspec.convert(
            {"name": "w1", "http_port": 1, "heartbeat_port": 2, "tls_cert": "x"}, Member
        )


async def test_token_is_not_sent_to_proxy_or_redirect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens: list[str] = []

    async def strange(request: web.Request) -> web.Response:
        tokens.append(request.headers.get("Authorization", ""))
        return web.json_response({"error": "x"}, status=502)

    async def elsewhere(_: web.Request) -> web.Response:
        return web.Response(
            status=302,
            headers={"Location": f"http://127.0.0.1:{port_of(stranger)}/v1/status"},
        )

    app, away = web.Application(), web.Application()
    app.router.add_route("*", "/{tail:.*}", strange)
    away.router.add_get("/v1/status", elsewhere)
    away.router.add_get("/v1/orders", elsewhere)
    stranger = await server.serve(app, "127.0.0.1", 0)
    witness = await server.serve(away, "127.0.0.1", 0)
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{port_of(stranger)}")
    monkeypatch.delenv("no_proxy", raising=False)
    write_secret(tmp_path / "viewer")
    site = tmp_path / "site.toml"
    port = port_of(witness)
    site.write_text(
        f'[[witness.members]]\nname = "w1"\nhttp_port = {port}\nheartbeat_port = 9\n'
        f'[security]\nviewer_token_file = "{tmp_path}/viewer"\n'
    )
    config = read_config(str(site))
    (member,) = config.get(WitnessSection).members
    try:
        with pytest.raises(OutriderError):
            await asked(config)
        assert (await asyncio.to_thread(request_orders, member, "t", "n1")).state == "fail"
        assert tokens == []
    finally:
        await witness.cleanup()
        await stranger.cleanup()


@pytest.mark.parametrize("witness_speaks_tls", [True, False])
async def test_reports_tls_mismatch_in_one_line(
    serve, tmp_path: Path, witness_speaks_tls: bool
) -> None:
    witness, config = await serve()
    (member,) = config.get(WitnessSection).members
    text = (tmp_path / "site.toml").read_text()
    plain = await server.serve(witness.application(), "127.0.0.1", 0)
    try:
        if witness_speaks_tls:
            lines = [line for line in text.splitlines() if not line.startswith("tls_")]
        else:
            lines = [
                line.replace(str(member.http_port), str(port_of(plain)))
                for line in text.splitlines()
            ]
        (tmp_path / "other.toml").write_text("\n".join(lines))
        other = read_config(str(tmp_path / "other.toml"))
        with pytest.raises(OutriderError, match="no witness answers") as caught:
            await asked(other)
        assert "\n" not in str(caught.value)
        assert not await SignalSender(other.get(WitnessSection), other.get(SecuritySection)).send(
            [Signal(t=1.0, kind="step")]
        )
    finally:
        await plain.cleanup()

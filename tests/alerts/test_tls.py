"""Webhook receivers with TLS."""

import os
import shutil
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from aiohttp import web
from tls_files import authority, signed

from alerts.redact import Redactor
from alerts.targets.webhook import WebhookSender
from outrider.base.errors import InputError
from outrider.config.targets import Target
from testbed.deliveries import row

pytestmark = pytest.mark.real


@pytest.fixture
async def serve_tls() -> AsyncIterator[Callable]:
    runners = []

    async def start(cert: Path) -> str:
        async def take(_: web.Request) -> web.Response:
            return web.Response()

        application = web.Application()
        application.router.add_post("/hook", take)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(cert, cert.with_suffix(".key"))
        runner = web.AppRunner(application)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
        runners.append(runner)
        return f"https://127.0.0.1:{runner.addresses[0][1]}/hook"

    yield start
    for runner in runners:
        await runner.cleanup()


async def send(url: str, authority: Path | None, secret_file: str) -> tuple[str, str]:
    target = Target(
        name="t",
        url=url,
        secret_files=(secret_file,),
        ca_file=str(authority) if authority else "",
        timeout_seconds=60.0,
    )
    sender = WebhookSender(target, Redactor())
    await sender.open()
    try:
        attempt = await sender.send(row("r"), 0.0)
    finally:
        await sender.close()
    return attempt.outcome, attempt.reason_code


async def test_accepts_certificate_of_configured_authority(
    tmp_path: Path, serve_tls, secret_file: str
) -> None:
    ca = authority(tmp_path, "ours")
    assert await send(await serve_tls(signed(tmp_path, ca)[0]), ca, secret_file) == (
        "accepted",
        "accepted",
    )


async def test_reports_and_retries_unknown_certificate(
    tmp_path: Path, serve_tls, secret_file: str
) -> None:
    cert, _ = signed(tmp_path, authority(tmp_path, "ours"))
    assert await send(await serve_tls(cert), None, secret_file) == ("retry", "certificate")


async def test_reports_and_retries_expired_certificate(
    tmp_path: Path, serve_tls, secret_file: str
) -> None:
    ca = authority(tmp_path, "ours")
    cert, _ = signed(tmp_path, ca, starts_days=-2, days=1)
    assert await send(await serve_tls(cert), ca, secret_file) == ("retry", "certificate")


async def test_reloads_replaced_authority(tmp_path: Path, serve_tls, secret_file: str) -> None:
    ca, other = authority(tmp_path, "ours"), authority(tmp_path, "other")
    url = await serve_tls(signed(tmp_path, other)[0])
    sender = WebhookSender(
        Target(
            name="t", url=url, secret_files=(secret_file,), ca_file=str(ca), timeout_seconds=60.0
        ),
        Redactor(),
    )
    await sender.open()
    try:
        assert (await sender.send(row("r"), 0.0)).outcome == "retry"
        os.replace(shutil.copy(other, tmp_path / "next"), ca)
        assert (await sender.send(row("r"), 0.0)).outcome == "accepted"
    finally:
        await sender.close()


async def test_rejects_file_without_certificate(tmp_path: Path, secret_file: str) -> None:
    (tmp_path / "junk.pem").write_text("junk")
    with pytest.raises(InputError, match=r"junk\.pem"):
        await send("https://127.0.0.1:9/", tmp_path / "junk.pem", secret_file)

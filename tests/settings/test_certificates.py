"""The certificates of `config init`, and their renewal."""

import asyncio
import contextlib
import os
import random
import re
import shutil
import socket
import ssl
import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import msgspec
import pytest
from aiohttp import web
from click.testing import CliRunner, Result
from tls_files import authority

from detectors.ledger import make_ledger
from detectors.witness.api.server import _TlsProtocol, serve
from drills.harness.ports import free_port
from outrider.base.system.tls import client_context, server_context, verifying_context
from outrider.cli.operators.doctor import check_certificates
from outrider.cli.settings.certificates import AGENT_NAME
from outrider.cli.settings.command import config
from outrider.config.ledger import LedgerSection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection

GUIDE = (Path(__file__).parents[2] / "docs/how-to/witnesses.md").read_text()


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def init(witnesses: str = "head", out: str = "outrider.toml") -> Result:
    words = f"init --for hosts --nodes localhost --gpus 0 --witnesses {witnesses} --out {out}"
    return CliRunner().invoke(config, words)


def renew() -> Result:
    return CliRunner().invoke(config, "certificates --config outrider.toml")


def presented(listener: ssl.SSLContext, trust: ssl.SSLContext, host: str) -> bytes | None:
    """Return the certificate of a handshake in memory. Raises ssl.SSLError."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trust.wrap_bio(to_client, to_server, server_hostname=host)
    server = listener.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    return client.getpeercert(binary_form=True)


def listener_of(name: str) -> ssl.SSLContext:
    return server_context(f"secrets/{name}.pem", f"secrets/{name}.pem")


def secrets() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path("secrets").iterdir()}


def test_a_strict_client_accepts_each_witness_and_no_agent_in_its_place() -> None:
    assert init("m1,m2.example,192.0.2.3").exit_code == 0
    trust = ssl.create_default_context(cafile="secrets/ca.pem")
    for member in read_config("outrider.toml").get(WitnessSection).members:
        assert member.url.startswith("https://")
        assert presented(listener_of("witness"), trust, member.address)
    assert presented(listener_of("agent"), trust, AGENT_NAME)
    with pytest.raises(ssl.SSLCertVerificationError):
        presented(listener_of("agent"), trust, "m1")
    readable = {path.name for path in Path("secrets").iterdir() if path.stat().st_mode & 0o077}
    assert readable <= {"ca.pem"}


def test_witnesses_on_loopback_have_no_certificates() -> None:
    assert init("127.0.0.1").exit_code == 0
    assert "tls" not in Path("outrider.toml").read_text() and "ca.pem" not in secrets()


def test_a_running_listener_and_its_clients_follow_a_renewal() -> None:
    init()
    file = Path("secrets/witness.pem")
    owner = 65534 if os.geteuid() == 0 else os.geteuid()
    os.chown(file, owner, -1)
    file.chmod(0o640)
    before = secrets()
    listener, trust = listener_of("witness"), client_context("secrets/ca.pem")
    first = presented(listener, trust, "head")
    assert renew().exit_code == 0
    assert presented(listener, trust, "head") not in (None, first)
    changed = {name for name, content in secrets().items() if content != before[name]}
    assert changed == {"witness.pem", "agent.pem"}
    assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (owner, 0o640)


@pytest.mark.parametrize("before", ["head", "192.0.2.3", "2001:db8::1"])
def test_clients_with_the_address_from_before_accept_a_renewed_certificate(before: str) -> None:
    init(before)
    file = Path("outrider.toml")
    file.write_text(file.read_text().replace(f'"{before}"', '"head.example"'))
    assert renew().exit_code == 0
    for host in (before, "head.example"):
        assert presented(listener_of("witness"), client_context("secrets/ca.pem"), host)


@pytest.mark.real
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
async def test_the_guides_etcd_admits_witnesses_and_no_node() -> None:
    await asyncio.to_thread(init, "m1,m2,m3")
    options = re.findall(r"--[\w-]+(?:=secrets/\S+|-cert-auth)", GUIDE)
    url, peer = (f"https://127.0.0.1:{free_port()}" for _ in range(2))
    options += [f"--{name}-client-urls={url}" for name in ("listen", "advertise")]
    options += [f"--{name}-peer-urls={peer}" for name in ("listen", "initial-advertise")]
    etcd = await asyncio.create_subprocess_exec(
        "etcd", *options, f"--initial-cluster=default={peer}"
    )

    async def admits(name: str) -> bool:
        trust = verifying_context("secrets/ca.pem")
        if name:
            trust.load_cert_chain(f"secrets/{name}.pem")
        with contextlib.suppress(aiohttp.ClientError):
            async with aiohttp.ClientSession() as session:
                return (await session.get(f"{url}/health", ssl=trust)).ok
        return False

    try:
        while not await admits("witness"):
            assert etcd.returncode is None
            await asyncio.sleep(0.1)
        assert not await admits("agent") and not await admits("")
        section = read_config("outrider.toml").get(LedgerSection)
        ledger = make_ledger(msgspec.structs.replace(section, endpoints=(url,)))
        await ledger.open()
        assert await ledger.incidents() == []
        await ledger.close()
    finally:
        etcd.kill()
        await etcd.wait()


def test_a_second_file_in_the_folder_replaces_no_certificate() -> None:
    init()
    before = secrets()
    assert init(out="same.toml").exit_code == 0
    assert "is for other machines" in str(init("other", "other.toml").exception)
    assert secrets() == before and not Path("other.toml").exists()


@pytest.mark.parametrize("own", ["ca.pem", "agent.pem"])
def test_the_files_of_another_authority_are_never_replaced(tmp_path: Path, own: str) -> None:
    init()
    Path("secrets", own).write_bytes(Path(authority(tmp_path, "other")).read_bytes())
    before = secrets()
    assert own in str(renew().exception)
    assert secrets() == before


def test_a_site_without_tls_is_told_the_step() -> None:
    init("127.0.0.1")
    loopback = read_config("outrider.toml")
    file = Path("outrider.toml")
    file.write_text(file.read_text().replace('address = "127.0.0.1"', 'address = "192.0.2.1"'))

    def fixes(site: object) -> list[str]:
        return [result.fix for result in check_certificates(Mock(config=site))]

    assert fixes(loopback) == []
    assert fixes(read_config(file)) == ["turn on TLS (docs/how-to/tls.md)"]


async def test_a_connection_costs_a_listener_little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("asyncio.sslproto.SSLProtocol.max_size", 256 << 10)  # as in a new process
    await asyncio.to_thread(init)
    port = free_port()
    runner = await serve(web.Application(), "127.0.0.1", port, listener_of("witness"))
    trust = client_context("secrets/ca.pem")

    def bytes_of_each(count: int) -> float:
        with contextlib.ExitStack() as opened:
            tracemalloc.start()
            opened.callback(tracemalloc.stop)
            for _ in range(count):
                plain = opened.enter_context(socket.create_connection(("127.0.0.1", port)))
                opened.enter_context(trust.wrap_socket(plain, server_hostname="head"))
            return tracemalloc.get_traced_memory()[0] / count

    try:
        assert await asyncio.to_thread(bytes_of_each, 20) < 100_000
    finally:
        await runner.cleanup()


async def test_a_listener_reads_a_large_body_in_few_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    async def echo(request: web.Request) -> web.Response:
        return web.Response(body=await request.read())

    sizes = []
    read = _TlsProtocol.buffer_updated
    monkeypatch.setattr(
        _TlsProtocol, "buffer_updated", lambda own, size: (sizes.append(size), read(own, size))
    )
    await asyncio.to_thread(init)
    port = free_port()
    application = web.Application()
    application.router.add_post("/", echo)
    runner = await serve(application, "127.0.0.1", port, listener_of("witness"))
    bodies = [random.Random(seed).randbytes(500_001) for seed in range(3)]
    try:
        async with aiohttp.ClientSession(f"https://127.0.0.1:{port}") as session:
            trust = client_context("secrets/ca.pem")
            posts = (session.post("/", data=body, ssl=trust) for body in bodies)
            assert [await answer.read() for answer in await asyncio.gather(*posts)] == bodies
    finally:
        await runner.cleanup()
    assert max(sizes) > 8 * _TlsProtocol.max_size

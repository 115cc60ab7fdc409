"""Replaced certificates: new connections use them, and invalid files change nothing."""

import asyncio
import contextlib
import os
import shutil
import socket
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
import structlog
from tls_files import Caller, Heard, authority, serial_of, signed

from alerts.deliverer import DelivererMetrics
from detectors.witness.service import Witness
from drills.harness.ports import free_port
from outrider.base.system import tls
from outrider.base.system.tls import client_context, server_context
from outrider.config.alerts import AlertsConfig
from outrider.config.security import read_secrets, write_secret
from outrider.config.site import read_config
from testbed.deliveries import Leader

pytestmark = pytest.mark.real


class Pairs:
    """An authority and two key pairs, `old` and `new`; `use` installs one of them."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.ca = folder, authority(folder, "ours")
        self.made = {
            name: signed(folder, self.ca, name, days=days)
            for name, days in (("old", 1), ("new", 30))
        }
        self.serials = {name: serial_of(cert) for name, (cert, _) in self.made.items()}
        self.cert, self.key = folder / "live.pem", folder / "live.key"
        write_secret(folder / "viewer")
        (self.token,) = read_secrets(folder / "viewer")
        self.use("old")

    def use(self, name: str) -> None:
        """Install a pair by rename."""
        for source, place in zip(self.made[name], (self.cert, self.key), strict=True):
            shutil.copy(source, self.folder / "next")
            os.replace(self.folder / "next", place)

    def use_new(self) -> None:
        self.use("new")


@pytest.fixture
def pairs(tmp_path: Path) -> Pairs:
    return Pairs(tmp_path)


@contextlib.asynccontextmanager
async def witness_listens(pairs: Pairs, port: int, _: Leader) -> AsyncIterator[None]:
    folder = pairs.folder
    for name in ("heartbeat", "agent"):
        write_secret(folder / name)
    path = folder / "site.toml"
    path.write_text(
        f'[witness]\nstate_dir = "{folder}/state"\n[[witness.members]]\nname = "w1"\nhttp_port = '
        f"{port}\nheartbeat_port = {port}\n"
        f'tls_cert = "{pairs.cert}"\ntls_key = "{pairs.key}"\ntls_ca = '
        f'"{pairs.ca}"\n[ledger]\npath = "{folder}/own.db"\n'
        f'[security]\nheartbeat_key_file = "{folder}/heartbeat"\nagent_token_file = '
        f'"{folder}/agent"\n'
        f'viewer_token_file = "{folder}/viewer"\n'
    )
    ready = asyncio.Event()
    running = asyncio.create_task(Witness(read_config(path), "w1").run(ready.set))
    waiting = asyncio.create_task(ready.wait())
    await asyncio.wait([running, waiting], return_when=asyncio.FIRST_COMPLETED)
    try:
        assert ready.is_set(), running.exception()
        yield
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


@contextlib.asynccontextmanager
async def deliverer_listens(pairs: Pairs, port: int, leader: Leader) -> AsyncIterator[None]:
    settings = AlertsConfig(
        metrics_port=port, metrics_tls_cert=str(pairs.cert), metrics_tls_key=str(pairs.key)
    )
    async with DelivererMetrics().serve(settings, leader.ledger):
        yield


@pytest.mark.parametrize("listens", [witness_listens, deliverer_listens])
async def test_listeners_use_renewed_certificate_and_keep_connections(
    listens: Callable, pairs: Pairs, leader: Leader
) -> None:
    port = free_port()
    async with listens(pairs, port, leader):
        before = await asyncio.to_thread(Caller, port, pairs.ca)
        assert before.serial == pairs.serials["old"]
        pairs.use("new")
        after = await asyncio.to_thread(Caller, port, pairs.ca)
        assert after.serial == pairs.serials["new"]
        for caller in (after, before):
            assert (await asyncio.to_thread(caller.get, "/metrics", pairs.token))[0] == 200
            caller.close()


@pytest.mark.parametrize("listens", [witness_listens, deliverer_listens])
async def test_metrics_contain_expiry_and_failed_reloads(
    listens: Callable, pairs: Pairs, leader: Leader
) -> None:
    port, listener = free_port(), listens.__name__.partition("_")[0]

    async def page() -> dict[str, float]:
        caller = await asyncio.to_thread(Caller, port, pairs.ca)
        _, text = await asyncio.to_thread(caller.get, "/metrics", pairs.token)
        caller.close()
        words = [
            line.rpartition(" ") for line in text.splitlines() if line.startswith("outrider_tls")
        ]
        return {series: float(value) for series, _, value in words}

    name = f'outrider_tls_not_after_timestamp_seconds{{listener="{listener}"}}'
    failed = 'outrider_tls_reload_failures_total{part="certificate"}'
    with structlog.testing.capture_logs() as lines:
        async with listens(pairs, port, leader):
            first = await page()
            assert first[name] == server_context(*map(str, pairs.made["old"])).validity.not_after
            shutil.copy(pairs.made["new"][0], pairs.cert)
            refused = await page()
            assert (refused[name], refused[failed]) == (first[name], first[failed] + 1)
            pairs.use("new")
            assert (
                (await page())[name]
                == server_context(*map(str, pairs.made["new"])).validity.not_after
                > first[name]
            )
    message = [line for line in lines if line["event"] == "tls_files_refused"]
    assert (
        len(message) == 1
        and str(pairs.cert) in message[0]["error"]
        and "KEY_VALUES_MISMATCH" in message[0]["error"]
    )


class Live:
    """A listener that completes TLS handshakes and disconnects; `handshakes` counts them."""

    def __init__(self, pairs: Pairs) -> None:
        self.log, self.pairs = Heard(), pairs
        self.context = server_context(str(pairs.cert), str(pairs.key), self.log)
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._socket.getsockname()[1]
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            try:
                taken, _ = self._socket.accept()
            except OSError:
                return
            taken.settimeout(60)
            with (
                contextlib.suppress(OSError),
                self.context.wrap_socket(taken, server_side=True) as wrapped,
            ):
                wrapped.recv(1)

    def shown(self) -> str:
        caller = Caller(self.port, self.pairs.ca)
        caller.close()
        return next(name for name in self.pairs.made if self.pairs.serials[name] == caller.serial)

    def close(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._thread.join(60)


@pytest.fixture
def live(pairs: Pairs):
    made = Live(pairs)
    yield made
    made.close()


def swap_link(pairs: Pairs) -> None:
    """Replace files as Kubernetes does for a mounted Secret: through the link `..data`."""
    for name in ("old", "new"):
        (pairs.folder / f"..{name}").mkdir()
        for source, place in zip(pairs.made[name], (pairs.cert, pairs.key), strict=True):
            shutil.copy(source, pairs.folder / f"..{name}" / place.name)
    data = pairs.folder / "..data"
    data.symlink_to("..old")
    for place in (pairs.cert, pairs.key):
        place.unlink()
        place.symlink_to(f"..data/{place.name}")
    (pairs.folder / "..next").symlink_to("..new")
    os.replace(pairs.folder / "..next", data)


def in_place(pairs: Pairs) -> None:
    for source, place in zip(pairs.made["new"], (pairs.cert, pairs.key), strict=True):
        place.write_bytes(source.read_bytes())


@pytest.mark.parametrize("replace", [Pairs.use_new, in_place, swap_link])
def test_notices_every_way_of_replacing_files(replace: Callable, pairs: Pairs, live: Live) -> None:
    assert live.shown() == "old"
    replace(pairs)
    assert live.shown() == "new"
    assert [line.split()[0] for line in live.log.lines] == ["tls_files_reloaded"]


def cut(pairs: Pairs) -> None:
    pairs.use("new")
    pairs.cert.write_bytes(pairs.made["new"][0].read_bytes()[:200])


def opened(pairs: Pairs) -> None:
    pairs.use("new")
    pairs.key.chmod(0o644)


def unfit(pairs: Pairs) -> None:
    """Return a certificate that is not valid for servers."""
    cert, key = signed(
        pairs.folder, pairs.ca, "unfit", names="IP:127.0.0.1\nextendedKeyUsage=clientAuth"
    )
    shutil.copy(cert, pairs.cert)
    shutil.copy(key, pairs.key)


BROKEN: dict[str, tuple[Callable[[Pairs], object], str]] = {
    "another key": (
        lambda pairs: shutil.copy(pairs.made["new"][0], pairs.cert),
        "live.pem: .*KEY_VALUES_MISMATCH",
    ),
    "no key": (lambda pairs: pairs.key.unlink(), "live.key: cannot be read: No such file"),
    "no certificate": (lambda pairs: pairs.cert.unlink(), "live.pem: .*No such file"),
    "empty": (lambda pairs: pairs.cert.write_bytes(b""), "live.pem: .*not a PEM file"),
    "half written": (cut, "live.pem: .*not a PEM file"),
    "open to everybody": (opened, "live.key: is open to everybody"),
    "not for servers": (unfit, "live.pem: .*purpose"),
}


@pytest.mark.parametrize("broken", BROKEN)
def test_invalid_files_are_reported_once_and_ignored(broken: str, pairs: Pairs, live: Live) -> None:
    import re

    failed = tls.reload_failures["certificate"]
    harm, message = BROKEN[broken]
    assert live.shown() == "old"
    harm(pairs)
    for _ in range(3):
        assert live.shown() == "old"
    assert tls.reload_failures["certificate"] == failed + 1
    (line,) = live.log.lines
    assert line.startswith("tls_files_refused") and re.search(message, line), line
    pairs.use("new")
    assert live.shown() == "new"
    assert (tls.reload_failures["certificate"], len(live.log.lines)) == (failed + 1, 2)


def test_connections_succeed_while_files_are_replaced(pairs: Pairs, live: Live) -> None:
    """Certificate and key are replaced one after the other, so they do not match in between."""
    over = threading.Event()

    def replace() -> None:
        while not over.wait(0.001):
            for name in ("new", "old"):
                pairs.use(name)

    replacing = threading.Thread(target=replace)
    replacing.start()
    try:
        seen = {live.shown() for _ in range(50)}
    finally:
        over.set()
        replacing.join(60)
    assert seen <= {"old", "new"}
    assert live.shown() == "old"


def test_client_trusts_only_replaced_authority(pairs: Pairs, live: Live) -> None:
    other, trusted, log = authority(pairs.folder, "other"), pairs.folder / "trusted.pem", Heard()
    shutil.copy(pairs.ca, trusted)
    context = client_context(str(trusted), log)

    def accepts() -> bool:
        try:
            plain = socket.create_connection(("127.0.0.1", live.port), 60)
            context.wrap_socket(plain, server_hostname="127.0.0.1").close()
        except tls.ssl.SSLCertVerificationError:
            return False
        return True

    assert accepts()
    shutil.copy(other, trusted)
    assert not accepts()
    failed = tls.reload_failures["authority"]
    for junk in (b"", b"junk"):
        trusted.write_bytes(junk)
        assert [accepts(), accepts()] == [False, False]
    assert tls.reload_failures["authority"] == failed + 2
    trusted.write_bytes(other.read_bytes() + pairs.ca.read_bytes())
    assert accepts()
    words = [line.split()[0] for line in log.lines]
    assert words == [
        "tls_files_reloaded",
        "tls_files_refused",
        "tls_files_refused",
        "tls_files_reloaded",
    ]


def test_reports_earliest_expiry_in_file(pairs: Pairs) -> None:
    """The authority expires after a day, the new certificate after thirty."""
    alone = server_context(*map(str, pairs.made["new"])).validity
    cert = pairs.folder / "chain.pem"
    cert.write_bytes(pairs.made["new"][0].read_bytes() + pairs.ca.read_bytes())
    whole = server_context(str(cert), str(pairs.made["new"][1])).validity
    assert whole.not_before == alone.not_before
    assert whole.not_after < alone.not_after


@pytest.mark.parametrize(
    ("life_days", "left_days", "soon"),
    [
        (90, 15, False),
        (90, 13, True),
        (90, -1, True),
        (20, 6, False),
        (20, 4, True),
        (1, 0.3, False),
        (1, 0.2, True),
    ],
)
def test_warning_time_depends_on_validity(life_days: float, left_days: float, soon: bool) -> None:
    life = tls.Validity(1e9, 1e9 + 86400 * life_days)
    assert life.expires_soon(life.not_after - 86400 * left_days) is soon

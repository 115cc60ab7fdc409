"""The agent's metrics page over TLS: certificate, renewal, and clients that send nothing."""

import contextlib
import http.client
import json
import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from agent_site import Site
from tls_files import Caller, authority, serial_of, signed

from outrider.base.system.tls import server_context

pytestmark = pytest.mark.real


@pytest.fixture
def site(make_site: Callable[..., Site], tmp_path: Path) -> Site:
    """Start a site whose page has the certificate `page`, signed by the authority `ours`."""
    cert, key = signed(tmp_path, authority(tmp_path, "ours"), "page", days=90)
    site = make_site(1, f'metrics_tls_cert = "{cert}"\nmetrics_tls_key = "{key}"')
    site.start()
    site.witnesses[0].wait(lambda w: w.heartbeats)
    return site


def scraped(site: Site, ca: Path) -> tuple[str, dict[str, float]]:
    """Return the serial number of the shown certificate, and the page's TLS metrics."""
    caller = Caller(site.metrics_port, ca)
    status, text = caller.get("/metrics")
    caller.close()
    assert status == 200 and 'outrider_build_info{component="agent"' in text
    rows = [line.rpartition(" ") for line in text.splitlines() if line.startswith("outrider_tls")]
    return caller.serial, {name: float(value) for name, _, value in rows}


def test_serves_tls_and_reloads_renewed_certificates(site: Site, tmp_path: Path) -> None:
    ca, cert, key = (tmp_path / name for name in ("ours.pem", "page.pem", "page.key"))
    first = serial_of(cert)
    (next_cert, next_key) = signed(tmp_path, ca, "next", days=30)
    failed = 'outrider_tls_reload_failures_total{part="certificate"}'
    ends = 'outrider_tls_not_after_timestamp_seconds{listener="agent"}'
    serial, metrics = scraped(site, ca)
    assert serial == first
    assert (metrics[ends], metrics[failed]) == (
        server_context(str(cert), str(key)).validity.not_after,
        0,
    )
    os.replace(shutil.copy(next_cert, tmp_path / "half"), cert)
    assert scraped(site, ca)[0] == first
    assert scraped(site, ca)[0] == first
    os.replace(next_key, key)
    assert scraped(site, ca)[0] == serial_of(next_cert)
    logged = [
        json.loads(line)
        for line in (site.folder / "agent.log").read_text().splitlines()
        if "tls_" in line
    ]
    assert [line["event"] for line in logged] == ["tls_files_refused", "tls_files_reloaded"]
    assert str(cert) in logged[0]["error"] and "KEY_VALUES_MISMATCH" in logged[0]["error"]


def test_silent_and_plain_text_clients_do_not_block_others(site: Site, tmp_path: Path) -> None:
    with contextlib.ExitStack() as silent:
        for _ in range(6):  # leaves two for real clients
            silent.enter_context(socket.create_connection(("127.0.0.1", site.metrics_port), 10))
        plain = http.client.HTTPConnection("127.0.0.1", site.metrics_port, timeout=120)
        with pytest.raises((OSError, http.client.HTTPException)):
            plain.request("GET", "/metrics")
            plain.getresponse()
        plain.close()
        assert scraped(site, tmp_path / "ours.pem")[1]


def test_unusable_certificate_gives_one_line_and_status_2(
    make_site: Callable[..., Site], tmp_path: Path
) -> None:
    cert, key = signed(tmp_path, authority(tmp_path, "ours"))
    key.chmod(0o644)
    site = make_site(1, f'metrics_tls_cert = "{cert}"\nmetrics_tls_key = "{key}"')
    assert site.start().wait(120) == 2
    assert f"{key}: is open to everybody" in (site.folder / "agent.log").read_text()

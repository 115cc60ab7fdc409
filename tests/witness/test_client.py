"""The operators' client asks the next witness if another program has the port of one."""

import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from detectors.witness.api.client import Client, RefusedError
from outrider.base.errors import OutriderError
from outrider.config.site import read_config


@contextmanager
def server(status, body):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as made:
        threading.Thread(target=made.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield made.server_port
        finally:
            made.shutdown()


def status_of(folder, *ports):
    token = folder / "token"
    token.write_text("a" * 64)
    token.chmod(0o600)
    members = "".join(
        f'[[witness.members]]\nname = "w{number}"\naddress = "127.0.0.1"\n'
        f"http_port = {port}\nheartbeat_port = {port}\n"
        for number, port in enumerate(ports, 1)
    )
    path = folder / "site.toml"
    path.write_text(f'[security]\nviewer_token_file = "{token}"\n{members}')
    return Client(read_config(path)).get("/v1/status")


def test_another_program_is_skipped(tmp_path):
    with server(404, b"<html>") as other, server(200, b'{"site": "a"}') as witness:
        assert status_of(tmp_path, other, witness) == {"site": "a"}


def test_another_program_is_named_if_no_witness_answers(tmp_path):
    with server(404, b"<html>") as other, pytest.raises(OutriderError) as caught:
        status_of(tmp_path, other)
    assert f"127.0.0.1:{other} that is not a witness" in str(caught.value)


def test_the_refusal_of_a_witness_is_final(tmp_path):
    with (
        server(403, b'{"error": "no rights"}') as first,
        server(200, b"{}") as second,
        pytest.raises(RefusedError, match="w1 refuses: no rights"),
    ):
        status_of(tmp_path, first, second)


def test_an_outage_of_the_ledger_is_not_one_of_the_witnesses(tmp_path):
    body = b'{"error": "etcd cannot be reached", "part": "ledger"}'
    with server(503, body) as witness, pytest.raises(OutriderError) as caught:
        status_of(tmp_path, witness)
    assert str(caught.value).startswith("the ledger is down for w1")
    assert "etcd cannot be reached" in str(caught.value)

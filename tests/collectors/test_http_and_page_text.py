"""The answers that the agent reads, and the text of its metrics page."""

import contextlib
import math
import socket
import threading
from collections.abc import Iterator
from http.client import HTTPException

import pytest
from prometheus_client.parser import text_string_to_metric_families

from collectors.agent.base.metrics import MetricsExposition, metric_family
from outrider.config.witness import Member
from outrider.witness_client import WitnessConnection

OK = b"HTTP/1.1 200 OK\r\n"


@contextlib.contextmanager
def answered(
    answer: bytes, seconds: float, busy_seconds: float = 0.0
) -> Iterator[WitnessConnection]:
    """Yield a connection to a server that gives this answer to each request."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            with contextlib.suppress(OSError):
                while True:
                    with server.accept()[0] as client:
                        while client.recv(4096):
                            client.sendall(answer)
                            if b"close" in answer:
                                break

        threading.Thread(target=serve, daemon=True).start()
        member = Member(name="w1", http_port=server.getsockname()[1], heartbeat_port=1)
        with contextlib.closing(
            WitnessConnection(member, None, {}, seconds, busy_seconds)
        ) as connection:
            yield connection
        server.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize(
    ("answer", "status", "body"),
    [
        (OK + b"Content-Length: 2\r\n\r\nab", 200, b"ab"),
        (OK + b"content-length: 2\r\n\r\nab", 200, b"ab"),
        (OK + b"Content-Length: 9000\r\n\r\n" + b"a" * 9000, 200, b"a" * 9000),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n", 200, b"ab"),
        (OK + b"Content-Length: 2\r\nConnection: close\r\n\r\nab", 200, b"ab"),
        (b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n", 413, b""),
    ],
    ids=["plain", "lower case", "long", "chunked", "closed", "refused"],
)
def test_answers_of_witnesses_and_proxies_are_read(answer: bytes, status: int, body: bytes) -> None:
    with answered(answer, 120.0) as connection:
        assert [connection.exchange("/") for _ in range(3)] == [(status, body)] * 3


@pytest.mark.parametrize("answer", [b"", OK, b"hello\r\n", OK + b"Content-Length: 9\r\n\r\nab"])
def test_missing_or_incomplete_answer_is_an_error(answer: bytes) -> None:
    with answered(answer, 0.1) as connection, pytest.raises((OSError, HTTPException)):
        connection.exchange("/")


def test_a_busy_witness_has_more_time_than_a_silent_machine(monkeypatch) -> None:
    def probes() -> int:
        return connection._http.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

    with answered(OK + b"Content-Length: 0\r\n\r\n", 5.0, 15.0) as connection:
        read, during = connection._http.getresponse, []
        monkeypatch.setattr(
            connection._http, "getresponse", lambda: during.append(probes()) or read()
        )
        connection.exchange("/")
        own = connection._http.sock
        assert own.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 5000
        assert own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 2
        assert (own.gettimeout(), during, probes()) == (20.0, [1], 0)


@pytest.mark.parametrize("value", [0.0, -1.5, 1e300, math.inf, -math.inf, math.nan])
@pytest.mark.parametrize("job", ["llm", 'a"b', "a\\n", "a\nb 1", "訓練"])
def test_prometheus_parser_reads_back_any_sample(job: str, value: float) -> None:
    page = MetricsExposition(0.0)
    page.sources.append(lambda: [metric_family("outrider_job_loss", [({"job": job}, value)])])
    ((sample,),) = (
        family.samples for family in text_string_to_metric_families(page.render().decode())
    )
    assert (sample.labels, repr(float(sample.value))) == ({"job": job}, repr(value))

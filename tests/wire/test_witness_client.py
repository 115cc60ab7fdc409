"""Single requests to a witness: what counts as an answer, and how much of it is read."""

import http.client
import socket
import threading

import pytest

from outrider.config.witness import Member
from outrider.witness_client import REQUEST_ERRORS, WitnessClient


def get(answer: bytes) -> bytes | None:
    """Return what a client with a limit of four bytes makes of a witness's raw answer."""

    def serve() -> None:
        connection, _ = listener.accept()
        with connection, connection.makefile("rb") as request:
            while request.readline().strip():
                pass
            connection.sendall(b"HTTP/1.1 " + answer)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        witness = Member(name="w1", address="127.0.0.1", http_port=port, heartbeat_port=1)
        server = threading.Thread(target=serve, daemon=True)
        server.start()
        try:
            return WitnessClient(witness, None, "token", 60.0).get("/v1/x", 4)
        finally:
            server.join()


def test_an_answer_up_to_the_limit_is_returned_and_an_unknown_route_is_an_error():
    assert get(b"200 OK\r\nContent-Length: 4\r\n\r\n1234") == b"1234"
    with pytest.raises(REQUEST_ERRORS, match="404"):
        get(b"404 Not Found\r\nContent-Length: 0\r\n\r\n")


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (b"200 OK\r\nContent-Length: 5\r\n\r\n12345", "too long"),
        (b"200 OK\r\n\r\n123456789", "too long"),
        (b"200 OK\r\nContent-Length: 4\r\n\r\n12", "incomplete"),
        (b"503 Busy\r\nContent-Length: 0\r\n\r\n", "status 503"),
    ],
)
def test_any_other_answer_is_an_error(answer, why):
    with pytest.raises(http.client.HTTPException, match=why):
        get(answer)

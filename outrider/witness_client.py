"""Blocking requests to one witness, for processes that must stay small and load no aiohttp."""

import contextlib
import http.client
import ssl
from typing import Final

from outrider.config.witness import Member
from outrider.errors import InputError
from outrider.protocol.wire import UNREADABLE

#: What a request, or the decoding of its answer, may raise.
REQUEST_ERRORS: Final = (OSError, ValueError, InputError, http.client.HTTPException, *UNREADABLE)


def connection_to(
    witness: Member, trust: ssl.SSLContext | None, timeout_seconds: float
) -> http.client.HTTPConnection:
    """Return a connection that opens with its first request. `trust`: from `Member.trust`."""
    target = (witness.address, witness.http_port)
    if trust is None:
        return http.client.HTTPConnection(*target, timeout=timeout_seconds)
    return http.client.HTTPSConnection(*target, timeout=timeout_seconds, context=trust)


def read_body(answer: http.client.HTTPResponse, bytes_max: int) -> bytes:
    """Return the body of an answer. Raises HTTPException if it is cut off or too long."""
    body = answer.read(bytes_max + 1)
    if answer.length or len(body) > bytes_max:
        raise http.client.HTTPException("the answer is incomplete or too long")
    return body


class WitnessClient:
    """Makes each request on a new connection. Its methods raise one of `REQUEST_ERRORS`.

    Args:
        trust: from `Member.trust`.
        token: sent as the bearer token.
    """

    def __init__(
        self, witness: Member, trust: ssl.SSLContext | None, token: str, timeout_seconds: float
    ) -> None:
        self._witness = witness
        self._trust = trust
        self._headers = {"Authorization": f"Bearer {token}"}
        self._timeout_seconds = timeout_seconds

    def request(self, method: str, path: str, bytes_max: int) -> tuple[int, bytes]:
        """Return the status and the body of the answer."""
        connection = connection_to(self._witness, self._trust, self._timeout_seconds)
        with contextlib.closing(connection):
            connection.request(method, path, headers=self._headers)
            with connection.getresponse() as answer:
                return answer.status, read_body(answer, bytes_max)

    def get(self, path: str, bytes_max: int) -> bytes | None:
        """Return the body of the answer; None: the witness is of a release without this route."""
        status, body = self.request("GET", path, bytes_max)
        if status in (404, 405):  # the console has a route for other methods on any path
            return None
        if status != 200:
            raise http.client.HTTPException(f"status {status}")
        return body

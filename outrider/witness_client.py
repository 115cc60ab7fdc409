"""Blocking requests to one witness, for commands and for processes that must load no aiohttp.

No proxy is used and no redirect is followed, because they would get the token. An event loop uses
`detectors.witness.async_client`.
"""

import contextlib
import http.client
import socket
import ssl
from collections.abc import Mapping
from typing import Final

from outrider.base.errors import InputError
from outrider.config.witness import Member
from outrider.protocol.wire import UNREADABLE

#: What a request, or the decoding of its answer, may raise.
REQUEST_ERRORS: Final = (OSError, ValueError, InputError, http.client.HTTPException, *UNREADABLE)
#: Probes, one a second, that go unanswered before a connection is given up.
PROBES: Final = 3
#: Longest answer that is read, unless a request names another limit.
ANSWER_BYTES_MAX: Final = 4 << 20


class WitnessConnection:
    """A persistent HTTP connection that can wait longer for a busy witness than for a lost one.

    Args:
        trust: from `Member.trust`.
        headers: sent with every request.
        timeout_seconds: how long the witness's machine may be silent during a request.
        busy_seconds: how much longer the answer may take while that machine answers TCP probes.
    """

    def __init__(
        self,
        witness: Member,
        trust: ssl.SSLContext | None,
        headers: Mapping[str, str],
        timeout_seconds: float,
        busy_seconds: float = 0.0,
    ) -> None:
        target = (witness.address, witness.http_port)
        self._http = (
            http.client.HTTPConnection(*target, timeout=timeout_seconds)
            if trust is None
            else http.client.HTTPSConnection(*target, timeout=timeout_seconds, context=trust)
        )
        self._timeout_seconds = timeout_seconds
        self._busy_seconds = busy_seconds
        self._headers = headers

    def exchange(
        self,
        path: str,
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        bytes_max: int = ANSWER_BYTES_MAX,
    ) -> tuple[int, bytes]:
        """Post a body, or get a path; return the status and body of the answer.

        Raises:
            OSError, http.client.HTTPException: there is no whole answer; `close` has to follow.
        """
        if self._http.sock is None:
            self.connect()
        self._set_probing(True)
        method = "GET" if body is None else "POST"
        self._http.request(method, path, body, {**self._headers, **(headers or {})})
        with self._http.getresponse() as answer:
            text = answer.read(bytes_max + 1)
            if answer.length or len(text) > bytes_max:
                raise http.client.HTTPException("the answer is incomplete or too long")
        self._set_probing(False)
        return answer.status, text

    def connect(self) -> None:
        """Connect without sending a request. Raises OSError."""
        self._http.connect()
        if not self._busy_seconds:
            return
        try:
            for option, value in (
                (socket.TCP_USER_TIMEOUT, round(self._timeout_seconds * 1000)),
                (socket.TCP_KEEPIDLE, max(1, round(self._timeout_seconds) - PROBES)),
                (socket.TCP_KEEPINTVL, 1),
            ):
                self._http.sock.setsockopt(socket.IPPROTO_TCP, option, value)
        except OSError:
            return  # the kernel of a sandbox cannot tell a busy witness from a lost one
        self._http.sock.settimeout(self._timeout_seconds + self._busy_seconds)

    def _set_probing(self, is_on: bool) -> None:
        """Probe only during a request: thousands of idle connections would load the witness."""
        if self._busy_seconds and self._http.sock is not None:
            self._http.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, is_on)

    def close(self) -> None:
        """Disconnect; the next request connects again."""
        self._http.close()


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

    def request(self, path: str, bytes_max: int, body: bytes | None = None) -> tuple[int, bytes]:
        """Post a body, or get a path; return the status and the body of the answer."""
        peer = (self._witness, self._trust, self._headers, self._timeout_seconds)
        with contextlib.closing(WitnessConnection(*peer)) as connection:
            return connection.exchange(path, body=body, bytes_max=bytes_max)

    def get(self, path: str, bytes_max: int) -> bytes:
        """Return the body of an answer with status 200."""
        status, body = self.request(path, bytes_max)
        if status != 200:
            raise http.client.HTTPException(f"status {status}")
        return body

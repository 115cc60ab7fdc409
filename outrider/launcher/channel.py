"""An authenticated connection between two launchers that share a secret of the job."""

import asyncio
import contextlib
from typing import Final

from outrider.launcher.handshake import (
    HANDSHAKE_BYTES_MAX,
    MAC_LENGTH,
    AuthenticationError,
    ClientHandshake,
    OtherProtocolError,
    ServerHandshake,
    Session,
)
from outrider.launcher.job_secrets import SECRET_VARIABLE, JobSecrets
from outrider.launcher.messages import Refused, encode

#: What a launcher without a secret is sent in place of a challenge. It prints that and ends.
REFUSAL: Final = Refused(
    reason="the launchers of this job need a secret, and this one offers none: give "
    f"{SECRET_VARIABLE} the same value on all nodes; none leaves the job unprotected"
)


class AuthenticatedChannel:
    """Sends and receives lines, after `authenticate` or `accept`.

    Args:
        secrets: None: the job has none, and makes no handshake. That is this launcher's own
            setting; nothing that a peer sends changes it.
    """

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, secrets: JobSecrets | None
    ) -> None:
        self._reader = reader
        self._writer = writer
        self._secrets = secrets
        self._session: Session | None = None

    @property
    def peer(self) -> tuple[str, int]:
        """Address and port of the other side."""
        host, port, *_ = self._writer.get_extra_info("peername") or ("", 0)
        return host, port

    async def authenticate(self) -> None:
        """Make the handshake as the side that connected. Raises AuthenticationError, OSError."""
        if (secrets := self._secrets) is None:
            return
        handshake = ClientHandshake(secrets.job, secrets.values)
        self._writer.write(handshake.hello)
        try:
            proof, self._session = handshake.finish(await self._first_line())
        except AuthenticationError:
            secrets.refresh()
            raise
        self._writer.write(proof)

    async def accept(self) -> None:
        """Make the handshake as the side that listens. Raises AuthenticationError, OSError."""
        if (secrets := self._secrets) is None:
            return
        if not (hello := await self._first_line()):
            raise ConnectionAbortedError  # only a probe of the port
        try:
            handshake = ServerHandshake(
                secrets.job, secrets.values, hello, is_pending=secrets.is_pending
            )
        except OtherProtocolError:
            self._writer.write(encode(REFUSAL))
            raise
        self._writer.write(handshake.challenge)
        try:
            self._session = handshake.finish(await self._reader.readexactly(MAC_LENGTH + 1))
        except asyncio.IncompleteReadError:
            secrets.refresh()
            raise AuthenticationError("no proof") from None

    async def _first_line(self) -> bytes:
        """Read the peer's first line, after which it waits. `readline` would take megabytes."""
        line = b""
        while b"\n" not in line and len(line) < HANDSHAKE_BYTES_MAX:
            if not (chunk := await self._reader.read(HANDSHAKE_BYTES_MAX)):
                break
            line += chunk
        return line

    def send(self, line: bytes) -> None:
        """Send a line. It is dropped before the handshake and after the connection's end."""
        if self._writer.is_closing():
            return
        if self._session is not None:
            self._writer.write(self._session.sign(line))
        elif self._secrets is None:
            self._writer.write(line)

    async def receive(self) -> bytes:
        """Return the next line; nothing at the end.

        Raises:
            AuthenticationError: the peer has not sent it.
            OSError, ValueError: the connection broke, or the line is too long.
        """
        line = await self._reader.readline()
        if self._secrets is None or not line:
            return line
        assert self._session is not None
        return self._session.verify(line)

    async def flush(self, seconds: float) -> None:
        """Wait at most `seconds` for what was sent to leave."""
        with contextlib.suppress(OSError, TimeoutError):
            await asyncio.wait_for(self._writer.drain(), seconds)

    def close(self) -> None:
        """Disconnect, after what was sent."""
        self._writer.close()

    def abort(self) -> None:
        """Disconnect at once."""
        self._writer.transport.abort()

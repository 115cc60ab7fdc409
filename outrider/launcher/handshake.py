"""How two launchers prove to each other that they have a secret of their job. No I/O.

    client:  {"type": "hello", "version": 1, "nonce": ..}
    server:  {"type": "challenge", "nonce": .., "proofs": [..], "job": .., "pending": ..}
    client:  its own proof, for the first secret that both have

A launcher may have several secrets, so the server gives a proof for each. Proofs and session keys
are keyed hashes of the job's name and both nonces: no secret is sent, and no line is valid on
another connection. Every later line begins with a MAC of its content and its position, so whoever
relays a connection can only delay or cut it. Lines are not encrypted.
"""

import os
from collections.abc import Sequence
from hashlib import blake2b
from hmac import compare_digest
from typing import Annotated, Final, Literal

import msgspec

from outrider.protocol.wire import UNREADABLE

NONCE_BYTES: Final = 16
#: Length of a proof or a MAC: 128 bits in hexadecimal.
MAC_LENGTH: Final = 32
#: Longest line of a peer that has proved nothing yet.
HANDSHAKE_BYTES_MAX: Final = 8192
#: Characters of the job's name in a challenge.
JOB_LENGTH_MAX: Final = 200

_Nonce = Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class _Hello(msgspec.Struct):
    type: Literal["hello"]
    version: int
    nonce: _Nonce


class _Challenge(msgspec.Struct, tag="challenge", tag_field="type"):
    """The server's answer. `job` and `pending` are not signed: they only explain a failure."""

    nonce: _Nonce
    proofs: list[bytes]
    job: str
    pending: bool


class AuthenticationError(Exception):
    """The peer has not proved a secret of the job."""


class OtherProtocolError(AuthenticationError):
    """The peer does not take part in the handshake, like a launcher without a secret."""


class OtherJobError(AuthenticationError):
    """The server claims to belong to another job."""


class NoCommonSecretError(AuthenticationError):
    """None of the server's proofs fits. `is_pending`: it still waits for a source of secrets."""

    def __init__(self, *, is_pending: bool) -> None:
        super().__init__("no common secret")
        self.is_pending = is_pending


class Session:
    """Signs and verifies the lines of one connection, in order."""

    def __init__(self, sending_key: bytes, receiving_key: bytes) -> None:
        self._sending_key = sending_key
        self._receiving_key = receiving_key
        self._sent = 0
        self._received = 0

    def sign(self, line: bytes) -> bytes:
        """Return what to send for a line, which includes its line feed."""
        self._sent += 1
        return _mac(self._sending_key, self._sent, line) + line

    def verify(self, signed: bytes) -> bytes:
        """Return the peer's next line. Raises AuthenticationError."""
        self._received += 1
        line = signed[MAC_LENGTH:]
        if not compare_digest(signed[:MAC_LENGTH], _mac(self._receiving_key, self._received, line)):
            raise AuthenticationError("a line has a wrong signature")
        return line


class _Keys:
    """What one secret gives for one connection. Line 0 of each direction is the proof."""

    def __init__(self, secret: bytes, job: str, nonces: bytes) -> None:
        context = nonces + job.encode(errors="surrogateescape")
        self.client = blake2b(context, key=secret, person=b"client").digest()
        self.server = blake2b(context, key=secret, person=b"server").digest()
        self.client_proof = _mac(self.client, 0, b"") + b"\n"
        self.server_proof = _mac(self.server, 0, b"")


class ClientHandshake:
    """The side that connects. It sends `hello` first."""

    def __init__(self, job: str, secrets: Sequence[bytes]) -> None:
        self._job = job
        self._secrets = secrets
        self._nonce = os.urandom(NONCE_BYTES)
        self.hello = msgspec.json.encode(_Hello("hello", 1, self._nonce)) + b"\n"

    def finish(self, line: bytes) -> tuple[bytes, Session]:
        """Check the server's line; return the answer and the session.

        Raises:
            AuthenticationError: of one of its three kinds.
        """
        try:
            challenge = msgspec.json.decode(line, type=_Challenge)
        except UNREADABLE:
            raise OtherProtocolError("no challenge") from None
        for secret in self._secrets:
            keys = _Keys(secret, self._job, self._nonce + challenge.nonce)
            if any(compare_digest(proof, keys.server_proof) for proof in challenge.proofs):
                return keys.client_proof, Session(keys.client, keys.server)
        if challenge.job != self._job[:JOB_LENGTH_MAX]:
            other = challenge.job[:JOB_LENGTH_MAX]
            raise OtherJobError(f"this is job {other!r}, not {self._job!r}")
        raise NoCommonSecretError(is_pending=challenge.pending)


class ServerHandshake:
    """The side that listens. It answers the client's `hello` with `challenge`.

    Args:
        is_pending: this launcher may get further secrets soon.

    Raises:
        OtherProtocolError: the line is no `hello`.
    """

    def __init__(
        self, job: str, secrets: Sequence[bytes], hello: bytes, *, is_pending: bool = False
    ) -> None:
        try:
            client_nonce = msgspec.json.decode(hello, type=_Hello).nonce
        except UNREADABLE:
            raise OtherProtocolError("no hello") from None
        nonce = os.urandom(NONCE_BYTES)
        self._keys = [_Keys(secret, job, client_nonce + nonce) for secret in secrets]
        proofs = [keys.server_proof for keys in self._keys]
        challenge = _Challenge(nonce, proofs, job[:JOB_LENGTH_MAX], is_pending)
        self.challenge = msgspec.json.encode(challenge) + b"\n"

    def finish(self, line: bytes) -> Session:
        """Check the client's proof, and return the session. Raises AuthenticationError."""
        for keys in self._keys:
            if compare_digest(line, keys.client_proof):
                return Session(keys.server, keys.client)
        raise AuthenticationError("wrong proof")


def _mac(key: bytes, position: int, line: bytes) -> bytes:
    salt = position.to_bytes(blake2b.SALT_SIZE)
    return blake2b(line, key=key, salt=salt, digest_size=MAC_LENGTH // 2).hexdigest().encode()

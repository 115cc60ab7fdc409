"""Messages with which copies of a rank's state travel between nodes. Standard library only.

The node that keeps copies begins each connection with 16 random bytes. A header is its length (4
bytes), JSON, and 16 bytes of keyed BLAKE2s of the random bytes and the JSON. The agents' side, and
what follows a header, is in `collectors.agent.copies.partner_messages`.
"""

import hmac
import json
import mmap
import socket
import struct
import time
from collections.abc import Iterable
from hashlib import blake2s
from typing import Final, NamedTuple

from outrider.snapshots.digest import digest_kind, matches

NONCE_BYTES: Final = 16
HEADER_BYTES_MAX: Final = 65536
#: For each piece of a copy.
TIMEOUT_SECONDS: Final = 30.0
#: For the connection and the first answer, unless the caller has more time.
ANSWER_SECONDS: Final = 2.0
_TAG_BYTES: Final = 16
_SPACES: Final = 1024
_LENGTH: Final = struct.Struct("<I")


class NoAnswerError(OSError):
    """A node has not given a whole answer, and may if it is asked again.

    Attributes:
        is_listening: it had accepted the connection.
    """

    def __init__(self, cause: OSError, *, is_listening: bool) -> None:
        super().__init__(str(cause))
        self.is_listening = is_listening


class SignedHeader(NamedTuple):
    """A header as it arrived."""

    body: bytes
    tag: bytes

    def is_signed(self, key: bytes, nonce: bytes) -> bool:
        """Return whether it was made with this key, for this connection."""
        return hmac.compare_digest(_tag(key, nonce + self.body), self.tag)


def send_header(connection: socket.socket, key: bytes, nonce: bytes, body: bytes) -> None:
    """Sign and send a header."""
    connection.sendall(_LENGTH.pack(len(body)) + body + _tag(key, nonce + body))


def send_header_slowly(
    connection: socket.socket, key: bytes, nonce: bytes, size: int, parts: Iterable[bytes]
) -> None:
    """Send a header of `size` bytes that takes long to make, with spaces that show progress.

    Args:
        parts: empty while the work continues; then the JSON.
    """
    connection.sendall(_LENGTH.pack(_SPACES + size))
    spaces = 0
    due = time.monotonic()
    for part in parts:
        if part:
            body = b" " * _SPACES + part
            connection.sendall(body[spaces:] + _tag(key, nonce + body))
        elif spaces < _SPACES and time.monotonic() >= due:
            connection.sendall(b" ")
            spaces += 1
            due += ANSWER_SECONDS / 4


def receive_header(connection: socket.socket) -> SignedHeader:
    """Return the next header. Raises OSError."""
    (size,) = _LENGTH.unpack(receive(connection, _LENGTH.size))
    if size > HEADER_BYTES_MAX:
        raise OSError("the header is too long")
    return SignedHeader(receive(connection, size), receive(connection, _TAG_BYTES))


def receive(connection: socket.socket, size: int) -> bytes:
    """Return exactly `size` bytes. Raises OSError."""
    found = bytearray(size)
    receive_into(connection, memoryview(found))
    return bytes(found)


def receive_into(connection: socket.socket, target: memoryview) -> None:
    """Fill `target`. Raises OSError if the connection ends before."""
    at = 0
    while at < len(target):
        count = connection.recv_into(target[at:])
        if not count:
            raise OSError("the connection was closed")
        at += count


def fetch_copy(
    endpoint: str, key: str, job: str, slot: int, steps: range, seconds: float = ANSWER_SECONDS
) -> memoryview | None:
    """Return the newest copy among `steps` that a node keeps of a slot; None: it has none.

    Args:
        endpoint: `address:port` of the node.
        key: of the attempt that made the copies (`holders.Holders.copies_key`).
        job, slot: whose copy.
        steps: which are of use.
        seconds: how long a node that has accepted the connection may take to begin its answer.

    Raises:
        NoAnswerError: the node is down, slow, or stopped in the middle of its answer.
        OSError: it has no copies for that key, or the copy arrived damaged.
    """
    address, _, port = endpoint.rpartition(":")
    request = {"fetch": job, "slot": slot, "first": steps.start, "last": steps.stop - 1}
    request["digest"] = digest_kind()
    try:
        connection = socket.create_connection((address, int(port)), ANSWER_SECONDS)
    except OSError as error:
        raise NoAnswerError(error, is_listening=False) from None
    with connection:
        connection.settimeout(seconds)
        header, nonce = _request(connection, key.encode(), json.dumps(request).encode())
        if not header.is_signed(key.encode(), nonce):
            raise OSError("the answer is not signed with the job's key")
        answer = json.loads(header.body)
        if not answer.get("length"):
            return None
        connection.settimeout(TIMEOUT_SECONDS)
        data = memoryview(mmap.mmap(-1, answer["length"]))
        try:
            receive_into(connection, data)
        except OSError as error:
            raise NoAnswerError(error, is_listening=True) from None
    if not matches(data, answer["digest"]):
        raise OSError("the copy is damaged")
    return data


def _request(connection: socket.socket, key: bytes, body: bytes) -> tuple[SignedHeader, bytes]:
    """Send a request; return the answer and the connection's nonce.

    A node refuses a request by closing the connection. It also does that if the request is late.
    """
    began = time.monotonic()
    is_prompt = False
    try:
        nonce = receive(connection, NONCE_BYTES)
        send_header(connection, key, nonce, body)
        is_prompt = time.monotonic() - began < ANSWER_SECONDS
        return receive_header(connection), nonce
    except OSError as error:
        if is_prompt and not isinstance(error, TimeoutError | ConnectionError):
            raise
        raise NoAnswerError(error, is_listening=True) from None


def _tag(key: bytes, message: bytes) -> bytes:
    return blake2s(message, key=key, digest_size=_TAG_BYTES).digest()

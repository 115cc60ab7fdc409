"""Messages with which copies of a rank's state travel between nodes. Standard library only.

The node that keeps copies begins each connection with 16 random bytes. A header is its length (4
bytes), JSON, and 16 bytes of keyed BLAKE2s of the random bytes and the JSON. The agents' side, and
what follows a header, is in `collectors.agent.partner_messages`.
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
#: A partner that does not answer at once was lost too; the disk is the faster way then.
_ANSWER_SECONDS: Final = 2.0
_TAG_BYTES: Final = 16
_SPACES: Final = 1024
_LENGTH: Final = struct.Struct("<I")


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
            due += _ANSWER_SECONDS / 4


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


def fetch_copy(endpoint: str, key: str, job: str, slot: int, steps: range) -> memoryview | None:
    """Return the newest copy among `steps` that a node keeps of a slot; None: it has none.

    Args:
        endpoint: `address:port` of the node.
        key: of the attempt that made the copies (`holders.Holders.copies_key`).
        job, slot: whose copy.
        steps: which are of use.

    Raises:
        OSError: the node does not answer or refuses the key, or the copy arrived damaged.
    """
    address, _, port = endpoint.rpartition(":")
    request = {"fetch": job, "slot": slot, "first": steps.start, "last": steps.stop - 1}
    request["digest"] = digest_kind()
    with socket.create_connection((address, int(port)), _ANSWER_SECONDS) as connection:
        nonce = receive(connection, NONCE_BYTES)
        send_header(connection, key.encode(), nonce, json.dumps(request).encode())
        header = receive_header(connection)
        if not header.is_signed(key.encode(), nonce):
            raise OSError("the answer is not signed with the job's key")
        answer = json.loads(header.body)
        if not answer.get("length"):
            return None
        connection.settimeout(TIMEOUT_SECONDS)
        data = memoryview(mmap.mmap(-1, answer["length"]))
        receive_into(connection, data)
    if not matches(data, answer["digest"]):
        raise OSError("the copy is damaged")
    return data


def _tag(key: bytes, message: bytes) -> bytes:
    return blake2s(message, key=key, digest_size=_TAG_BYTES).digest()

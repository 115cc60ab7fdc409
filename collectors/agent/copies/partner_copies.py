"""Replicate rank state to a partner node, so that it survives the loss of its own node.

    python -m collectors.agent.copies.partner_copies

The agent starts this process, and passes its settings on standard input.

Ranks whose state no other node holds copy it after each step into their node's memory. This
process sends the copies to the partner node of their job (`partner_sender`), and receives and
serves those of the node whose partner this one is. It also serves the copies that this node's own
ranks have left, to a job that has moved away. The agent's own loop would be held up by so many
bytes. The protocol is in `partner_messages`.
"""

import contextlib
import os
import secrets
import socket
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from collectors.agent.base.removed_areas import open_rank_file
from collectors.agent.base.slots import ConnectedRank
from collectors.agent.copies.partner import PartnerSettings
from collectors.agent.copies.partner_messages import (
    GO_ON,
    KEPT,
    KEY_SECONDS,
    NOT_KEPT,
    PIECE_BYTES,
    REFUSED,
    CopyHeader,
    FetchRequest,
)
from collectors.agent.copies.partner_sender import CopySender
from collectors.agent.copies.partner_store import TIDY_SECONDS, CopyStore, pieces
from outrider.protocol import area
from outrider.protocol.wire import UNREADABLE
from outrider.snapshots.copy_wire import (
    NONCE_BYTES,
    TIMEOUT_SECONDS,
    SignedHeader,
    receive_header,
    receive_into,
    send_header,
    send_header_slowly,
)
from outrider.snapshots.digest import SLOW_KIND, Digest
from outrider.snapshots.errors import RestoreError

#: Connections that have shown a key, and those that have not yet.
RECEIVERS_MAX: Final = 64
UNPROVEN_MAX: Final = 128


class _ConnectionPool:
    """A bounded set of connections. A new one displaces the oldest of the peer that has most."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._peers: dict[socket.socket, str] = {}
        self._lock = threading.Lock()

    def add(self, connection: socket.socket, peer: str) -> None:
        with self._lock:
            self._peers[connection] = peer
            if len(self._peers) > self._size:
                counts = Counter(self._peers.values())
                oldest = max(self._peers, key=lambda connection: counts[self._peers[connection]])
                del self._peers[oldest]
                with contextlib.suppress(OSError):
                    oldest.shutdown(socket.SHUT_RDWR)  # its thread wakes up and closes it

    def discard(self, connection: socket.socket) -> None:
        with self._lock:
            self._peers.pop(connection, None)


class CopyReceiver:
    """Receives copies from the node whose partner this one is."""

    def __init__(self, settings: PartnerSettings) -> None:
        self._keys = settings.keys
        self._credential = settings.credential
        self._store = CopyStore(settings)
        self._slots = Path(settings.slots)
        self._folder = Path(settings.folder)
        family = socket.AF_INET6 if ":" in settings.address else socket.AF_INET
        self._server = socket.create_server((settings.address, settings.port), family=family)
        self.port: int = self._server.getsockname()[1]
        self._unproven = _ConnectionPool(UNPROVEN_MAX)
        self._proven = _ConnectionPool(RECEIVERS_MAX)
        self._sending: dict[str, socket.socket] = {}
        self._is_stopped = False

    def run(self) -> None:
        """Receive copies until `stop`, each connection in a thread."""
        self._server.settimeout(TIDY_SECONDS)
        while not self._is_stopped:
            self._store.unmap_removed()
            try:
                connection, peer = self._server.accept()
            except TimeoutError:
                continue
            except OSError:
                if self._is_stopped:
                    break
                raise
            self._unproven.add(connection, peer[0])
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()
        self._server.close()

    def stop(self) -> None:
        """Make `run` close the port and return. Transfers that have begun continue."""
        self._is_stopped = True
        with contextlib.suppress(OSError):  # `run` may have closed it already
            self._server.shutdown(socket.SHUT_RDWR)

    def _serve(self, connection: socket.socket) -> None:
        try:
            connection.settimeout(KEY_SECONDS)  # until the sender has shown its key
            nonce = secrets.token_bytes(NONCE_BYTES)
            connection.sendall(nonce)
            signed = receive_header(connection)
            if (request := msgspec.json.decode(signed.body, type=FetchRequest)).fetch:
                self._serve_copy(connection, nonce, signed, request)
            else:
                connection.sendall(self._receive_copy(connection, nonce, signed))
        except (OSError, ValueError, RestoreError, *UNREADABLE):
            return  # an unfinished copy is labelled as such
        finally:
            self._unproven.discard(connection)
            self._proven.discard(connection)
            connection.close()

    def _admit(self, connection: socket.socket, peer: str) -> None:
        """Put a connection that has shown its key out of the reach of those that have none."""
        self._unproven.discard(connection)
        self._proven.add(connection, peer)
        connection.settimeout(TIMEOUT_SECONDS)

    def _areas_of(self, job: str, slot: int) -> Iterator[tuple[Path, bytes, str]]:
        """Yield the copy areas of a slot, each with its key and user. Those for partners first."""
        name = f"{quote(job, safe='')}*.{slot}"
        for description in (
            *self._folder.glob(f"{name}.json"),
            *self._slots.glob(f"{name}.*.json"),
        ):
            try:
                rank = msgspec.json.decode(description.read_bytes(), type=ConnectedRank)
            except FileNotFoundError:
                continue
            for suffix, key in ((".copy", rank.copies_key), (".previous", rank.previous_key)):
                if key and (rank.job, rank.slot) == (job, slot):
                    yield description.with_suffix(suffix), key.encode(), f"user {rank.tenant}"

    def _serve_copy(
        self, connection: socket.socket, nonce: bytes, signed: SignedHeader, request: FetchRequest
    ) -> None:
        areas = self._areas_of(request.fetch, request.slot)
        found = [found for found in areas if signed.is_signed(found[1], nonce)]
        if not found:
            return
        # A rank's own area has later steps than those that are held for sending.
        path, key, user = max(found, key=lambda each: _newest_step(each[0], request))
        self._admit(connection, user)
        with os.fdopen(open_rank_file(path), "rb") as file:
            labels = area.read_labels(file.fileno())
            wanted = (label for label in labels if request.first <= label.step <= request.last)
            label = next(wanted, area.Label(half=0))
            if not label.length or label.digest.startswith((request.digest, SLOW_KIND)):
                answer = msgspec.json.encode({"length": label.length, "digest": label.digest})
                send_header(connection, key, nonce, answer)
            else:
                _send_slow_digest(connection, key, nonce, file.fileno(), label)
            if label.length:
                connection.sendfile(file, area.half_start(file.fileno(), label.half), label.length)

    def _receive_copy(self, connection: socket.socket, nonce: bytes, signed: SignedHeader) -> bytes:
        header = msgspec.json.decode(signed.body, type=CopyHeader)
        key = next((key for key in self._keys_of(header) if signed.is_signed(key, nonce)), None)
        if key is None:
            return REFUSED
        self._admit(connection, f"node {header.sender}")
        with self._only_transfer(header.sender, connection):
            return KEPT if self._store_copy(connection, header, key, nonce) else NOT_KEPT

    @contextlib.contextmanager
    def _only_transfer(self, sender: str, connection: socket.socket) -> Iterator[None]:
        """Refuse a second copy of a node at a time: together they could exceed its part."""
        if sender and self._sending.setdefault(sender, connection) is not connection:
            raise OSError(f"{sender} is sending another copy")
        try:
            yield
        finally:
            self._sending.pop(sender, None)

    def _store_copy(
        self, connection: socket.socket, header: CopyHeader, key: bytes, nonce: bytes
    ) -> bool:
        digest = Digest(header.digest)

        def fill(target: memoryview) -> str:
            connection.sendall(GO_ON)
            for at in range(0, len(target), PIECE_BYTES):
                with target[at : at + PIECE_BYTES] as piece:
                    receive_into(connection, piece)
                    digest.update(piece)
            trailer = receive_header(connection)
            expected = trailer.body if trailer.is_signed(key, nonce) else b""
            return str(digest) if str(digest).encode() == expected else ""

        return header.streamed > 0 and self._store.keep(
            header.rank_here(), header.step, header.streamed, fill, header.sender
        )

    def _keys_of(self, header: CopyHeader) -> tuple[bytes, ...]:
        """Return the keys that may have signed a header."""
        if self._credential is None:
            return self._keys
        if header.rank.slot != header.rank.rank:
            return ()  # a key is for one rank, and copies are kept by slot
        return (self._credential.copy_key(header.sender, header.rank.job, header.rank.rank),)


def _newest_step(path: Path, request: FetchRequest) -> int:
    """Return the newest of the requested steps in an area; -1: it has none."""
    with contextlib.suppress(OSError), os.fdopen(open_rank_file(path), "rb") as file:
        steps = (label.step for label in area.read_labels(file.fileno()))
        return max((step for step in steps if request.first <= step <= request.last), default=-1)
    return -1


def _send_slow_digest(
    connection: socket.socket, key: bytes, nonce: bytes, descriptor: int, label: area.Label
) -> None:
    """Answer a rank if the label has no digest that it can compute. It waits two seconds at most.

    A rank's own copies have no digest at all.
    """

    def answer(digest: Digest) -> bytes:
        return msgspec.json.encode({"length": label.length, "digest": str(digest)})

    digest = Digest(SLOW_KIND)
    check = Digest(label.digest.partition(":")[0]) if label.digest else None

    def parts() -> Iterator[bytes]:
        for piece in pieces(descriptor, area.half_start(descriptor, label.half), label.length):
            digest.update(piece)
            if check is not None:
                check.update(piece)
            yield b""
        if check is not None and str(check) != label.digest:
            raise OSError("the copy is damaged")
        if label not in area.read_labels(descriptor):
            raise OSError("the copy was replaced")
        yield answer(digest)

    send_header_slowly(connection, key, nonce, len(answer(digest)), parts())


def main() -> None:
    """Receive and send until the agent ends."""
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=PartnerSettings)
    try:
        receiver = CopyReceiver(settings)
    except OSError as error:
        where = f"{settings.address}:{settings.port}"
        sys.exit(f"outrider: no copies from other nodes: TCP port {where}: {error.strerror}")
    for loop in (receiver.run, CopySender(settings).run):
        threading.Thread(target=loop, daemon=True).start()
    sys.stdin.buffer.read()  # ends with the agent


if __name__ == "__main__":
    main()

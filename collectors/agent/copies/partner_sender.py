"""Send the copies of this node's ranks to their partner nodes.

A copy is sent straight from the rank's copy area, which keeps it for two steps. Where the network
needs longer, the ranks agree to have only every 2nd, 4th, .. step sent (`outrider.protocol.area`),
and keep copying each step. The node then holds the copies of those steps in its own store: it
sends them from there, and a job that loses this node's partner finds them there.
"""

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlencode

import msgspec

from collectors.agent.base.removed_areas import open_rank_file
from collectors.agent.base.slots import ConnectedRank, described_ranks, of_newest_start
from collectors.agent.copies.partner import COUNTS_FILE, CopyCounts, PartnerSettings
from collectors.agent.copies.partner_messages import (
    GO_ON,
    KEPT,
    KEY_SECONDS,
    NOT_KEPT,
    PIECE_BYTES,
    CopyHeader,
)
from collectors.agent.copies.partner_store import TIDY_SECONDS, CopyStore, pieces
from collectors.runtime.files import replace_file
from collectors.runtime.tenants import site_tenant
from outrider.config.witness import Member
from outrider.protocol import area
from outrider.protocol.credentials import NodeCredential
from outrider.snapshots.copy_wire import (
    HEADER_BYTES_MAX,
    NONCE_BYTES,
    TIMEOUT_SECONDS,
    receive,
    send_header,
)
from outrider.snapshots.digest import Digest, digest_kind
from outrider.witness_client import REQUEST_ERRORS, WitnessClient

#: How often new copies are looked for, seconds.
POLL_SECONDS: Final = 0.02
#: The slots' files are read again until their folder has not changed for this long, seconds: two
#: changes within one tick of the clock have the same time.
SETTLED_SECONDS: Final = 1.0
#: Pause after a copy that the partner did not take.
RETRY_SECONDS: Final = 1.0
#: The same while the partner's port is closed, as it is during a restart of its agent.
CLOSED_RETRY_SECONDS: Final = 0.1
#: Until a copy has been held, the speed of that is taken to be this. Bytes a second.
_ASSUMED_HOLD_BYTES_PER_SECOND: Final = 1e9


class _Source(NamedTuple):
    """A complete copy in an open file."""

    descriptor: int
    label: area.Label
    start: int

    def pieces(self) -> Iterator[memoryview]:
        return pieces(self.descriptor, self.start, self.label.length)

    def read_into(self, target: memoryview, digest: Digest) -> None:
        """Read the copy with system calls, which release the GIL for other ranks' threads.

        Raises:
            OSError: the file is shorter.
        """
        at = 0
        while at < len(target):
            count = os.preadv(self.descriptor, [target[at : at + PIECE_BYTES]], self.start + at)
            if not count:
                raise OSError("the copy was truncated")
            digest.update(target[at : at + count])
            at += count

    def is_unchanged(self) -> bool:
        return self.label in area.read_labels(self.descriptor)


class _Route(NamedTuple):
    """A rank and one partner that receives its copies, as `address:port#node`."""

    rank: ConnectedRank
    partner: str


class _CopyKey(msgspec.Struct):
    """A witness's answer."""

    key: str


class CopyKeys:
    """Gets the keys with which this node signs copies for other nodes from a witness."""

    def __init__(self, credential: NodeCredential, members: tuple[Member, ...]) -> None:
        self._witnesses = [
            WitnessClient(member, member.trust(as_node=True), credential.token, KEY_SECONDS)
            for member in members
        ]
        #: (partner node, job, rank) -> key.
        self._keys: dict[tuple[str, str, int], bytes] = {}

    def get(self, partner: str, rank: ConnectedRank) -> bytes:
        """Return the key for a rank's copies. Raises OSError if no witness gives one."""
        cache_key = (partner, rank.job, rank.rank)
        if cache_key not in self._keys:
            query = urlencode({"node": partner, "job": rank.job, "rank": rank.rank})
            for witness in self._witnesses:
                with contextlib.suppress(*REQUEST_ERRORS):
                    body = witness.get(f"/v1/copy-key?{query}", HEADER_BYTES_MAX)
                    key = msgspec.json.decode(body, type=_CopyKey).key
                    self._keys[cache_key] = bytes.fromhex(key)
                    break
            else:
                raise OSError(f"no witness gives a key for copies to {partner}")
        return self._keys[cache_key]

    def forget(self, partner: str, rank: ConnectedRank) -> None:
        """Ask again for the next copy: the partner may have another credential now."""
        self._keys.pop((partner, rank.job, rank.rank), None)


class CopySender:
    """Sends the newest copies of this node's ranks to their partner nodes."""

    def __init__(self, settings: PartnerSettings) -> None:
        self._settings = settings
        self._slots = Path(settings.slots)
        self._store = CopyStore(settings)
        #: Of the ranks that have a slot: the last step that was sent, and that was held.
        self._sent: dict[_Route, int] = {}
        self._held: dict[ConnectedRank, int] = {}
        #: How long each rank's last copy took to send, and all of the last ones to hold.
        self._send_seconds: dict[_Route, float] = {}
        self._hold_seconds: dict[ConnectedRank, float] = {}
        self._holding: dict[ConnectedRank, threading.Thread] = {}
        self._asked_to_hold = threading.Event()
        #: When the folder of slots had last changed as it was read, and its ranks.
        self._listed: tuple[int, dict[ConnectedRank, Path]] | None = None
        self._counts = CopyCounts()
        self._counted = CopyCounts()
        #: (partner, job) -> until when. A job whose copies are refused must not pause others.
        self._paused: dict[tuple[str, str], float] = {}
        #: Routes whose partner did not take the last complete copy.
        self._failing: set[_Route] = set()
        credential = settings.credential
        self._copy_keys = CopyKeys(credential, settings.members) if credential else None

    def run(self) -> None:
        """Hold and send new copies for ever."""
        threading.Thread(target=_repeat, args=(self._hold_if_asked,), daemon=True).start()
        _repeat(self.send_new)

    def _hold_if_asked(self) -> None:
        self._store.unmap_removed()
        if self._asked_to_hold.wait(TIDY_SECONDS):
            self.hold_new()

    def hold_new(self) -> list[threading.Thread]:
        """Start a thread for each copy that is due to be held for sending; return them."""
        ranks = self._ranks()
        self._holding = {
            rank: thread for rank, thread in self._holding.items() if thread.is_alive()
        }
        self._held = {rank: step for rank, step in self._held.items() if rank in ranks}
        begun = []
        for rank, path in ranks.items():
            with contextlib.suppress(OSError), _opened(path) as descriptor:
                label = _first_of_interval(descriptor, rank)
                if label and label.step > self._held.get(rank, -1) and rank not in self._holding:
                    self._held[rank] = label.step
                    thread = threading.Thread(target=self._hold, args=(rank, path, label))
                    thread.daemon = True
                    thread.start()
                    self._holding[rank] = thread
                    begun.append(thread)
        return begun

    def send_new(self) -> int:
        """Send the newest copy of each rank, if it was not sent yet; return how many."""
        now = time.monotonic()
        self._paused = {key: until for key, until in self._paused.items() if until > now}
        ranks = self._ranks()
        if not ranks:
            self._asked_to_hold.clear()
        before = dict(self._send_seconds)
        # No rank's copy waits for the second one of another.
        routes = [_Route(rank, rank.partner) for rank in ranks]
        routes += [_Route(rank, rank.second_partner) for rank in ranks if rank.second_partner]
        sent = sum(
            self._send_newest(route, ranks[route.rank])
            for route in routes
            if (route.partner, route.rank.job) not in self._paused
        )
        for known in (self._sent, self._send_seconds):
            for route in known.keys() - routes:
                del known[route]
        self._failing &= set(routes)
        for rank in self._hold_seconds.keys() - ranks.keys():
            del self._hold_seconds[rank]
        if self._counts != self._counted:
            self._counted = msgspec.structs.replace(self._counts)
            replace_file(
                Path(self._settings.folder, COUNTS_FILE), msgspec.json.encode(self._counts)
            )
        if self._send_seconds != before:
            self._write_times(ranks)
        return sent

    def _ranks(self) -> dict[ConnectedRank, Path]:
        """Return the ranks that have a partner, each with its copy area.

        Those of an earlier start are left out. The partner would refuse their copies, which pauses
        the job's others too, or take them in place of newer ones.
        """
        try:
            changed = self._slots.stat().st_mtime_ns  # the agent replaces a file to change it
        except OSError:
            return {}
        if (listed := self._listed) is not None and listed[0] == changed:
            return listed[1]
        is_settled = abs(time.time() - changed / 1e9) > SETTLED_SECONDS
        found = described_ranks(self._slots)
        newest = of_newest_start(found)
        found = {rank: path for rank, path in found.items() if rank.partner and rank in newest}
        self._listed = (changed, found) if is_settled else None
        return found

    def _write_times(self, ranks: dict[ConnectedRank, Path]) -> None:
        """Notify the ranks of how long a copy has to stay, and how often one can be sent."""
        seconds = sum(self._send_seconds.values())
        sending = list({route.rank for route in self._send_seconds})
        can_hold = self._store.has_room(sending)
        for rank in sending:
            with contextlib.suppress(OSError), _opened(ranks[rank]) as descriptor:
                stay = seconds
                if can_hold and area.read_send_every(descriptor) is not None:
                    holding = self._hold_seconds.get(
                        rank, rank.copy_bytes / _ASSUMED_HOLD_BYTES_PER_SECOND
                    )
                    stay = min(seconds, holding)
                area.write_transfer_time(descriptor, stay, round_seconds=seconds)

    def _hold(self, rank: ConnectedRank, path: Path, label: area.Label) -> None:
        began = time.monotonic()

        def fill(target: memoryview) -> str:
            digest = Digest()
            source.read_into(target, digest)
            self._hold_seconds[rank] = time.monotonic() - began
            return str(digest) if source.is_unchanged() else ""

        with contextlib.suppress(OSError), _opened(path) as descriptor:
            source = _Source(descriptor, label, area.half_offset(rank.copy_bytes, label.half))
            if self._store.keep(rank, label.step, label.length, fill):
                return
        self._counts.failures += 1

    def _send_newest(self, route: _Route, path: Path) -> bool:
        rank = route.rank
        with contextlib.suppress(OSError), contextlib.ExitStack() as files:
            own_area = descriptor = files.enter_context(_opened(path))
            is_held = bool(area.read_send_every(descriptor))
            if is_held:
                self._asked_to_hold.set()
                descriptor = files.enter_context(_opened(self._store.path(rank)))
            label = next(iter(area.read_labels(descriptor)), None)
            if not label or not _is_to_send(label, rank) or label.step <= self._sent.get(route, -1):
                return False
            if is_held and (label.attempt != rank.attempt or rank not in self._held):
                return False
            start = area.half_offset(rank.copy_bytes, label.half)
            start = area.half_start(descriptor, label.half) if is_held else start
            source = _Source(descriptor, label, start)
            if is_sent := self._send(route, source):
                area.write_sent_step(own_area, label.step)
                self._failing.discard(route)
            elif source.is_unchanged():
                self._failing.add(route)
            refusing = (failing.partner for failing in self._failing if failing.rank == rank)
            area.write_refusing_node(own_area, min(refusing, default="").partition("#")[2])
            return is_sent
        return False

    def _send(self, route: _Route, source: _Source) -> bool:
        """Send a copy; return whether the partner has it."""
        rank = route.rank
        label = source.label
        own = self._settings.credential
        header = CopyHeader(
            rank=rank,
            step=label.step,
            streamed=label.length,
            digest=digest_kind(),
            sender=own.node if own is not None else "",
            tenant=site_tenant(rank.tenant),
        )
        address, _, partner = route.partner.partition("#")
        began = time.monotonic()
        try:
            keys = self._copy_keys
            key = keys.get(partner, rank) if keys is not None else self._settings.keys[0]
            answer = self._transfer(address, header, key, source)
        except ConnectionRefusedError:
            self._counts.failures += 1
            self._paused[route.partner, rank.job] = time.monotonic() + CLOSED_RETRY_SECONDS
            return False
        except OSError, ValueError:
            answer = None
        if answer in (KEPT, NOT_KEPT):
            self._send_seconds[route] = time.monotonic() - began
        if answer == KEPT:
            self._sent[route] = label.step
            self._counts.sent_bytes += label.length
            return True
        self._counts.failures += 1
        if source.is_unchanged():  # else the next copy is there already
            self._paused[route.partner, rank.job] = time.monotonic() + RETRY_SECONDS
            if self._copy_keys is not None:
                self._copy_keys.forget(partner, rank)
        return False

    def _transfer(self, endpoint: str, header: CopyHeader, key: bytes, source: _Source) -> bytes:
        """Return the partner's last answer."""
        address, _, port = endpoint.rpartition(":")
        with socket.create_connection((address, int(port)), TIMEOUT_SECONDS) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            nonce = receive(connection, NONCE_BYTES)
            send_header(connection, key, nonce, msgspec.json.encode(header))
            if (answer := receive(connection, 1)) != GO_ON:
                return answer
            digest = Digest()
            began = time.monotonic()
            sent = 0
            for piece in source.pieces():
                digest.update(piece)
                connection.sendall(piece)
                sent += len(piece)
                limit = self._settings.bytes_per_second
                if limit and (early := began + sent / limit - time.monotonic()) > 0:
                    time.sleep(early)
            found = str(digest) if source.is_unchanged() else ""
            send_header(connection, key, nonce, found.encode())
            return receive(connection, 1)


def _repeat(work: Callable[[], object]) -> None:
    while True:
        try:
            if work():
                continue
        except OSError as error:
            print(f"partner copies: {error}", file=sys.stderr)
        time.sleep(POLL_SECONDS)


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    descriptor = open_rank_file(path)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _is_to_send(label: area.Label, rank: ConnectedRank) -> bool:
    """Return whether a label is of a per-step copy of valid size. Labels are untrusted."""
    return label.cause == area.EACH_STEP and 0 < label.length <= rank.copy_bytes


def _first_of_interval(descriptor: int, rank: ConnectedRank) -> area.Label | None:
    """Return the first copy at or after a multiple of the send interval, if there is one.

    With this rule all nodes hold the same step.
    """
    every = area.read_send_every(descriptor)
    if not every:
        return None
    labels = [label for label in area.read_labels(descriptor) if _is_to_send(label, rank)]
    if len(labels) == 2 and labels[0].step // every > labels[1].step // every:
        return labels[0]
    return next((label for label in labels if label.step % every == 0), None)

"""The in-memory store of rank state copies: those received from a partner, and those to send."""

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from collectors.agent.base.slots import SLOTS_MAX, ConnectedRank, described_ranks, user_share
from collectors.agent.copies.partner import NO_ROOM_FILE, PartnerSettings, kept_bytes
from collectors.agent.copies.partner_messages import PIECE_BYTES
from collectors.runtime.files import replace_file
from outrider.base.system.host_memory import free_bytes
from outrider.protocol import area
from outrider.protocol.copy_budget import unused_claims, use_of, why_over_budget
from outrider.protocol.wire import UNREADABLE

#: Part of the file system for the copies of one sender. This node's ranks of the same job need
#: about as much as the sender's, so a job that fits stays below it.
SENDER_PART: Final = 0.6
#: Longest time between two calls of `CopyStore.unmap_removed`, seconds.
TIDY_SECONDS: Final = 1.0


class _CopyOrigin(msgspec.Struct):
    """What the description of a kept copy has besides its `ConnectedRank`."""

    sender: str = ""


def pieces(descriptor: int, start: int, length: int) -> Iterator[memoryview]:
    """Yield a part of a file in one buffer. A mapping would let the file's owner end this process.

    Raises:
        OSError: the file is shorter.
    """
    buffer = memoryview(bytearray(min(PIECE_BYTES, length)))
    end = start + length
    while start < end:
        count = os.preadv(descriptor, [buffer[: end - start]], start)
        if not count:
            raise OSError("the copy was truncated")
        yield buffer[:count]
        start += count


class CopyStore:
    """A copy area for each slot, with its description beside it."""

    def __init__(self, settings: PartnerSettings) -> None:
        self._folder = Path(settings.folder)
        self._bytes_max = settings.bytes_max
        self._slots = Path(settings.slots)
        self._budget_bytes = settings.budget_bytes
        #: Stay mapped: to map a gigabyte again for each copy takes as long as to receive it.
        self._areas: dict[Path, tuple[int, area.CopyArea]] = {}
        for rank, path in described_ranks(self._folder).items():  # 0.5.0 left out the user
            with contextlib.suppress(OSError):
                for end in (".copy", ".json"):
                    path.with_suffix(end).replace(self.path(rank).with_suffix(end))

    def path(self, rank: ConnectedRank, slot: int | None = None) -> Path:
        """Return where the copy area of a rank is, or that of another slot of its job."""
        job = quote(rank.job_at_partner, safe="")
        return self._folder / f"{job}.{rank.slot if slot is None else slot}.copy"

    def keep(
        self,
        rank: ConnectedRank,
        step: int,
        length: int,
        fill: Callable[[memoryview], str],
        sender: str = "",
    ) -> bool:
        """Replace the older copy of a rank; return whether the new one is whole.

        Args:
            rank, step, length: of the copy.
            fill: writes the copy, and returns its digest; empty: it is damaged.
            sender: the node to whose part of the memory it counts.

        Raises:
            OSError: there is no room.
        """
        kept = self._area_for(rank, length, sender)
        label = area.Label(
            half=kept.spare(),
            state="writing",
            attempt=rank.attempt,
            step=step,
            length=length,
            taken_ns=time.monotonic_ns(),
            cause=area.EACH_STEP,
        )
        kept.set_label(label)
        with kept.view(label) as target:
            digest = fill(target)
        if digest:
            kept.set_label(dataclasses.replace(label, state="whole", digest=digest))
        return bool(digest)

    def has_room(self, ranks: list[ConnectedRank]) -> bool:
        """Return whether copies of these ranks fit."""
        new = (rank for rank in ranks if not self.path(rank).exists())
        needed = sum(area.area_bytes(_room(rank.copy_bytes)) for rank in new)
        free = os.statvfs(self._folder)
        is_beyond_limit = 0 < self._bytes_max < kept_bytes(self._folder) + needed
        is_over_budget = bool(needed and self._why_over_budget(needed))
        return 2 * needed <= free.f_bavail * free.f_frsize and not (
            is_beyond_limit or is_over_budget
        )

    def unmap_removed(self) -> None:
        """Release the memory of areas that the agent has removed."""
        for path, (inode, _) in list(self._areas.items()):
            with contextlib.suppress(OSError):
                if path.stat().st_ino == inode:
                    continue
            self._areas.pop(path, None)

    def _open(self, path: Path) -> area.CopyArea:
        inode = path.stat().st_ino
        known = self._areas.get(path)
        if known is None or known[0] != inode:
            known = self._areas[path] = inode, area.CopyArea.open(path)
        return known[1]

    def _area_for(self, rank: ConnectedRank, length: int, sender: str) -> area.CopyArea:
        """Open the rank's area, or create it; memory is reserved, so that no write can fail."""
        path = self.path(rank)
        about = path.with_suffix(".json")
        described = msgspec.json.encode(msgspec.to_builtins(rank) | {"sender": sender})
        with contextlib.suppress(OSError, ValueError):
            if self._open(path).room >= length and about.read_bytes() == described:
                return self._open(path)
        self._areas.pop(path, None)
        room = _room(length)
        if why := self._why_no_room(rank, room, sender):
            (self._folder / NO_ROOM_FILE).touch(mode=0o600)
            raise OSError(why)
        area.create(path, copy_bytes=room)
        with path.open("rb+") as file:
            os.posix_fallocate(file.fileno(), 0, area.area_bytes(room))
        replace_file(about, described, private=True)
        return self._open(path)

    def _why_no_room(self, rank: ConnectedRank, room: int, sender: str) -> str:
        path = self.path(rank)
        size = area.area_bytes(room)
        free = os.statvfs(self._folder)
        total = kept_bytes(self._folder, without=path) + size
        if size > free.f_bavail * free.f_frsize or 0 < self._bytes_max < total:
            return f"no room for two copies of {room} bytes in {self._folder}"
        # The copies of a node's ranks are of use only together. Launchers number them in a row.
        count = min(max(1, rank.node_ranks), SLOTS_MAX)
        first = rank.slot - rank.slot % count
        others = {self.path(rank, slot) for slot in range(first, first + count)} - {path}
        missing = 1 + sum(not other.exists() for other in others)
        if why := self._why_over_budget(missing * size - use_of([path]).size_bytes, rank):
            return why
        own = self._bytes_of(sender, without=path) + size
        if sender and own > SENDER_PART * free.f_blocks * free.f_frsize:
            return f"{sender} has used its part of {self._folder}"
        return ""

    def _why_over_budget(self, more_bytes: int, rank: ConnectedRank | None = None) -> str:
        """Judge memory that is taken from the claim of a rank's job, and from no other claim."""
        job = rank.job_at_partner if rank else ""
        user = user_share(rank, self._slots, self._folder, more_bytes) if rank else None
        own = (*self._slots.glob("*.copy"), *self._slots.glob("*.previous"))
        kept = list(self._folder.glob("*.copy"))
        use = use_of({*own, *kept})
        claims = (held.claim for held in described_ranks(self._slots) if held.job_at_partner != job)
        more_bytes += unused_claims(claims, kept)
        return why_over_budget(more_bytes, use, free_bytes(), self._budget_bytes, user)

    def _bytes_of(self, sender: str, without: Path) -> int:
        total = 0
        for path in set(self._folder.glob("*.copy")) - {without}:
            with contextlib.suppress(OSError, *UNREADABLE):
                about = msgspec.json.decode(
                    path.with_suffix(".json").read_bytes(), type=_CopyOrigin
                )
                total += path.stat().st_size if about.sender == sender else 0
        return total


def _room(length: int) -> int:
    return length + length // 16

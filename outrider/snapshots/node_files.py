"""Write the small files of a node's ranks as one file, which gets the name of each as a hard link.

To create and sync a file costs a shared file system far more than a link. The first rank that has
its file ready collects those of the others through a local socket, and writes for all. Each rank
returns only when its own name is durable, and writes a plain file itself if that is not confirmed.

    node file   magic and format, number of parts; slot and length of each; then their bytes

A reader takes the slot from the file's name (`slot-00003.*`), so it need not know the node.
"""

import collections
import contextlib
import errno
import os
import re
import socket
import struct
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, NamedTuple

from outrider.base.system import node_peers
from outrider.base.system.atomic_files import sync_folder
from outrider.snapshots import files
from outrider.snapshots.fence import check_fence
from outrider.snapshots.layout import job_folder
from outrider.snapshots.node_poller import folder_topic

#: How long a rank waits for the files of ranks that train in step with it.
GATHER_SECONDS = 1.0
#: How much longer the others wait for it to write them.
CONFIRM_SECONDS = 10.0
#: The same two as a run ends. Its ranks need not end together, and their exits wait for the files.
END_GATHER_SECONDS = 0.5
END_CONFIRM_SECONDS = 2.0

#: A snapshot whose small files all ranks write at about the same time.
CommonSnapshot = Literal["periodic", "final"]
#: Does as `files.replace`.
Replace = Callable[[Path, bytes], None]

_MAGIC: Final = b"OUTNODE1"
_HEAD: Final = struct.Struct("<8sI")
_ROW: Final = struct.Struct("<II")
#: A guest's message begins with the lengths of its file's name and content.
_LENGTHS: Final = struct.Struct("<II")
_CONFIRMED: Final = b"1"
_FIRST_PAUSE_SECONDS: Final = 0.01
#: The name of a rank's file, alone or in the folder of a step.
_NAME: Final = re.compile(r"(?:step-[\w.]+/)?slot-(\d{5,})\.[\w.-]+")


def read(path: Path) -> bytes:
    """Return a rank's small file, whether it is plain or part of a node file.

    Raises:
        OSError: it cannot be read, or the node file is damaged or of a later format.
    """
    with open(path, "rb") as file:
        head = file.read(_HEAD.size)
        if not head.startswith(_MAGIC[:-1]):
            return head + file.read()
        with contextlib.suppress(struct.error, ValueError):
            magic, count = _HEAD.unpack(head)
            if magic != _MAGIC:
                found = magic[-1:].decode()
                raise OSError(errno.EINVAL, f"a node file of format {found}, not 1", str(path))
            left = os.fstat(file.fileno()).st_size - _HEAD.size
            rows = list(_ROW.iter_unpack(file.read(min(count * _ROW.size, left))))
            if left == count * _ROW.size + sum(length for _, length in rows):
                index = [slot for slot, _ in rows].index(_slot_of(path.name))
                file.seek(sum(length for _, length in rows[:index]), os.SEEK_CUR)
                return file.read(rows[index][1])
    raise OSError(errno.EINVAL, "a damaged node file", str(path))


class Batch(NamedTuple):
    """The files of one kind and snapshot, as one of their ranks expects them.

    Attributes:
        name: equal on these ranks, and different for any other files in the same folder.
        slots: the ranks of the job that have such a file; None: all.
        stops_waiting: given the slots that are missing, returns whether to write without them.
        seconds: how long to wait for them; None: `GATHER_SECONDS`.
        spans_steps: the ranks may be at different steps, and each file is in its step's folder.
        confirm_seconds: how much longer a rank waits for their writing; None: `CONFIRM_SECONDS`.
    """

    name: str
    slots: Collection[int] | None = None
    stops_waiting: Callable[[Collection[int]], bool] = lambda _: False
    seconds: float | None = None
    spans_steps: bool = False
    confirm_seconds: float | None = None

    @property
    def gather_seconds(self) -> float:
        """How long the collecting rank waits at most."""
        return GATHER_SECONDS if self.seconds is None else self.seconds

    @property
    def longest_wait_seconds(self) -> float:
        """After how long any other rank writes its own file."""
        confirm = CONFIRM_SECONDS if self.confirm_seconds is None else self.confirm_seconds
        return self.gather_seconds + confirm


def final_batch(
    name: str, has_written: Callable[[int], bool], slots: Collection[int] | None = None
) -> Batch:
    """Return a batch of a run's last snapshot.

    Early ranks wait a moment for the others. A late one, whose exit ends the job, waits for none.

    Args:
        has_written: returns whether a slot's file is in the shared folder.
    """
    return Batch(
        f"final {name}",
        slots,
        lambda missing: all(map(has_written, missing)),
        END_GATHER_SECONDS,
        confirm_seconds=END_CONFIRM_SECONDS,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFiles:
    """Writes one rank's small files with those of its node. For any thread but the training's.

    Attributes:
        slots: of the job's ranks on this node.
        has_lost_state: returns whether a rank's state is lost. The others then give up their
            snapshots, so none of them is waited for.
    """

    root: Path
    job: str
    fence: int
    slots: range
    has_lost_state: Callable[[], bool] = lambda: False

    def replacer(self, batch: Batch) -> Replace:
        """Return what replaces this rank's file of a batch. That also raises StaleFenceError."""
        return lambda path, content: self._write(path, content, batch, _replace_all)

    def add(self, path: Path, content: bytes, batch: Batch) -> None:
        """Write a file unless it exists, after the folder's other names are durable.

        Raises:
            OSError, StaleFenceError: it was not written.
        """
        self._write(path, content, batch, _add_all)

    def replace_missing(self, name: str, find: Callable[[], Mapping[Path, bytes]]) -> None:
        """Write files that any rank of the node can supply, in one rank at a time.

        Args:
            name: of these files, as for a `Batch`.
            find: returns the content of those that are missing or outdated.

        Raises:
            OSError, StaleFenceError: they were not written.
        """
        folder = job_folder(self.root, self.job)
        folder.mkdir(parents=True, exist_ok=True)
        with node_peers.turn(f"{folder_topic(folder)} {self.fence} {name}", GATHER_SECONDS):
            found = find()
            check_fence(self.root, self.job, self.fence)
            for path in found:
                path.parent.mkdir(parents=True, exist_ok=True)
            _replace_all(found)

    def _write(
        self,
        path: Path,
        content: bytes,
        batch: Batch,
        store: Callable[[Mapping[Path, bytes]], None],
    ) -> None:
        folder = path.parents[1] if batch.spans_steps else path.parent
        name = str(path.relative_to(folder))
        found = {name: content}
        slots = {slot for slot in self.slots if batch.slots is None or slot in batch.slots}
        if len(slots) < 2:
            store({path: content})
            return

        def stops_waiting(missing: Collection[int]) -> bool:
            return self.has_lost_state() or batch.stops_waiting(missing)

        meeting = node_peers.meet(f"{folder_topic(folder)} {self.fence} {batch.name}")
        guests: list[socket.socket] = []
        try:
            if meeting is not None:
                try:
                    if meeting.is_host:
                        guests = _gather(
                            meeting.socket, found, slots, stops_waiting, batch.gather_seconds
                        )
                    elif _hand_over(meeting.socket, name, content, batch.longest_wait_seconds):
                        return
                finally:
                    node_peers.leave(meeting.socket)
            check_fence(self.root, self.job, self.fence)  # the caller's check is seconds old
            store({folder / other: part for other, part in found.items()})
            for guest in guests:
                with contextlib.suppress(OSError):
                    guest.send(_CONFIRMED, socket.MSG_NOSIGNAL)
        finally:
            node_peers.leave(*guests)


def _hand_over(host: socket.socket, name: str, content: bytes, seconds: float) -> bool:
    """Send a file to the rank that collects them; return whether that has written it."""
    host.settimeout(seconds)
    message = _LENGTHS.pack(len(name), len(content)) + name.encode() + content
    try:
        host.sendall(message, socket.MSG_NOSIGNAL)
        return host.recv(1) == _CONFIRMED
    except OSError:
        return False


def _gather(
    listener: socket.socket,
    found: dict[str, bytes],
    slots: set[int],
    stops_waiting: Callable[[Collection[int]], bool],
    seconds: float,
) -> list[socket.socket]:
    """Add the other ranks' files to `found`; return the connections of those ranks."""
    guests = []
    deadline = time.monotonic() + seconds
    pause = _FIRST_PAUSE_SECONDS
    while (missing := slots - set(map(_slot_of, found))) and time.monotonic() < deadline:
        if not node_peers.wait_readable(listener, min(pause, deadline - time.monotonic())):
            with contextlib.suppress(OSError):
                if stops_waiting(missing):
                    break
            pause *= 2
        for guest in node_peers.accept_guests(listener):
            try:
                name, content = _receive(guest)
            except OSError, ValueError:
                node_peers.leave(guest)
                continue
            found[name] = content
            guests.append(guest)
    return guests


def _receive(guest: socket.socket) -> tuple[str, bytes]:
    """Return the name and content of a guest's file. Raises ValueError unless it is whole."""
    guest.settimeout(GATHER_SECONDS)
    with guest.makefile("rb") as stream:

        def take(size: int) -> bytes:
            if len(data := stream.read(size)) < size:
                raise ValueError("the rank has ended")
            return data

        name, content = map(take, _LENGTHS.unpack(take(_LENGTHS.size)))
    _slot_of(name.decode())
    return name.decode(), content


def _slot_of(name: str) -> int:
    if not (match := _NAME.fullmatch(name)):
        raise ValueError(f"{name!r} is not the name of a rank's file")
    return int(match[1])


def _by_node_file(found: Mapping[Path, bytes]) -> list[dict[Path, bytes]]:
    """Group files by folder. A node file has one part for each slot, so a second gets another."""
    groups: dict[tuple[Path, int], dict[Path, bytes]] = {}
    counts = collections.Counter[tuple[Path, int]]()
    for path, content in found.items():
        owner = path.parent, _slot_of(path.name)
        groups.setdefault((path.parent, counts[owner]), {})[path] = content
        counts[owner] += 1
    return list(groups.values())


def _add_all(found: Mapping[Path, bytes]) -> None:
    def add(source: Path, path: Path) -> None:
        with contextlib.suppress(FileExistsError):
            os.link(source, path)

    for group in _by_node_file(found):
        sync_folder(next(iter(group)).parent)
        files.write_linked(list(group), _chunks(group), add)


def _replace_all(found: Mapping[Path, bytes]) -> None:
    for group in _by_node_file(found):
        if len(group) == 1:
            files.replace(*group.popitem())
        else:
            files.write_linked(list(group), _chunks(group), files.link_over)


def _chunks(group: Mapping[Path, bytes]) -> list[bytes]:
    """Return the bytes of a node file; of a plain one if it has a single part."""
    if len(group) == 1:
        return list(group.values())
    rows = (_ROW.pack(_slot_of(path.name), len(content)) for path, content in group.items())
    return [_HEAD.pack(_MAGIC, len(group)), *rows, *group.values()]

"""Give a waiting spare the imports and the compile caches of the nodes that train.

A spare asks the deputies, which are spread over the job's slots, for the files that it lacks. So
the cost grows with the number of spares, and not with the size of the job. The connection is an
`AuthenticatedChannel`; a job without a secret supplies nothing.

    spare:  Fetch      deputy:  Offer
    spare:  Read       deputy:  Part      (any number of times)
"""

import asyncio
import contextlib
import math
import os
import random
import shutil
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import Annotated, Final

import msgspec

from outrider.launcher import compile_caches
from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.compile_caches import CacheFile
from outrider.launcher.handshake import AuthenticationError
from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.messages import Fetch, LauncherMember, encode
from outrider.launcher.threads import in_thread
from outrider.protocol.wire import UNREADABLE

PART_BYTES: Final = 1 << 20
#: What one node sends to all spares together, beside its training.
BYTES_PER_SECOND: Final = 50e6
#: The newest files that a node offers, and what a spare accepts from all nodes together.
FILES_MAX: Final = 20_000
BYTES_MAX: Final = 4 << 30
#: A spare asks again after the first time while there is news, then ever less often. Seconds.
FIRST_WAIT_SECONDS: Final = 5.0
LONGEST_WAIT_SECONDS: Final = 600.0
#: How long an answer may take, seconds.
ANSWER_SECONDS: Final = 60.0

_Index = Annotated[int, msgspec.Meta(ge=0)]


class OfferedFolder(msgspec.Struct, frozen=True):
    """A cache. `default_of`: its kind, if it is in the usual place for that kind on its node."""

    path: str
    default_of: str
    files: list[CacheFile]


class Offer(msgspec.Struct, frozen=True):
    """What a node has. `records`: the encoded `ImportRecord` of each local rank, once known."""

    records: list[str] = []
    folders: list[OfferedFolder] = []


class _Read(msgspec.Struct, frozen=True):
    folder: _Index
    file: _Index
    offset: _Index


class _Part(msgspec.Struct, frozen=True):
    content: bytes


class Supplier:
    """The side of a node that trains.

    Args:
        imports: returns the records that its own standbys are prepared from.

    Attributes:
        folders: kind and path of the caches that its ranks use.
    """

    def __init__(self, imports: Callable[[], list[ImportRecord] | None]) -> None:
        self.folders: set[tuple[str, str]] = set()
        self._imports = imports
        self._offer = Offer()
        self._line = b""
        self._offered_t = -math.inf
        self._turn = asyncio.Lock()

    async def serve(self, channel: AuthenticatedChannel) -> None:
        """Answer a spare until it disconnects. Raises what the channel raises."""
        async with self._turn:
            if time.monotonic() - self._offered_t >= FIRST_WAIT_SECONDS:
                self._offer = await in_thread(_make_offer, self._imports(), set(self.folders))
                self._line = msgspec.json.encode(self._offer) + b"\n"
                self._offered_t = time.monotonic()
            offer, line = self._offer, self._line
        await self._send(channel, line)
        while line := await asyncio.wait_for(channel.receive(), ANSWER_SECONDS):
            read = msgspec.json.decode(line, type=_Read)
            try:
                folder = offer.folders[read.folder]
                file = folder.files[read.file]
            except IndexError:
                return
            content = await in_thread(
                compile_caches.read_part, Path(folder.path), file, read.offset, PART_BYTES
            )
            await self._send(channel, msgspec.json.encode(_Part(content)) + b"\n")

    async def _send(self, channel: AuthenticatedChannel, line: bytes) -> None:
        async with self._turn:
            channel.send(line)
            await asyncio.sleep(len(line) / BYTES_PER_SECOND)


def _make_offer(imports: list[ImportRecord] | None, folders: Collection[tuple[str, str]]) -> Offer:
    defaults = compile_caches.default_folders()
    kinds = {path: kind if defaults.get(kind) == path else "" for kind, path in sorted(folders)}
    entries = []
    for path in kinds:
        files = compile_caches.list_files(Path(path), time.time())
        entries += [([files[number] for number in entry], path) for entry in _entries(files)]
    offered = {path: OfferedFolder(path, kind, []) for path, kind in kinds.items()}
    size_bytes = count = 0
    for files, path in sorted(entries, key=lambda entry: entry[0][-1], reverse=True):
        size_bytes += sum(file.size_bytes for file in files)
        count += len(files)
        if size_bytes > BYTES_MAX or count > FILES_MAX:
            break
        offered[path].files.extend(files)
    return Offer([record.encode().decode() for record in imports or ()], list(offered.values()))


def _entries(files: Sequence[CacheFile]) -> list[list[int]]:
    """Return the indices of each folder's files, oldest first. Triton has a folder per kernel."""
    folders: dict[str, list[int]] = {}
    for number, file in enumerate(files):
        folders.setdefault(os.path.dirname(file.name), []).append(number)
    return [sorted(numbers, key=files.__getitem__) for numbers in folders.values()]


class Receiver:
    """The side of a spare.

    Args:
        connect: returns an authenticated connection to a launcher.
        on_imports: called with the imports of a node that trains.
        say: shows one line to the operator.

    Attributes:
        untried: the received files with which no attempt has made a step yet.
    """

    def __init__(
        self,
        connect: Callable[[LauncherMember], Awaitable[AuthenticatedChannel]],
        on_imports: Callable[[list[ImportRecord]], None],
        say: Callable[[str], None],
    ) -> None:
        self._connect = connect
        self._on_imports = on_imports
        self._log = say
        self.untried: list[str] = []
        self._received_files = 0
        self._received_bytes = 0
        self._warnings: set[str] = set()

    async def follow(self, sources: Sequence[LauncherMember]) -> None:
        """Keep this node up to date during one attempt, until the task is cancelled."""
        began = time.monotonic()
        imports: list[str] = []
        supplier_of_imports = None
        while True:
            before = self._received_files
            for source in random.sample(sources, len(sources)):
                offered = await self.fetch(source)
                if offered and offered != imports and supplier_of_imports in (None, source):
                    imports = offered
                    supplier_of_imports = source
                    self._on_imports([ImportRecord.decode(text.encode()) for text in imports])
            if self._received_files > before:
                self._log(
                    f"this spare has received {self._received_files} files "
                    f"({self._received_bytes / 1e6:.0f} MB) of the job's compile caches"
                )
                began = time.monotonic()
            # A first step may take an hour. Its results are fetched a quarter of that time later.
            seconds = max(FIRST_WAIT_SECONDS, (time.monotonic() - began) / 4)
            await asyncio.sleep(min(seconds, LONGEST_WAIT_SECONDS))

    async def fetch(self, source: LauncherMember) -> list[str]:
        """Copy the files that this node lacks from a launcher; return its imports."""
        offer = Offer()
        with (
            contextlib.suppress(OSError, ValueError, AuthenticationError, *UNREADABLE),
            contextlib.closing(await self._connect(source)) as channel,
        ):
            channel.send(encode(Fetch()))
            offer = msgspec.json.decode(await _answer(channel), type=Offer)
            defaults = await in_thread(compile_caches.default_folders)
            for index, folder in enumerate(offer.folders):
                target = Path(defaults.get(folder.default_of, folder.path))
                await self._fetch_folder(channel, index, folder, target)
        return offer.records

    async def _fetch_folder(
        self, channel: AuthenticatedChannel, index: int, folder: OfferedFolder, target: Path
    ) -> None:
        for numbers in await in_thread(_missing, target, folder.files):
            files = {number: folder.files[number] for number in numbers}
            size_bytes = sum(file.size_bytes for file in files.values())
            try:
                if self._received_bytes + size_bytes > BYTES_MAX:
                    raise OSError(f"they have more than {BYTES_MAX >> 30} GiB")
                entry = await in_thread(_NewEntry, target, list(files.values()))
            except OSError as error:
                if (text := str(error)) not in self._warnings:
                    self._warnings.add(text)
                    self._log(f"warning: this spare lacks compile caches: {text}")
                return
            try:
                if await _fetch_entry(channel, index, files, entry):
                    self.untried += map(str, entry.paths)
                    await in_thread(entry.publish)
                    self._received_files += len(files)
                    self._received_bytes += size_bytes
            finally:
                await in_thread(entry.close)


async def _fetch_entry(
    channel: AuthenticatedChannel, folder: int, files: dict[int, CacheFile], entry: _NewEntry
) -> bool:
    """Return whether all files have arrived. One that has changed is offered again later."""
    for number, file in files.items():
        offset = 0
        while offset < file.size_bytes:
            channel.send(msgspec.json.encode(_Read(folder, number, offset)) + b"\n")
            content = msgspec.json.decode(await _answer(channel), type=_Part).content
            offset += len(content)
            if not content or offset > file.size_bytes:
                return False
            await in_thread(entry.append, file, content)
    return True


def _missing(folder: Path, files: Sequence[CacheFile]) -> list[list[int]]:
    entries = (
        [number for number in entry if not os.path.lexists(folder / files[number].name)]
        for entry in _entries(files)
    )
    return list(filter(None, entries))


class _NewEntry:
    """The files of one folder. They appear when all are complete, and never replace others."""

    def __init__(self, cache: Path, files: Sequence[CacheFile]) -> None:
        self.paths = [compile_caches.prepare_target(cache, file.name) for file in files]
        if shutil.disk_usage(cache).free < sum(file.size_bytes for file in files) + BYTES_MAX // 4:
            raise OSError(f"{cache} has too little free space")
        self._staged = Path(tempfile.mkdtemp(dir=cache, prefix="."))
        self._lock = threading.Lock()  # a cancelled task does not stop its thread
        for path in self.paths:
            (self._staged / path.name).touch(0o600)

    def append(self, file: CacheFile, content: bytes) -> None:
        with self._lock, open(self._staged / os.path.basename(file.name), "ab") as staged:
            staged.write(content)

    def publish(self) -> None:
        with self._lock:
            try:
                self._staged.rename(self.paths[0].parent)
            except OSError:  # it is not empty: add to it in the order in which the compiler did
                for path in self.paths:
                    with contextlib.suppress(FileExistsError):
                        os.link(self._staged / path.name, path)

    def close(self) -> None:
        with self._lock:
            shutil.rmtree(self._staged, ignore_errors=True)


async def _answer(channel: AuthenticatedChannel) -> bytes:
    return await asyncio.wait_for(channel.receive(), ANSWER_SECONDS)

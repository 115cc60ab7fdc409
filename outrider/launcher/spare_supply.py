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
from concurrent.futures import Future
from pathlib import Path
from typing import Annotated, Final, TypeVar

import msgspec

from outrider.launcher import compile_caches
from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.compile_caches import CacheFile
from outrider.launcher.handshake import AuthenticationError
from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.messages import Fetch, LauncherMember, encode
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
_Result = TypeVar("_Result")


class OfferedFolder(msgspec.Struct, frozen=True):
    """A cache. `default_of`: its kind, if it is in the usual place for that kind on its node."""

    path: str
    default_of: str
    files: list[CacheFile]


class Offer(msgspec.Struct, frozen=True):
    """What a node has. `imports`: an encoded `ImportRecord`; empty: none is known yet."""

    imports: str = ""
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
        imports: returns the record that its own warm process is prepared from.

    Attributes:
        folders: kind and path of the caches that its ranks use.
    """

    def __init__(self, imports: Callable[[], ImportRecord | None]) -> None:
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
                self._offer = await _in_thread(_make_offer, self._imports(), set(self.folders))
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
            content = await _in_thread(
                compile_caches.read_part, Path(folder.path), file, read.offset, PART_BYTES
            )
            await self._send(channel, msgspec.json.encode(_Part(content)) + b"\n")

    async def _send(self, channel: AuthenticatedChannel, line: bytes) -> None:
        async with self._turn:
            channel.send(line)
            await asyncio.sleep(len(line) / BYTES_PER_SECOND)


def _make_offer(imports: ImportRecord | None, folders: Collection[tuple[str, str]]) -> Offer:
    defaults = compile_caches.default_folders()
    kinds = {path: kind if defaults.get(kind) == path else "" for kind, path in sorted(folders)}
    found = [
        (file, path)
        for path in kinds
        for file in compile_caches.list_files(Path(path), time.time())
    ]
    offered = {path: OfferedFolder(path, kind, []) for path, kind in kinds.items()}
    room = BYTES_MAX
    for file, path in sorted(found, reverse=True)[:FILES_MAX]:
        if (room := room - file.size_bytes) < 0:
            break
        offered[path].files.append(file)
    return Offer(imports.encode().decode() if imports else "", list(offered.values()))


class Receiver:
    """The side of a spare.

    Args:
        connect: returns an authenticated connection to a launcher.
        on_imports: called with the imports of a node that trains.
        say: shows one line to the operator.
    """

    def __init__(
        self,
        connect: Callable[[LauncherMember], Awaitable[AuthenticatedChannel]],
        on_imports: Callable[[ImportRecord], None],
        say: Callable[[str], None],
    ) -> None:
        self._connect = connect
        self._on_imports = on_imports
        self._log = say
        self._received_files = 0
        self._received_bytes = 0
        self._warnings: set[str] = set()

    async def follow(self, sources: Sequence[LauncherMember]) -> None:
        """Keep this node up to date during one attempt, until the task is cancelled."""
        began = time.monotonic()
        imports = ""
        supplier_of_imports = None
        while True:
            before = self._received_files
            for source in random.sample(sources, len(sources)):
                offered = await self.fetch(source)
                if offered and offered != imports and supplier_of_imports in (None, source):
                    imports = offered
                    supplier_of_imports = source
                    self._on_imports(ImportRecord.decode(imports.encode()))
            if self._received_files > before:
                self._log(
                    f"this spare has received {self._received_files} files "
                    f"({self._received_bytes / 1e6:.0f} MB) of the job's compile caches"
                )
                began = time.monotonic()
            # A first step may take an hour. Its results are fetched a quarter of that time later.
            seconds = max(FIRST_WAIT_SECONDS, (time.monotonic() - began) / 4)
            await asyncio.sleep(min(seconds, LONGEST_WAIT_SECONDS))

    async def fetch(self, source: LauncherMember) -> str:
        """Copy the files that this node lacks from a launcher; return its imports."""
        offer = Offer()
        with (
            contextlib.suppress(OSError, ValueError, AuthenticationError, *UNREADABLE),
            contextlib.closing(await self._connect(source)) as channel,
        ):
            channel.send(encode(Fetch()))
            offer = msgspec.json.decode(await _answer(channel), type=Offer)
            defaults = await _in_thread(compile_caches.default_folders)
            for index, folder in enumerate(offer.folders):
                target = Path(defaults.get(folder.default_of, folder.path))
                await self._fetch_folder(channel, index, folder, target)
        return offer.imports

    async def _fetch_folder(
        self, channel: AuthenticatedChannel, index: int, folder: OfferedFolder, target: Path
    ) -> None:
        for number in await _in_thread(_missing, target, folder.files):
            file = folder.files[number]
            try:
                if self._received_bytes + file.size_bytes > BYTES_MAX:
                    raise OSError(f"they have more than {BYTES_MAX >> 30} GiB")
                new = await _in_thread(_NewFile, target, file)
            except OSError as error:
                if (text := str(error)) not in self._warnings:
                    self._warnings.add(text)
                    self._log(f"warning: this spare lacks compile caches: {text}")
                return
            try:
                while new.size_bytes < file.size_bytes:
                    channel.send(msgspec.json.encode(_Read(index, number, new.size_bytes)) + b"\n")
                    content = msgspec.json.decode(await _answer(channel), type=_Part).content
                    if not content:
                        break  # it has changed, and is offered again later
                    await _in_thread(new.write, content)
            finally:
                await _in_thread(new.close)
            self._received_files += new.size_bytes == file.size_bytes
            self._received_bytes += new.size_bytes


def _missing(folder: Path, files: Sequence[CacheFile]) -> list[int]:
    return [index for index, file in enumerate(files) if not os.path.lexists(folder / file.name)]


class _NewFile:
    """A file that gets its name when it is complete, and never replaces another."""

    def __init__(self, folder: Path, file: CacheFile) -> None:
        self._path = compile_caches.prepare_target(folder, file.name)
        self._expected_bytes = file.size_bytes
        self.size_bytes = 0
        if shutil.disk_usage(folder).free < file.size_bytes + BYTES_MAX // 4:
            raise OSError(f"{folder} has too little free space")
        self._file = tempfile.NamedTemporaryFile(dir=self._path.parent, prefix=".")  # noqa: SIM115

    def write(self, content: bytes) -> None:
        self._file.write(content)
        self._file.flush()
        self.size_bytes += len(content)

    def close(self) -> None:
        with self._file, contextlib.suppress(FileExistsError):
            if self.size_bytes == self._expected_bytes:
                os.link(self._file.name, self._path)


async def _answer(channel: AuthenticatedChannel) -> bytes:
    return await asyncio.wait_for(channel.receive(), ANSWER_SECONDS)


async def _in_thread(function: Callable[..., _Result], *arguments: object) -> _Result:
    """Call a function that uses files. A mount that hangs must not hold the launcher's exit."""
    result: Future[_Result] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(function(*arguments))
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="compile caches", daemon=True).start()
    return await asyncio.wrap_future(result)

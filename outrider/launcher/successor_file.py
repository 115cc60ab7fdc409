"""Let a launcher that starts late find a coordinator that took over.

Such a launcher, on a repaired node or in a new pod, has only the job's endpoint. So a launcher that
took over writes its address into the job's folder of snapshots, which all nodes share. The file is
a hint: it counts only while a coordinator answers there.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import msgspec

from outrider.launcher.threads import in_thread
from outrider.launcher.transport import ANSWER_SECONDS, Address
from outrider.protocol.wire import UNREADABLE
from outrider.snapshots import files
from outrider.snapshots.layout import job_folder


class _Entry(msgspec.Struct, frozen=True):
    """The file. `endpoint` distinguishes this job from another submission of the same name."""

    endpoint: Address
    coordinator: Address


class SuccessorFile:
    """The file with the address of a coordinator that took over.

    Args:
        root: folder of all snapshots.
        endpoint: that of the first node.
    """

    def __init__(self, root: str, job: str, endpoint: Address) -> None:
        self._root = root
        self._job = job
        self._endpoint = endpoint
        self._work: asyncio.Future[Any] | None = None

    async def announce(self, own: Address) -> bool:
        """Write where the job is coordinated now; return whether that succeeded."""

        def write() -> bool:
            content = msgspec.json.encode(_Entry(self._endpoint, own))
            files.replace(job_folder(self._root, self._job) / "COORDINATOR", content)
            return True

        return bool(await self._in_thread(write))

    async def find(self, own: Address) -> Address | None:
        """Return where another launcher has announced itself; None: nowhere."""

        def read() -> _Entry:
            content = (job_folder(self._root, self._job) / "COORDINATOR").read_bytes()
            return msgspec.json.decode(content, type=_Entry)

        entry = await self._in_thread(read)
        if entry is None or entry.endpoint != self._endpoint or entry.coordinator == own:
            return None
        return entry.coordinator

    async def _in_thread[Result](self, work: Callable[[], Result]) -> Result | None:
        """Return a result, or None. A mount that hangs holds one thread, and not the exit."""
        if self._work is None or self._work.done():
            self._work = result = in_thread(work)
            with contextlib.suppress(OSError, ValueError, *UNREADABLE):  # also TimeoutError
                return await asyncio.wait_for(asyncio.shield(result), ANSWER_SECONDS)
        return None

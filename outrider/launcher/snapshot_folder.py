"""Claim a job's snapshot folder for its coordinator, and prepare it for each attempt."""

import asyncio
import os
from typing import Final

from outrider.launcher.link_state import LinkState
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import raise_fence, read_fence
from outrider.snapshots.fixed_size import FixedSize, read_fixed_size
from outrider.snapshots.layout import job_folder
from outrider.snapshots.writer_claim import WriterClaim

#: How long a shared file system may take to raise the fence, seconds.
FENCE_SECONDS: Final = 10.0
#: How long another job that writes the snapshot folder may take to end, seconds.
WRITER_SECONDS: Final = 45.0


class SnapshotFolder:
    """The folder of one job. Its storage may hang, so all access is in threads."""

    def __init__(self, state: LinkState) -> None:
        self._state = state
        self._root = state.options.snapshots
        self._job = state.options.plan.job
        self._claim: WriterClaim | None = None
        self._is_own = False

    async def claim(self, launch: str, *, takes_over: bool = False) -> str:
        """Become the writer of the job's snapshot folder, or return why that cannot be.

        One submission may run several trials, so the claim also names this start and this process.

        Args:
            takes_over: from another coordinator of this job.
        """
        self._is_own |= takes_over
        if not self._root or (self._claim and self._claim.is_held):
            return ""
        start = self._state.options.plan.first_attempt

        def replaces(other: str) -> bool:
            theirs = other.removeprefix(f"{launch}/").partition("/")[0]
            is_earlier = theirs.isdecimal() and int(theirs) < start
            return other.startswith(f"{launch}/") and (self._is_own or is_earlier)

        loop = asyncio.get_running_loop()
        claim = self._claim = WriterClaim(
            job_folder(self._root, self._job),
            f"{launch}/{start}/{self._state.node}:{os.getpid()}",
            lambda text: loop.call_soon_threadsafe(self._state.log, f"warning: {text}"),
            replaces,
        )
        deadline = self._state.clock.now() + WRITER_SECONDS
        if conflict := await asyncio.to_thread(claim.take):
            self._state.log(f"{conflict}. Waiting up to {WRITER_SECONDS:g} s for it to end")
        while conflict and self._state.clock.now() < deadline:
            conflict = await asyncio.to_thread(claim.take)
        self._is_own |= not conflict
        return conflict

    async def release(self) -> None:
        """End the claim, if there is one."""
        if self._claim is not None:
            await asyncio.to_thread(self._claim.release)

    async def raise_fence(self, fence: int) -> int:
        """Keep earlier attempts from writing snapshots; return the new fence, at least `fence`."""
        root = self._root
        if not root:
            return fence
        try:
            async with asyncio.timeout(FENCE_SECONDS):
                # In two steps: on a full disk the ranks still need a fence that is not stale.
                fence = max(fence, (await asyncio.to_thread(read_fence, root, self._job)).fence + 1)
                fence = (await asyncio.to_thread(raise_fence, root, self._job, fence)).fence
        except (TimeoutError, OSError, SnapshotError, ValueError) as error:
            reason = " ".join(str(error).split()) or f"no answer in {FENCE_SECONDS:g} s"
            self._state.log(f"warning: {root}: {reason}: old processes may still write snapshots")
        return fence

    async def fixed_size(self, world: int) -> FixedSize | None:
        """Return how many ranks the saved state needs; None: any number will do.

        Args:
            world: the ranks of the last attempt, which are kept if the folder cannot be read.
        """
        folder = job_folder(self._root, self._job)
        try:
            async with asyncio.timeout(FENCE_SECONDS):
                return await asyncio.to_thread(read_fixed_size, folder)
        except (TimeoutError, SnapshotError) as error:
            reason = str(error) or f"{folder}: no answer in {FENCE_SECONDS:g} s"
            return (
                FixedSize(world, f"no other number is known to fit ({reason})") if world else None
            )

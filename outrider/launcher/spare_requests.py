"""Ask for a node with the command of `--request-spare`, and withdraw what is no longer needed.

Each lost node leads to one request: when a spare takes its place, or earlier, while the job waits
for want of one. The launcher that coordinates makes the requests.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from outrider.base.system.site_commands import fill, run_command, unsafe_value

#: How long the command may take, seconds.
REQUEST_SECONDS: Final = 60.0
#: Waits before each of its tries, seconds. A scheduler may be busy, or restarting.
REQUEST_WAITS_SECONDS: Final = (0.0, 2.0, 30.0, 120.0, 600.0)
#: How long a withdrawal may take, and may delay the launcher's exit, seconds.
WITHDRAW_SECONDS: Final = 10.0
#: What sbatch prints, and what it prints with `--parsable`.
_SUBMITTED: Final = re.compile(r"Submitted batch job (\d+)(?: on cluster (\w[\w.-]*))?")
_PARSABLE: Final = re.compile(r"(\d+)(?:;(\w[\w.-]*))?")


@dataclass(eq=False, slots=True)
class _Request:
    """One request. `cancel`: the command that takes it out of Slurm's queue, if known."""

    lost: str
    withdrawn: asyncio.Event = field(default_factory=asyncio.Event)
    cancel: list[str] = field(default_factory=list)
    task: asyncio.Task[None] | None = None


class SpareRequests:
    """The requests of one launcher.

    Args:
        command: has a script on its standard input run on one more node.
        script: returns that script, given the lost node.
        say: shows one line to the operator.
        spawn: runs a task for as long as the launcher lives.
    """

    def __init__(
        self,
        command: Sequence[str],
        script: Callable[[str], str],
        say: Callable[[str], None],
        spawn: Callable[[Awaitable[object]], asyncio.Task[None]],
    ) -> None:
        self._command = command
        self._script = script
        self._log = say
        self._spawn = spawn
        self._requests: list[_Request] = []
        self._of_this_wait: dict[str, _Request] = {}

    def on_waiting(self, missing: Collection[str]) -> None:
        """Ask once for each node that the job is waiting for."""
        for lost in sorted(set(missing).difference(self._of_this_wait)):
            request = self._of_this_wait[lost] = _Request(lost)
            request.task = self._spawn(self._follow(request))
            self._requests.append(request)

    def on_attempt(self, lost: Collection[str]) -> None:
        """End the wait: the next attempt lacks these nodes of the one before, and no others."""
        self.on_waiting(lost)
        for name, request in self._of_this_wait.items():
            if name not in lost:
                request.withdrawn.set()
        self._of_this_wait = {}

    def on_job_end(self) -> None:
        """Withdraw all requests."""
        for request in self._requests:
            request.withdrawn.set()

    async def close(self) -> None:
        """Wait for the withdrawals. Other requests stay, because the job may continue elsewhere."""
        if tasks := [each.task for each in self._requests if each.task and each.withdrawn.is_set()]:
            await asyncio.wait(tasks, timeout=WITHDRAW_SECONDS)

    async def _follow(self, request: _Request) -> None:
        warning = f"warning: no spare in place of {request.lost}: {self._command[0]}"
        if (failure := unsafe_value(self._command, {"lost": request.lost})) is not None:
            self._log(f"{warning}: {failure}")
            return
        while not await self._submit(request, warning):
            if request.withdrawn.is_set() or self._of_this_wait.get(request.lost) is not request:
                return
        await request.withdrawn.wait()
        if request.cancel:
            failure = (await run_command(request.cancel, WITHDRAW_SECONDS)).failure
            subject = f"the request for a spare in place of {request.lost}"
            self._log(
                f"warning: {subject} was not withdrawn: scancel: {failure}"
                if failure
                else f"withdrew {subject}, unless it has started"
            )

    async def _submit(self, request: _Request, warning: str) -> bool:
        """Run the command until it succeeds, a few times; return whether it has."""
        lost = request.lost
        for number, seconds in enumerate(REQUEST_WAITS_SECONDS, start=1):
            if await _is_set_within(request.withdrawn, seconds):
                break
            words = fill(self._command, {"lost": lost})
            result = await run_command(words, REQUEST_SECONDS, self._script(lost))
            if result.failure is None:
                self._log(f"asked for a spare in place of {lost}: {result.output or 'accepted'}")
                request.cancel = _cancel_command(words[0], result.output)
                return True
            self._log(f"{warning}: {result.failure} (try {number} of {len(REQUEST_WAITS_SECONDS)})")
        return False


def _cancel_command(program: str, output: str) -> list[str]:
    """Return the command that cancels a job while it is pending. Once started, it is a spare."""
    found = _SUBMITTED.fullmatch(output)
    if found is None and os.path.basename(program) == "sbatch":  # another's number may be anything
        found = _PARSABLE.fullmatch(output)
    if found is None:
        return []
    job, cluster = found.groups()
    return ["scancel", "--state=PENDING", *([f"--clusters={cluster}"] if cluster else []), job]


async def _is_set_within(event: asyncio.Event, seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False

"""A model of the operator on call, who does what a page says and nothing else."""

import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable
from typing import Final

from alerts.webhook_schema import Data

#: From a page to the operator's command, seconds. Outrider has this long to recover by itself.
REACTION_SECONDS: Final = 90.0
#: The part of a page about a job that is down.
DOWN_JOB: Final = re.compile(r"Job (?P<job>\S+) (?:is down:|has failed at) (?P<text>.*?) State: ")
_ADVICE: Final = "To bring it back: "
_COMMAND: Final = re.compile(r"`outrider ([^`]+)`")
#: Repairs after which a page says to release the node.
_NODE_REPAIRS: Final = frozenset({"reset_gpu", "reboot_node", "replace_part"})


class OnCall:
    """Follows pages.

    Args:
        repair: repairs a node, which takes time.
        run: runs a command of Outrider, given as its words.
        submit: submits a job again.
        is_down: whether a job still needs help.

    Attributes:
        commands: how often a job needed a person.
    """

    def __init__(
        self,
        repair: Callable[[str], Awaitable[None]],
        run: Callable[[list[str]], Awaitable[None]],
        submit: Callable[[str], None],
        is_down: Callable[[str], bool],
    ) -> None:
        self.commands = 0
        self._repair = repair
        self._run = run
        self._submit = submit
        self._is_down = is_down
        self._in_repair: set[str] = set()
        #: Job -> the text of the newest page about it.
        self._newest: dict[str, str] = {}

    async def handle(self, page: Data) -> None:
        """Do what a page recommends."""
        node = page.subject.node
        work = [self._help(job, text) for job, text in DOWN_JOB.findall(page.reason or "")]
        if node is not None and (page.repair in _NODE_REPAIRS or page.culprit == "node"):
            work.append(self._repair_and_release(node))
        await asyncio.gather(*work)

    async def _repair_and_release(self, node: str) -> None:
        if node not in self._in_repair:
            self._in_repair.add(node)
            await self._repair(node)
            self._in_repair.discard(node)
            await self._run(["release", node])

    async def _help(self, job: str, text: str) -> None:
        self._newest[job] = text
        await asyncio.sleep(REACTION_SECONDS)
        if self._newest[job] != text or not self._is_down(job):
            return
        advice = text.partition(_ADVICE)[2]
        if "submit it again" in advice:
            self.commands += 1
            self._submit(job)
        for words in map(shlex.split, _COMMAND.findall(advice)):
            if words[0] == "release":
                await self._repair_and_release(words[1])
            elif self._is_down(job):
                self.commands += 1
                await self._run(words)
                await asyncio.sleep(REACTION_SECONDS)

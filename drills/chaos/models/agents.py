"""Emulated agents: they send heartbeats, and keep a signal until a witness has acknowledged it."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from drills.chaos.site import ChaosSite
from drills.chaos.story import WITNESSES
from outrider.protocol.wire import signal_id
from outrider.signals import Signal

#: First and longest wait of an agent after a failure, seconds.
RETRY_SECONDS: Final = (0.1, 2.0)


class EmulatedAgents:
    """The agents of all nodes. `reaches`: whether the network lets them reach a witness.

    Attributes:
        dead: nodes without power.
        muted: nodes whose heartbeats are lost; `delayed`: whose signals wait in their spools.
    """

    def __init__(
        self,
        site: ChaosSite,
        nodes: Sequence[str],
        tasks: asyncio.TaskGroup,
        reaches: Callable[[str], bool] = lambda witness: True,
    ) -> None:
        self._reaches = reaches
        self.dead: set[str] = set()
        self.muted: set[str] = set()
        self.delayed: set[str] = set()
        self._site = site
        self._nodes = nodes
        self._tasks = tasks
        self._boots: Counter[str] = Counter()
        self._numbers = itertools.count(1)
        self._spools: dict[tuple[str, str], list[Signal]] = {}

    async def send_heartbeats(self) -> None:
        """Send until cancelled."""
        for seq in itertools.count(1):
            reporting = [node for node in self._nodes if node not in self.dead | self.muted]
            for witness in filter(self._reaches, WITNESSES):
                for node in reporting:
                    self._site.send_heartbeat(witness, node, f"boot{self._boots[node]}", seq)
            await asyncio.sleep(1.0)

    def report(self, node: str, signal: Signal) -> None:
        """Send a node's signal to every witness."""
        name = signal_id(node, "boot", 1, next(self._numbers))
        signal = replace(signal, t=time.monotonic(), node=node, id=name)
        for witness in WITNESSES:
            spool = self._spools.setdefault((node, witness), [])
            if not spool:
                self._tasks.create_task(self._send(node, witness, spool))
            spool.append(signal)

    def cut_power(self, node: str) -> None:
        """Silence a node; what it has not sent is lost."""
        self.dead.add(node)
        self._boots[node] += 1
        for witness in WITNESSES:
            self._spools.pop((node, witness), []).clear()

    async def _send(self, node: str, witness: str, spool: list[Signal]) -> None:
        delay = RETRY_SECONDS[0]
        while spool and node not in self.dead:
            batch = [*spool]
            can_send = self._reaches(witness) and node not in self.delayed
            if can_send and await self._site.send_signals(witness, node, batch):
                del spool[: len(batch)]
            else:
                await asyncio.sleep(delay)
                delay = min(2 * delay, RETRY_SECONDS[1])

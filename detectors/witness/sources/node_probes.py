"""Probe a silent node from the witness, where no agent does; and note agents that are stopped."""

import asyncio
import socket
from collections.abc import Callable, Iterable

from outrider.base.system.clock import Clock
from outrider.config.agent import AgentSection
from outrider.model.fleet import Fleet
from outrider.protocol.probes import PROBES_MAX, Answer, Prober, address_family
from outrider.protocol.wire import STOPPING_LAG, Heartbeat
from outrider.signals import BY_WITNESS, Signal


class _AsyncioLoop:
    """The running event loop as a `ProbeLoop`."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock

    def watch(self, source: socket.socket, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().add_reader(source, callback)

    def unwatch(self, source: socket.socket) -> None:
        asyncio.get_running_loop().remove_reader(source)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_later(seconds, callback)


class NodeProbes:
    """Gives its findings to `observe`, as signals of the kind `probe`."""

    def __init__(
        self, agent: AgentSection, fleet: Fleet, clock: Clock, observe: Callable[[Signal], None]
    ) -> None:
        self._ports = (agent.udp_port, agent.closed_port)
        self._clock = clock
        self._observe = observe
        self._prober = Prober(_AsyncioLoop(clock), "", agent.probe_seconds)
        self._asking: dict[str, asyncio.Task[None]] = {}
        self._slots = asyncio.Semaphore(PROBES_MAX)
        self.set_fleet(fleet)

    def set_fleet(self, fleet: Fleet) -> None:
        """Take the addresses of another fleet."""
        self._addresses = {node.node: node.address for node in fleet.nodes}

    def on_heartbeats(self, beats: Iterable[Heartbeat]) -> None:
        """Report the agents whose last heartbeat is among these."""
        for beat in beats:
            if beat.lag_s == STOPPING_LAG:
                self.report(beat.node, "stopping")

    def ask(self, node: str) -> None:
        """Probe a node, unless that is under way."""
        if node not in self._asking:
            task = self._asking[node] = asyncio.get_running_loop().create_task(self._probe(node))
            task.add_done_callback(lambda _: self._asking.pop(node, None))

    async def close(self) -> None:
        """Start no further probe, and let those under way close their sockets."""
        self._addresses = {}
        self._observe = lambda _signal: None
        await asyncio.gather(*self._asking.values(), return_exceptions=True)

    async def _probe(self, node: str) -> None:
        async with self._slots:
            if (address := await self._resolve(node)) is None:
                self.report(node, "unsent")
                return
            answers: asyncio.Queue[Answer] = asyncio.Queue()
            self._prober.probe(address, *self._ports, lambda answer, _: answers.put_nowait(answer))
            self.report(node, await answers.get())

    async def _resolve(self, node: str) -> str | None:
        if not (name := self._addresses.get(node)):
            return None
        try:
            found = await asyncio.get_running_loop().getaddrinfo(
                name, None, family=address_family(name), type=socket.SOCK_DGRAM
            )
        except OSError, UnicodeError:
            return None
        return str(found[0][4][0])

    def report(self, node: str, answer: str) -> None:
        """Give the result of a probe to the engine."""
        data = {"by": BY_WITNESS, "answer": answer}
        self._observe(
            Signal(t=self._clock.monotonic(), kind="probe", node=node, value=answer, data=data)
        )

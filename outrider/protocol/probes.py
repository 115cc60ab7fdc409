"""Find out over UDP whether a node's kernel and its agent answer. Agents and witnesses do that."""

import os
import socket
from collections.abc import Callable
from typing import Literal, Protocol

from outrider.base.system.clock import Clock
from outrider.protocol.wire import NONCE_BYTES, PROBE_ANSWER, probe_question

#: Answers to a probe; see `Prober`.
Answer = Literal["reply", "mute", "refused", "none"]
#: Concurrent probes; further ones are dropped (a witness asks again).
PROBES_MAX = 64


class ProbeLoop(Protocol):
    """What a probe needs of an event loop."""

    @property
    def clock(self) -> Clock: ...

    def watch(self, source: socket.socket, callback: Callable[[], None]) -> None: ...

    def unwatch(self, source: socket.socket) -> None: ...

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None: ...


def address_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def classify(agent: str, closed: str) -> Answer:
    """Return the answer for the state of both ports: `reply`, `refused` or `silent`."""
    if agent == "reply":
        return "reply"
    if agent == "refused":
        return "refused"
    return "mute" if closed in ("refused", "reply") else "none"


class Prober:
    """Probes other nodes over UDP: the agent's port with a nonce, and a closed port.

    | agent's port | closed port | answer |
    | --- | --- | --- |
    | reply | any | `reply`: the agent is alive |
    | silent | refused | `mute`: the kernel answers, the process does not (stopped, or hung) |
    | refused | any | `refused`: the kernel answers, the process has ended |
    | silent | silent | `none`: the host or the path is down; a firewall that drops looks the same |

    Cost: four datagrams. Privileges: none. Source: measured on loopback, veth and bridge. Kernels
    limit the rate of refusals, so each port is probed twice. The loop is not blocked.

    Args:
        own_address: from which probes are sent; empty: any of this machine.
        seconds: how long to wait for answers.
    """

    def __init__(self, loop: ProbeLoop, own_address: str, seconds: float) -> None:
        self.loop = loop
        self.own_address = own_address
        self.seconds = seconds
        self.running = 0

    def probe(
        self, address: str, port: int, closed_port: int, done: Callable[[Answer, float], None]
    ) -> bool:
        """Start a probe; `done` gets the answer and the seconds it took.

        Returns:
            False if too many probes are running.
        """
        if self.running >= PROBES_MAX:
            return False
        self.running += 1
        _Probe(self, address, port, closed_port, done).start()
        return True


class _Probe:
    def __init__(
        self,
        prober: Prober,
        address: str,
        port: int,
        closed_port: int,
        done: Callable[[Answer, float], None],
    ) -> None:
        self._prober = prober
        self._loop = prober.loop
        self._done = done
        self._question = probe_question(os.urandom(NONCE_BYTES))
        self._targets = {"agent": (address, port), "closed": (address, closed_port)}
        self._sockets: dict[str, socket.socket] = {}
        self._results = {"agent": "silent", "closed": "silent"}
        self._finished = False
        self._started_at = self._loop.clock.monotonic()

    def start(self) -> None:
        for name, target in self._targets.items():
            flags = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
            channel = socket.socket(address_family(target[0]), flags)
            self._sockets[name] = channel
            try:
                channel.bind((self._prober.own_address, 0))
                channel.connect(target)
            except OSError:
                continue  # no route: counts as silent
            self._loop.watch(channel, lambda name=name: self._receive(name))  # type: ignore[misc]
        seconds = self._prober.seconds
        self._send()
        self._loop.call_later(seconds / 2, self._send)
        self._loop.call_later(seconds, self._finish)

    def _send(self) -> None:
        for name, channel in list(self._sockets.items()):
            if not self._finished and self._results[name] == "silent":
                try:
                    channel.send(self._question)
                except ConnectionRefusedError:
                    self._record(name, "refused")
                except OSError:
                    pass

    def _receive(self, name: str) -> None:
        try:
            datagram = self._sockets[name].recv(64)
        except ConnectionRefusedError:
            self._record(name, "refused")
        except OSError:
            pass
        else:
            if datagram == PROBE_ANSWER + self._question[len(PROBE_ANSWER) :]:
                self._record(name, "reply")

    def _record(self, name: str, result: str) -> None:
        self._results[name] = result
        if self._results["agent"] in ("reply", "refused"):
            self._finish()

    def _finish(self) -> None:
        if self._finished:
            return
        self._finished = True
        self._prober.running -= 1
        for channel in self._sockets.values():
            self._loop.unwatch(channel)
            channel.close()
        answer = classify(self._results["agent"], self._results["closed"])
        self._done(answer, self._loop.clock.monotonic() - self._started_at)

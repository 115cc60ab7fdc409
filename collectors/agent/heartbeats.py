"""The agent's UDP traffic: heartbeats to the witnesses, and probes of other nodes."""

import os
import socket
from collections.abc import Callable
from typing import Literal

from collectors.agent.loop import EventLoop
from outrider.config.witness import Member
from outrider.errors import InputError
from outrider.protocol.credentials import AgentCredential
from outrider.protocol.wire import (
    HEARTBEAT_VERSION,
    NONCE_BYTES,
    PROBE_ANSWER,
    Heartbeat,
    pack_heartbeat,
    probe_answer,
    probe_question,
)

#: Datagrams handled in one turn of the loop, so that a flood cannot delay heartbeats.
DATAGRAMS_MAX = 64
#: Answers to a probe; see `Prober`.
Answer = Literal["reply", "mute", "refused", "none"]
#: Concurrent probes; further ones are dropped (a witness asks again).
PROBES_MAX = 64


class HeartbeatSocket:
    """One UDP socket at the node's address.

    `answered`: probes answered. `unknown`: other datagrams. `unsent`: datagrams that
    the kernel refused.

    Raises:
        InputError: the address or port is not available.
    """

    def __init__(self, address: str, port: int) -> None:
        flags = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        self._socket = socket.socket(address_family(address), flags)
        try:
            self._socket.bind((address, port))
        except OSError as error:
            self._socket.close()
            raise InputError(
                f"UDP port {port} at {address}: {error.strerror}", key="agent.udp_port"
            ) from None
        self.port: int = self._socket.getsockname()[1]
        self.answered = 0
        self.unknown = 0
        self.unsent = 0

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, datagram: bytes, address: tuple[str, int]) -> None:
        """Send without waiting; count a failure (the next heartbeat follows soon)."""
        try:
            self._socket.sendto(datagram, address)
        except OSError:
            self.unsent += 1

    def answer(self) -> None:
        """Answer the probes that have arrived."""
        for _ in range(DATAGRAMS_MAX):
            try:
                datagram, address = self._socket.recvfrom(64)
            except BlockingIOError:
                return
            except OSError:
                continue  # an ICMP error for an earlier datagram
            reply = probe_answer(datagram)
            if reply is None:
                self.unknown += 1
                continue
            self.answered += 1
            self.send(reply, address)

    def close(self) -> None:
        self._socket.close()


class HeartbeatSender:
    """Sends signed heartbeats to all witnesses.

    Args:
        port: the socket to send from.
        addresses: (address, port) of each witness.
        credential: signs them.
        name: (node, boot, start).
        lag: returns the delay of the agent's loop, seconds.
        monotonic: returns the monotonic time, seconds.
    """

    def __init__(
        self,
        port: HeartbeatSocket,
        addresses: list[tuple[str, int]],
        credential: AgentCredential,
        name: tuple[str, str, int],
        lag: Callable[[], float],
        monotonic: Callable[[], float],
    ) -> None:
        self._port = port
        self._addresses = addresses
        self._credential = credential
        self._name = name
        self._lag = lag
        self._monotonic = monotonic
        self.seq = 0

    def send(self) -> None:
        """Send one heartbeat to every witness."""
        self.seq += 1
        heartbeat = Heartbeat(
            HEARTBEAT_VERSION,
            *self._name,
            self.seq,
            self._monotonic(),
            self._lag(),
            self._credential.generation,
        )
        datagram = pack_heartbeat(heartbeat, self._credential.keys)
        for address in self._addresses:
            self._port.send(datagram, address)


def encode_host(address: str) -> bytes:
    """Return a host name or address for the resolver, which would load IDNA's tables for a text."""
    return address.encode("ascii" if address.isascii() else "idna")


def heartbeat_addresses(
    members: tuple[Member, ...], family: socket.AddressFamily
) -> list[tuple[str, int]]:
    """Resolve where each witness receives heartbeats; done once, at the start.

    Raises:
        InputError: a name cannot be resolved.
    """
    addresses = []
    for member in members:
        try:
            found = socket.getaddrinfo(
                encode_host(member.address), member.heartbeat_port, family, socket.SOCK_DGRAM
            )
        except OSError as error:
            raise InputError(
                f"witness {member.name}: address {member.address!r}: {error}",
                key="witness.members",
            ) from None
        addresses.append((str(found[0][4][0]), member.heartbeat_port))
    return addresses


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
        loop: the agent's loop.
        own_address: the node's address, from which probes are sent.
        seconds: how long to wait for answers.
    """

    def __init__(self, loop: EventLoop, own_address: str, seconds: float) -> None:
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

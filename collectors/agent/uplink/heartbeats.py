"""The agent's UDP traffic: heartbeats to the witnesses, and answers to probes."""

import socket
from collections.abc import Callable

from outrider.base.errors import InputError
from outrider.config.witness import Member
from outrider.protocol.credentials import AgentCredential
from outrider.protocol.probes import address_family
from outrider.protocol.wire import (
    HEARTBEAT_VERSION,
    STOPPING_LAG,
    Heartbeat,
    pack_heartbeat,
    probe_answer,
)

#: Datagrams handled in one turn of the loop, so that a flood cannot delay heartbeats.
DATAGRAMS_MAX = 64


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

    def send(self, *, is_last: bool = False) -> None:
        """Send one heartbeat to every witness. `is_last`: the agent is being stopped."""
        self.seq += 1
        heartbeat = Heartbeat(
            HEARTBEAT_VERSION,
            *self._name,
            self.seq,
            self._monotonic(),
            STOPPING_LAG if is_last else self._lag(),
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

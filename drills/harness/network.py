"""The drill's network: an address for each node, cut links, and lossy paths for heartbeats.

Each node has its own network namespace where that is allowed, else an address 127.0.0.x. With
namespaces the drill's own process moves into a new namespace with a bridge; each node
has its own one and is connected to the bridge by a veth pair. The machine's own network is not
changed, and the kernel removes everything when the processes end.
"""

import asyncio
import os
import random
import shutil
import subprocess
from dataclasses import dataclass
from typing import Literal, Protocol, cast

#: Addresses of the bridge (host part 1) and the nodes (host part 10 + index) in the namespaces.
#: The range is never routed (RFC 5737), so a configuration that is left names nobody's machine. Its
#: upper half is for the services of Kubernetes. 192.0.2.0/24 is avoided: some sandboxes use it.
SUBNET = "198.51.100"
PREFIX_BITS = 25
#: A bridge without a configured address takes the lowest one of its ports, and changes it when a
#: node is added; existing nodes would then lose their connections.
BRIDGE_MAC = "02:00:0a:4d:00:01"


class Network(Protocol):
    """What the drill needs of a network."""

    kind: Literal["namespaces", "loopback"]

    def hub_address(self) -> str:
        """Return the address of witnesses and scheduler."""
        ...

    def node_address(self, index: int) -> str:
        """Return the address of node `index`."""
        ...

    def attach(self, index: int, pid: int) -> None:
        """Connect the namespace of process `pid` to the bridge as node `index`."""
        ...

    def cut(self, index: int) -> bool:
        """Cut the node's link; return False if it has no own one."""
        ...

    def mend(self, index: int) -> None:
        """Connect a link again that was cut."""
        ...

    def block(self, index: int) -> None:
        """Lose everything that witnesses and scheduler send to a node."""
        ...

    def unblock(self, index: int) -> None:
        """End `block`."""
        ...


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True, timeout=60)


@dataclass
class Namespaces:
    """A network namespace for each node."""

    kind: Literal["namespaces", "loopback"] = "namespaces"

    def hub_address(self) -> str:
        return f"{SUBNET}.1"

    def node_address(self, index: int) -> str:
        return f"{SUBNET}.{10 + index}"

    def attach(self, index: int, pid: int) -> None:
        _ip(
            "link", "add", f"node{index}", "type", "veth", "peer", "name", "eth0", "netns", str(pid)
        )
        _ip("link", "set", f"node{index}", "master", "bridge0", "up")
        script = (
            f"ip link set lo up && ip addr add {self.node_address(index)}/{PREFIX_BITS} dev eth0 "
            "&& ip link set eth0 up"
        )
        subprocess.run(
            ["nsenter", "-t", str(pid), "-n", "sh", "-c", script],
            check=True,
            capture_output=True,
            timeout=60,
        )

    def detach(self, index: int) -> None:
        """Remove the link of a node that ended, so that its index can be used again."""
        subprocess.run(
            ["ip", "link", "del", f"node{index}"], check=False, capture_output=True, timeout=60
        )

    def cut(self, index: int) -> bool:
        _ip("link", "set", f"node{index}", "down")
        return True

    def mend(self, index: int) -> None:
        _ip("link", "set", f"node{index}", "up")

    def block(self, index: int) -> None:
        _ip("route", "add", "blackhole", f"{self.node_address(index)}/32")

    def unblock(self, index: int) -> None:
        _ip("route", "del", "blackhole", f"{self.node_address(index)}/32")


@dataclass
class Loopback:
    """An address 127.0.0.x for each node on the loopback device."""

    kind: Literal["namespaces", "loopback"] = "loopback"

    def hub_address(self) -> str:
        return "127.0.0.1"

    def node_address(self, index: int) -> str:
        return f"127.0.0.{10 + index}"

    def attach(self, index: int, pid: int) -> None:
        """Do nothing: all nodes share the loopback device."""

    def detach(self, index: int) -> None:
        """Do nothing."""

    def cut(self, index: int) -> bool:
        return False

    def mend(self, index: int) -> None:
        """Do nothing."""

    def block(self, index: int) -> None:
        """Do nothing."""

    def unblock(self, index: int) -> None:
        """Do nothing."""


def make_network(wanted: str = "auto") -> tuple[Namespaces | Loopback, str]:
    """Move this process into a namespace with a bridge, or fall back to loopback.

    Args:
        wanted: "auto", "namespaces" or "loopback".

    Returns:
        The network, and the reason for it as a sentence for the report.

    Raises:
        OSError: namespaces were requested and cannot be made.
    """
    if wanted == "loopback":
        return Loopback(), "loopback addresses, as requested"
    missing = [tool for tool in ("ip", "nsenter", "unshare") if shutil.which(tool) is None]
    try:
        if missing:
            raise OSError(f"missing commands: {', '.join(missing)}")
        os.unshare(os.CLONE_NEWNET)
        _ip("link", "set", "lo", "up")
        _ip("link", "add", "bridge0", "address", BRIDGE_MAC, "type", "bridge")
        _ip("addr", "add", f"{SUBNET}.1/{PREFIX_BITS}", "dev", "bridge0")
        _ip("link", "set", "bridge0", "up")
    except (OSError, subprocess.SubprocessError) as error:
        reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        if wanted == "namespaces":
            raise OSError(f"network namespaces cannot be made: {reason}") from None
        return (
            Loopback(),
            f"loopback addresses, because network namespaces cannot be made here ({reason})",
        )
    return (
        Namespaces(),
        f"a network namespace for each node (process {os.getpid()} holds the bridge)",
    )


class Relay(asyncio.DatagramProtocol):
    """A UDP relay between a node's agent and a witness that can lose and delay datagrams.

    Attributes:
        lossy: drop everything.
        delay_seconds: delay each datagram by a random time up to this.
        copies: how often each datagram is sent.
    """

    def __init__(self, target: tuple[str, int], rng: random.Random) -> None:
        self._target = target
        self._rng = rng
        self._transport: asyncio.DatagramTransport | None = None
        self.lossy = False
        self.delay_seconds = 0.0
        self.copies = 1
        self.lost = 0
        self.delayed = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if self.lossy:
            self.lost += 1
        elif self.delay_seconds > 0:
            self.delayed += 1
            asyncio.get_running_loop().call_later(
                self._rng.uniform(0, self.delay_seconds), self._forward, data
            )
        else:
            self._forward(data)

    def _forward(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            for _ in range(self.copies):
                self._transport.sendto(data, self._target)

    @property
    def port(self) -> int:
        """The port on which it listens."""
        assert self._transport is not None
        return int(self._transport.get_extra_info("sockname")[1])

    @classmethod
    async def open(
        cls, listen: tuple[str, int], target: tuple[str, int], rng: random.Random
    ) -> Relay:
        """Listen on `listen`; raises OSError if the port is in use."""
        _, relay = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: cls(target, rng), local_addr=listen
        )
        return relay

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

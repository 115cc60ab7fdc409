"""Configure and start the process that replicates rank state to a partner node.

The process is `partner_copies`. The agent does not import it, which keeps its libraries out of
the memory of nodes that copy nothing.
"""

import contextlib
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from collectors.agent.base.slots import ConnectedRank, described_ranks
from outrider.config.witness import Member
from outrider.own_packages import module_command
from outrider.protocol.credentials import NodeCredential
from outrider.protocol.wire import UNREADABLE

#: File in the folder of the copies: `CopyCounts`.
COUNTS_FILE: Final = "counts"
#: An empty file there, with which the process asks the agent to evict other jobs' copies.
NO_ROOM_FILE: Final = "no-room"


class PartnerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings from the agent.

    Attributes:
        address, port: where copies are received.
        keys: that all nodes share; the first signs.
        slots: folder with the files of this node's ranks.
        folder: where copies from another node are kept.
        bytes_per_second: limit on what is sent; 0: none.
        credential: this node's own, in place of `keys`.
        members: the witnesses, which have the keys for other nodes.
        bytes_max: limit on the copies that are kept for other nodes; 0: that of the file system.
        budget_bytes: for those and the copies in `slots` together (`copy_budget`).
        rack: of this node; empty: not known.
        partners: how many nodes are to keep each copy.
    """

    address: str
    port: int
    keys: tuple[bytes, ...]
    slots: str
    folder: str
    bytes_per_second: int
    credential: NodeCredential | None = None
    members: tuple[Member, ...] = ()
    bytes_max: int = 0
    budget_bytes: int = 0
    rack: str = ""
    partners: int = 1


class CopyCounts(msgspec.Struct):
    """What the process has sent since it started, for the agent's metrics."""

    sent_bytes: int = 0
    failures: int = 0


class PartnerCopies:
    """The agent's side: starts the process when a rank has a partner, or leaves a copy behind.

    Args:
        settings: of the process.
        address_of: returns the address of a node of the fleet; None: it is not known.
    """

    def __init__(self, settings: PartnerSettings, address_of: Callable[[str], str | None]) -> None:
        self._settings = settings
        self._address_of = address_of
        self._process: subprocess.Popen[bytes] | None = None
        self.folder = Path(settings.folder)
        self.rack = settings.rack
        self.partners = settings.partners
        #: Where this node keeps copies for others.
        self.destination = f"{settings.address}:{settings.port}" if settings.port else ""

    def metric_values(self) -> dict[str, float]:
        """Return the values of the agent's metrics about copies between nodes."""
        counts = CopyCounts()
        if self._process is not None:
            with contextlib.suppress(OSError, *UNREADABLE):
                counts = msgspec.json.decode(
                    (self.folder / COUNTS_FILE).read_bytes(), type=CopyCounts
                )
        return {
            "partner_copies_bytes": kept_bytes(self.folder),
            "copies_sent_bytes_total": counts.sent_bytes,
            "copies_failed_total": counts.failures,
        }

    def resolve(self, node: str) -> str:
        """Return `address:port#node` of a partner, and start the process if it does not run."""
        address = self._address_of(node) if node and self._settings.port else None
        if address is None:
            return ""
        self.start()
        return f"{address}:{self._settings.port}#{node}"

    def start(self) -> None:
        """Start the process, unless it runs or copies between nodes are switched off."""
        if self._process is None and self._settings.port:
            self.folder.mkdir(mode=0o700, exist_ok=True)
            self._start()

    def keep_running(self) -> None:
        """Start the process again if it has ended."""
        if self._process is not None and self._process.poll() is not None:
            self._start()

    def _start(self) -> None:
        self._process = subprocess.Popen(
            module_command("collectors.agent.copies.partner_copies"), stdin=subprocess.PIPE
        )
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # it has ended already
            self._process.stdin.write(msgspec.json.encode(self._settings) + b"\n")
            self._process.stdin.flush()

    def kept(self, job: str | None = None) -> list[tuple[ConnectedRank, Path]]:
        """Return the ranks, of one job or all, whose copies are kept here, each with its area."""
        return list(described_ranks(self.folder, job).items())

    def asks_for_room(self) -> bool:
        """Return whether a copy was refused for lack of room since `take_request_for_room`."""
        return self._process is not None and (self.folder / NO_ROOM_FILE).exists()

    def take_request_for_room(self) -> bool:
        """Return what `asks_for_room` does, and clear it."""
        if has_asked := self.asks_for_room():
            (self.folder / NO_ROOM_FILE).unlink(missing_ok=True)
        return has_asked

    def close(self) -> None:
        """End the process; the copies stay for the next agent."""
        if self._process is not None:
            assert self._process.stdin is not None
            self._process.stdin.close()
            self._process.wait()


def kept_bytes(folder: Path, without: Path | None = None) -> int:
    """Return the memory of the copies of other nodes."""
    total = 0
    for path in folder.glob("*.copy"):
        with contextlib.suppress(OSError):
            total += path.stat().st_size if path != without else 0
    return total

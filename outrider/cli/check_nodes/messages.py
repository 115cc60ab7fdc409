"""Messages between a check's coordinator and its nodes. None grows with the cluster's size."""

from typing import Final

import msgspec
from msgspec import Struct

from outrider.cli.check_nodes.records import Work, WorkOutcome
from outrider.launcher.channel import AuthenticatedChannel
from outrider.launcher.handshake import AuthenticationError
from outrider.launcher.preflight import NodeResult

#: What a connection raises when its peer is gone, silent, foreign or of another format.
LINK_ERRORS: Final = (OSError, ValueError, AuthenticationError, msgspec.DecodeError)
#: What a node may take beyond a test's time-out to end its workers and answer, seconds.
GRACE_SECONDS: Final = 5.0
#: Ports that each node reserves; so also the largest number of rails.
RAILS_MAX: Final = 32
#: Ranks of different formats issue different collectives, and would fail each other.
CHECK_FORMAT: Final = 2


class CheckJoin(Struct, frozen=True, tag="Join"):
    """A node's first line, with the ports at which the ranks of its collectives meet."""

    node: str
    ports: tuple[int, ...]
    format: int = 1


class Task(Struct, frozen=True, tag=True):
    """A node's part of a step: each piece of work, with the address at which its ranks meet.

    Nodes without work get an empty one, which shows that the coordinator is alive.
    """

    work: tuple[tuple[Work, tuple[str, int] | None], ...]
    timeout_seconds: float
    format: int = 1


class TaskDone(Struct, frozen=True, tag="Done"):
    """The outcomes of a task, in its order."""

    outcomes: tuple[WorkOutcome, ...]


class CheckEnd(Struct, frozen=True, tag="End"):
    """The exit status of the check, a line for the node's log, and the node's own result."""

    status: int
    text: str
    own: NodeResult = NodeResult("unknown")


def send(channel: AuthenticatedChannel, message: CheckJoin | Task | TaskDone | CheckEnd) -> None:
    """Send a message."""
    channel.send(msgspec.json.encode(message) + b"\n")

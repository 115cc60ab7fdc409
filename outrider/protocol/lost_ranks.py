"""The input and the output of `outrider.snapshots.lost_ranks`, each one line of JSON."""

import dataclasses
import json
import sys
from dataclasses import dataclass
from typing import Final, Self

#: Runs that program. It reads its task from standard input.
WRITER_COMMAND: Final = (sys.executable, "-P", "-m", "outrider.snapshots.lost_ranks")


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderedSnapshot:
    """A snapshot that the site has ordered.

    Attributes:
        ranks: slots that were ordered to write their own state.
        seconds: until the snapshot's deadline.
        after_seconds: how long the lost rank's own node may take to write the rank's state.
    """

    incident: str = ""
    ranks: tuple[int, ...] = ()
    seconds: float
    after_seconds: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LostRanks:
    """Ranks that cannot write their own state.

    Attributes:
        copies: each slot with its copy area, an inherited descriptor or a path.
        root: folder of all snapshots.
        fence: under which the snapshot is written.
        attempt: take only copies of this attempt's first run, since a later `attach` has a folder
            of its own; None: the areas hold no others.
        order: the snapshot to wait for, with one slot in `copies`; None: nothing is waited for.
        within: folders that the ranks could write to themselves; nothing is written elsewhere.
    """

    copies: tuple[tuple[int, int | str], ...]
    root: str
    job: str
    world: int
    fence: int
    attempt: int | None = None
    order: OrderedSnapshot | None = None
    within: tuple[str, ...] = ("/",)

    def encode(self) -> bytes:
        """Return the task as the program reads it."""
        return json.dumps(dataclasses.asdict(self)).encode()

    @classmethod
    def decode(cls, text: bytes) -> Self:
        """Return the task that `encode` has written."""
        given = json.loads(text)
        if order := given["order"]:
            given["order"] = OrderedSnapshot(**order | {"ranks": tuple(order["ranks"])})
        given["copies"] = tuple(map(tuple, given["copies"]))
        given["within"] = tuple(given["within"])
        return cls(**given)


@dataclass(frozen=True, slots=True)
class WrittenSnapshot:
    """The snapshot that is complete now."""

    step: int
    manifest: str

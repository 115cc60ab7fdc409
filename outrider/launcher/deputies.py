"""Choose the deputies, the launchers that get the job's full node list; trim it for the others.

A list of all nodes for every node would cost the square of the job's size. So only the deputies get
it: they can take over the coordination, and they describe the job to the site. In a small job
every launcher is a deputy.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from outrider.launcher.messages import Layout, Start
from outrider.protocol.wire import Placement

#: Deputies on the first slots, to which the site's orders go, and deputies spread over the others:
#: neighbours share a rack and a switch, and may be lost together.
FIRST_DEPUTIES: Final = 8
SPREAD_DEPUTIES: Final = 8
DEPUTIES: Final = FIRST_DEPUTIES + SPREAD_DEPUTIES


def choose_deputies(nodes: Sequence[str], training: int) -> list[str]:
    """Return the deputies in the order in which they take over.

    Args:
        nodes: those that take part, first those that train.
        training: number of slots. Only they are spread over, so that nodes that join change little.
    """
    others = nodes[FIRST_DEPUTIES : max(training, DEPUTIES)]
    count = min(SPREAD_DEPUTIES, len(others))
    spread = [others[(number + 1) * len(others) // count - 1] for number in range(count)]
    return [*nodes[:FIRST_DEPUTIES], *spread]


def start_parts(start: Start) -> Iterator[Start]:
    """Yield for each slot the `Start` that names no other node."""
    world = start.world
    first = 0
    for index, (node, count) in enumerate(zip(start.slots, start.ranks, strict=True)):
        after = (len(start.slots) - index - 1, world - first - count)
        yield replace(
            start, slots=(node,), ranks=(count,), spares=(), before=(index, first), after=after
        )
        first += count


def layout_parts(layout: Layout, nodes: Sequence[str]) -> Iterator[Layout]:
    """Yield for each of `nodes` the `Layout` that names only the deputies and that node."""
    common = replace(
        layout,
        slots=(),
        ranks=(),
        spares=(),
        without=(),
        placement=Placement(),
        leaving=(),
        work=None,
        members=layout.members[:DEPUTIES],
        is_part=True,
    )
    ranks = dict(zip(layout.slots, layout.ranks, strict=True))
    spares = set(layout.spares)
    without = set(layout.without)
    for node in nodes:
        yield replace(
            common,
            slots=(node,) if node in ranks else (),
            ranks=(ranks[node],) if node in ranks else (),
            spares=(node,) if node in spares else (),
            without=(node,) if node in without else (),
        )

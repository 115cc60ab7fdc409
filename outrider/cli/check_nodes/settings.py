"""The settings of one node in a check."""

from dataclasses import dataclass

from outrider.cli.check_nodes.criteria import Criteria


@dataclass(frozen=True, kw_only=True)
class CheckSettings:
    """The settings from the command line and the scheduler.

    Attributes:
        node: this node's name.
        names: of all nodes; empty: only their `count` is known.
        endpoints: of the nodes that may coordinate. The first that answers does.
        join_seconds: how long nodes wait for each other.
        timeout_seconds: how long one test may take.
        needs_idle_gpus: leave the check as soon as another process uses a GPU.
    """

    node: str
    names: tuple[str, ...]
    count: int
    endpoints: tuple[tuple[str, int], ...]
    on_cpu: bool
    join_seconds: float
    timeout_seconds: float
    criteria: Criteria
    needs_idle_gpus: bool = False

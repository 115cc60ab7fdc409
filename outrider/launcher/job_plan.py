"""The options that all launchers of a job have in common."""

from dataclasses import dataclass
from typing import Final

#: Exit status where no node is left for a slot (EX_TEMPFAIL of sysexits.h: try again).
NO_NODE: Final = 75


@dataclass(frozen=True, slots=True, kw_only=True)
class JobPlan:
    """Options of the job, the same for all launchers.

    Attributes:
        nodes_min, nodes_max: number of nodes that train; more join as spares.
        max_restarts: restarts in a row without progress, after which the launchers make none.
        guards_checkpoints: let no restart replace a checkpoint that the script has not read.
        guards_orders: leave the job alone if the site orders a restart that would do so.
        launch: submission of the job. The coordinator's counts.
        first_attempt: number of the first attempt.
        master_port: port of the first attempt's store; None: a free one.
        grace_seconds: time between SIGTERM and SIGKILL, in which the SDK saves the last step.
        order_seconds: how long the site's order is waited for after a failure.
        node_seconds: how long the nodes of the first attempt are waited for.
        wait_seconds: how long a job that has run waits for a node, unless its site sets that.
        join_seconds: how long more nodes than `nodes_min` are waited for.
        has_snapshots: the job has a folder for snapshots, which may fix its size.
        hang_seconds: how long its owner allows a stall; 0: off; None: not set.
    """

    job: str
    nodes_min: int = 1
    nodes_max: int = 1
    max_restarts: int = 3
    guards_checkpoints: bool = False
    guards_orders: bool = False
    launch: str = ""
    first_attempt: int = 1
    master_port: int | None = None
    grace_seconds: float = 30.0
    order_seconds: float = 10.0
    node_seconds: float = 600.0
    wait_seconds: float = 3600.0
    join_seconds: float = 30.0
    has_snapshots: bool = False
    hang_seconds: int | None = None

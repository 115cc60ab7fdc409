"""`FaultKind`: how a fault is injected and what must follow, and steps that many kinds share."""

import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Literal

from drills.harness.processes import send_signal
from drills.harness.training.campaign_cluster import CampaignCluster
from drills.harness.training.cluster import DrillCluster

Group = Literal[
    "process", "script", "node", "gpu", "network", "storage", "watcher", "several", "routine"
]
#: Causes the fault and returns when it happened, in monotonic seconds. It undoes what a repair
#: program would not.
Injection = Callable[[CampaignCluster, random.Random], Awaitable[float]]


@dataclass(frozen=True, kw_only=True)
class FaultKind:
    """One kind.

    Attributes:
        faults: classes of which one must be confirmed; empty: no operator may be notified.
        also: classes that may be confirmed besides.
        restarts: fewest and most restarts of the job that may follow.
        limit_seconds: until the job's next new step after a restart, or until the confirmation
            where none follows.
        needs_links: each node must have a link of its own.
        needs_disk: the snapshots must be on a file system of their own.
        needs_early_loss: the script must report its loss before the optimizer's step.
        needs_reruns: the site's policy must allow a verdict by rerun.
        needs_node_checks: the site must test its waiting spares.
        lost_steps_max: finished steps that may run again; None: all of a spike, however long it
            seemed to heal.
        by_transport_error: the ranks' errors confirm it; with NCCL only the hard limit does.
        needs: a server that must be installed.
    """

    name: str
    group: Group
    text: str
    inject: Injection
    faults: tuple[str, ...] = ()
    also: tuple[str, ...] = ()
    restarts: tuple[int, int] = (0, 0)
    limit_seconds: float = 10.0
    needs_links: bool = False
    needs_disk: bool = False
    needs_early_loss: bool = False
    needs_reruns: bool = False
    needs_node_checks: bool = False
    lost_steps_max: int | None = 1
    by_transport_error: bool = False
    needs: str = ""

    @property
    def needs_own_site(self) -> bool:
        """Whether it changes the site's policy, so that it is played only if it is asked for."""
        return self.needs_reruns or self.needs_node_checks


#: In the order of imports; `drills.faults.KINDS` has a fixed one.
DECLARED: Final[list[FaultKind]] = []


def kind[Inject: Injection](
    group: Group,
    text: str,
    *,
    faults: tuple[str, ...] = (),
    also: tuple[str, ...] = (),
    restarts: tuple[int, int] = (0, 0),
    limit_seconds: float = 10.0,
    needs_links: bool = False,
    needs_disk: bool = False,
    needs_early_loss: bool = False,
    needs_reruns: bool = False,
    needs_node_checks: bool = False,
    lost_steps_max: int | None = 1,
    by_transport_error: bool = False,
    needs: str = "",
) -> Callable[[Inject], Inject]:
    """Declare a function as a kind, under its name with dashes."""

    def add(inject: Inject) -> Inject:
        name = inject.__name__.replace("_", "-")
        declared = FaultKind(
            name=name,
            group=group,
            text=text,
            inject=inject,
            faults=faults,
            also=also,
            restarts=restarts,
            limit_seconds=limit_seconds,
            needs_links=needs_links,
            needs_disk=needs_disk,
            by_transport_error=by_transport_error,
            needs_early_loss=needs_early_loss,
            needs_reruns=needs_reruns,
            needs_node_checks=needs_node_checks,
            lost_steps_max=lost_steps_max,
            needs=needs,
        )
        DECLARED.append(declared)
        return inject

    return add


async def mid_step(c: DrillCluster, chance: random.Random) -> None:
    """Wait for a random part of a step."""
    await asyncio.sleep(chance.uniform(0, c.step_seconds))


def kill(pid: int, number: signal.Signals = signal.SIGKILL) -> float:
    """Send a signal and return the time."""
    now = time.monotonic()
    send_signal([pid], number)
    return now


def any_rank(c: DrillCluster, chance: random.Random) -> int:
    """Choose a rank."""
    return chance.randrange(c.site.world)

"""What the parts of a launcher's link to its coordinator have in common."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from outrider.launcher.awake_clock import AwakeClock
from outrider.launcher.job_secrets import JobSecrets
from outrider.launcher.launch_plan import LaunchOptions
from outrider.launcher.messages import Layout, RestartOrder


@dataclass(slots=True, kw_only=True)
class LinkState:
    """One launcher, and what it knows of its job.

    Attributes:
        secrets: None if the job is to have none.
        log: shows one line to the operator.
        spawn: runs a task for as long as the launcher lives.
        node: the name under which it takes part.
        port: at which it listens; 0: it is alone.
        layout: the last one that it has received.
        order: the site's newest.
        is_over: the job has ended, or this launcher's part in it.
    """

    options: LaunchOptions
    secrets: JobSecrets | None
    log: Callable[[str], None]
    spawn: Callable[[Awaitable[object]], asyncio.Task[None]]
    node: str
    clock: AwakeClock = field(default_factory=AwakeClock)
    port: int = 0
    layout: Layout = field(default_factory=Layout)
    order: RestartOrder | None = None
    is_over: bool = False

    @property
    def address(self) -> tuple[str, int]:
        """Where the other launchers reach this one."""
        return self.options.address, self.port

    def is_faulty(self, node: str) -> bool:
        """Return whether an order that is not carried out yet leaves a node out."""
        order = self.order
        return order is not None and order.fence > self.layout.order_fence and node in order.without

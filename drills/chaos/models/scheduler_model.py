"""The interface of the scheduler models (Slurm, Kubernetes)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from alerts.schedulers.base import Scheduler
from drills.chaos.models.machines import Program
from drills.chaos.story import JobSpec, Violation

PEOPLE_WIN: Final = "no decision of a person undone"
KEEPS_NODES: Final = "a job keeps what it holds"
NO_FILE_LOST: Final = "no file lost"
#: Until a scheduler notices that a node is gone, and between its SIGTERM and SIGKILL, seconds.
NODE_TIMEOUT_SECONDS: Final = 40.0
KILL_SECONDS: Final = 30.0
#: Reason of an administrator's drain.
MAINTENANCE: Final = "maintenance"

Note = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Submission:
    """A job, and what runs on each of its nodes.

    Attributes:
        spare_of: the job that has requested it; `is_withdrawn`: that no longer waits for it.
        on_host_lost: called before the scheduler ends it for a node without power.
        on_next_link: submits the next link of a chain.
    """

    spec: JobSpec
    program: Program
    spare_of: str = ""
    is_withdrawn: Callable[[], bool] = lambda: False
    on_host_lost: Callable[[], None] = lambda: None
    on_next_link: Callable[[], None] = lambda: None


class SchedulerModel(Protocol):
    """A scheduler with its nodes. The methods are what people do; jobs are named by their labels.

    Attributes:
        is_down: it does not answer Outrider.
        has_queue: other users' jobs take every node that becomes free.
        changes: how many Outrider has made.
        violations: what Outrider should not have done.
    """

    is_down: bool
    has_queue: bool
    changes: int
    violations: list[Violation]

    def adapter(self) -> Scheduler:
        """Return the product's adapter, connected to this model."""
        ...

    def advance(self, now: float) -> None:
        """Do what is due."""
        ...

    def submit(self, submission: Submission) -> None:
        """Submit a job, in place of one with its label that has ended."""
        ...

    def cancel(self, job: str) -> None: ...

    def suspend(self, job: str, *, is_on: bool) -> None: ...

    def preempt(self, job: str) -> None: ...

    def drain(self, node: str, *, is_on: bool) -> None: ...

    def cycle_cordons(self) -> None:
        """Cordon and uncordon every node, as an upgrade of the GPU driver does."""
        ...

    def release_hold(self, job: str) -> None:
        """Release a job and its requests for spares, if the scheduler itself has held them."""
        ...

    def occupy_idle_nodes(self, *, is_on: bool) -> None:
        """Start or end a job of another team that takes every idle node."""
        ...

    def reboot(self, node: str) -> None:
        """Handle a repaired node. It stays out of service if Outrider has taken it out."""
        ...

    def launch_of(self, job: str) -> str:
        """Return the id of its newest submission."""
        ...

    def is_held_by_itself(self, job: str) -> bool:
        """Return whether the scheduler keeps a job from starting until a person releases it."""
        ...

    def has_held_by_itself(self, launch: str) -> bool:
        """Return whether it has ever held the job with this id in that way."""
        ...

    def is_in_service(self, node: str) -> bool: ...

    def nodes_for(self, job: str) -> list[str]:
        """Return the nodes in service that are the job's own or idle."""
        ...

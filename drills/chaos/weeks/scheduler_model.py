"""The interface of the scheduler models (Slurm, Kubernetes) in a generated week."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from alerts.schedulers.base import Scheduler
from drills.chaos.invariants import Violation
from drills.chaos.weeks.machines import Program

PEOPLE_WIN: Final = "no decision of a person undone"
#: Until a scheduler notices that a node is gone, and between its SIGTERM and SIGKILL, seconds.
NODE_TIMEOUT_SECONDS: Final = 40.0
KILL_SECONDS: Final = 30.0
#: Reason of an administrator's drain.
MAINTENANCE: Final = "maintenance"

Note = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Submission:
    """A job as its owner submits it."""

    name: str
    program: Program
    has_launchers: bool


class SchedulerModel(Protocol):
    """A scheduler with its nodes. The methods are what people do; jobs are named by their names.

    Attributes:
        is_down: it does not answer Outrider.
        violations: decisions of people that Outrider has undone.
    """

    is_down: bool
    violations: list[Violation]

    def adapter(self) -> Scheduler:
        """Return the product's adapter, connected to this model."""
        ...

    def advance(self, now: float) -> None:
        """Do what is due."""
        ...

    def submit(self, submission: Submission) -> None:
        """Submit a job, in place of one with its name that has ended."""
        ...

    def cancel(self, job: str) -> None: ...

    def suspend(self, job: str, *, is_on: bool) -> None: ...

    def preempt(self, job: str) -> None: ...

    def drain(self, node: str, *, is_on: bool) -> None: ...

    def occupy_idle_nodes(self, *, is_on: bool) -> None:
        """Start or end a job of another team that takes every idle node."""
        ...

    def reboot(self, node: str) -> None:
        """Handle a repaired node. It stays out of service if Outrider has taken it out."""
        ...

    def has_ended(self, job: str) -> bool: ...

    def nodes_for(self, job: str) -> list[str]:
        """Return the nodes in service that are the job's own or idle."""
        ...

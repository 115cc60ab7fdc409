"""The verdict on a site's health: typed values, and their sentences."""

from enum import StrEnum, auto
from typing import Final, Literal

import msgspec

#: `failing`: a person must act now. `degraded`: something needs a look.
HealthState = Literal["healthy", "degraded", "failing"]
HEALTH_STATES: Final[tuple[HealthState, ...]] = ("healthy", "degraded", "failing")


class HealthCheck(StrEnum):
    """What the verdict is made of."""

    QUORUM = auto()
    LEDGER = auto()
    DELIVERER = auto()
    PAGER = auto()
    CONFIGURATION = auto()
    COVERAGE = auto()
    JOBS = auto()
    INCIDENTS = auto()


class HealthProblem(msgspec.Struct, frozen=True):
    """One finding, and what helps. It names no job, because every team may read it."""

    check: HealthCheck
    state: HealthState
    text: str
    fix: str


class SiteHealth(msgspec.Struct, frozen=True):
    """The worst state of all checks, and their findings, the worst first."""

    state: HealthState = "healthy"
    problems: tuple[HealthProblem, ...] = ()

    def state_of(self, check: HealthCheck) -> HealthState:
        """Return the result of one check."""
        return next((found.state for found in self.problems if found.check is check), "healthy")


def unreached_problem(severity: str) -> HealthProblem:
    """Return the finding that the site file sends one severity to nobody."""
    example = ", such as those of broken nodes" if severity == "warning" else ""
    return HealthProblem(
        HealthCheck.PAGER,
        "degraded",
        f"alerts of severity {severity} reach nobody{example}",
        'set severities = ["warning", "critical"] in an [[alerts.receivers]] or [[alerts.notify]]',
    )

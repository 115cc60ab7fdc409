"""Judge the site's health, and which alerts Prometheus's rules have to send. No I/O."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final

from msgspec import UNSET

from detectors.ledger.views import JobStatus
from detectors.witness.status.service_reports import DELIVERER, ServiceReport
from outrider.base.plurals import counted
from outrider.base.shell_commands import outrider_command
from outrider.config.alerts import AlertsConfig
from outrider.incidents import Lifecycle
from outrider.incidents.alerts import IncidentAlert
from outrider.model.coverage import Coverage
from outrider.model.site_health import (
    HEALTH_STATES,
    HealthCheck,
    HealthProblem,
    SiteHealth,
    unreached_problem,
)

#: A deliverer or a pager that is away for less is being restarted, seconds.
FALLBACK_SECONDS: Final = 30.0
#: After so long without a deliverer, the rule `OutriderDelivererDown` has paged, seconds.
DELIVERER_PAGED_SECONDS: Final = 90.0
#: Time for the restarts that have waited for it, once it is back, seconds.
CATCH_UP_SECONDS: Final = 180.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceFacts:
    """What the ledger shows of Outrider's services. `witnesses`: whether each is up."""

    witnesses: Mapping[str, bool] = field(default_factory=dict)
    has_leader: bool = True
    has_deliverer: bool = True
    #: Witness -> why its votes are not written.
    unwritten: Mapping[str, str] = field(default_factory=dict)
    #: Why a write was set aside recently; empty: none was.
    set_aside: str = ""
    reports: Mapping[str, ServiceReport] = field(default_factory=dict)
    #: Those that the site file sends to nobody.
    unreached_severities: Collection[str] = ()

    @property
    def failing_pagers(self) -> dict[str, str]:
        """Those that do not accept the deliverer's alerts, with the reason."""
        return self.reports.get(DELIVERER, ServiceReport()).pagers if self.has_deliverer else {}


def judge_health(
    services: ServiceFacts,
    coverage: Coverage,
    jobs: Collection[JobStatus],
    incidents: int,
    alerts: Iterable[IncidentAlert],
) -> SiteHealth:
    """Return the verdict. `incidents`: how many open ones need attention; `alerts`: theirs."""
    problems = [*_of_ledger(services), *_of_services(services)]
    problems += (*_of_configuration(services), *_of_jobs(jobs))
    if not coverage.is_complete:
        problems.append(
            HealthProblem(
                HealthCheck.COVERAGE,
                "degraded",
                "faults would go unnoticed on some nodes",
                "run `outrider doctor` on the nodes that are blind",
            )
        )
    if incidents:
        is_critical = any(alert.severity == "critical" and not alert.is_over for alert in alerts)
        text = counted(incidents, "incident needs attention", "incidents need attention")
        problems.append(
            HealthProblem(
                HealthCheck.INCIDENTS,
                "failing" if is_critical else "degraded",
                text,
                "see `outrider incidents`",
            )
        )
    problems.sort(key=lambda problem: -HEALTH_STATES.index(problem.state))
    return SiteHealth(problems[0].state if problems else "healthy", tuple(problems))


def _of_ledger(services: ServiceFacts) -> Iterator[HealthProblem]:
    if services.unwritten:
        up = {name for name, is_up in services.witnesses.items() if is_up}
        can_decide = 2 * len(up - services.unwritten.keys()) > len(services.witnesses)
        name, why = min(services.unwritten.items())
        text = f"the ledger takes no votes of {', '.join(sorted(services.unwritten))}"
        yield HealthProblem(
            HealthCheck.LEDGER,
            "degraded" if can_decide else "failing",
            f"{text} ({why})" if can_decide else f"{text}: nothing is decided ({why})",
            f"see `ledger_unreachable` in the log of {name}, and the ledger's disk or quota",
        )
    if services.set_aside:
        text = f"the ledger cannot take a write, which was set aside ({services.set_aside})"
        fix = "see `write_set_aside` in the witnesses' logs"
        yield HealthProblem(HealthCheck.LEDGER, "degraded", text, fix)


def _of_services(services: ServiceFacts) -> Iterator[HealthProblem]:
    down = [name for name, is_up in services.witnesses.items() if not is_up]
    start = f"start {', '.join(down)}"
    if down and 2 * len(down) >= len(services.witnesses):
        text = f"{len(down)} of {len(services.witnesses)} witnesses are down: no fault is confirmed"
        yield HealthProblem(HealthCheck.QUORUM, "failing", text, start)
    elif not services.has_leader:
        text = "no witness leads: nothing is decided"
        yield HealthProblem(HealthCheck.QUORUM, "failing", text, "see the witnesses' logs")
    elif down:
        text = counted(len(down), "witness is down", "witnesses are down")
        yield HealthProblem(HealthCheck.QUORUM, "degraded", text, start)
    if not services.has_deliverer:
        text = "the deliverer is down: no order and no page is sent"
        yield HealthProblem(HealthCheck.DELIVERER, "failing", text, "restart it, and see its log")
    for name, error in services.failing_pagers.items():
        fix = f"see `outrider outbox`, and try it with `{outrider_command('test', name)}`"
        yield HealthProblem(HealthCheck.PAGER, "failing", f"{name} gets no alerts ({error})", fix)
    yield from map(unreached_problem, services.unreached_severities)


def _of_configuration(services: ServiceFacts) -> Iterator[HealthProblem]:
    running = {f"witness {name}": is_up for name, is_up in services.witnesses.items()}
    running[DELIVERER] = services.has_deliverer
    reports = {
        name: report for name, report in sorted(services.reports.items()) if running.get(name)
    }
    for error in sorted({report.file_error for report in reports.values()} - {""}):
        text = f"the services would not start with their file: {error}"
        yield HealthProblem(
            HealthCheck.CONFIGURATION, "degraded", text, "see `outrider config check`"
        )
    if outdated := {name: report.changed for name, report in reports.items() if report.changed}:
        sections = ", ".join(sorted({f"[{name}]" for names in outdated.values() for name in names}))
        text = f"the file has changes in {sections} that are not in force"
        yield HealthProblem(
            HealthCheck.CONFIGURATION, "degraded", text, f"restart {', '.join(outdated)}"
        )


def _of_jobs(jobs: Collection[JobStatus]) -> Iterator[HealthProblem]:
    stuck = sum(job.condition is not UNSET and job.condition.needs_person for job in jobs)
    idle = sum(
        job.lifecycle == Lifecycle.STALLED or (job.standstill is not UNSET and not job.is_over)
        for job in jobs
    )
    if stuck:
        text = counted(stuck, "job needs a person", "jobs need a person")
        yield HealthProblem(HealthCheck.JOBS, "failing", text, "follow the advice on each job")
    if idle > stuck:
        text = counted(idle - stuck, "job makes no steps", "jobs make no steps")
        yield HealthProblem(HealthCheck.JOBS, "degraded", text, "see the state of each job")


class DirectPath:
    """Follows which pagers the deliverer reaches.

    Args:
        counts_notify: whether `[[alerts.notify]]` stands in for Alertmanager. A site with
            `notify = false` may use it for a chat, and rely on the rules for its pager.
    """

    def __init__(self, settings: AlertsConfig, *, counts_notify: bool) -> None:
        self._alertmanagers = settings.alertmanagers
        self._notify = settings.notify if counts_notify and not settings.alertmanagers else ()
        self._failing_since: dict[str, float] = {}
        self._down_since = inf
        self._caught_up_t = -inf

    def follow(self, services: ServiceFacts, now: float) -> None:
        """Note which pagers are not reached now."""
        names = [target.name for group in (self._alertmanagers, self._notify) for target in group]
        self._failing_since = {
            name: self._failing_since.get(name, now)
            for name in names
            if not services.has_deliverer or name in services.failing_pagers
        }
        self._down_since = inf if services.has_deliverer else min(self._down_since, now)
        if now >= self._down_since + DELIVERER_PAGED_SECONDS:
            self._caught_up_t = now + CATCH_UP_SECONDS

    def awaits_deliverer(self, now: float) -> bool:
        """Return whether the page about the deliverer explains why restarts are overdue."""
        return now >= self._down_since or now < self._caught_up_t

    def delivers(self, alert: IncidentAlert, now: float) -> bool:
        """Return whether a pager gets an alert from the deliverer."""
        wanting = [
            target for target in self._notify if not target.why_unwanted(alert.severity, alert.job)
        ]
        return any(
            now < self._failing_since.get(target.name, now) + FALLBACK_SECONDS
            for group in (self._alertmanagers, wanting)
            for target in group
            if not target.types or "incident.confirmed" in target.types
        )

"""Collect the facts from which a witness judges the site's health."""

from aiohttp import web

from detectors.ledger.incident_record import read_records
from detectors.ledger.protocol import (
    Ledger,
)
from detectors.ledger.views import (
    CouncilView,
    JobStatus,
    read_leader_state,
)
from detectors.witness.api.server import answer
from detectors.witness.control_follower import ControlFollower
from detectors.witness.engine_runner import EngineRunner
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.leading.leader import Leader
from detectors.witness.presence import Presence
from detectors.witness.status.alert_states import NOTIFY, concerns_site, urgent_alerts
from detectors.witness.status.fleet_coverage import FleetCoverage
from detectors.witness.status.health import DirectPath, ServiceFacts, judge_health
from detectors.witness.status.metrics import (
    Records,
)
from outrider.config.alerts import AlertsConfig
from outrider.incidents import CONFIRMED
from outrider.model.coverage import Coverage
from outrider.model.site_health import SiteHealth


class HealthMonitor:
    """Follows Outrider's own services, and gives this witness's verdict on the site."""

    def __init__(
        self,
        *,
        alerts: AlertsConfig,
        direct_path: DirectPath,
        ledger: Ledger,
        engine: EngineRunner,
        leader: Leader,
        presence: Presence,
        controls: ControlFollower,
        coverage: FleetCoverage,
        history: HistoryRecorder,
    ) -> None:
        self.direct_path = direct_path
        self._unreached_severities = alerts.unreached_severities()
        self._ledger = ledger
        self._clock = ledger.clock
        self._engine = engine
        self._leader = leader
        self._presence = presence
        self._controls = controls
        self._coverage = coverage
        self._history = history
        self._services = ServiceFacts()

    async def page(self, _request: web.Request) -> web.Response:
        """Answer a follower's request for the verdict."""
        return answer(await self.verdict())

    async def read_services(self) -> None:
        """Read which services are up. Raises LedgerError."""
        presence = self._presence
        is_up = {name: presence.is_up.get(name, name == presence.name) for name in presence.names}
        silent = self._leader.without_views(name for name in is_up if is_up[name])
        unwritten = dict.fromkeys(silent, "the leader gets no view from it")
        if error := self._engine.ledger_error or self._leader.ledger_error:
            # This verdict is the leader's, or stands in for it. Then no commit is written either.
            unwritten = dict.fromkeys(presence.names, error)
        self._services = ServiceFacts(
            witnesses=is_up,
            unwritten=unwritten,
            set_aside=self._engine.refusal,
            has_leader=await self._ledger.holder("leader") is not None,
            has_deliverer=await self._ledger.holder("deliverer") is not None,
            reports=self._controls.service_reports,
            unreached_severities=self._unreached_severities,
        )
        now = self._clock.monotonic()
        self.direct_path.follow(self._services, now)
        self._leader.awaits_deliverer = self.direct_path.awaits_deliverer(now)

    async def verdict(
        self, coverage: Coverage | None = None, jobs: dict[str, JobStatus] | None = None
    ) -> SiteHealth:
        """Return this witness's verdict. A follower's stands in while no leader answers."""
        await self.read_services()
        council, records = self._leader.known() or (
            read_leader_state((await self._ledger.leader_state()).council),
            read_records(await self._ledger.incidents()),
        )
        jobs = self.job_statuses(council) if jobs is None else jobs
        return self.judge(coverage or self._coverage.summary(council), jobs, records)

    def judge(self, coverage: Coverage, jobs: dict[str, JobStatus], records: Records) -> SiteHealth:
        """Return the verdict, with the services as they were last read."""
        notable = [
            record
            for record in records.values()
            if record.state in CONFIRMED and record.response in NOTIFY
        ]
        own = (record.details for record in notable if not concerns_site(record))
        failed = {key for details in own for key in details.job_keys or details.jobs or ()}
        others = [job for job in jobs.values() if job.key not in failed]
        notable = list(filter(concerns_site, notable))
        alerts = (alert for record in notable for alert in urgent_alerts(record))
        return judge_health(self._services, coverage, others, len(notable), alerts)

    def job_statuses(self, council: CouncilView) -> dict[str, JobStatus]:
        """Return the jobs as this witness has recorded them, with the leader's conditions."""
        return council.with_conditions(
            self._history.job_states(), self._clock.monotonic(), self._clock.wall()
        )

"""Assemble the state of the whole site for `outrider status` and for `/metrics`."""

from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from detectors.core.leader.modes import mode_of
from detectors.ledger.protocol import (
    NO_JOBS,
    Control,
    Ledger,
    StoredIncident,
)
from detectors.ledger.sweeps import split_sweeps
from detectors.ledger.views import (
    CouncilView,
    JobStatus,
    OutOfService,
    SiteStatus,
    TrainingTotals,
    WitnessStatus,
    read_leader_state,
    read_view,
)
from detectors.witness.api import (
    operators,
)
from detectors.witness.health_monitor import HealthMonitor
from detectors.witness.history.leader_history import LeaderHistory
from detectors.witness.leading.leader import Leader
from detectors.witness.operator_input import (
    PLANNED,
)
from detectors.witness.presence import Presence
from detectors.witness.status.fleet_coverage import FleetCoverage
from detectors.witness.status.metrics import (
    Reading,
    coverage_readings,
    fleet_state,
    health_readings,
    heartbeat_ages,
    job_state,
    listed_job_states,
    open_incidents,
    totals,
    undelivered_alerts,
)
from detectors.witness.status.node_states import Incident, NodeStates
from detectors.witness.status.recent_state import RecentState
from outrider import __version__
from outrider.config.alerts import AlertsConfig
from outrider.config.site import Config, SiteSection, site_policy
from outrider.config.witness import WitnessSection
from outrider.incidents import OPEN
from outrider.model.site_warnings import SiteWarning, WarningKind

#: Open incidents in `status`.
STATUS_INCIDENTS_MAX = 50


class SiteStatusReader:
    """Reads the site's state from the ledger and from a witness's parts."""

    def __init__(
        self,
        *,
        config: Config,
        ledger: Ledger,
        leader: Leader,
        presence: Presence,
        health: HealthMonitor,
        coverage: FleetCoverage,
        recent_state: RecentState,
        leader_history: LeaderHistory,
    ) -> None:
        self._config = config
        self._policy = site_policy(config)
        self._ledger = ledger
        self._clock = ledger.clock
        self._leader = leader
        self._presence = presence
        self._health = health
        self._coverage = coverage
        self._recent_state = recent_state
        self._leader_history = leader_history

    def _with_mode(self, job: JobStatus) -> JobStatus:
        mode = mode_of(self._policy, "", [job])
        return job if mode == self._policy.mode else replace(job, mode=mode)

    async def status(self, own_warnings: Iterable[SiteWarning]) -> SiteStatus:
        """Return the site's status, without the counters of the witness's own process."""
        incidents = await self._ledger.incidents()
        controls = await self._ledger.controls(NO_JOBS)
        still_open = [incident for incident in incidents if incident.state in OPEN]
        leader = await self._ledger.holder("leader")
        council = read_leader_state((await self._ledger.leader_state()).council)
        jobs = await self._leader_history.job_statuses(council)
        states = self._node_states((incident.view() for incident in still_open), council)
        warnings = [*self._warnings(leader), *own_warnings, *_disabled_targets(controls)]
        watched = self._coverage.summary(council)
        return SiteStatus(
            site=self._config.get(SiteSection).name,
            mode=self._policy.mode,
            witness=self._presence.name,
            version=__version__,
            leader=leader.rpartition("-")[0] if leader else None,
            term=self._leader.term,
            deliverer=await self._ledger.holder("deliverer") is not None,
            witnesses={
                name: WitnessStatus(up=self._presence.is_up.get(name))
                for name in self._presence.names
            },
            warnings=[warning.text for warning in warnings],
            warning_details=warnings,
            nodes=len(self._leader.fleet.nodes),
            coverage=watched,
            spares=states.free_spares(),
            jobs={label: self._with_mode(job) for label, job in jobs.items()},
            other_jobs=council.jobs_without_ranks(),
            training=TrainingTotals.of(jobs.values()),
            incidents=dict(Counter(incident.state for incident in incidents)),
            open=[
                operators.with_approval(incident, self._policy)
                for incident in still_open[:STATUS_INCIDENTS_MAX]
            ],
            paused=any(control.kind == "pause" for control in controls),
            pause=operators.pause_of(controls),
            maintenance=[control.key for control in controls if control.kind == "maintenance"],
            out_of_service=_out_of_service(council, incidents),
            node_states=council.node_statuses(),
            health=await self._leader_history.leaders_health()
            or await self._health.verdict(watched, jobs),
            planned_maintenance={
                control.key: control.origin.wall or ""
                for control in controls
                if control.kind == PLANNED
            },
        )

    def _warnings(self, leader: str | None) -> list[SiteWarning]:
        section = self._config.get(WitnessSection)
        is_accepted = section.shared_vantage_ok
        shared = WarningKind.ACCEPTED_VANTAGE if is_accepted else WarningKind.SHARED_VANTAGE
        found = [
            SiteWarning(shared, ", ".join(names), vantage)
            for vantage, names in section.shared_vantages().items()
        ]
        if leader is None:
            found.append(SiteWarning(WarningKind.NO_LEADER))
        down = (name for name in self._presence.names if self._presence.is_up.get(name) is False)
        found += [SiteWarning(WarningKind.WITNESS_DOWN, name) for name in down]
        return found

    def readings(self) -> Iterable[Reading]:
        """Yield the state of nodes and jobs, if this witness leads."""
        if (known := self._leader.known()) is None:
            return
        council, records = known
        now = self._clock.monotonic()
        jobs = self._health.job_statuses(council)
        watched = self._coverage.summary(council)
        yield from health_readings(self._health.judge(watched, jobs, records))
        yield from undelivered_alerts(
            records,
            self._leader.fleet,
            self._config.get(AlertsConfig),
            lambda alert: self._health.direct_path.delivers(alert, now),
            self._clock.wall(),
        )
        yield from open_incidents(records, self._leader.fleet)
        yield from fleet_state(
            self._leader.fleet, self._node_states(records.values(), council), council, now
        )
        yield from coverage_readings(watched)
        single, listed, sweeps = split_sweeps(jobs, council.jobs_without_ranks())
        yield from totals(jobs.values(), sweeps)
        yield from job_state(single, self._recent_state, records)
        yield from listed_job_states(listed, jobs.keys())
        yield from heartbeat_ages(self._recent_state)

    def _node_states(self, incidents: Iterable[Incident], council: CouncilView) -> NodeStates:
        recent = self._recent_state
        return NodeStates(
            self._leader.fleet,
            incidents,
            council,
            recent.heard,
            recent.now(),
            recent.busy_spares(council.conditions),
            recent.agentless,
        )


def _out_of_service(council: CouncilView, recent: list[StoredIncident]) -> dict[str, OutOfService]:
    """Return the quarantined and drained nodes. Only incidents among `recent` are described."""
    quarantined = {node: row.incident for node, row in council.nodes.items() if row.is_removed}
    causes = {name: OutOfService(incident=name) for name in quarantined.values()}
    causes |= {
        record.incident: read_view(OutOfService, record.json)
        for record in recent
        if record.incident in causes
    }
    return {node: causes[name] for node, name in sorted(quarantined.items())}


def _disabled_targets(controls: list[Control]) -> list[SiteWarning]:
    """Return a warning for each target that the deliverer disabled."""
    return [
        SiteWarning(WarningKind.TARGET_DISABLED, control.key)
        for control in controls
        if control.kind == "target_gone"
    ]

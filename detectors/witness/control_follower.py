"""Apply the ledger's entries to a witness: jobs, maintenance, moves, releases and revocations."""

from collections.abc import Callable

from msgspec.structs import replace

from detectors.ledger.protocol import (
    Control,
    Ledger,
)
from detectors.ledger.views import (
    read_leader_state,
    read_view,
)
from detectors.witness.engine_runner import Announce, EngineRunner
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.intake.node_rights import NodeRights
from detectors.witness.intake.scheduler_stops import SchedulerStops
from detectors.witness.job_ends import JobEnds
from detectors.witness.leading.leader import Leader
from detectors.witness.local_state.kept_commands import KeptCommands
from detectors.witness.operator_input import (
    ACCEPTED,
    MOVED,
    PLANNED,
    RELEASED,
    RELEASED_SECONDS,
    REVOKED,
    begin_if_due,
)
from detectors.witness.status.fleet_coverage import FleetCoverage
from detectors.witness.status.recent_state import RecentState
from detectors.witness.status.service_reports import ServiceReport, read_reports
from outrider.protocol.credentials import GENERATION_MAX, NodeKeys
from outrider.signals import Signal

#: How often the jobs that are down are read for their accounts, seconds.
OUTAGE_REFRESH_SECONDS = 20.0


class ControlFollower:
    """Passes the ledger's entries to the parts of a witness that they concern.

    Attributes:
        service_reports: by service, what it has last reported of itself.
    """

    def __init__(
        self,
        *,
        ledger: Ledger,
        engine: EngineRunner,
        leader: Leader,
        recent_state: RecentState,
        history: HistoryRecorder,
        coverage: FleetCoverage,
        rights: NodeRights,
        node_keys: NodeKeys | None,
        commands: KeptCommands,
        job_ends: JobEnds,
        on_signal: Callable[[Signal], None],
    ) -> None:
        self.service_reports: dict[str, ServiceReport] = {}
        self._ledger = ledger
        self._clock = ledger.clock
        self._engine = engine
        self._leader = leader
        self._recent_state = recent_state
        self._history = history
        self._coverage = coverage
        self._rights = rights
        self._node_keys = node_keys
        self._commands = commands
        self._job_ends = job_ends
        self._on_signal = on_signal
        self._scheduler_stops = SchedulerStops()
        #: The open maintenance windows, by node or job.
        self._windows: dict[str, Control] = {}
        self._council_due_t = float("-inf")
        self._has_read = False
        #: Numbers of the newest entries of these kinds that were applied.
        self._last_job_number = 0
        self._last_release_number = 0
        self._last_accepted_number = 0

    async def read(self) -> None:
        """Apply what the ledger has now. Raises LedgerError."""
        now = self._clock.monotonic()
        await self._read_council(now)
        self._job_ends.end_expired()
        maintenance = {}
        revoked = {}
        assigned: dict[str, set[str]] = {}
        controls = await self._ledger.controls(self._last_job_number)
        is_first = not self._has_read
        self._has_read = True
        for control in controls:
            if control.kind == "maintenance" and control.origin.what != "fault":
                maintenance[control.key] = control
            elif control.kind == PLANNED and self._leader.leading:
                await begin_if_due(self._ledger, control)
            elif control.kind == MOVED:
                job = control.key.rpartition("/")[0]
                assigned.setdefault(job, set()).update(control.origin.nodes or ())
            elif control.kind == REVOKED:
                revoked[control.key] = _generation(control)
            elif control.kind == "job":
                self._last_job_number = max(self._last_job_number, control.number)
                if over := self._engine.read_entry(control, self._recent_state.is_running):
                    self._job_ends.forget(over, Announce.NOTHING)
            elif control.kind == ACCEPTED and control.number > self._last_accepted_number:
                self._last_accepted_number = control.number
                self._engine.observe(replace(read_view(Signal, control.body), t=now))
            elif control.kind == RELEASED and control.number > self._last_release_number:
                self._last_release_number = control.number
                # A witness that has just started reads it late, and must keep what came since.
                age_seconds = RELEASED_SECONDS - (control.seconds_left or 0.0)
                self._observe_maintenance(control, "off", age_seconds if is_first else 0.0)
        for signal in self._scheduler_stops.signals(controls, now, self._clock.wall()):
            self._on_signal(signal)
        self._coverage.maintained = self._scheduler_stops.maintained
        # A job that was submitted again has another id, and gets the spares of its name.
        self._rights.assigned = {
            key: assigned.get(key, assigned[job.job])
            for key, job in (self._engine.jobs.items() if assigned else ())
            if job.job in assigned
        }
        if self._node_keys is not None:
            self._node_keys.set_revoked(revoked)
        for key in maintenance.keys() ^ self._windows.keys():
            control = maintenance.get(key) or self._windows[key]
            self._observe_maintenance(control, "on" if key in maintenance else "off")
        self._windows = maintenance
        self.service_reports = read_reports(controls)
        await self._commands.save(controls)

    async def _read_council(self, now: float) -> None:
        """Pass on what the leader has stored of the jobs, if that is due."""
        early_seconds = OUTAGE_REFRESH_SECONDS - 1.0 if self._history.undecided else 0.0
        if now >= self._council_due_t - early_seconds:
            council = read_leader_state((await self._ledger.leader_state()).council)
            self._history.down_jobs = council.awaited(now)
            self._history.finished_jobs = council.finished_jobs()
            self._recent_state.pass_on_names(self._history.finished_jobs)
            self._history.follow(council.predecessors())
            self._job_ends.follow(council, now)
            self._scheduler_stops.began_t = {key: job.began_t for key, job in council.jobs.items()}
            self._council_due_t = now + OUTAGE_REFRESH_SECONDS
            self._history.coverage.add(self._coverage.summary(council), self._clock.wall())

    def _observe_maintenance(self, control: Control, value: str, age_seconds: float = 0.0) -> None:
        """Report to the engine that a node or job is being maintained, or no longer is."""
        is_job = control.origin.what == "job"
        now = self._clock.monotonic()
        self._engine.observe(
            Signal(
                t=now,
                kind="maintenance",
                value=value,
                data={"observed_s": now - age_seconds} if age_seconds else {},
                source="operator",
                job=control.key if is_job else None,
                node=None if is_job else control.key,
            )
        )


def _generation(control: Control) -> int:
    """Return the newest credential that a revocation refuses; all, if it is not readable."""
    generation = control.origin.generation
    return generation if isinstance(generation, int) else GENERATION_MAX

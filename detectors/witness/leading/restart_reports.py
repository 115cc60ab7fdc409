"""Match the launchers' reports of a restart's phases with the incidents that ordered it."""

from collections.abc import Mapping
from typing import ClassVar

from detectors.ledger.incident_record import IncidentRecord, attempts_since_restart
from outrider.model.restart_phases import RestartPhases
from outrider.signals import RestartPhasesPayload, Signal, validate


class RestartReports:
    """Collects the reports until the leader writes them. The incident may be resolved by then."""

    KINDS: ClassVar = ("restart_phases",)

    def __init__(self) -> None:
        self._phases: dict[tuple[str, str], RestartPhases] = {}

    def __bool__(self) -> bool:
        """Return whether there is a report to write."""
        return bool(self._phases)

    def add(self, signal: Signal, records: Mapping[str, IncidentRecord]) -> RestartPhases | None:
        """Keep a signal's phases for its incidents, and return them; None: it has none."""
        if signal.kind not in self.KINDS or signal.job is None:
            return None
        _, payload, _ = validate(signal)
        if not isinstance(payload, RestartPhasesPayload) or (phases := payload.phases) is None:
            return None
        for incident, record in records.items():
            is_reported = signal.job in record.restart_phases
            if not is_reported and attempts_since_restart(record, signal) == 1:
                self._phases[incident, signal.job] = phases
        return phases

    def pop_all(self) -> dict[tuple[str, str], RestartPhases]:
        """Return (incident, job) -> phases, and forget them."""
        phases = self._phases
        self._phases = {}
        return phases

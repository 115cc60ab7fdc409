"""Match the launchers' reports of a restart's phases with the incidents that ordered it."""

from collections.abc import Mapping

import msgspec

from detectors.ledger.incident_record import IncidentRecord, attempts_since_restart
from outrider.restart_phases import RestartPhases
from outrider.signals import Signal


class RestartReports:
    """Collects the reports until the leader writes them. The incident may be resolved by then."""

    def __init__(self) -> None:
        self._phases: dict[tuple[str, str], RestartPhases] = {}

    def __bool__(self) -> bool:
        """Return whether there is a report to write."""
        return bool(self._phases)

    def add(self, signal: Signal, records: Mapping[str, IncidentRecord]) -> RestartPhases | None:
        """Keep a signal's phases for its incidents, and return them; None: it has none."""
        if signal.kind != "restart_phases" or signal.job is None:
            return None
        try:
            phases = msgspec.convert(signal.data.get("phases"), RestartPhases)
        except msgspec.ValidationError:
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

"""Match the outages that have ended with their incidents, until the leader writes them."""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from detectors.ledger.incident_record import IncidentRecord
from detectors.witness.history.job_time import UsageInterval
from detectors.witness.history.outages import find_outages
from outrider.incidents.outage_record import OutageRecord
from outrider.model.job_keys import job_key

#: The newest outages are matched again when incidents change: a cause may be confirmed late.
RECENT_MAX: Final = 100
AGAIN_SECONDS: Final = 1.0


class EndedOutages:
    """The records of outages that the ledger lacks.

    Attributes:
        source: returns the intervals of each outage that has ended since its last call.
        have_incidents_changed: since the recent outages were last matched.
    """

    def __init__(self) -> None:
        self.source: Callable[[], list[list[UsageInterval]]] = list
        self.have_incidents_changed = False
        self._recent: deque[list[UsageInterval]] = deque(maxlen=RECENT_MAX)
        self._again_t = float("-inf")
        self._unwritten: list[OutageRecord] = []

    def __bool__(self) -> bool:
        """Return whether there is a record to write."""
        return bool(self._unwritten)

    def follow(self, records: Mapping[str, IncidentRecord], now: float) -> None:
        """Find the causes of new outages. The leader calls this in each turn."""
        ended = self.source()
        stops = list(ended)
        if self.have_incidents_changed and now >= self._again_t:
            self.have_incidents_changed = False
            self._again_t = now + AGAIN_SECONDS
            stops[:0] = self._recent
        self._recent += ended
        if not stops:
            return
        intervals = {(part.begin, part.job, part.run): part for stop in stops for part in stop}
        jobs = {job_key(part.job, id_) for part in intervals.values() for id_ in (part.id, "")}
        own = [
            record
            for record in records.values()
            if not jobs.isdisjoint(record.details.job_keys or record.details.jobs or ())
        ]
        own += filter(None, [records.get(record.details.merged_into or "") for record in own])
        for outage in find_outages([intervals[key] for key in sorted(intervals)], own):
            if outage.incident and outage not in records[outage.incident].outages:
                self._unwritten.append(outage)

    def pop_all(self) -> list[OutageRecord]:
        """Return the records, and forget them."""
        unwritten = self._unwritten
        self._unwritten = []
        return unwritten

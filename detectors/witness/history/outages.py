"""Find the outages in the jobs' time, with their causes. No I/O.

Nothing else decides on the cause or the length of an outage. The leader stores the record with
the incident of its cause, and a stored record holds whichever witness is asked later.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from operator import itemgetter
from typing import Final

from msgspec.structs import replace

from detectors.ledger.incident_record import IncidentRecord
from detectors.witness.history.job_time import UsageInterval
from detectors.witness.status.alert_states import NOTIFY
from outrider.incidents.outage_record import OutagePhase, OutageRecord
from outrider.model.job_keys import id_of, name_of

#: How long before the last step an incident may have been opened that stopped the job, seconds.
EARLY_SECONDS: Final = 2.0
PLANNED_STOP: Final = "job.planned_stop"
#: Name and id of a job -> when faults have hit it, and their incidents, in order.
_FaultTimes = defaultdict[tuple[str, str | None], list[tuple[float, IncidentRecord]]]


@dataclass(slots=True)
class LostTime:
    """A start, pause or restart of a job, followed by the steps that were repeated after it.

    Attributes:
        ordered: the incident whose restart was the last one ordered in this time.
    """

    intervals: list[UsageInterval]
    cause: IncidentRecord | None = None
    ordered: IncidentRecord | None = None

    @property
    def is_failure(self) -> bool:
        """Whether a fault has stopped the job."""
        return self.cause is not None and self.cause.fault != PLANNED_STOP

    def outage(self) -> OutageRecord | None:
        """Return its record; None: it is an ordinary start, or only its repeated steps are here."""
        first, cause = self.intervals[0], self.cause
        if first.use == "redo" or (first.use == "start" and cause is None):
            return None
        last = next(part for part in reversed(self.intervals) if part.use != "redo")
        begin, end = first.begin, last.end
        if cause is not None and (cause.response == "restart" or "down" in cause.times):
            # The job has trained until the fault. An alert may have named that time.
            fault_wall = cause.wall_of("down") if "down" in cause.times else cause.opened_wall
            if begin < fault_wall < min(end, begin + first.step_seconds):
                begin = fault_wall
        operator = self.ordered.asked_by if self.ordered else None
        is_restarted = last.use != "pause" and (last.steps_lost, last.started) != (None, None)
        gpu_seconds = sum(part.gpus * (part.end - part.begin) for part in self.intervals)
        found = OutageRecord(
            job=first.job,
            id=first.id,
            begin=round(begin, 3),
            end=round(end, 3),
            seconds=round(end - begin, 3),
            phases=self._phases(begin, last),
            incident=cause.incident if cause else "",
            fault=cause.fault if cause else "",
            node=(cause.subject.node or "") if cause else "",
            is_failure=self.is_failure,
            steps_lost=0 if last.use == "pause" else last.steps_lost,
            gpu_hours=round(gpu_seconds / 3600, 6),
            restarted_by=("outrider" if operator is None else "operator")
            if self.ordered
            else ("other" if is_restarted else ""),
            operator=operator or "",
        )
        stored = next(filter(found.overlaps, cause.outages if cause else ()), None)
        if stored is None or (not stored.restarted_by and end > stored.end + EARLY_SECONDS):
            return found  # or its job, which had left its GPUs, has come back since
        return replace(stored, gpu_hours=max(stored.gpu_hours, found.gpu_hours))

    def _phases(self, begin: float, last: UsageInterval) -> dict[OutagePhase, float]:
        started = min(max(begin, last.started or last.end), last.end)
        stopped = begin if last.use == "restart" else started
        if (cause := self.cause) and (last.use != "pause" or cause.standstills or self.ordered):
            confirmed = (record.wall_of("confirmed") for record in (cause, self.ordered) if record)
            stopped = min(max(begin, min(confirmed)), started)
        seconds: dict[OutagePhase, float] = {
            "stalled": round(stopped - begin, 3),
            "down": round(started - stopped, 3),
            "restoring": round(last.end - started, 3),
        }
        return {phase: length for phase, length in seconds.items() if length}


def find_outages(
    intervals: Iterable[UsageInterval], records: Iterable[IncidentRecord]
) -> list[OutageRecord]:
    """Return the outages in some intervals, which are sorted by their beginning."""
    return list(filter(None, (lost.outage() for lost in lost_times(intervals, records))))


def lost_times(
    intervals: Iterable[UsageInterval], records: Iterable[IncidentRecord]
) -> list[LostTime]:
    """Return the times in which jobs made no new steps. `intervals`: by their beginning.

    The cause is the first fault whose restart was ordered in such a time, or else the first serious
    one that was opened in it, or else a planned stop. A symptom stands for what explains it.
    """
    found: list[LostTime] = []
    newest: dict[tuple[str, str], LostTime] = {}
    for interval in intervals:
        if interval.use in ("train", "unknown"):
            continue
        lost = newest.get((interval.job, interval.run))
        if lost is not None and _follows(interval, lost.intervals[-1]):
            lost.intervals.append(interval)
        else:
            found.append(newest_lost := LostTime([interval]))
            newest[interval.job, interval.run] = newest_lost
    confirmed = {record.incident: record for record in records if "confirmed" in record.times}
    ordered, opened = _fault_times(confirmed.values() if found else ())
    for lost in found:
        parts = [part for part in lost.intervals if part.use != "redo"]
        orders = [record for part in parts for record in _during(ordered, part)]
        others = [record for part in parts for record in _during(opened, part)]
        is_pause = all(part.use == "pause" for part in parts)
        hits = [*others, *orders] if is_pause else [*orders, *others]
        causes = [_root_cause(hit, confirmed) for hit in hits]
        lost.cause = min(causes, key=lambda cause: cause.fault == PLANNED_STOP, default=None)
        lost.ordered = orders[-1] if orders and not is_pause else None
    return found


def _follows(interval: UsageInterval, before: UsageInterval) -> bool:
    """Return whether an interval belongs to the same outage as the lost time before it."""
    is_next = interval.begin - before.end < 0.01
    return is_next and (interval.use == "redo" or before.use in ("restart", "pause"))


def _root_cause(record: IncidentRecord, confirmed: dict[str, IncidentRecord]) -> IncidentRecord:
    """Return the incident that explains another, or that one itself."""
    seen = {record.incident}
    while (name := record.details.merged_into) in confirmed and name not in seen:
        seen.add(name)
        record = confirmed[name]
    return record


def _fault_times(records: Iterable[IncidentRecord]) -> tuple[_FaultTimes, _FaultTimes]:
    """Return when restarts of jobs were ordered, and when serious incidents began to hit them."""
    ordered: _FaultTimes = defaultdict(list)
    opened: _FaultTimes = defaultdict(list)
    for record in records:
        for job in _meant(record.restarts, record) if "restart" in record.times else ():
            ordered[job].append((record.wall_of("restart"), record))
        if record.response in NOTIFY:
            for job in _meant({record.subject.job or "", *(record.details.jobs or ())}, record):
                opened[job].append((record.opened_wall, record))
                if "down" in record.times:  # a mount may hang long before a job waits for it
                    opened[job].append((record.wall_of("down"), record))
    for times in (*ordered.values(), *opened.values()):
        times.sort(key=itemgetter(0))
    return ordered, opened


def _meant(names: Collection[str], record: IncidentRecord) -> set[tuple[str, str | None]]:
    """Return the name and id of jobs of an incident, and each name with None for any id."""
    keys = [key for key in record.details.job_keys or () if {key, name_of(key)} & {*names}]
    without_id = set(names).difference(keys, map(name_of, keys))
    return {
        *((name_of(key), id_of(key)) for key in keys),
        *((name, "") for name in without_id),
        *((name, None) for name in (*without_id, *map(name_of, keys))),
    }


def _during(faults: _FaultTimes, interval: UsageInterval) -> Iterator[IncidentRecord]:
    """Yield the faults during an interval, or else the last just before it.

    An interval or an incident without an id, as earlier releases wrote them, matches by its name.
    """
    for id_ in (interval.id, "") if interval.id else (None,):
        if times := faults.get((interval.job, id_)):
            at, after = (
                bisect_left(times, wall, key=itemgetter(0))
                for wall in (interval.begin, interval.end)
            )
            if 0 < at == after and times[at - 1][0] >= interval.begin - EARLY_SECONDS:
                at -= 1
            yield from (record for _, record in times[at:after])

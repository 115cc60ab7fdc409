"""Sum the jobs' time by hour and name, so that a report need not read every job. No I/O.

A sum has the form of an interval, with the mean numbers of its jobs and GPUs. Lost time is not
summed: which fault has caused it is decided for each job when a report is made.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import Final

from msgspec.structs import replace

from detectors.witness.history.job_time import UsageInterval

HOUR_SECONDS: Final = 3600.0
#: A longer interval is not summed either. It is stored under a day long after its beginning.
LONG_SECONDS: Final = 86_400.0
#: Sums of one hour that keep their names; the smaller ones are added up for each team.
NAMES_MAX: Final = 100
OTHER_JOBS: Final = "other jobs"

TeamOf = Callable[[str], str | None]


def is_long(interval: UsageInterval) -> bool:
    """Return whether an interval is one of those that a day's sums begin with."""
    return interval.end - interval.begin > LONG_SECONDS


def once(intervals: Iterable[UsageInterval]) -> Collection[UsageInterval]:
    """Return the last version of each interval: after a crash, some are written again."""
    return {(found.begin, found.job, found.run): found for found in intervals}.values()


def stepless_runs(intervals: Collection[UsageInterval]) -> set[tuple[str, str]]:
    """Return the name and run of the jobs that have run without reporting any step."""
    runs = {(found.job, found.run) for found in intervals if found.use == "unknown"}
    return runs - {(found.job, found.run) for found in intervals if found.use in ("train", "redo")}


def summed(intervals: Collection[UsageInterval], team_of: TeamOf) -> list[UsageInterval]:
    """Return what stands for some intervals in a report, the long ones first."""
    stepless = stepless_runs(intervals)
    kept = []
    hours: defaultdict[float, dict[tuple[str | None, ...], _Sum]] = defaultdict(dict)
    for found in intervals:
        if is_long(found) or found.use not in ("train", "unknown"):
            kept.append(replace(found, is_stepless=(found.job, found.run) in stepless))
            continue
        key: tuple[str | None, ...] = (found.name, found.owner, found.use, team_of(found.job))
        begin = found.begin
        while begin < found.end:
            hour = begin // HOUR_SECONDS
            end = min(found.end, (hour + 1) * HOUR_SECONDS)
            if (own := hours[hour].get(key)) is None:
                own = hours[hour][key] = _Sum(replace(found, sweep=found.name))
            own.add(begin, end, found.gpus * (end - begin), end - begin)
            begin = end
    kept.sort(key=lambda found: not is_long(found))
    for sums in hours.values():
        named = set(heapq.nlargest(NAMES_MAX, sums, key=lambda key: sums[key].gpu_seconds))
        others: dict[tuple[str | None, ...], _Sum] = {}
        for key, own in sums.items():
            if key in named:
                kept.append(own.interval())
                continue
            rest = others.setdefault(key[2:], _Sum(replace(own.first, sweep=OTHER_JOBS, owner="")))
            rest.add(own.begin, own.end, own.gpu_seconds, own.job_seconds)
        kept += (rest.interval() for rest in others.values())
    return kept


class _Sum:
    """Intervals within one hour. The job of the `first` stands for all where teams are matched."""

    def __init__(self, first: UsageInterval) -> None:
        self.first = first
        self.begin = first.end
        self.end = first.begin
        self.gpu_seconds = 0.0
        self.job_seconds = 0.0

    def add(self, begin: float, end: float, gpu_seconds: float, job_seconds: float) -> None:
        self.begin = min(self.begin, begin)
        self.end = max(self.end, end)
        self.gpu_seconds += gpu_seconds
        self.job_seconds += job_seconds

    def interval(self) -> UsageInterval:
        seconds = self.end - self.begin
        return replace(
            self.first,
            begin=self.begin,
            end=self.end,
            gpus=self.gpu_seconds / seconds,
            jobs=self.job_seconds / seconds,
        )

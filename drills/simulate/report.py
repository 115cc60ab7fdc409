"""Sum the scores of all episodes for one detector: detection by class, ETTR, false alarms.

ETTR is computed for one job on all nodes that goes through everything that happened. Assumptions,
printed with the result: spares suffice; each periodic snapshot costs `save` seconds; a failure
costs its detection, the restart, and the work since the last state that can be loaded. With
emergency snapshots that is the last finished step, if every shard still exists (replicated, or not
lost with the fault) and is valid.
"""

import math
from dataclasses import dataclass, field

import msgspec

from drills.simulate.options import Options
from drills.simulate.scoring import EpisodeScore, FaultScore
from outrider.model.reliability import DAY_SECONDS, young_interval

#: Failures listed with their episode, so that it can be played again; the counts include all.
LISTED_MAX = 50
#: An operator notices a stopped job after half an hour if neither detector nor watchdog does.
OPERATOR_SECONDS = 1_800.0


@dataclass(frozen=True, slots=True)
class SimulatedStop:
    """The job stops at `t`, seconds from the start of the simulation.

    `acted`: seconds until its restart is ordered; `emergency`: the last step is saved then.
    """

    t: float
    acted: float
    emergency: bool


@dataclass(slots=True)
class SimulatedJobTime:
    """How one job spends its time.

    Attributes:
        young: Young's interval for all failures, seconds.
        stalled: seconds for which the job was held up and then continued by itself.
    """

    options: Options
    young: float
    stops: list[SimulatedStop] = field(default_factory=list)
    stalled: float = 0.0

    def total(self) -> tuple[float, int, float]:
        """Return ETTR, finished steps run again, and the seconds between periodic snapshots."""
        interval = self.options.interval
        if interval is None:
            # A detector that rarely needs the periodic snapshot saves rarely: take the best
            # of a few intervals around Young's.
            candidates = (self.young * 2.0**power for power in range(-1, 6))
            interval = max(candidates, key=lambda seconds: self._total_for(seconds)[0])
        return (*self._total_for(interval), interval)

    def _total_for(self, interval: float) -> tuple[float, int]:
        total = self.options.days * DAY_SECONDS
        training_share = 1 / (1 + self.options.save / interval)
        running_since = 0.0
        useful = 0.0
        repeated = 0
        for stop in sorted(self.stops, key=lambda record: record.t):
            if stop.t >= running_since:
                useful += stop.t - running_since
                # A job starts with nothing unsaved, whatever it was resumed from.
                lost = (stop.t - running_since) % interval
                if stop.emergency:
                    # The step in flight, on average half done.
                    lost = min(lost, self.options.step / 2)
                repeated += int(lost / self.options.step)
                useful -= lost
            running_since = max(running_since, stop.t + stop.acted + self.options.restart)
        useful += max(0.0, total - running_since)
        useful = max(0.0, useful - self.stalled)
        return min(1.0, useful * training_share / total), repeated


def young_for(options: Options, failures_per_day: float) -> float:
    """Return Young's interval in seconds; an hour where nothing fails or saving is free."""
    if failures_per_day <= 0 or options.save <= 0:
        return 3_600.0
    return max(options.step, young_interval(options.save, DAY_SECONDS / failures_per_day))


class ClassResults(msgspec.Struct, frozen=True, kw_only=True):
    """How one detector found the faults of one class; None where there is nothing to count.

    Attributes:
        n: number of faults.
        local_precision, local_recall: the same where the location must be right as well.
    """

    n: int
    p50_s: float | None
    p95_s: float | None
    p99_s: float | None
    max_s: float | None
    precision: float | None
    recall: float | None
    local_precision: float | None
    local_recall: float | None


class DetectorResults(msgspec.Struct, frozen=True, kw_only=True):
    """All metrics of one detector. `upper_95`: upper end of the 95 % confidence interval."""

    classes: dict[str, ClassResults]
    false_restarts: int
    false_restarts_per_1000_node_days: float
    false_restarts_per_1000_node_days_upper_95: float
    false_pages: int
    false_pages_per_1000_node_days: float
    false_pages_per_1000_node_days_upper_95: float
    extra_incidents: int
    lost_steps: int
    ettr: float
    interval_s: float


class ListedFailure(msgspec.Struct, frozen=True, kw_only=True):
    """What a detector did wrong in an episode."""

    episode: int
    what: str
    text: str


@dataclass(slots=True)
class ClassTotals:
    """Counts of one fault class.

    Attributes:
        n: injected faults; `seconds` to detect those that were found, `located` with the right
            location.
        named: incidents that count for this class; `right` in class, `right_located` also in
            location.
    """

    n: int = 0
    seconds: list[float] = field(default_factory=list)
    located: int = 0
    named: int = 0
    right: int = 0
    right_located: int = 0

    def results(self) -> ClassResults:
        """Return the metrics of the class."""
        ordered = sorted(self.seconds)
        return ClassResults(
            n=self.n,
            p50_s=quantile(ordered, 0.5),
            p95_s=quantile(ordered, 0.95),
            p99_s=quantile(ordered, 0.99),
            max_s=ordered[-1] if ordered else None,
            precision=self.right / self.named if self.named else None,
            recall=len(ordered) / self.n if self.n else None,
            local_precision=self.right_located / self.named if self.named else None,
            local_recall=self.located / self.n if self.n else None,
        )


class DetectorTotals:
    """Everything counted for one detector.

    Args:
        emergency: the detector has the job's last step saved before a restart.
    """

    def __init__(self, options: Options, young: float, *, emergency: bool) -> None:
        self.options = options
        self.emergency = emergency
        self.job_time = SimulatedJobTime(options, young)
        self.classes: dict[str, ClassTotals] = {}
        self.false_restarts = 0
        self.false_pages = 0
        self.extra_incidents = 0
        self.failures: list[ListedFailure] = []

    def add(
        self, number: int, start: float, score: EpisodeScore, fallback: list[float | None]
    ) -> None:
        """Add one episode.

        Args:
            number: of the episode, for the list of failures.
            start: simulation time at the episode's time 0.
            fallback: for each fault, seconds until the training's own time-out acts.
        """
        for found, late in zip(score.faults, fallback, strict=True):
            fault = found.fault
            totals = self.classes.setdefault(fault.fault, ClassTotals())
            totals.n += 1
            totals.located += found.located
            if found.seconds is not None:
                totals.seconds.append(found.seconds)
            else:
                self._list(number, "missed", f"{fault.fault} {fault.location}")
            if fault.stops:
                self.job_time.stops.append(self._stop(start, found, late))
        for name, right, located in score.verdicts:
            totals = self.classes.setdefault(name, ClassTotals())
            totals.named += 1
            totals.right += right
            totals.right_located += right and located
            if not right:
                self._list(number, "wrong verdict", name)
        self._add_false(number, start, score)

    def _stop(self, start: float, found: FaultScore, late: float | None) -> SimulatedStop:
        fault = found.fault
        acted = found.acted
        emergency = (
            self.emergency
            and acted is not None
            and not fault.poisoned
            and (self.options.replicated or not fault.shard_lost)
        )
        if acted is None:
            acted = OPERATOR_SECONDS if late is None else late
        return SimulatedStop(start + fault.t, acted, emergency)

    def _add_false(self, number: int, start: float, score: EpisodeScore) -> None:
        self.false_restarts += len(score.false_restarts)
        self.false_pages += len(score.false_pages)
        self.extra_incidents += score.extra_incidents
        for text in score.false_restarts:
            self._list(number, "false restart", text)
        for text in score.false_pages:
            self._list(number, "false page", text)
        if score.false_restarts:
            self.job_time.stops.append(SimulatedStop(start + 1_000.0, 0.0, self.emergency))

    def _list(self, number: int, what: str, text: str) -> None:
        if len(self.failures) < LISTED_MAX:
            self.failures.append(ListedFailure(episode=number, what=what, text=text))

    def results(self) -> DetectorResults:
        """Return the metrics of the detector."""
        days = self.options.node_days / 1_000
        ettr, lost_steps, interval = self.job_time.total()
        return DetectorResults(
            classes={fault: self.classes[fault].results() for fault in sorted(self.classes)},
            false_restarts=self.false_restarts,
            false_restarts_per_1000_node_days=self.false_restarts / days,
            false_restarts_per_1000_node_days_upper_95=poisson_upper(self.false_restarts) / days,
            false_pages=self.false_pages,
            false_pages_per_1000_node_days=self.false_pages / days,
            false_pages_per_1000_node_days_upper_95=poisson_upper(self.false_pages) / days,
            extra_incidents=self.extra_incidents,
            lost_steps=lost_steps,
            ettr=ettr,
            interval_s=interval,
        )


def quantile(ordered: list[float], share: float) -> float | None:
    """Return the smallest value that at least `share` of the sorted values do not exceed."""
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else None


def poisson_upper(count: int, confidence: float = 0.95) -> float:
    """Return the one-sided upper bound of a Poisson mean after `count` events.

    It is 3.0 for no event at 95 %.
    """
    low = float(count)
    high = count + 10 * math.sqrt(count + 1) + 10
    for _ in range(60):
        mean = (low + high) / 2
        if _poisson_cdf(count, mean) > 1 - confidence:
            low = mean
        else:
            high = mean
    return high


def _poisson_cdf(count: int, mean: float) -> float:
    """Return the chance of at most `count` events."""
    if not mean:
        return 1.0
    return math.fsum(
        math.exp(k * math.log(mean) - mean - math.lgamma(k + 1)) for k in range(count + 1)
    )

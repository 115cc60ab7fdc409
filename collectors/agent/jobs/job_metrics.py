"""The metrics of the jobs on this node, from the signals of their ranks."""

import math
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator

from collectors.agent.base.metrics import MetricFamily, metric_family
from outrider.model.job_keys import Tenant, job_key
from outrider.signals import PHASES, Signal, SignalData, as_metric_value

#: Jobs kept; a node runs a few at a time.
JOBS_MAX = 64
#: How long a job without ranks is shown: a restart takes less, and a scrape each minute sees its
#: end.
ENDED_SECONDS = 600.0
#: Parts of a step: label -> key in the data of a `step` signal.
STEP_PARTS = {"step": "step_s", "data": "data_s", "compute": "compute_s", "wait": "wait_s"}
_SNAPSHOT_STATES = ("begin", "staged", "committed", "failed", "restored")
_SNAPSHOT_CAUSES = ("periodic", "emergency", "restore")
#: Parts of a snapshot: label -> key in the data of a `snapshot` signal.
_SNAPSHOT_PARTS = {"copy": "seconds", "verify": "verify_s", "load": "load_s"}
_MEANS = {
    "outrider_job_loss": "loss",
    "outrider_job_gradient_norm": "grad_norm",
    "outrider_job_learning_rate": "lr",
    "outrider_job_reference_loss": "reference_loss",
}
_STEPS_AT_RISK = {"rank": "rank_risk_steps", "node": "node_risk_steps"}
_Reading = tuple[str, dict[str, str], float]


class _Rank:
    def __init__(self, phase: str, since: float) -> None:
        self.phase = phase
        self.since = since
        self.step: int | None = None
        self.data: SignalData = {}


class _Job:
    def __init__(self, user: Tenant | None) -> None:
        self.user = user
        self.attempt = 0
        self.updated_at = 0.0
        self.ranks: dict[int, _Rank] = {}
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.exits: Counter[str] = Counter()
        self.snapshots: Counter[tuple[str, str]] = Counter()
        self.snapshot_step: int | None = None
        self.snapshot_seconds: dict[str, float] = {}
        self.snapshot_begins: dict[int, float] = {}

    def enter_phase(self, number: int, phase: str, t: float) -> _Rank:
        """Return the rank, in `phase` since `t`; earlier time counts for its previous phase."""
        rank = self.ranks.get(number)
        if rank is None:
            rank = self.ranks[number] = _Rank(phase, t)
        elif rank.phase != phase:
            self.end_phase(rank, t)
            rank.phase = phase
            rank.since = t
        return rank

    def end_phase(self, rank: _Rank, t: float) -> None:
        self.seconds[rank.phase] += max(0.0, t - rank.since)


class JobMetrics:
    """Metrics of the jobs on this node, from the signals of local ranks.

    Steps, loss, time by phase, snapshots. Bounded: ranks and steps are not labels, a job disappears
    ten minutes after its last rank, and at most 64 are kept. The values are those of the job's
    newest attempt. The agent's loop and the scrapes' threads both call this, hence the lock.

    Args:
        node: name of this node.
        clock: returns monotonic seconds.
    """

    def __init__(self, node: str, clock: Callable[[], float]) -> None:
        self._node = node
        self._clock = clock
        self._jobs: dict[str, _Job] = {}
        self._lock = threading.Lock()

    def observe(self, signal: Signal) -> None:
        """Add a signal of a local rank; others are ignored."""
        if signal.job is None or signal.rank is None or signal.kind not in _OBSERVERS:
            return
        with self._lock:
            job = self._job(signal.job, signal.data.get("tenant", signal.data.get("user")))
            attempt = signal.data.get("attempt")
            if isinstance(attempt, int) and attempt != job.attempt:
                if attempt < job.attempt:
                    return
                for rank in job.ranks.values():
                    job.end_phase(rank, signal.t)
                job.attempt = attempt
                job.ranks = {}
            job.updated_at = signal.t
            _OBSERVERS[signal.kind](job, signal.rank, signal)

    def families(self) -> Iterable[MetricFamily]:
        """Return the current metrics of all jobs."""
        now = self._clock()
        with self._lock:
            self._jobs = {
                name: job
                for name, job in self._jobs.items()
                if job.ranks or now - job.updated_at < ENDED_SECONDS
            }
            samples: dict[str, list[tuple[dict[str, str], float]]] = {}
            for name, job in self._jobs.items():
                for metric, labels, value in _readings(job, now):
                    all_labels = {"node": self._node, "job": name, **labels}
                    samples.setdefault(metric, []).append((all_labels, value))
        return [metric_family(metric, found) for metric, found in samples.items()]

    def _job(self, name: str, user: Tenant | None) -> _Job:
        own = job_key(name, f"user-{user}")  # the label of a second user's job of that name
        if own in self._jobs or (name in self._jobs and user not in (None, self._jobs[name].user)):
            name = own
        if name not in self._jobs:
            if len(self._jobs) >= JOBS_MAX:  # the user with most jobs loses the oldest
                counts = Counter(job.user for job in self._jobs.values())
                rank = {key: (-counts[job.user], job.updated_at) for key, job in self._jobs.items()}
                del self._jobs[min(rank, key=rank.__getitem__)]
            self._jobs[name] = _Job(user)
        return self._jobs[name]


def _on_step(job: _Job, number: int, signal: Signal) -> None:
    if not isinstance(signal.value, int):
        return
    phase = job.ranks[number].phase if number in job.ranks else "train"
    rank = job.enter_phase(number, "train" if phase in ("init", "compile") else phase, signal.t)
    rank.step = signal.value
    rank.data = signal.data


def _on_phase(job: _Job, number: int, signal: Signal) -> None:
    stalled = signal.data.get("situation") == "stalled"
    phase = "stalled" if stalled else str(signal.value)
    if stalled or phase in PHASES:
        job.enter_phase(number, phase, signal.t)


def _on_exit(job: _Job, number: int, signal: Signal) -> None:
    rank = job.ranks.pop(number, None)
    if rank is not None:
        job.end_phase(rank, signal.t)
    if isinstance(signal.value, int):
        job.exits["good" if signal.value == 0 else "bad"] += 1
    else:
        job.exits["unknown"] += 1


def _on_snapshot(job: _Job, number: int, signal: Signal) -> None:
    data = signal.data
    state = str(data.get("state"))
    cause = str(data.get("cause"))
    if state not in _SNAPSHOT_STATES:
        return
    job.snapshots[state, cause if cause in _SNAPSHOT_CAUSES else "other"] += 1
    if state == "begin":
        job.snapshot_begins[number] = signal.t
    elif state in ("committed", "failed") and number in job.snapshot_begins:
        job.snapshot_seconds["write"] = signal.t - job.snapshot_begins.pop(number)
    for part, key in _SNAPSHOT_PARTS.items():
        if isinstance(data.get(key), int | float):
            job.snapshot_seconds[part] = float(data[key])
    if state == "committed" and isinstance(signal.value, int):
        job.snapshot_step = max(job.snapshot_step or 0, signal.value)


_OBSERVERS: dict[str, Callable[[_Job, int, Signal], None]] = {
    "step": _on_step,
    "phase": _on_phase,
    "process_exit": _on_exit,
    "snapshot": _on_snapshot,
}


def _readings(job: _Job, now: float) -> Iterator[_Reading]:
    yield "outrider_job_attempt", {}, float(job.attempt)
    seconds = defaultdict(float, job.seconds)
    for rank in job.ranks.values():
        seconds[rank.phase] += max(0.0, now - rank.since)
    for phase, count in Counter(rank.phase for rank in job.ranks.values()).items():
        yield "outrider_job_ranks", {"phase": phase}, float(count)
    for phase, total in seconds.items():
        yield "outrider_job_phase_seconds_total", {"phase": phase}, total
    for outcome, count in job.exits.items():
        yield "outrider_job_exits_total", {"outcome": outcome}, float(count)
    yield from _step_readings([rank for rank in job.ranks.values() if rank.step is not None])
    for (state, cause), count in job.snapshots.items():
        yield "outrider_job_snapshots_total", {"state": state, "cause": cause}, float(count)
    if job.snapshot_step is not None:
        yield "outrider_job_snapshot_step", {}, float(job.snapshot_step)
    for part, value in job.snapshot_seconds.items():
        yield "outrider_job_snapshot_seconds", {"part": part}, value


def _step_readings(ranks: list[_Rank]) -> Iterator[_Reading]:
    if not ranks:
        return
    yield "outrider_job_step", {}, float(min(rank.step for rank in ranks if rank.step is not None))
    for part, key in STEP_PARTS.items():
        finite = [seconds for seconds in _values(ranks, key) if math.isfinite(seconds)]
        if finite:
            yield "outrider_job_step_seconds", {"part": part}, max(finite)
    for metric, key in _MEANS.items():
        # One rank's NaN makes the mean NaN, which is a valid sample for Prometheus.
        if values := _values(ranks, key):
            yield metric, {}, sum(values) / len(values)
    if counts := _values(ranks, "unchanged"):
        yield "outrider_job_unchanged_updates", {}, min(counts)
    if shares := _values(ranks, "overhead"):
        yield "outrider_job_overhead_ratio", {}, max(shares)
    for lost, key in _STEPS_AT_RISK.items():
        if counts := _values(ranks, key):
            yield "outrider_job_steps_at_risk", {"lost": lost}, max(counts)
    rates = [
        rank.data["tokens"] / rank.data["step_s"]
        for rank in ranks
        if rank.data.get("tokens") and rank.data.get("step_s")
    ]
    if rates and math.isfinite(total := float(sum(rates))):
        yield "outrider_job_tokens_per_second", {}, total


def _values(ranks: list[_Rank], key: str) -> list[float]:
    return [value for rank in ranks if (value := as_metric_value(rank.data.get(key))) is not None]

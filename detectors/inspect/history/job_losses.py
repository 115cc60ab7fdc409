"""Match past incidents to jobs: affected jobs, unexplained failures and GPU-hours lost."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache
from typing import Final

from detectors.inspect.history.accounting import JobRun
from detectors.inspect.history.records import History, HistoryGap, PastIncident
from outrider.base.host_names import HostNames
from outrider.catalogue import RESPONSES

#: A job that ends badly so soon after a fault was stopped by it: time-outs of collectives take up
#: to half an hour, and a person who cancels a hanging job takes longer.
STOP_SECONDS: Final = 7200.0
#: A fault shows in the series up to this long after it has ended a job.
SCRAPE_SECONDS: Final = 300.0
#: A node that failed under a job is back within this time, if its boot belongs to that failure.
BOOT_SECONDS: Final = 7200.0
CHECKPOINT_SECONDS: Final = 3600.0
RESTART_SECONDS: Final = 600.0
ASSUMPTIONS: Final = (
    f"A fault stopped a job that ended badly within {STOP_SECONDS / 3600:g} h of it. Such a job "
    "lost the time from the fault to its end, its work since the last checkpoint "
    f"({CHECKPOINT_SECONDS / 120:g} min, if it saves every {CHECKPOINT_SECONDS / 60:g} min), and "
    f"{RESTART_SECONDS / 60:g} min to start again. Time in the queue is not counted."
)
FAILED: Final = frozenset({"FAILED", "NODE_FAIL", "BOOT_FAIL", "OUT_OF_MEMORY"})
#: States that also have ordinary reasons: only a fault that ends ranks counts for them.
_ENDED_EARLY: Final = frozenset({"CANCELLED", "TIMEOUT", "REQUEUED"})


@dataclass(frozen=True, slots=True)
class Loss:
    """GPU-hours of one stopped job."""

    idle: float = 0.0
    repeated: float = 0.0
    restart: float = 0.0

    @property
    def total(self) -> float:
        """All three together."""
        return self.idle + self.repeated + self.restart


@dataclass(frozen=True, slots=True)
class Hit:
    """A job on the node of an incident. `loss` is None if that incident did not stop it."""

    run: JobRun
    gpus: int
    loss: Loss | None


@dataclass(frozen=True, slots=True)
class Unexplained:
    """A job that failed without an incident. `was_unseen`: a node had no series at its end."""

    run: JobRun
    gpus: int
    was_unseen: bool


@dataclass(slots=True)
class JobLosses:
    """The jobs of a history.

    Attributes:
        hits: for each incident, by its index in the history's list.
        runs: number of runs on judged nodes; `elsewhere`: on other nodes only.
        guessed: number of runs that are taken to have had all GPUs of their nodes.
    """

    hits: dict[int, list[Hit]] = field(default_factory=dict)
    unexplained: list[Unexplained] = field(default_factory=list)
    runs: int = 0
    elsewhere: int = 0
    guessed: int = 0

    @property
    def losses(self) -> list[Loss]:
        """The loss of each stopped job."""
        return [hit.loss for hits in self.hits.values() for hit in hits if hit.loss is not None]


def job_losses(history: History, runs: Iterable[JobRun]) -> JobLosses:
    """Match the runs of jobs with the incidents of their nodes. A run is stopped once at most."""
    find = cache(HostNames(history.gpus).find)
    on_node: dict[str | None, list[int]] = {}
    for at, incident in enumerate(history.incidents):
        on_node.setdefault(incident.subject.node, []).append(at)
    gaps: dict[str, list[HistoryGap]] = {}
    for gap in history.gaps:
        gaps.setdefault(gap.node, []).append(gap)
    runs = [run for run in runs if run.start <= history.end and _end(run) >= history.start]
    counts_gpus = any(run.gpus for run in runs)
    found = JobLosses()
    for run in runs:
        nodes = [node for name in run.nodes if (node := find(name))]
        if not nodes:
            found.elsewhere += 1
            continue
        gpus = (run.gpus or 0) if counts_gpus else sum(history.gpus[node] for node in nodes)
        if counts_gpus and not gpus:
            continue
        found.runs += 1
        found.guessed += not counts_gpus
        near = {at: history.incidents[at] for node in nodes for at in on_node.get(node, ())}
        causes = [at for at, incident in near.items() if _stopped(run, incident)]
        cause = min(causes, key=lambda at: (-near[at].severity, near[at].t), default=None)
        for at, incident in near.items():
            if at == cause:
                found.hits.setdefault(at, []).append(Hit(run, gpus, _loss(run, gpus, incident.t)))
            elif run.start <= incident.t <= _end(run):
                found.hits.setdefault(at, []).append(Hit(run, gpus, None))
        if cause is None and run.state in FAILED and _end(run) <= history.end:
            own = (gap for node in nodes for gap in gaps.get(node, ()))
            was_unseen = any(gap.start - 3600 <= _end(run) <= gap.end for gap in own)
            found.unexplained.append(Unexplained(run, gpus, was_unseen))
    found.unexplained.sort(key=lambda stopped: -stopped.gpus)
    return found


def _end(run: JobRun) -> float:
    return float("inf") if run.end is None else run.end


def _stopped(run: JobRun, incident: PastIncident) -> bool:
    if incident.t < run.start:
        return False
    after = _end(run) - incident.t
    if incident.fault == "node.reboot":
        # A job that fails by itself may be followed by a planned boot.
        is_of_node = run.state in ("NODE_FAIL", "REQUEUED")
        return is_of_node and -BOOT_SECONDS <= after <= SCRAPE_SECONDS
    if not -SCRAPE_SECONDS <= after <= STOP_SECONDS:
        return False
    if incident.fault == "job.oom":
        return run.state in FAILED and after <= SCRAPE_SECONDS
    if run.state in _ENDED_EARLY:
        return incident.response == "restart"
    return run.state in FAILED and incident.severity >= RESPONSES.index("page")


def _loss(run: JobRun, gpus: int, fault_t: float) -> Loss:
    stop = min(fault_t, _end(run))
    worked = stop - run.start
    repeated = worked if worked < CHECKPOINT_SECONDS else CHECKPOINT_SECONDS / 2
    return Loss(
        *(gpus * seconds / 3600 for seconds in (_end(run) - stop, repeated, RESTART_SECONDS))
    )

"""The witness's `/metrics` endpoint, including the leader's metrics."""

import heapq
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Set
from itertools import accumulate
from operator import attrgetter, itemgetter
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import Metric as Family

from detectors.core.leader.scheduler_view import ListedJob
from detectors.ledger.incident_record import IncidentRecord
from detectors.ledger.sweeps import Sweep
from detectors.ledger.views import CouncilView, JobStatus, TrainingTotals
from detectors.witness.status.node_states import STATES, NodeStates
from detectors.witness.status.recent_state import RecentState
from outrider import __version__
from outrider.config.alerts import AlertsConfig
from outrider.incidents import (
    CONFIRMED,
    PROGRAM_FAILED,
    Action,
    Decision,
    IncidentChange,
)
from outrider.incidents.alerts import IncidentAlert
from outrider.metrics import ALERT_LABELS, INCIDENT_LABELS, METRICS, TENANT_LABELS
from outrider.model.coverage import KINDS, Coverage
from outrider.model.fleet import Fleet, leaf_of
from outrider.model.job_keys import job_key
from outrider.model.refusals import ActionRefusal
from outrider.model.restart_phases import RestartPhases
from outrider.model.site_health import HEALTH_STATES, HealthCheck, SiteHealth

#: One reading: metric, label values, value.
Reading = tuple[str, tuple[str, ...], float]
#: Most series of a metric by node: a scrape is rendered in the event loop.
NODES_MAX = 2_000
#: An alert for the rules is exported at least this long, so that a scrape sees it, seconds.
SHORTEST_ALERT_SECONDS = 60.0
#: Incidents by id.
Records = Mapping[str, IncidentRecord]


class Histograms:
    """Counts values in the buckets that `METRICS` defines for each histogram."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, tuple[str, ...]], list[float]] = {}
        self._sums: dict[tuple[str, tuple[str, ...]], float] = {}

    def add(self, name: str, labels: tuple[str, ...], value: float) -> None:
        """Count one value."""
        bounds = METRICS[name].buckets
        counts = self._counts.setdefault((name, labels), [0.0] * (len(bounds) + 1))
        counts[bisect_left(bounds, value)] += 1
        self._sums[name, labels] = self._sums.get((name, labels), 0.0) + value

    def families(self) -> Iterable[Family]:
        """Return all histograms in the form that the exposition needs."""
        made: dict[str, HistogramMetricFamily] = {}
        for (name, labels), counts in self._counts.items():
            metric = METRICS[name]
            family = made.setdefault(
                name, HistogramMetricFamily(name, metric.help, labels=metric.labels)
            )
            bounds = [*(str(bound) for bound in metric.buckets), "+Inf"]
            family.add_metric(
                labels, list(zip(bounds, accumulate(counts), strict=True)), self._sums[name, labels]
            )
        return made.values()


class Metrics:
    """Renders a scrape. Every metric must be in `METRICS`.

    Args:
        read: returns all readings; it must do no I/O.
    """

    def __init__(self, read: Callable[[], Iterable[Reading]], histograms: Histograms) -> None:
        self._read = read
        self._histograms = histograms
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)

    def describe(self) -> list[Family]:
        """Return nothing: the families are not known in advance (prometheus_client calls this)."""
        return []

    def collect(self) -> Iterable[Family]:
        """Return all families (prometheus_client calls this)."""
        families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {}
        build_info: Reading = ("outrider_build_info", (__version__, "witness"), 1.0)
        for name, labels, value in [build_info, *self._read()]:
            metric = METRICS[name]
            if name not in families:
                kind = CounterMetricFamily if metric.type == "counter" else GaugeMetricFamily
                families[name] = kind(
                    name.removesuffix("_total") if kind is CounterMetricFamily else name,
                    metric.help,
                    labels=metric.labels,
                )
            families[name].add_metric(labels, value)
        return [*families.values(), *self._histograms.families()]

    def render(self) -> tuple[bytes, str]:
        """Return the scrape and its content type."""
        encoder, kind = choose_encoder("")
        return encoder(self._registry), kind


class DecisionCounts:
    """Counts what the council decided and what came of it, over the life of this process."""

    def __init__(self) -> None:
        self.histograms = Histograms()
        self._events: Counter[tuple[str, str]] = Counter()
        self._outcomes: Counter[tuple[str, str]] = Counter()
        self._refusals: Counter[str] = Counter()
        self._verdicts: Counter[tuple[str, str]] = Counter()

    def add_decision(self, decision: Decision, records: Records) -> None:
        """Count a committed decision. `records`: as they are after it."""
        match decision:
            case IncidentChange():
                self._events[decision.fault, decision.event] += 1
                self._add_seconds(decision, records)
                # An incident is suspected once, and may be confirmed again.
                if decision.event == "suspected" and (verdict := decision.details.verdict):
                    self._verdicts[verdict.cause, str(verdict.sure).lower()] += 1
            case Action(refusal=ActionRefusal() as refusal):
                self._outcomes[decision.action, "refused"] += 1
                self._refusals[refusal.label] += 1
            case Action():
                self._outcomes[decision.action, "dry_run" if decision.dry_run else "asked"] += 1
            case _:
                pass

    def add_restart(self, phases: RestartPhases) -> None:
        """Count the time of a restart by `outrider run`, whoever has decided on it."""
        for phase, seconds in phases.by_phase().items():
            self.histograms.add("outrider_restart_seconds", (phase,), seconds)

    def add_false_alarm(self, fault: str) -> None:
        """Count an incident that an operator called a false alarm."""
        self._events[fault, "false_alarm"] += 1

    def add_result(self, action: str, outcome: str) -> None:
        """Count the outcome of an action."""
        self._outcomes[action, outcome] += 1

    def readings(self) -> Iterable[Reading]:
        """Yield all counters."""
        for labels, count in self._events.items():
            yield "outrider_incidents_total", labels, float(count)
        for labels, count in self._outcomes.items():
            yield "outrider_actions_total", labels, float(count)
        for reason, count in self._refusals.items():
            yield "outrider_refusals_total", (reason,), float(count)
        for labels, count in self._verdicts.items():
            yield "outrider_replay_verdicts_total", labels, float(count)

    def _add_seconds(self, change: IncidentChange, records: Records) -> None:
        record = records.get(change.incident)
        if record is None:
            return
        if change.event == "confirmed":
            for part, seconds in (record.detection or {}).items():
                self.histograms.add("outrider_detection_seconds", (part,), seconds)
        elif change.event == "resolved":
            for part, seconds in (record.recovery or {}).items():
                self.histograms.add("outrider_recovery_seconds", (part,), seconds)


def open_incidents(records: Records, fleet: Fleet) -> Iterable[Reading]:
    """Yield one series for each subject of confirmed, open incidents, and one for each job.

    The series of jobs are separate, so that silencing a job's alerts does not silence its nodes'.
    Once a job's owner has been warned that its program has failed for good, that is only shown.
    """
    shown: set[tuple[str, tuple[str, ...]]] = set()
    leaves = {node.node: leaf_of(node) for node in fleet.nodes}
    for record in records.values():
        carrier = records.get(record.details.outage or "", record)
        if record.state not in CONFIRMED or carrier.details.counted_in:
            continue
        subject = record.subject
        is_quiet = carrier.stood == PROGRAM_FAILED and record.culprit in ("app", "data")
        labels = {
            **subject.names(),
            "fault": record.fault,
            "culprit": record.culprit,
            "response": "watch" if is_quiet else record.response,
            "switch": subject.switch or leaves.get(str(subject.node), ""),
        }
        shown.add(("outrider_incident_open", _label_values(labels)))
        for job in {*(record.details.jobs or ()), *filter(None, [subject.job])}:
            shown.add(("outrider_job_incident_open", _label_values({**labels, "job": job})))
    for name, values in sorted(shown):
        yield name, values, 1.0


def _label_values(labels: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(str(labels.get(label, "")) for label in INCIDENT_LABELS)


def undelivered_alerts(
    records: Records,
    fleet: Fleet,
    settings: AlertsConfig,
    is_delivered: Callable[[IncidentAlert], bool],
    wall: float,
) -> Iterable[Reading]:
    """Yield the alerts that Prometheus's rules must send, because no pager gets them directly."""
    due = [
        alert
        for record in records.values()
        for alert in record.alerts or ()
        if not alert.is_over or wall < alert.since + SHORTEST_ALERT_SECONDS
        if "page" not in record.times or not is_delivered(alert)
    ]
    leaves = {node.node: leaf_of(node) for node in fleet.nodes} if due else {}
    shown = set()
    for alert in due:
        labels = {
            **alert.subject.names(),
            **alert.tenant,
            "fault": alert.fault,
            "severity": alert.severity,
            "standing": alert.standing,
            "switch": alert.subject.switch or leaves.get(str(alert.subject.node), ""),
            "job": alert.job,
            "owner": settings.owner_of(alert.job),
        }
        shown.add(
            tuple(str(labels.get(label, "")) for label in ("fault", *ALERT_LABELS, *TENANT_LABELS))
        )
    for values in sorted(shown):
        yield "outrider_alert_undelivered", values, 1.0


def health_readings(health: SiteHealth) -> Iterable[Reading]:
    """Yield the result of each check of the site's health."""
    for check in HealthCheck:
        yield (
            "outrider_site_health",
            (check.value,),
            float(HEALTH_STATES.index(health.state_of(check))),
        )


def fleet_state(
    fleet: Fleet, states: NodeStates, council: CouncilView, now: float
) -> Iterable[Reading]:
    """Yield nodes by state, free spares and circuit breakers. `now`: ledger clock, seconds."""
    counts = Counter(states.of(node.node) for node in fleet.nodes)
    for state in STATES:
        yield "outrider_nodes", (state,), float(counts[state])
    broken_first = sorted(council.nodes.items(), key=lambda item: not item[1].incident)
    for node, row in broken_first[:NODES_MAX]:
        fault = row.reason if row.incident else ""
        yield "outrider_node_state", (node, row.state, fault, row.removal or ""), 1.0
    yield "outrider_spares", (), float(len(fleet.spares))
    yield "outrider_spares_free", (), float(len(states.free_spares()))
    checks = council.node_checks.values()
    results = Counter("running" if check.order else check.result or "due" for check in checks)
    for result in ("due", "running", "passed", "failed", "unknown"):
        yield "outrider_checked_nodes", (result,), float(results[result])
    limiter = council.recovery.guard
    yield "outrider_brake", ("mass",), float((limiter.hold_until or 0.0) > now)
    yield "outrider_brake", ("blind",), float(limiter.blind)
    yield "outrider_brake", ("paused",), float(limiter.paused)


def coverage_readings(coverage: Coverage) -> Iterable[Reading]:
    """Yield the number of nodes on which each kind of signal is watched, blind or has no source."""
    for kind in KINDS:
        watched, blind = coverage.watched[kind], coverage.blind[kind]
        yield "outrider_coverage_nodes", (kind, "watched"), float(watched)
        yield "outrider_coverage_nodes", (kind, "blind"), float(blind)
        yield (
            "outrider_coverage_nodes",
            (kind, "no_source"),
            float(coverage.nodes - watched - blind),
        )
    for kind in coverage.blind.keys() - KINDS.keys():  # of optional sources, such as BMCs
        yield "outrider_coverage_nodes", (kind, "blind"), float(coverage.blind[kind])


def totals(jobs: Iterable[JobStatus], sweeps: Iterable[Sweep]) -> Iterable[Reading]:
    """Yield whether training runs, and the jobs of each sweep by state."""
    training = TrainingTotals.of(jobs)
    yield "outrider_training_gpus", ("running",), float(training.gpus_running)
    yield "outrider_training_gpus", ("idle",), float(training.gpus_idle)
    for sweep in sweeps:
        for state, count in sweep.states:
            yield "outrider_sweep_jobs", (sweep.name, sweep.owner, state), float(count)


def job_state(
    jobs: Mapping[str, JobStatus], recent: RecentState, records: Records
) -> Iterable[Reading]:
    """Yield each job's state, goodput, time-outs, loader stalls and newest outage."""
    ended = (outage for record in records.values() for outage in record.outages)
    newest = {job_key(found.job, found.id): found for found in sorted(ended, key=attrgetter("end"))}
    stalls = Counter(
        record.subject.job
        for record in records.values()
        if record.fault == "job.dataloader_stall" and "confirmed" in record.times
    )
    for name, job in jobs.items():
        yield "outrider_training_state", (name, job.lifecycle), 1.0
        if job.goodput is not None:
            yield "outrider_training_goodput_ratio", (name,), job.goodput
        yield "outrider_training_loader_stalls", (name,), float(stalls[name])
        if outage := newest.get(job.key) or newest.get(recent.jobs[job.key].continues):
            labels = (name, outage.fault, outage.node, outage.restarted_by)
            yield "outrider_training_outage_seconds", labels, outage.seconds
            yield "outrider_training_outage_gpu_seconds", labels, outage.gpu_hours * 3600
        for node, count in recent.jobs[job.key].timeouts.most_common(NODES_MAX):
            yield "outrider_training_collective_timeouts_total", (name, node), float(count)


def listed_job_states(jobs: Iterable[ListedJob], shown: Set[str]) -> Iterable[Reading]:
    """Yield the state of the jobs without ranks, by their keys: many have the same name."""
    for job in jobs:
        if (key := job_key(job.name, job.id)) not in shown:
            yield "outrider_training_state", (key, job.lifecycle), 1.0


def heartbeat_ages(recent: RecentState) -> Iterable[Reading]:
    """Yield the age of nodes' newest heartbeats; in a large fleet, of those with the oldest."""
    now = recent.now()
    for node, heartbeat_t in heapq.nsmallest(NODES_MAX, recent.heard.items(), key=itemgetter(1)):
        yield "outrider_heartbeat_age_seconds", (node,), round(now - heartbeat_t, 2)

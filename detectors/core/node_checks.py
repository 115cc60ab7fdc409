"""Schedule health checks of idle spares and of a crash-looping job's nodes, and record results.

It is level-triggered. The council's state names the nodes whose test should be running, and the
deliverer starts and stops tests to match. So a test ends when a restart takes its node.
Once a node that failed its test is out of service, its job may be restarted again.
"""

from collections.abc import Iterator
from typing import Final

from detectors.core.incident_store import IncidentStore
from detectors.core.node_service import NodeCheck
from detectors.core.outages import Outages
from detectors.core.state import JobState
from outrider.incidents import short_hash
from outrider.signals import CheckOccasion, NodeCheckPayload, Signal

FAULT: Final = "node.check_failed"
#: Nodes in one test; the deliverer runs a command for each.
GROUP_MAX: Final = 128
#: A spare without a verdict is tested again after this time at the latest, seconds.
RETRY_SECONDS: Final = 600.0


class NodeChecks:
    """Keeps `NodeService.checks` up to date."""

    def __init__(self, store: IncidentStore, outages: Outages) -> None:
        self._store = store
        self._outages = outages
        self._recovery = store.recovery
        self._nodes = store.recovery.nodes
        self._seconds = store.policy.node_check_seconds

    def note_result(self, signal: Signal, payload: NodeCheckPayload, now: float) -> None:
        """Note the result of a test that is still wanted."""
        node = str(signal.node)
        check = self._nodes.checks.get(node)
        if check is None or signal.source != "site" or not check.order:
            return
        if payload.order == check.order and signal.value in ("passed", "failed", "unknown"):
            self._nodes.checks[node] = NodeCheck(result=str(signal.value), result_t=now)
            if signal.value == "failed":  # also if a limit refuses its quarantine
                self._recovery.safety.unfit_spares[node] = None
            self._store.unsaved = True

    def advance(self, now: float) -> None:
        """Withdraw the tests of nodes that are no longer idle, and ask for those that are due."""
        checks = self._nodes.checks
        if not (self._seconds or checks):
            return
        self._end_explained_loops()
        before = dict(checks)
        spares = [
            node for node, owner in self._spares().items() if self._may_test(node, owner, now)
        ]
        looping = {
            job.name: [node for node in job.node_ranks if self._may_test(node, job, now)]
            for job in self._jobs_without_culprit(now)
        }
        idle = set(spares).union(*looping.values())
        for node, check in before.items():
            if node not in self._store.cluster.row or not self._acts_on(node):
                del checks[node]
            elif check.order and node not in idle:
                checks[node] = NodeCheck(result=check.result, result_t=check.result_t)
        for node in spares:
            checks.setdefault(node, NodeCheck())
        self._test_spares(spares, now)
        for job, nodes in looping.items():
            self._test_job(self._store.cluster.jobs[job], nodes, now)
        self._store.unsaved |= checks != before

    def _test_spares(self, spares: list[str], now: float) -> None:
        """Test at most half of the spares together, so that a restart finds others."""
        checks = self._nodes.checks
        if any(checks[node].order for node in spares):
            return
        due = [node for node in spares if self._is_due(checks[node], now)]
        due.sort(key=lambda node: (bool(checks[node].result), checks[node].result_t))
        # One without a verdict is tested alone: it may be what kept its group from getting one.
        if due and checks[due[0]].result == "unknown":
            self._order(due[:1], "spare", now)
        else:
            group = [node for node in due if checks[node].result != "unknown"]
            self._order(group[: max(1, len(spares) // 2)], "spare", now)

    def _is_due(self, check: NodeCheck, now: float) -> bool:
        seconds = self._seconds if check.result == "passed" else min(self._seconds, RETRY_SECONDS)
        return not check.result or now >= check.result_t + seconds

    def _test_job(self, job: JobState, nodes: list[str], now: float) -> None:
        """Test each node of a job once after its last failure."""
        known = {node: self._nodes.checks.get(node, NodeCheck()) for node in nodes}
        if not any(check.order for check in known.values()):
            due = [node for node, check in known.items() if not self._is_since_failure(check, job)]
            self._order(due, "crash_loop", now)

    def _order(self, nodes: list[str], occasion: CheckOccasion, now: float) -> None:
        order = short_hash("check", now, *nodes[:1])
        for node in nodes[:GROUP_MAX]:
            last = self._nodes.checks.get(node, NodeCheck())
            self._nodes.checks[node] = NodeCheck(
                result=last.result, result_t=last.result_t, order=order, occasion=occasion
            )

    def _spares(self) -> dict[str, JobState | None]:
        """Return the free spares, each with the job in whose allocation it is."""
        jobs = (
            job for job in self._store.cluster.jobs.values() if not (job.ended or job.is_inactive)
        )
        owners: dict[str, JobState | None] = {node: job for job in jobs for node in job.job.spares}
        for node in self._nodes.spares.names:
            owners.setdefault(node, None)
        claimed = self._nodes.spares.claimed
        return {
            node: job
            for node, job in owners.items()
            if node not in claimed
            and not self._store.cluster.jobs_on(node)
            and not self._recovery.planner.moving_to(node)
        }

    def _jobs_without_culprit(self, now: float) -> Iterator[JobState]:
        """Yield the jobs that are not restarted again, and whose ranks have all ended."""
        for job in self._looping_jobs():
            stop = self._outages.agreed_stop(job, now)
            has_ended = stop is not None and stop.kind in ("dead", "stopped")
            restart = self._recovery.newest_restart(job)
            stays_down = has_ended and (restart is None or restart.refused is not None)
            if stays_down and not self._nodes.out_of_service(job.node_ranks):
                yield job

    def _looping_jobs(self) -> Iterator[JobState]:
        """Yield the jobs that are down in a crash loop."""
        for name in sorted(self._outages.jobs):
            job = self._store.cluster.jobs.get(name)
            if job is not None and self._recovery.planner.is_crash_loop(name):
                yield job

    def _end_explained_loops(self) -> None:
        """Let a job restart once a node that failed the test after its last failure is out."""
        for job in self._looping_jobs():
            out = self._nodes.out_of_service(job.node_ranks)
            found = filter(None, map(self._nodes.checks.get, out))
            if any(
                check.result == "failed" and self._is_since_failure(check, job) for check in found
            ):
                self._recovery.planner.failures[job.name].failures = 1
                self._store.unsaved = True

    def _is_since_failure(self, check: NodeCheck, job: JobState) -> bool:
        outage = self._outages.of(job)
        return bool(check.result) and outage is not None and check.result_t > outage.since

    def _acts_on(self, node: str) -> bool:
        return bool(self._seconds) and self._recovery.limiter.mode(FAULT, [], [node]) == "act"

    def _may_test(self, node: str, job: JobState | None, now: float) -> bool:
        """Return whether a node is fit, nothing but `job` is on it, and the policy allows it."""
        cluster, limiter = self._store.cluster, self._recovery.limiter
        if not self._acts_on(node) or node not in cluster.row or self._nodes.unfit([node], now):
            return False
        if limiter.blind or now < limiter.hold_until:
            return False
        refusal = limiter.refuses(
            "check", incident="", fault=FAULT, jobs=[job.name] if job else [], nodes=[node], now=now
        )
        return refusal is None and all(other is job for other in cluster.jobs_on(node))

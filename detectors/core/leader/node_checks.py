"""Schedule health checks of idle spares and of a crash-looping job's nodes, and record results.

It is level-triggered. The council's state names the nodes whose test should be running, and the
deliverer starts and stops tests to match. So a test ends when a restart takes its node.
Once a node that failed its test is out of service, its job may be restarted again.
"""

from collections.abc import Iterator
from typing import Final

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.council_state import NodeCheck
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.jobs.job_controller import JobController
from detectors.core.leader.modes import mode_of
from detectors.core.leader.nodes.node_controller import NodeController
from detectors.core.leader.orders.action_limits import ActionLimiter
from outrider.incidents import short_hash
from outrider.signals import CheckOccasion, NodeCheckPayload, Signal

FAULT: Final = "node.check_failed"
#: Nodes in one test; the deliverer runs a command for each.
GROUP_MAX: Final = 128
#: A spare without a verdict is tested again after this time at the latest, seconds.
RETRY_SECONDS: Final = 600.0


class NodeChecks:
    """Keeps `CouncilState.node_checks` up to date."""

    def __init__(
        self,
        store: IncidentStore,
        limiter: ActionLimiter,
        jobs: JobController,
        nodes: NodeController,
    ) -> None:
        self._store = store
        self._limiter = limiter
        self._outages = jobs.outages
        self._planner = jobs.needs.planner
        self._controller = nodes
        self._nodes = nodes.table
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
                self._controller.reject_spare(node)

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
            job.key: [node for node in job.node_ranks if self._may_test(node, job, now)]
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
            and not self._store.moving_to(node)
        }

    def _jobs_without_culprit(self, now: float) -> Iterator[JobState]:
        """Yield the jobs that are not restarted again, and whose ranks have all ended."""
        for job in self._looping_jobs():
            stop = self._outages.agreed_stop(job, now)
            has_ended = stop is not None and stop.kind in ("dead", "stopped")
            restart = self._planner.newest_restart(job)
            stays_down = has_ended and (restart is None or restart.refusal is not None)
            if stays_down and not self._nodes.out_of_service(job.node_ranks.keys()):
                yield job

    def _looping_jobs(self) -> Iterator[JobState]:
        """Yield the jobs that are down in a crash loop."""
        for name in sorted(self._outages.jobs):
            job = self._store.cluster.jobs.get(name)
            if job is not None and self._planner.is_crash_loop(name):
                yield job

    def _end_explained_loops(self) -> None:
        """Let a job restart once a node that failed the test after its last failure is out."""
        for job in self._looping_jobs():
            out = self._nodes.out_of_service(job.node_ranks.keys())
            found = filter(None, map(self._nodes.checks.get, out))
            if any(
                check.result == "failed" and self._is_since_failure(check, job) for check in found
            ):
                self._store.known.job(job.key).failures.failures = 1

    def _is_since_failure(self, check: NodeCheck, job: JobState) -> bool:
        outage = self._outages.of(job)
        return bool(check.result) and outage is not None and check.result_t > outage.since

    def _acts_on(self, node: str) -> bool:
        return bool(self._seconds) and mode_of(self._store.policy, FAULT, [], [node]) == "act"

    def _may_test(self, node: str, job: JobState | None, now: float) -> bool:
        """Return whether a node is fit, nothing but `job` is on it, and the policy allows it."""
        cluster = self._store.cluster
        guard = self._limiter.guard
        if not self._acts_on(node) or node not in cluster.row or self._nodes.unfit([node], now):
            return False
        jobs = [job] if job else []
        if (
            guard.blind
            or guard.paused
            or guard.hold_until
            or self._limiter.maintained(jobs, [node])
        ):
            return False
        is_allowed = mode_of(self._store.policy, FAULT, jobs, [node]) == "act"
        return is_allowed and all(other is job for other in cluster.jobs_on(node))

"""The schedulers' lists of jobs, which also have those without ranks, such as notebooks."""

from collections.abc import Iterable, Iterator, Set

from detectors.core.leader.scheduler_view import JobListing, ListedJob
from detectors.ledger.protocol import JOB_LISTING, Control
from detectors.ledger.views import JobStatus, read_view
from outrider.signals import Signal


class ListedJobs:
    """Reads each list once. One that no deliverer renews expires in the ledger."""

    def __init__(self) -> None:
        self._parts: dict[int, JobListing] = {}
        self._shared: list[str] = []

    def signals(self, controls: Iterable[Control], now: float) -> Iterator[Signal]:
        """Yield the nodes that have several jobs, if they have changed."""
        parts = {
            control.number: self._parts.get(control.number) or read_view(JobListing, control.body)
            for control in controls
            if control.kind == JOB_LISTING
        }
        if parts.keys() == self._parts.keys():
            return
        self._parts = parts
        shared = sorted({node for part in parts.values() for node in part.shared})
        if shared != self._shared:
            self._shared = shared
            yield Signal(t=now, kind="shared_nodes", source="scheduler", data={"nodes": shared})

    def without(self, found: Iterable[JobStatus], down: Set[str] = frozenset()) -> list[ListedJob]:
        """Return the jobs without ranks, but for those whose ranks were found since.

        Args:
            down: lost hosts. Kubernetes lists their pods as running for minutes.
        """
        live = [job for job in found if not job.is_over or job.lifecycle == "running"]
        ids = {job.id for job in live}
        named = {(job.owner.namespace, job.name) for job in live if job.owner.namespace}
        # Parts of an earlier deliverer may not have expired yet.
        newest = {job.id: job for part in self._parts.values() for job in part.jobs}
        listed = (job for job in newest.values() if set(job.nodes) - down)
        return [job for job in listed if not (job.id in ids or (job.namespace, job.name) in named)]

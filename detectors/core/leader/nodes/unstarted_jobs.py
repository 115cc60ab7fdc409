"""Jobs that a scheduler has bound to a node, and that have no rank there yet."""

from collections.abc import Sequence
from typing import NamedTuple

from detectors.core.cluster.state import ENDED_SECONDS, ClusterState, JobState
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.incidents.incident_store import IncidentStore
from detectors.core.leader.modes import OwnedJob
from detectors.core.leader.scheduler_view import LISTED_SECONDS
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.incidents import Incident, Lifecycle
from outrider.signals import JobOwner


class _NewJob(NamedTuple):
    name: str
    key: str
    owner: JobOwner
    user: int | None = None


def _known(qualified: str, cluster: ClusterState) -> list[JobState]:
    namespace, _, name = qualified.partition("/")
    return [state for state in cluster.named(name) if state.owner.namespace in ("", namespace)]


def has_ranks(qualified: str, cluster: ClusterState) -> bool:
    """Return whether a job called `namespace/name` has started ranks, and is not over."""
    return not all(state.is_inactive for state in _known(qualified, cluster))


def is_idle_on(node: str, qualified: str, cluster: ClusterState, known: CouncilState) -> bool:
    """Return whether a job waits for a launcher on a broken node, which no restart would move."""
    states = [state for state in _known(qualified, cluster) if not state.is_inactive]
    return bool(states) and all(
        state.job.launcher
        and node not in state.node_ranks
        and (not (last := known.job(state.key).restart_of(state.attempt)) or last.outcome == "done")
        and (condition := known.trouble_of(state.key)) is not None
        and condition.state in (Lifecycle.WAITING, Lifecycle.FAILED)
        for state in states
    )


def hit_without_ranks(node: str, incident: Incident, store: IncidentStore, now: float) -> str:
    """Return the job without ranks, as `namespace/name`, that was alone at a GPU's fault.

    Empty: there is none, or the fault is not one that ends a job on a single report.
    """
    entry, known = FAULTS[incident.fault], store.known
    ends_jobs = entry.culprit == "gpu" and entry.response == "restart" and entry.decisive
    # Later, the records of those that have shared the node may be gone.
    is_recent = now < incident.opened_t + LISTED_SECONDS - ENDED_SECONDS
    if not (ends_jobs and is_recent) or incident.jobs or incident.fault in store.policy.faults:
        return ""
    keys = (*store.cluster.node_jobs.get(node, ()), *store.cluster.listed_on.get(node, ()))
    present = [
        record.listed
        for record in map(known.job, keys)
        if (end := record.condition) is None
        or end.state not in (Lifecycle.FINISHED, Lifecycle.FAILED)
        or max(end.since, record.began_t) > incident.opened_t - ENDED_SECONDS
    ]
    job = present[0] if len(present) == 1 else None
    return f"{job.namespace}/{job.name}" if job else ""


def jobs_called(qualified: str, cluster: ClusterState, policy: Policy) -> Sequence[OwnedJob]:
    """Return the jobs that `namespace/name` can mean; none if its mode cannot be known yet."""
    namespace, _, name = qualified.partition("/")
    if known := _known(qualified, cluster):
        return known
    if any(rule.users and rule.mode != "act" for rule in policy.selected_jobs):
        return ()  # a job's user is known only once it runs
    return [_NewJob(name, name, JobOwner(namespace=namespace))]

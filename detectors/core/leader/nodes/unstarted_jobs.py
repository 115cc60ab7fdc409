"""Jobs that a scheduler has bound to a node, and that have no rank there yet."""

from collections.abc import Sequence
from typing import NamedTuple

from detectors.core.cluster.state import ClusterState, JobState
from detectors.core.leader.modes import OwnedJob
from outrider.config.policy import Policy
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


def jobs_called(qualified: str, cluster: ClusterState, policy: Policy) -> Sequence[OwnedJob]:
    """Return the jobs that `namespace/name` can mean; none if its mode cannot be known yet."""
    namespace, _, name = qualified.partition("/")
    if known := _known(qualified, cluster):
        return known
    if any(rule.users and rule.mode != "act" for rule in policy.selected_jobs):
        return ()  # a job's user is known only once it runs
    return [_NewJob(name, name, JobOwner(namespace=namespace))]

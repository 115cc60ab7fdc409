"""Jobs that a scheduler has bound to a node, and that have no rank there yet."""

from collections.abc import Sequence
from typing import NamedTuple

from detectors.core.cluster.state import ClusterState
from detectors.core.leader.orders.requests import OwnedJob
from outrider.config.policy import Policy
from outrider.signals import JobOwner


class _NewJob(NamedTuple):
    name: str
    key: str
    owner: JobOwner
    user: int | None = None


def jobs_called(qualified: str, cluster: ClusterState, policy: Policy) -> Sequence[OwnedJob]:
    """Return the jobs that `namespace/name` can mean; none if its mode cannot be known yet."""
    namespace, _, name = qualified.partition("/")
    named = cluster.named(name)
    if known := [state for state in named if state.owner.namespace in ("", namespace)]:
        return known
    if any(rule.users and rule.mode != "act" for rule in policy.selected_jobs):
        return ()  # a job's user is known only once it runs
    return [_NewJob(name, name, JobOwner(namespace=namespace))]

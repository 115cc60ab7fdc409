"""Find the jobs that run beside a broken part, and are not known to use it.

Taking a node out of service and ending a job are two decisions. Such a job may finish on its
drained node, and is restarted only if it fails.
"""

from msgspec.structs import replace

from detectors.core.cluster.job_state import ENDED_SECONDS, JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.cluster.window import NEVER
from outrider.catalogue.faults import FAULTS, MACHINE_CULPRITS
from outrider.incidents import Vote
from outrider.signals import Subject


def with_bystanders(vote: Vote, cluster: ClusterState) -> Vote:
    """Return a vote that names the jobs which its fault must not end."""
    gpu = vote.subject
    is_named = gpu.gpu is not None or gpu.pci or gpu.uuid
    if gpu.node not in cluster.row or vote.culprit not in MACHINE_CULPRITS:
        return vote
    listed = cluster.jobs_on(str(gpu.node))
    if vote.culprit != "gpu" or not is_named:
        plain = [job for job in listed if job.is_plain and not _is_named_by(vote, job, cluster)]
        return vote if FAULTS[vote.fault].loses_host else _sparing(vote, plain, plain)
    # One whose ranks have only just ended may be the one that was hit.
    fault_t = vote.t if vote.details.since is None else vote.details.since
    newest_t = max([fault_t - ENDED_SECONDS, *(state.attempt_start_t for state in listed)])
    jobs = cluster.latest_on(str(gpu.node), newest_t)
    uses = {state.key: _uses(state, gpu, cluster) for state in listed}
    has_had_other = _left_t(str(gpu.node), cluster, fault_t - ENDED_SECONDS) >= newest_t
    is_shared = len(jobs) > 1 or has_had_other or gpu.node in cluster.shared_nodes
    # A job that reports steps trains, so it has the GPUs of a node on which it is alone.
    unknown = [state for state in jobs if uses[state.key] is None and (is_shared or state.is_plain)]
    unhit = [state for state in listed if uses[state.key] is False]
    return _sparing(vote, unknown + unhit, unknown)


def _is_named_by(vote: Vote, state: JobState, cluster: ClusterState) -> bool:
    """Return whether a node's fault names a job's GPU, or the job if it needs the network."""
    subjects = (vote.subject, *(piece.subject for piece in vote.evidence))
    node = Subject(node=vote.subject.node)
    if len(state.node_ranks) > 1 and any(subject.job == state.name for subject in subjects):
        return True
    return any(_uses(state, subject | node, cluster) for subject in subjects)


def _sparing(vote: Vote, spared: list[JobState], unknown: list[JobState]) -> Vote:
    if not spared:
        return vote
    reason = vote.reason
    if unknown and (vote.response == "restart" or vote.details.may_stop_jobs):
        names = ", ".join(map(_with_owner, unknown))
        reason += f"; check whether {names} can still work: it is not known which parts they use"
    details = replace(vote.details, bystanders=sorted(state.key for state in spared))
    return replace(vote, reason=reason, details=details)


def _left_t(node: str, cluster: ClusterState, since: float) -> float:
    """Return when a job last left a node. After an outage, that may be heard before its cause.

    A restarted witness dates ends anew. Those that it knows to lie before `since` do not count.
    """
    states = map(cluster.jobs.__getitem__, cluster.node_jobs.get(node, ()))
    recent = (job for job in states if job.ended and (job.left_t is None or job.left_t >= since))
    return max([cluster.left_t.get(node, NEVER), *(job.ended_t for job in recent)])


def _uses(state: JobState, gpu: Subject, cluster: ClusterState) -> bool | None:
    """Return whether a job uses a GPU of one of its nodes; None: that is unknown."""
    node = str(gpu.node)
    ranks = state.node_ranks[node]
    known = cluster.gpus_of(state, node)
    if gpu.job == state.key or gpu.uuid in (*known.of_rank.values(), *known.others):
        return True
    if gpu.uuid and known.of_rank.keys() >= set(ranks):
        return False
    fills_node = len(ranks) >= cluster.node[node].gpus > 0
    return True if fills_node and not state.is_plain else None


def _with_owner(state: JobState) -> str:
    owner = state.owner.namespace or state.owner.user
    return f"{state.name} of {owner}" if owner else state.name

"""Remove jobs that are over from every part of a witness that keeps them."""

from detectors.core.cluster.job_state import ENDED_SECONDS
from detectors.core.cluster.state import ClusterState
from detectors.ledger.views import (
    CouncilView,
)
from detectors.witness.engine_runner import Announce, EngineRunner
from detectors.witness.intake.node_rights import NodeRights
from detectors.witness.leading.leader import Leader
from detectors.witness.status.recent_state import RecentState
from outrider.signals import Signal


class JobEnds:
    """The parts of a witness that keep jobs."""

    def __init__(
        self,
        cluster: ClusterState,
        engine: EngineRunner,
        recent_state: RecentState,
        leader: Leader,
        rights: NodeRights,
    ) -> None:
        self._cluster = cluster
        self._engine = engine
        self._recent_state = recent_state
        self._leader = leader
        self._rights = rights

    def follow(self, council: CouncilView, now: float) -> None:
        """Tell the rules which jobs are over. Exits get lost, and do not show who is wanted back.

        A job whose ranks have died stays for a while: the fault that killed them may yet be heard.
        """
        jobs = self._cluster.jobs
        ended = {
            key
            for key, record in council.jobs.items()
            if record.is_inactive and (seen := jobs.get(key)) and not seen.has_ended_well
            if seen.outcome != "dead" or seen.is_inactive or now > seen.ended_t + ENDED_SECONDS
            if (seen.epoch, seen.attempt) == (record.epoch, record.attempt)
        }
        if ended != {key for key, seen in jobs.items() if seen.is_inactive}:
            data = {"jobs": sorted(ended)}
            self._engine.observe(Signal(t=now, kind="ended_jobs", source="witness", data=data))

    def end_expired(self) -> None:
        """Forget the jobs that the leader no longer expects back."""
        recent = self._recent_state
        for job in self._leader.expired_jobs(recent.has_vanished):
            seen = self._cluster.jobs.get(job.key)
            if seen and (seen.incarnation == job.incarnation or not recent.is_running(job.key)):
                is_certain = seen.has_no_ranks or job.is_inactive
                self.forget(job.key, Announce.END if is_certain else Announce.SILENCE)

    def forget(self, job: str, announce: Announce) -> None:
        """Forget a job that is over."""
        self._engine.forget_job(job, announce)
        self._recent_state.note_over(job)
        self._leader.forget_job(job)
        self._rights.forget_job(job)

    def drop(self, job: str) -> None:
        """Forget a job that the engine has dropped."""
        self._recent_state.drop(job)
        self._leader.forget_job(job)
        self._rights.forget_job(job)

"""Apply job reports to the cluster state, and notify the other rules of the changes."""

from collections.abc import Mapping

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Handler, Rule, RuleContext
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import (
    JobListPayload,
    JobPayload,
    NodeListPayload,
    Payload,
    PhasePayload,
    RankGpusPayload,
    Signal,
    StepPayload,
)


class JobProgressRule(Rule):
    """Turns steps, phases and descriptions of jobs into events. It suspects nothing itself.

    Any signal of a job may begin a new attempt. The rules hear of that with the next step, phase,
    description or exit.
    """

    def __init__(self, context: RuleContext) -> None:
        super().__init__(context)
        self._restarted: list[str] = []
        self._submitted_again: list[str] = []
        self._forgotten: list[JobState] = []
        self.cluster.on_forget.append(self._forgotten.append)
        self.cluster.watch_attempts(self._attempt_began)

    def reads(self) -> Mapping[str, Handler]:
        return {
            "step": self._step,
            "phase": self._phase,
            "job": self._job,
            "shared_nodes": self._shared_nodes,
            "ended_jobs": self._ended_jobs,
            "rank_gpus": self._rank_gpus,
            "process_exit": self._process_exit,
        }

    def _step(self, signal: Signal, payload: StepPayload, now: float) -> None:
        state = self.cluster.step(signal, payload, now)
        if state is None:
            return
        if self._restarted:
            self._announce_attempts(now)
        if state.is_new_step:
            self.rules.job_advanced(state, now)
        self.rules.step_reported(state, signal, payload, now)

    def can_record_steps_fast_path(self, state: JobState, steps: NodeSteps) -> bool:
        return not self._restarted and state.has_reached(steps)

    def record_steps_fast_path(self, state: JobState, steps: NodeSteps, now: float) -> None:
        state.record_steps_fast_path(steps, now)

    def _phase(self, signal: Signal, payload: PhasePayload, now: float) -> None:
        if (state := self.cluster.phase(signal, payload, now)) is not None:
            self.rules.phase_reported(state, now)
            if self._restarted:
                self._announce_attempts(now)

    def _rank_gpus(self, signal: Signal, payload: RankGpusPayload, now: float) -> None:
        if signal.node is not None and signal.job is not None:
            self.cluster.set_rank_gpus(signal.node, signal.job, payload.uuids, payload.others)

    def _shared_nodes(self, signal: Signal, payload: NodeListPayload, now: float) -> None:
        self.cluster.shared_nodes = frozenset(payload.nodes)

    def _ended_jobs(self, signal: Signal, payload: JobListPayload, now: float) -> None:
        ended = set(payload.jobs)
        for state in self.cluster.jobs.values():
            if state.key in ended and not state.is_inactive:
                left_t = self.cluster.left_t
                ended_t = state.ended_t if state.has_no_ranks else now
                for node in state.node_ranks.keys() & self.cluster.row.keys():
                    left_t[node] = max(ended_t, left_t.get(node, ended_t))
                state.left_t = ended_t if state.left_t is None else state.left_t
            elif state.key not in ended and not state.ended:
                state.left_t = None
            state.is_inactive = state.key in ended

    def _job(self, signal: Signal, payload: JobPayload, now: float) -> None:
        state = self.cluster.update_job(signal, payload, now)
        while self._forgotten:
            self._forget(self._forgotten.pop(), now)
        if state is not None:
            self.rules.job_described(state, now)
            self._announce_attempts(now)

    def _forget(self, state: JobState, now: float) -> None:
        self.rules.job_forgotten(state, now)
        for key, known in self.suspicions.by_key.items():
            is_own = known.fault.startswith("job.") or known.details.exit_code is not None
            if is_own and known.subject.job == state.key:
                self.suspicions.retract(key, now, f"{state.name} is over")

    def _process_exit(self, signal: Signal, payload: Payload, now: float) -> None:
        self._announce_attempts(now)

    def _attempt_began(self, job: str, is_new_launch: bool) -> None:
        self._restarted.append(job)
        if is_new_launch:
            self._submitted_again.append(job)

    def _announce_attempts(self, now: float) -> None:
        while self._submitted_again:
            if (state := self.cluster.jobs.get(self._submitted_again.pop())) is not None:
                self.rules.job_submitted_again(state, now)
        while self._restarted:
            if (state := self.cluster.jobs.get(self._restarted.pop())) is not None:
                self.rules.new_attempt(state, now)

"""Combine the rules that evaluate training steps: step time, loss, and behaviour after a resume.

A log of steps needs no other rules, so `outrider inspect` uses these without an engine.
"""

from collections.abc import Mapping

from msgspec import UNSET

from detectors.core.cluster.engine_memory import EngineMemory
from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Handler, Rule, RuleContext
from detectors.core.rules.jobs.loss import LossRule
from detectors.core.rules.jobs.lost_work import LostWorkRule
from detectors.core.rules.jobs.resume import ResumeRule
from detectors.core.rules.jobs.stragglers import StragglerRule
from outrider.base.rank_environment import attempt_text
from outrider.protocol.step_summaries import NodeSteps
from outrider.signals import Payload, Signal, SnapshotPayload, StepPayload


class StepRules(Rule):
    """The rules about steps, for one witness."""

    def __init__(self, context: RuleContext) -> None:
        super().__init__(context)
        self.step_times = StragglerRule(context)
        self.loss = LossRule(context)
        self.resume = ResumeRule(context)
        self.lost_work = LostWorkRule(context)

    def reads(self) -> Mapping[str, Handler]:
        return {"snapshot": self.snapshot, "process_exit": self._process_exit}

    def step_reported(
        self, state: JobState, signal: Signal, payload: StepPayload, now: float
    ) -> None:
        """Judge a finished step that `ClusterState.step` has applied."""
        if state.is_new_step and state.steps_seen == 1:
            self._retract_earlier_attempts(state, now)
            if state.started_over:
                self.step_times.start_over(state)
                self.loss.start_over(state, now)
        slow = self.step_times.step(state, signal, payload, now)
        if (
            payload.loss is not UNSET
            or payload.grad_norm is not UNSET
            or payload.lr is not UNSET
            or payload.unchanged is not None
            or self.loss.has_reported(state.key)
        ):
            self.loss.step(state, signal, payload, now)
            self.resume.step(state, signal, payload, now)
        for node, gpu, text in slow:
            self.rules.rank_is_slow(node, gpu, text, now)

    def can_record_steps_fast_path(self, state: JobState, steps: NodeSteps) -> bool:
        # `resume` reads only the first report of a step.
        return self.step_times.can_note(state, steps) and self.loss.can_note(state, steps)

    def record_steps_fast_path(self, state: JobState, steps: NodeSteps, now: float) -> None:
        self.step_times.note(state, steps)
        self.loss.note(state, steps)

    def snapshot(self, signal: Signal, payload: SnapshotPayload, now: float) -> None:
        """Judge a snapshot that began, was committed, failed, or was restored."""
        if payload.state == "failed" and payload.reason == "not_finite":
            state = self.cluster.job_of(signal, payload, now)
            if state is not None:
                self.loss.state_not_finite(state, signal, now)
            return
        if payload.state == "protection":  # only for the status
            return
        if payload.state == "new_run":  # its steps from 0 are not a rollback
            self.resume.finished(signal.job or "")
            return
        self.cluster.note_snapshot(signal, payload)
        rule = self.lost_work if payload.state in LostWorkRule.STATES else self.resume
        rule.snapshot(signal, payload, now)

    def _process_exit(self, signal: Signal, payload: Payload, now: float) -> None:
        state = self.cluster.jobs.get(signal.job or "")
        if state is not None and state.ended:
            self.lost_work.forget(state.key)
            if not state.planned:
                self.resume.finished(state.key)

    def remember(self, memory: EngineMemory) -> None:
        self.loss.remember(memory)
        self.step_times.remember(memory)

    def recall(self, memory: EngineMemory, now: float) -> None:
        self.loss.recall(memory)
        self.step_times.recall(memory)

    def job_forgotten(self, state: JobState, now: float) -> None:
        for rule in (self.loss, self.step_times, self.lost_work, self.resume):
            rule.forget(state.key)

    def _retract_earlier_attempts(self, state: JobState, now: float) -> None:
        """Retract suspicions of earlier attempts, at the first step of a new one."""
        for key, old in list(self.suspicions.by_key.items()):
            attempt = old.details.attempt
            if old.details.awaits_verdict:
                continue  # `RerunRule` retracts it
            if attempt is not None and old.subject.job == state.key and attempt < state.attempt:
                self.suspicions.retract(
                    key, now, f"{state.name} runs again, in attempt {attempt_text(state.attempt)}"
                )

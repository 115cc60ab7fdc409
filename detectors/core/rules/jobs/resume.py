"""Detect a job whose restored state differs from what it saved, and a job that cannot save.

A `restored` snapshot carries the keys of the `committed` one of that step; every key that both have
must agree. What the first steps show (learning rate, loss, step number) is compared with what was
reported around the restored step.
"""

import math
from collections import deque
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import msgspec

from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import RuleContext
from outrider.incidents import VoteDetails, confirmation
from outrider.protocol.cells import NO_SNAPSHOTS
from outrider.signals import (
    NUMBER,
    Signal,
    SignalData,
    SnapshotPayload,
    StepPayload,
    Subject,
    as_metric_value,
)

#: Causes of copies and snapshots that are made because a job is stalled: they are no progress.
RESCUES = frozenset({"stall", "exception", "copy", "publish", "alone", "emergency"})
#: Snapshots of a job whose contents are remembered.
SNAPSHOTS_MAX = 64
#: Keys that describe how a snapshot was made, not what is in it.
BOOKKEEPING = frozenset(
    {
        "state",
        "cause",
        "attempt",
        "launch",
        "boot",
        "observed_s",
        "seconds",
        "bytes",
        "manifest",
        "path",
        "fence",
        "incident",
        "digest",
        "shards",
        "wall",
        "files",
        "root",
        "step",
        "slot",
        "verify_s",
        "load_s",
        "source",
        "rebuild_s",
        "timeline",
        "rollback_timeline",
        "rollback_step",
    }
)
#: Runs without a job whose snapshots are remembered for their next one.
PAUSED_RUNS_MAX = 64
#: Relative difference that two ways of writing one number may have.
SAME = 1e-6
#: Reports of steps that are remembered: snapshots are seldom further apart.
REPORTS_MAX = 1024
#: Reports before the restored step, and after the resume, whose losses are compared.
LOSSES_BEFORE, LOSSES_AFTER = 10, 3
#: How much higher the loss may be after a resume, in its usual changes between reports; see also
#: `[detection] resume_loss_ratio`.
LOSS_CHANGES = 8.0
#: A learning rate that differs by this factor from the one at the same step follows another
#: schedule ..
RATE_FACTOR = 2.0
#: .. unless the schedule itself moves so fast: times its steepest change a step. A short schedule
#: warms up, or ends, in a few steps.
RATE_DRIFT = 2.0
#: Steps with a learning rate of exactly 0: a warm-up has one.
ZERO_RATE_STEPS = 3
#: Part of all steps after which a learning rate of 0 is the schedule's end.
SCHEDULE_END = 0.98


class _Report(msgspec.Struct, frozen=True, gc=False):
    """Metrics of one step."""

    step: int
    loss: float | None
    rate: float | None


#: Launch and attempt that a signal names; None: it names no attempt.
_Start = tuple[str, int] | None


class _Commit(NamedTuple):
    start: _Start
    contents: SignalData
    timeline: int


class _Rollback(NamedTuple):
    """The steps after `step` are given up on all timelines before `timeline`."""

    timeline: int = 0
    step: int = 0

    def abandons(self, step: int, commit: _Commit) -> bool:
        return commit.timeline < self.timeline and step > self.step


def _whole_number(payload: SnapshotPayload, key: str) -> int:
    """Return a number that is sent only after a rollback; 0: there is none."""
    value = payload.contents.get(key)
    return value if isinstance(value, int) else 0


def _start_of(payload: SnapshotPayload) -> _Start:
    return None if payload.attempt is None else (str(payload.launch), payload.attempt)


@dataclass(slots=True)
class _History:
    """Snapshots and steps of one run, over all attempts of its successive jobs."""

    run: str
    incarnation: str = ""
    #: The folder of its snapshots; None: none was restored or committed; empty: it is not reported.
    root: str | None = None
    #: The job's first step was the run's first.
    is_from_scratch: bool = False
    committed: dict[int, _Commit] = field(default_factory=dict)
    reports: deque[_Report] = field(default_factory=lambda: deque(maxlen=REPORTS_MAX))
    restored: int | None = None
    restored_by: _Start = None
    #: The one that the last restore has named.
    rollback: _Rollback = field(default_factory=_Rollback)
    last: int = -1
    #: Reports from before the stop, while the first steps after it are compared with them.
    before: list[_Report] | None = None
    after: list[float] = field(default_factory=list)
    zero_rates: int = 0


class ResumeRule:
    """Judge snapshots and resumes for one witness."""

    def __init__(self, context: RuleContext) -> None:
        self.cluster = context.cluster
        self.suspicions = context.suspicions
        self.thresholds = context.suspicions.thresholds
        self.policy = context.policy
        self._histories: dict[str, _History] = {}

    def snapshot(self, signal: Signal, payload: SnapshotPayload, now: float) -> None:
        """Judge a snapshot that began, was committed, failed, or was restored."""
        state = self.cluster.jobs.get(signal.job or "")
        if state is None:
            self.cluster.count("snapshot of an unknown job")
            return
        if (history := self._histories.get(state.key)) is None:
            history = self._begin_history(state)
        step = int(signal.value) if isinstance(signal.value, NUMBER) else -1
        is_of_folder = payload.state in ("committed", "restored")
        if is_of_folder and (history.root is None or (not history.root and "root" in signal.data)):
            history = self._follow_earlier_job(state, history, payload, now)
        if payload.state in ("begin", "staged", "committed") and payload.cause not in RESCUES:
            state.hang_clock_start_t = now
        match payload.state:
            case "committed":
                timeline = _whole_number(payload, "timeline")
                commit = _Commit(_start_of(payload), payload.contents, timeline)
                if step not in history.committed or not history.rollback.abandons(step, commit):
                    history.committed[step] = commit
                while len(history.committed) > SNAPSHOTS_MAX:
                    del history.committed[next(iter(history.committed))]
                self.suspicions.retract_subject(
                    "job.snapshot_failed",
                    Subject(job=state.key),
                    now,
                    f"step {step} was committed",
                )
            case "failed" if signal.text == NO_SNAPSHOTS:
                pass  # it has checkpoints of its own, or none: no storage has failed
            case "failed" if self.cluster.job_of(signal, payload, now) is not None:
                # An older attempt whose write was fenced off has failed as it should.
                if payload.cause == "restore":
                    history.committed.pop(step, None)  # damaged: an older one is restored instead
                reason = signal.text or payload.error
                text = f"the snapshot of step {step} failed" + (f": {reason}" if reason else "")
                self._suspect(
                    state,
                    "job.snapshot_failed",
                    now,
                    text,
                    "failed",
                    "watch" if _came_too_early(history, step, payload) else None,
                    key=Subject(job=state.key),
                    incarnation="",
                )
            case "gone_back":  # for a rerun; the later snapshots were set aside
                history.committed = {
                    at: commit for at, commit in history.committed.items() if at <= step
                }
            case "restored":
                self._restored(state, history, step, payload, now)
            case "mismatch" if self.cluster.job_of(signal, payload, now) is not None:
                text = signal.text or "a rank does not continue as it was saved"
                response = "watch" if payload.reason == "near_loss" else None
                self._suspect(state, "job.resume_mismatch", now, text, "contents", response)
            case _:
                pass

    def _begin_history(self, state: JobState) -> _History:
        history = self._histories[state.key] = _History(state.run, state.incarnation)
        return history

    def _follow_earlier_job(
        self, state: JobState, own: _History, payload: SnapshotPayload, now: float
    ) -> _History:
        """Return the history of a job, whose first snapshot or restore has named its folder.

        It continues that of the owner's last job with this name and folder, unless that still runs.
        """
        own.root = str(payload.contents.get("root", ""))
        for key, known in reversed(self._histories.items()):
            job = self.cluster.jobs.get(key)
            has_stopped = job is not state and (job is None or job.outcome is not None)
            if has_stopped and (known.run, known.root) == (own.run, own.root):
                del self._histories[key]
                if payload.state == "restored" and not own.committed:
                    own = self._histories[state.key] = known
                elif own.is_from_scratch:
                    self._suspect_start_from_scratch(state, known, 0, now)
                break
        return own

    def forget(self, job: str) -> None:
        """Forget a job that is over, unless the next one of its run may resume from it."""
        if job in self._histories and not self._histories[job].committed:
            del self._histories[job]
        paused = [key for key in self._histories if key not in self.cluster.jobs]
        for key in paused[:-PAUSED_RUNS_MAX]:
            del self._histories[key]

    def finished(self, job: str) -> None:
        """Forget a job that ended well: under its name another run may begin from nothing."""
        self._histories.pop(job, None)

    def step(self, state: JobState, signal: Signal, payload: StepPayload, now: float) -> None:
        """Judge a finished step.

        The first ones after a resume must continue from where the job stopped.
        """
        if not state.is_new_step:
            return
        value = signal.value
        history = self._histories.get(state.key)
        # Most metrics are numbers already, and this runs for each step.
        loss = payload.loss if isinstance(payload.loss, float) else as_metric_value(payload.loss)
        rate = payload.lr if isinstance(payload.lr, float) else as_metric_value(payload.lr)
        if history is None:
            if loss is None and rate is None:
                return
            history = self._begin_history(state)
        if not isinstance(value, NUMBER):
            return
        step = int(value)
        if history.incarnation != state.incarnation:
            self._new_attempt(state, history)
        if step <= 1:
            history.is_from_scratch = True
            self._suspect_start_from_scratch(state, history, step, now)
        history.last = step
        if history.before is not None:
            self._compare(state, history, step, loss, rate, now)
        if rate == 0:
            self._zero_rate(state, history, payload.total, now)
        elif rate is not None:
            history.zero_rates = 0
        if loss is not None and not math.isfinite(loss):
            loss = None
        if loss is not None or rate is not None:
            history.reports.append(_Report(step, loss, rate))

    def _new_attempt(self, state: JobState, history: _History) -> None:
        """Compare with the attempt before, in a log, whose lines may not show what was restored.

        Live, a job that restores nothing may be a new experiment under an old name.
        """
        history.incarnation = state.incarnation
        if not self.thresholds.sees_jobs and history.before is None:
            history.before = list(history.reports)
            history.restored = None
            history.after = []

    def _suspect_start_from_scratch(
        self, state: JobState, history: _History, step: int, now: float
    ) -> None:
        """Suspect a job with snapshots that begins at step 0 again and reports no restore."""
        newest = max(history.committed, default=-1)
        if newest > 1 and history.last > newest // 2:
            text = (
                f"the job starts over at step {step}, and nothing was restored; step {newest} had "
                "been committed"
            )
            self._suspect(state, "job.resume_mismatch", now, text, "afresh")

    def _restored(
        self, state: JobState, history: _History, step: int, payload: SnapshotPayload, now: float
    ) -> None:
        """Judge one rank's restore. Its report may come after others' new steps and snapshots."""
        start = _start_of(payload)
        rollback = _Rollback(
            _whole_number(payload, "rollback_timeline"), _whole_number(payload, "rollback_step")
        )
        if rollback.timeline and rollback != history.rollback:
            kept = [report for report in history.reports if report.step <= rollback.step]
            history.reports = deque(kept, maxlen=REPORTS_MAX)
        history.rollback = rollback
        if start is None or (start, step) != (history.restored_by, history.restored):
            history.restored, history.restored_by = step, start
            history.last = step
            history.before = list(history.reports)
            history.after = []
            earlier = (
                at
                for at, commit in history.committed.items()
                if (start is None or commit.start != start) and not rollback.abandons(at, commit)
            )
            if 0 <= step < (newer := max(earlier, default=-1)):
                text = f"step {step} was restored, and step {newer} had been committed"
                self._suspect(state, "job.resume_mismatch", now, text, "older")
        if step not in history.committed or rollback.abandons(step, history.committed[step]):
            return
        saved, restored = history.committed[step].contents, payload.contents
        wrong = [
            f"{key} was {saved[key]} and is {value}"
            for key, value in restored.items()
            if key in saved and key not in BOOKKEEPING and not _same(saved[key], value)
        ]
        lost = [key for key in saved if key not in restored and key not in BOOKKEEPING]
        if wrong:
            text = f"restored step {step}: {'; '.join(wrong[:6])}"
            self._suspect(state, "job.resume_mismatch", now, text, "contents")
        elif lost and any(key in restored for key in saved if key not in BOOKKEEPING):
            text = f"restored step {step} without {', '.join(lost[:6])}"
            self._suspect(
                state, "job.resume_mismatch", now, text, "contents_missing", response="watch"
            )

    def _compare(
        self,
        state: JobState,
        history: _History,
        step: int,
        loss: float | None,
        rate: float | None,
        now: float,
    ) -> None:
        """Compare a step after a resume with the reports from before the stop."""
        before, restored = history.before, history.restored
        assert before is not None
        if not history.after:
            if restored is not None and restored >= 0 and step + 1 < restored:
                text = f"step {restored} was restored, and the job continues at step {step}"
                self._suspect(state, "job.resume_mismatch", now, text, "step_number")
            if rate is not None and (usual := _off_schedule(before, step, rate)) is not None:
                text = (
                    f"the learning rate is {rate:.4g}, and was {usual:.4g} at that step before "
                    "the stop"
                )
                self._suspect(state, "job.resume_mismatch", now, text, "learning_rate")
        if loss is None or not math.isfinite(loss):
            return
        history.after.append(loss)
        if len(history.after) < LOSSES_AFTER:
            return
        history.before = None
        losses = [
            report.loss for report in before if report.step <= step and report.loss is not None
        ]
        losses = losses or [report.loss for report in before if report.loss is not None]
        if len(losses) < self.thresholds.resume_losses:
            return
        recent = sorted(losses[-LOSSES_BEFORE:])
        usual_loss = recent[len(recent) // 2]
        changes = sorted(abs(a - b) for a, b in pairwise(losses[-4 * LOSSES_BEFORE :]))
        loss_now = sorted(history.after)[LOSSES_AFTER // 2]
        allowed = max(
            self.policy.resume_loss_ratio * abs(usual_loss),
            LOSS_CHANGES * changes[len(changes) // 2],
        )
        if loss_now - usual_loss > allowed:
            text = (
                f"the loss was about {usual_loss:.4g} before the stop and is about {loss_now:.4g}"
            )
            self._suspect(state, "job.resume_mismatch", now, text, "loss_jump")

    def _zero_rate(
        self, state: JobState, history: _History, total: float | None, now: float
    ) -> None:
        """Suspect a learning rate of exactly 0 before the schedule's end.

        Steps are made, and nothing is learnt.
        """
        history.zero_rates += 1
        if history.zero_rates != ZERO_RATE_STEPS or (
            total is not None and state.step >= SCHEDULE_END * total
        ):
            return
        known = [report for report in history.reports if report.rate]
        if known and _off_schedule(known, known[-1].step + 1, 0.0) is None:
            return  # it fell to 0 gradually
        if not known and history.restored is None:
            return  # a rate that is printed in few decimals reads 0 from the beginning
        text = (
            f"the learning rate has been exactly 0 for {ZERO_RATE_STEPS} steps: direct evidence "
            "that nothing is learnt"
        )
        resumed = history.restored is not None or state.attempt > 1
        fault = "job.resume_mismatch" if resumed else "job.loss_stagnant"
        self._suspect(state, fault, now, text, "zero_rate")

    def _suspect(
        self,
        state: JobState,
        fault: str,
        now: float,
        text: str,
        code: str,
        response: str | None = None,
        key: Subject | None = None,
        incarnation: str | None = None,
    ) -> None:
        subject = Subject(job=state.key)
        piece = confirmation(now, "snapshot", subject, text)
        known = self.suspicions.find(fault, subject, state.incarnation)
        incarnation = state.incarnation if incarnation is None else incarnation
        if response == "watch" and self.suspicions.find(fault, subject, incarnation) is not None:
            return
        self.suspicions.suspect(
            fault,
            subject,
            key_subject=key,
            now=now,
            incarnation=incarnation,
            evidence=(piece,),
            reason=known.reason if known is not None else text,
            reason_code=known.reason_code if known else code,
            decisive=True,
            response=response,
            details=VoteDetails(attempt=state.attempt),
        )


def _came_too_early(history: _History, step: int, payload: SnapshotPayload) -> bool:
    """Return whether a rank was lost before it could record the first step after a restore.

    Only that record shows who its replicas are. One step is lost, and there is nothing to repair.
    """
    lacks_record = (payload.cause, payload.reason) == ("emergency", "unknown_replica")
    return lacks_record and (history.restored, history.restored_by) == (
        step - 1,
        _start_of(payload),
    )


def _same(saved: Any, restored: Any) -> bool:
    if isinstance(saved, int | float) and isinstance(restored, int | float):
        return math.isclose(saved, restored, rel_tol=SAME, abs_tol=1e-12)
    return bool(saved == restored)


def _off_schedule(before: list[_Report], step: int, rate: float) -> float | None:
    """Return the learning rate that was reported near a step, if `rate` is off it.

    None: it fits.
    """
    known = [(report.step, report.rate) for report in before if report.rate is not None]
    if not known:
        return None
    near_step, near = min(known, key=lambda point: abs(point[0] - step))
    if near > 0 and near / RATE_FACTOR <= rate <= near * RATE_FACTOR:
        return None
    steepest = max(
        (abs(b - a) / max(abs(to - at), 1) for (at, a), (to, b) in pairwise(known)), default=0.0
    )
    drift = RATE_DRIFT * steepest * max(abs(step - near_step), 1)
    return None if abs(rate - near) <= drift else near

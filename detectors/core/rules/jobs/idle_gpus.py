"""Warn of a job that reports no steps, and whose GPUs show that it has probably stopped.

That is a guess, so it only notifies. Notebooks and servers leave their GPUs idle too, but they do
so without a fault, and no GPU waits for another. The exception is a server whose workers wait for
rank 0, so that rank counts only after a long time in which all were busy.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import inf
from typing import Final

from detectors.core.cluster.gpu_index import Gpu
from detectors.core.cluster.job_state import JobState
from detectors.core.rules.base import Rule, RuleContext
from outrider.incidents import Verdict, VoteDetails, confirmation
from outrider.signals import Subject

FAULT: Final = "job.gpus_idle"
#: Interval of the checks, and how long GPUs are idle before the warning, seconds.
CHECK_SECONDS: Final = 20.0
IDLE_SECONDS: Final = 180.0
#: A job has trained if all of its GPUs were busy for so long, seconds.
BUSY_SECONDS: Final = 600.0
#: A fault may explain idle GPUs if it began within this time of their last work, seconds.
FAULT_SECONDS: Final = 60.0

#: (node, now, since) -> its GPUs with readings since then, each `idle`, `spinning` or `working`.
LoadReader = Callable[[str, float, float], Iterable[tuple[Gpu, str]]]


@dataclass(slots=True)
class _Loads:
    """The course of one attempt's GPUs.

    Attributes:
        busy_since, busy_t: the last time in which none was idle.
        text, since: what looks wrong now; `longest_seconds`: of such times that have ended.
        fault: the one that has come with the end of their work.
    """

    busy_since: float = -inf
    busy_t: float = -inf
    text: str = ""
    since: float = 0.0
    longest_seconds: float = 0.0
    fault: str = ""


class IdleGpuRule(Rule):
    """Checks the jobs of several ranks whose progress is not reported."""

    def __init__(self, context: RuleContext, loads: LoadReader) -> None:
        super().__init__(context)
        self._loads = loads
        self._jobs: dict[str, _Loads] = {}

    def job_described(self, state: JobState, now: float) -> None:
        if self.thresholds.is_ongoing and state.size > 1:
            self._jobs.setdefault(state.key, _Loads())
            self.wake_at(now + CHECK_SECONDS)

    def new_attempt(self, state: JobState, now: float) -> None:
        self._end(state, now, "it was started again")
        self.job_described(state, now)

    def job_forgotten(self, state: JobState, now: float) -> None:
        self._jobs.pop(state.key, None)

    def advance(self, now: float) -> None:
        for state in filter(None, map(self.cluster.jobs.get, list(self._jobs))):
            if state.reported or state.has_no_ranks:
                self._end(state, now, "its ranks report their progress or their end")
            else:
                self._check(state, self._jobs[state.key], now)
                self.wake_at(now + CHECK_SECONDS)

    def _end(self, state: JobState, now: float, reason: str) -> None:
        if self._jobs.pop(state.key, None) is not None:
            self.suspicions.retract_subject(FAULT, Subject(job=state.key), now, reason)

    def _check(self, state: JobState, known: _Loads, now: float) -> None:
        subject = Subject(job=state.key)
        text = self._finding(state, known, now)
        if text != known.text:
            if known.text:
                seconds = now - known.since
                known.longest_seconds = max(known.longest_seconds, seconds)
                if known.busy_t == now and (found := self.suspicions.find(FAULT, subject)):
                    found.details.paused_s = round(seconds)
                self.suspicions.retract_subject(FAULT, subject, now, "its GPUs' load has changed")
            known.text = text
            known.since = now
        if text and now - known.since >= max(IDLE_SECONDS, 2 * known.longest_seconds):
            reason = (
                f"{state.name} reports no steps and may hang: for {now - known.since:.0f} s, {text}"
            )
            self.suspicions.suspect(
                FAULT,
                subject,
                now=now,
                reason=reason,
                reason_code="after_fault" if known.fault else "odd_one",
                evidence=(confirmation(now, "gpu_state", subject, text),),
                details=VoteDetails(attempt=state.attempt),
            )

    def _finding(self, state: JobState, known: _Loads, now: float) -> str:
        """Return what looks wrong about a job's GPUs now; empty: nothing, or they are unknown."""
        loads = [
            (gpu, load, owner.rank)
            for node in state.node_ranks
            for gpu, load in self._loads(node, now, -inf)
            if (owner := self.cluster.rank_on(node, gpu.index, gpu.uuid)).job == state.key
        ]
        idle = [(gpu, rank) for gpu, load, rank in loads if load == "idle"]
        if len(loads) < state.size:
            return ""
        if not idle:
            known.busy_since = known.busy_since if now < known.busy_t + 2 * CHECK_SECONDS else now
            known.busy_t = now
            known.fault = ""
            return ""
        if len(idle) == len(loads):
            known.fault = known.fault or self._fault_at(state, known.busy_t)
            return known.fault and f"all of its GPUs have been idle, since {known.fault}"
        gpu, rank = idle[0]
        is_waited_for = len(idle) == 1 and all(load != "working" for _, load, _ in loads)
        if not is_waited_for or not (rank or known.busy_t - known.busy_since >= BUSY_SECONDS):
            return ""
        return f"the GPU of rank {rank} on {gpu.node} has been idle while the others spin"

    def _fault_at(self, state: JobState, t: float) -> str:
        """Return a fault of a job's nodes that began at about this time, in words."""
        found = (
            f"{known.fault} on {node}"
            for node in state.node_ranks
            for known in self.suspicions.of_node(node)
            if known.verdict is Verdict.FAULTY and abs(known.since - t) <= FAULT_SECONDS
            if known.subject.job in (None, state.key)
        )
        return next(found, "")

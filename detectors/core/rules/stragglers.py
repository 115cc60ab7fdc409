"""Detect slow steps, and the rank or the data loader that causes them.

A slow rank computes long and waits little; an affected one computes as usual and waits. One slow
step is never evidence (healthy runs have steps of 3.4 times the median). Where another rank is slow
each time, the hardware is not the cause.
"""

from collections import deque
from dataclasses import dataclass, field
from statistics import median
from typing import TypeVar

from detectors.core.rules.base import RuleContext
from detectors.core.state import JobState
from detectors.core.window import Median
from outrider.config.detection import ReadingLimits
from outrider.incidents import VoteDetails, confirmation
from outrider.signals import NUMBER, Signal, StepPayload, Subject

#: Steps looked at together, and in how many of them one rank must be the slow one.
WINDOW, PERSISTENT = 6, 5
#: Steps before a job has a usual step to compare with.
BASE_STEPS = 20
#: After so many slow steps the slow pace is the new usual one.
ADOPT_STEPS = 200
#: A loader starves its rank only if it takes so many times as long as those of the others.
DATA_TIMES = 5.0
#: Noise of the time that a rank waits for the others.
WAIT_SLACK_SECONDS = 0.02


T = TypeVar("T", int, str)


@dataclass(slots=True)
class _Pace:
    incarnation: str
    step: int = -1
    compute: dict[int, float] = field(default_factory=dict)
    wait: dict[int, float] = field(default_factory=dict)
    data: dict[int, float] = field(default_factory=dict)
    seconds: float = 0.0
    slow: deque[int | None] = field(default_factory=lambda: deque(maxlen=WINDOW))
    starved: deque[int | None] = field(default_factory=lambda: deque(maxlen=WINDOW))
    base: Median = field(default_factory=lambda: Median(64))
    streak: int = 0
    streak_seconds: float = 0.0
    suspected: dict[str, Subject] = field(default_factory=dict)


#: A rank that holds up its job: node, GPU, text. The GPU is None if the ranks of a node take turns.
SlowRank = tuple[str, int | None, str]


class StragglerRule:
    """Judge the pace of jobs for one witness."""

    def __init__(self, context: RuleContext) -> None:
        self.cluster = context.cluster
        self.suspicions = context.suspicions
        self.thresholds = context.suspicions.thresholds
        self.policy = context.policy
        self._paces: dict[str, _Pace] = {}

    def start_over(self, state: JobState) -> None:
        """Forget the pace of a job whose steps count from 0 again; its suspicions end as usual."""
        if (pace := self._paces.get(state.name)) is not None:
            self._paces[state.name] = _Pace(pace.incarnation, suspected=pace.suspected)

    def step(
        self, state: JobState, signal: Signal, payload: StepPayload, now: float
    ) -> tuple[SlowRank, ...]:
        """Judge a finished step of one rank, or of the whole job; return persistent slow ranks."""
        slow: tuple[SlowRank, ...] = ()
        pace = self._paces.get(state.name)
        if pace is None or pace.incarnation != state.incarnation:
            pace = self._paces[state.name] = _Pace(state.incarnation)
        step = signal.value
        if step != pace.step:
            if not isinstance(step, NUMBER) or step < pace.step:
                return slow
            slow = self._close(state, pace, now)
            pace.step = int(step)
            pace.seconds = 0.0
            if pace.compute or pace.wait or pace.data:
                pace.compute, pace.wait, pace.data = {}, {}, {}
        seconds = payload.step_s
        if seconds is not None and seconds > pace.seconds:
            pace.seconds = seconds
        rank = signal.rank
        if rank is None:
            return slow
        if (value := payload.compute_s) is not None:
            pace.compute[rank] = value
        if (value := payload.wait_s) is not None:
            pace.wait[rank] = value
        if (value := payload.data_s) is not None:
            pace.data[rank] = value
        if len(pace.compute) == state.size and pace.compute:
            slow += self._close(state, pace, now)
            pace.compute, pace.wait, pace.data, pace.seconds = {}, {}, {}, 0.0
        return slow

    # --- one step is complete ---

    def _close(self, state: JobState, pace: _Pace, now: float) -> tuple[SlowRank, ...]:
        slow: tuple[SlowRank, ...] = ()
        if pace.step < 0 or (not pace.compute and not pace.wait and not pace.seconds):
            return slow
        if len(pace.compute) >= 3 or len(pace.wait) >= 3:
            pace.slow.append(_slow_rank(pace.compute, pace.wait, pace.seconds, self.policy))
            slow = self._rank(state, pace, now)
        if len(pace.data) >= 3:
            pace.starved.append(_starved_rank(pace.data, pace.seconds, self.policy))
            self._loader(state, pace, now)
        if pace.seconds:
            self._series(state, pace, now)
        return slow

    def _rank(self, state: JobState, pace: _Pace, now: float) -> tuple[SlowRank, ...]:
        rank = _persistent(pace.slow)
        nodes = deque(
            (state.slots[one][0] if one is not None else None for one in pace.slow), maxlen=WINDOW
        )
        node = _persistent(nodes)
        if rank is None and node is None:
            if (
                len(pace.slow) == WINDOW
                and "job.straggler" in pace.suspected
                and pace.slow.count(None) >= PERSISTENT
            ):
                self._release(state, pace, "job.straggler", now, "all ranks are equally fast again")
            return ()
        if rank is None or node is None:
            # The node is always the slow one, by whichever of its ranks: what its ranks share is
            # slow.
            assert node is not None
            text = (
                f"a rank of {node} is the slow one in {nodes.count(node)} of {len(nodes)} steps, "
                "not always the same"
            )
            self._suspect(
                state,
                pace,
                "job.straggler",
                Subject(job=state.name, node=node),
                now,
                text,
                "node",
                "node",
            )
            return ((node, None, text),)
        excess = (
            pace.compute.get(rank, 0.0) / max(median(pace.compute.values()), 1e-9)
            if pace.compute
            else 0.0
        )
        gpu = self.cluster.slot_of(state, rank)[1]
        text = (
            f"rank {rank} on {node} is the slow one in {pace.slow.count(rank)} of "
            f"{len(pace.slow)} steps"
        )
        text += f", its own work takes {excess:.2f} times the median rank's" if excess else ""
        mates = [one for one in state.node_ranks[node] if one != rank]
        culprit = "gpu" if mates and (gpu is None or gpu >= 0) else "node"
        subject = self.cluster.rank_subject(state, rank)
        self._suspect(state, pace, "job.straggler", subject, now, text, "persistent", culprit)
        return ((node, gpu, text),) if gpu is not None else ()

    def _loader(self, state: JobState, pace: _Pace, now: float) -> None:
        rank = _persistent(pace.starved)
        if rank is not None:
            node = state.slots[rank][0]
            text = (
                f"rank {rank} on {node} waits for its data in {pace.starved.count(rank)} of "
                f"{len(pace.starved)} steps"
            )
            subject = self.cluster.rank_subject(state, rank)
            self._suspect(
                state, pace, "job.dataloader_stall", subject, now, text, "starved", "data"
            )
        elif "job.dataloader_stall" in pace.suspected and pace.starved.count(None) >= PERSISTENT:
            self._release(state, pace, "job.dataloader_stall", now, "data comes in time again")

    def _series(self, state: JobState, pace: _Pace, now: float) -> None:
        usual = pace.base.value
        ratio = self.policy.slow_step_ratio
        if usual is None or len(pace.base) < BASE_STEPS or pace.seconds <= ratio * usual:
            pace.streak, pace.streak_seconds = 0, 0.0
            pace.base.add(pace.seconds)
            if "series" in pace.suspected:
                self._release(state, pace, "series", now, "the usual pace again")
            return
        pace.streak += 1
        pace.streak_seconds += pace.seconds
        if pace.streak >= ADOPT_STEPS:
            pace.base.clear()
            pace.streak, pace.streak_seconds = 0, 0.0
        takes_turns = len({rank for rank in pace.slow if rank is not None}) > 2
        if (
            pace.streak >= self.policy.slow_steps
            and pace.streak_seconds >= self.policy.slow_steps_seconds_min
            and not takes_turns
            and "job.straggler" not in pace.suspected
        ):
            text = (
                f"{pace.streak} steps in a row take more than {ratio} times the usual {usual:.2f} s"
            )
            subject = Subject(job=state.name)
            pace.suspected["series"] = subject
            response = self.thresholds.slow_steps_response
            self._vote(state, subject, "job.straggler", now, text, "slow_series", "none", response)

    def _suspect(
        self,
        state: JobState,
        pace: _Pace,
        fault: str,
        subject: Subject,
        now: float,
        text: str,
        code: str,
        culprit: str,
    ) -> None:
        old = pace.suspected.get(fault)
        if old is not None and _key(old) != _key(subject):
            self._release(state, pace, fault, now, text)
        if "series" in pace.suspected and fault == "job.straggler":
            self._release(state, pace, "series", now, text)
        pace.suspected[fault] = subject
        self._vote(state, subject, fault, now, text, code, culprit)

    def _vote(
        self,
        state: JobState,
        subject: Subject,
        fault: str,
        now: float,
        text: str,
        code: str,
        culprit: str,
        response: str = "page",
    ) -> None:
        piece = confirmation(now, "step", subject, text)
        known = self.suspicions.find(fault, _key(subject), state.incarnation)
        self.suspicions.suspect(
            fault,
            subject,
            key_subject=_key(subject),
            now=now,
            incarnation=state.incarnation,
            reason=text,
            reason_code=code,
            evidence=() if known is not None and known.reason_code == code else (piece,),
            response=response,
            culprit=culprit,
            details=VoteDetails(attempt=state.attempt),
        )

    def _release(self, state: JobState, pace: _Pace, fault: str, now: float, reason: str) -> None:
        subject = pace.suspected.pop(fault)
        name = "job.straggler" if fault == "series" else fault
        self.suspicions.retract_subject(name, _key(subject), now, reason, pace.incarnation)


def _key(subject: Subject) -> Subject:
    if subject.rank is not None:
        return Subject(job=subject.job, rank=subject.rank)
    return Subject(job=subject.job, node=subject.node)


def _persistent(slow: deque[T | None]) -> T | None:
    """Return the rank (or node) that was slow in almost every step of the window."""
    if len(slow) < WINDOW:
        return None
    return next((one for one in slow if one is not None and slow.count(one) >= PERSISTENT), None)


def _slow_rank(
    compute: dict[int, float], wait: dict[int, float], seconds: float, limits: ReadingLimits
) -> int | None:
    """Return the rank whose own work is clearly slower than that of all others."""
    own = (
        compute
        if len(compute) >= 3
        else {rank: max(seconds - value, 0.0) for rank, value in wait.items()}
    )
    middle = median(own.values())
    rank = max(own, key=lambda one: (own[one], -one))
    excess = own[rank] - middle
    if excess < limits.straggler_seconds_min or own[rank] < limits.straggler_ratio * middle:
        return None
    # Who computes long and waits as long as the others was held up by something that held up all.
    if (
        rank in wait
        and len(wait) >= 3
        and wait[rank] > 0.5 * median(wait.values()) + WAIT_SLACK_SECONDS
    ):
        return None
    return rank


def _starved_rank(data: dict[int, float], seconds: float, limits: ReadingLimits) -> int | None:
    """Return the rank whose data loader is clearly slower than all others."""
    rank = max(data, key=lambda one: (data[one], -one))
    middle = median(data.values())
    if (
        seconds
        and data[rank] >= limits.data_wait_ratio * seconds
        and data[rank] >= DATA_TIMES * max(middle, 1e-6)
    ):
        return rank
    return None

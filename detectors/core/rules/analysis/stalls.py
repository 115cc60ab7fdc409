"""Classify a stall by what its ranks do, and decide how long it may last. No clock and no I/O.

A stack shows where a rank is, and its processes' counters show whether it does anything there.
Neither proves that an idle or looping rank will not continue, so only a stopped rank shortens the
limit. docs/explanation/hangs.md has the limits and their reasons.
"""

from collections.abc import Callable, Collection, Container
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf
from typing import Final

from detectors.core.rules.analysis.rank_positions import WAITING
from outrider.signals import StackLocation, StacksPayload

#: Least limit of a job with a stopped rank, the only stall that is restarted early.
STOPPED_SECONDS: Final = 75.0
#: The rank must have been stopped for this part of that limit.
STOPPED_PART: Final = 0.6
#: Work counts for this long, seconds: single samples also find a working rank in a wait.
WORK_SECONDS: Final = 200.0
SITES_MAX: Final = 32
#: Activities in which a rank may wait for work that its own counters do not show.
_MAY_WORK: Final = frozenset({"storage", "network", "compile", "eval", "gc", "exit"})


class Conduct(IntEnum):
    """What a rank does. That of a job is the highest of its ranks."""

    WAITS = 0
    WAITS_FOR_GPU = 1
    IDLE = 2
    LOOPS = 3
    UNKNOWN = 4
    WORKS = 5
    STOPPED = 6
    DEBUGGED = 7


def work_of(activity: str, use: str, *, is_in_step: bool) -> str:
    """Return the phase whose work a rank does; empty: it shows none."""
    if use in ("cpu", "io") and activity == "compile":
        return "compile"
    if use in ("cpu", "io") and (activity == "eval" or (activity == "compute" and not is_in_step)):
        return "eval"
    return "checkpoint" if use == "io" or (use, activity) == ("cpu", "storage") else ""


def conduct_of(place: StackLocation, use: str, *, is_in_step: bool) -> Conduct:
    """Return what a rank does that shows no work."""
    activity = place.activity
    if use == "traced" or activity == "debugger":
        return Conduct.DEBUGGED
    if use == "stopped":
        return Conduct.STOPPED
    if activity in WAITING:
        return Conduct.WAITS if use == "idle" and activity != "gpu" else Conduct.WAITS_FOR_GPU
    if use == "idle" and not _may_wait_for_work(place, is_in_step=is_in_step):
        return Conduct.LOOPS if activity == "sleep" else Conduct.IDLE
    # Behind a loader or a lock, it is another thread or process that computes.
    is_own_loop = use == "cpu" and activity in ("unknown", "compute", "sleep")
    return Conduct.LOOPS if is_own_loop else Conduct.UNKNOWN


def _may_wait_for_work(place: StackLocation, *, is_in_step: bool) -> bool:
    """Return whether an idle rank may wait for a server, a program or an upload.

    Between steps, any unknown call may do so, and a restart would not repeat it.
    """
    if place.activity in ("data", "silent"):
        return False
    takes_lock = bool(place.frames) and place.frames[0].startswith("acquire ")
    is_known = takes_lock or place.activity in ("lock", "sleep")
    return place.activity in _MAY_WORK or place.in_library or not (is_known or is_in_step)


def _is_stack(site: str) -> bool:
    return " < " in site


@dataclass(slots=True)
class _Rank:
    """`conduct` has held from `since_t` until its newest sample at `t`."""

    conduct: Conduct
    frames: tuple[str, ...]
    since_t: float
    t: float


@dataclass(slots=True)
class Stall:
    """One time without progress.

    Attributes:
        step, progress_t: the job's last ones before it.
        sites, gpu_sites, waiting_sites: of ranks that wait for nothing, their GPU, or their peers.
        work, work_t: the phase whose work a rank has shown last, and when.
        result_t: when that was more than computing in the model, which an endless loop does too.
        risk_steps: node -> the steps that a restart would cost its ranks; None: unknown.
    """

    step: int
    progress_t: float
    sites: set[str] = field(default_factory=set)
    gpu_sites: set[str] = field(default_factory=set)
    waiting_sites: set[str] = field(default_factory=set)
    work: str = ""
    work_t: float = -inf
    result_t: float = -inf
    risk_steps: dict[str, int | None] = field(default_factory=dict)
    _active: set[int] = field(default_factory=set)
    _at_gpu: dict[int, StackLocation] = field(default_factory=dict)
    _ranks: dict[int, _Rank] = field(default_factory=dict)

    def add(
        self, sample: StacksPayload, of: Container[int], in_step: Container[int], t: float
    ) -> None:
        """Add a node's answer. `of`: its ranks; `in_step`: those that are within a step."""
        began_t = t - sample.uses_s
        uses = {rank: use for use, ranks in sample.uses.items() for rank in ranks}
        for place in sample.places:
            if not all(rank in of for rank in place.ranks):
                continue
            is_busy = any(uses.get(rank, "idle") != "idle" for rank in place.ranks)
            self._add_sites(place, is_busy=is_busy and began_t >= self.progress_t)
            for rank in place.ranks if began_t >= self.progress_t else ():
                if (use := uses.get(rank)) is None:
                    continue
                conduct = conduct_of(place, use, is_in_step=rank in in_step)
                work = work_of(place.activity, use, is_in_step=rank in in_step)
                if work and conduct < Conduct.WORKS:
                    conduct = Conduct.WORKS
                    self.work = self.work if self.work in ("eval", "compile") else work
                    self.work_t = t
                    self.result_t = self.result_t if (work, use) == ("eval", "cpu") else t
                before = self._ranks.get(rank)
                since_t = before.since_t if before and before.conduct is conduct else began_t
                self._ranks[rank] = _Rank(conduct, place.frames, since_t, t)

    def _add_sites(self, place: StackLocation, *, is_busy: bool) -> None:
        """Note a whole stack. A busy rank moves, so each of its callers counts by itself too."""
        sites = self.sites
        if place.activity not in WAITING:
            self._active.update(place.ranks)
            for earlier in {self._at_gpu.pop(rank, None) for rank in place.ranks}:
                if earlier is not None:  # that wait was for its own work, and not for a peer
                    self._add_sites(earlier, is_busy=True)
        elif place.activity != "gpu" or self._active.isdisjoint(place.ranks):
            sites = self.gpu_sites if place.activity == "gpu" else self.waiting_sites
            if sites is self.gpu_sites:
                self._at_gpu |= dict.fromkeys(place.ranks, place)
        callers = place.frames[1:]
        if len(callers) > 1 and callers[-1].startswith("<module>"):
            callers = callers[:-1]  # the call of `main`, which all stacks have
        if place.frames and len(sites) < SITES_MAX:
            sites.add(" < ".join(place.frames))
            sites.update(callers if is_busy or sites is self.waiting_sites else ())

    @property
    def places(self) -> Collection[str]:
        """What tells this kind of stall from others. A stopped rank has no stack, and so none."""
        own = (self.sites or self.gpu_sites) - self.waiting_sites
        return () if self.stopped_ranks() else own or {*filter(_is_stack, self.waiting_sites)}

    def stopped_ranks(self) -> list[int]:
        """Return the ranks that a signal has stopped."""
        return [number for number, rank in self._ranks.items() if rank.conduct is Conduct.STOPPED]

    def finding(self, size: int, is_waiting: Callable[[int], bool]) -> tuple[Conduct, float, float]:
        """Return what the job does, since when, and until when that is known.

        Args:
            is_waiting: whether a rank has a collective pending. Its host may then spin anywhere.
        """
        conducts = {
            number: Conduct.WAITS_FOR_GPU
            if rank.conduct is Conduct.LOOPS and is_waiting(number)
            else rank.conduct
            for number, rank in self._ranks.items()
        }
        top = max(conducts.values(), default=Conduct.UNKNOWN)
        leading = [self._ranks[number] for number, conduct in conducts.items() if conduct is top]
        if top is Conduct.STOPPED:  # all of them: a person or a scheduler has suspended the job
            is_clear = len(leading) < len(conducts)
        elif top < Conduct.UNKNOWN:
            # A few ranks that use their GPUs may be the ones that all others wait for.
            on_gpus = sum(conduct is Conduct.WAITS_FOR_GPU for conduct in conducts.values())
            is_few = 0 < on_gpus < len(leading)
            has_stack = any(rank.frames for rank in self._ranks.values())
            is_clear = len(conducts) >= size and has_stack and not is_few
        else:
            is_clear = bool(leading)
        if not is_clear or top is Conduct.WAITS_FOR_GPU:
            return Conduct.UNKNOWN, -inf, -inf
        return top, max(rank.since_t for rank in leading), min(rank.t for rank in leading)


@dataclass(frozen=True, slots=True, kw_only=True)
class StallFacts:
    """What the limit of a stall depends on. Times are seconds.

    Attributes:
        ceiling: the configured limit; `is_set`: the site or the job has chosen it.
        alert_seconds: after which the job's step time makes it a stall.
        stopped_after_seconds: how long after its last progress a rank was stopped.
        work, work_ceiling: the phase whose work it has shown, and the limit that follows.
        is_work_recent: it has shown that lately.
        cost_seconds: of a restart: the lost steps, and the start. None: unknown.
        is_known_pause: an earlier pause like it has ended by itself.
    """

    ceiling: float
    is_set: bool = False
    alert_seconds: float = 0.0
    conduct: Conduct = Conduct.UNKNOWN
    stopped_after_seconds: float = 0.0
    work: str = ""
    work_ceiling: float = 0.0
    is_work_recent: bool = False
    cost_seconds: float | None = None
    is_known_pause: bool = False

    @property
    def is_expected(self) -> bool:
        """Whether it is no news: it shows work, or is like an earlier pause that ended."""
        is_working = self.is_work_recent and self.conduct is not Conduct.IDLE
        return self.conduct < Conduct.STOPPED and (is_working or self.is_known_pause)


def hang_limit(facts: StallFacts) -> tuple[float, str]:
    """Return the seconds without progress after which a job is restarted, and the reason."""
    conduct = facts.conduct
    ceiling = facts.ceiling
    if facts.is_set:
        return ceiling, "the site or the job has set it"
    if conduct is Conduct.DEBUGGED:
        return ceiling, "a debugger is attached"
    if conduct is not Conduct.STOPPED:
        if facts.work:
            reason = f"its ranks have worked, as in the phase {facts.work}"
            return max(ceiling, facts.work_ceiling), reason
        return ceiling, "nothing shows that it cannot continue"
    if facts.cost_seconds is None:
        return ceiling, "it is not known how much work a restart would lose"
    least = max(STOPPED_SECONDS, 2 * facts.alert_seconds)
    seconds = max(least, facts.stopped_after_seconds + STOPPED_PART * least)
    if facts.cost_seconds > seconds:
        return min(facts.cost_seconds, ceiling), f"a restart would cost {facts.cost_seconds:.0f} s"
    return min(seconds, ceiling), "a rank is stopped, and a restart costs little"

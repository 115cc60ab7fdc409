"""Follow the stalls of a job for its coordinator. Pure; times are the coordinator's seconds."""

from collections.abc import Callable
from math import inf
from typing import Final

from outrider.parsers.dumps.stalls import (
    FRESH_SECONDS,
    PROOF_SECONDS,
    HangLimit,
    Stall,
    hang_limit,
)
from outrider.signals import StacksPayload

#: A stall is logged once it is this many times as long as a step, and as the pauses at its stacks.
PAUSE_FACTOR: Final = 4.0
#: Stacks whose pauses are remembered. The one seen longest ago goes first.
PAUSE_SITES_MAX: Final = 1024
#: Nodes date the same step this far apart, seconds.
SAME_STEP_SECONDS: Final = 5.0
#: A stall that begins this soon after another had no quick steps before it, seconds.
NEXT_STALL_SECONDS: Final = 1.0
#: A site that restarts jobs judges by the same rule, and gets this long to be first, seconds.
SITE_LEAD_SECONDS: Final = 15.0


class _Pauses:
    """The stalls that have ended by themselves."""

    def __init__(self) -> None:
        #: The longest at each stack; under the empty text, of those in which all ranks waited.
        self._seconds: dict[str, float] = {}
        self._end_t = -inf
        self._last_seconds = 0.0
        #: The shorter of the last two, if no quick step came between them.
        self._step_seconds = 0.0

    def add(self, stall: Stall, end_t: float) -> None:
        """Note a stall that a step has ended."""
        seconds = end_t - stall.progress_t
        self._step_seconds = min(seconds, self._last_seconds) * self._is_next(stall)
        self._end_t, self._last_seconds = end_t, seconds
        for site in stall.sites or ("",):
            self._seconds[site] = max(seconds, self._seconds.pop(site, 0.0))
        for site in list(self._seconds)[:-PAUSE_SITES_MAX]:
            del self._seconds[site]

    def expected_seconds(self, stall: Stall) -> float:
        """Return how long stalls like this one have lasted."""
        like = (self._seconds.get(site, 0.0) for site in stall.sites or ("",))
        return max(self._step_seconds * self._is_next(stall), *like)

    def _is_next(self, stall: Stall) -> bool:
        return stall.progress_t <= self._end_t + NEXT_STALL_SECONDS


class JobStalls:
    """The present stall of one attempt after another.

    Args:
        owner_seconds: the owner's limit; 0: off; None: not set.

    Attributes:
        is_left_running: it was logged that the present stall gets no restart.
    """

    def __init__(self, owner_seconds: int | None, log: Callable[[str], None]) -> None:
        self._owner_seconds = owner_seconds
        self._log = log
        self._stall: Stall | None = None
        #: The same answers, kept across steps: some ranks may hang while others train on.
        self._lagging = Stall(0.0)
        self._step_t = 0.0
        self._has_stepped = False
        self._heard_t = -inf
        self._is_news = False
        self._pauses = _Pauses()
        self._is_logged = self.is_left_running = False
        self._limit = HangLimit()
        self._reached_t = inf

    def add(self, sample: StacksPayload, ranks: range, now: float) -> None:
        """Add the answers of a node with these ranks."""
        if self._stall is None:
            self._stall = Stall(self._step_t, owner_seconds=self._owner_seconds)
        self._stall.add(sample, ranks, now)
        self._lagging.add(sample, ranks, now)
        self._heard_t = now
        self._is_news = True

    def on_step(self, step_t: float) -> None:
        """Note the time of a node's last step, which may end the stall."""
        if step_t > self._step_t + SAME_STEP_SECONDS * bool(self._stall and self._has_stepped):
            if self._stall and self._has_stepped:
                self._pauses.add(self._stall, step_t)
            answers = self._lagging.ranks.items()
            fresh = {number: rank for number, rank in answers if step_t < rank.t + FRESH_SECONDS}
            is_left_running = self.is_left_running and bool(fresh)
            self.begin(step_t)
            self._lagging.ranks = fresh
            self.is_left_running = is_left_running
            self._has_stepped = True

    def begin(self, now: float) -> None:
        """Count from now on: an attempt begins."""
        self._step_t = now
        self._stall = None
        self._lagging = Stall(0.0, owner_seconds=self._owner_seconds)
        self._has_stepped = False
        self._limit = HangLimit()
        self._reached_t = inf
        self._is_logged = self.is_left_running = False

    @property
    def start_t(self) -> float | None:
        """The last step before the present stall; None: there is no such step, or no stall."""
        return self._stall.progress_t if self._stall and self._has_stepped else None

    def is_stalled(self, now: float) -> bool:
        """Return whether ranks have lately answered that they make no steps."""
        return self._stall is not None and now <= self._heard_t + FRESH_SECONDS

    def has_steps(self, now: float) -> bool:
        """Return whether some rank has lately made a step. A site then sees no stall."""
        return now < self._step_t + FRESH_SECONDS

    def reached_limit(self, size: int, now: float, *, site_acts: bool) -> HangLimit | None:
        """Log a long stall once; return its limit if the job is to be ended. Needs `is_stalled`."""
        stall = self._stall
        assert stall is not None
        if self._is_news:
            self._is_news = False
            if self.has_steps(now) and (proof := self._proof_beside_steps(size)):
                return proof
            is_marked = any(rank.waits.is_marked for rank in stall.ranks.values())
            is_training = self._has_stepped and not is_marked
            self._limit = hang_limit(
                stall, size, stall.progress_t, is_training=is_training, is_awake=True
            )
            is_long = now - stall.progress_t >= max(
                PROOF_SECONDS, PAUSE_FACTOR * self._pauses.expected_seconds(stall)
            )
            site_reports = site_acts and self._has_stepped  # before that it may expect no steps
            is_working = stall.is_working(now, is_first_step=not self._has_stepped)
            is_due = is_long and not (self._is_logged or site_reports or is_working)
            if is_due and (is_training or stall.holds_up_step(size)):
                self._is_logged = True
                self._log(f"{self.describe(size, now)}; {self._limit.text()}")
        if not self._limit.is_reached(stall.progress_t, now):
            self._reached_t = inf
            return None
        self._reached_t = min(self._reached_t, now)
        return self._limit if now >= self._reached_t + SITE_LEAD_SECONDS * site_acts else None

    def _proof_beside_steps(self, size: int) -> HangLimit | None:
        """Return proof against ranks that others leave behind, and make theirs the stall."""
        stall = self._lagging
        began = [
            rank.use_t if rank.use == "stopped" else rank.t - rank.waits.still_s
            for rank in map(stall.ranks.__getitem__, stall.awaited_ranks(size))
        ]
        start_t = max(began, default=inf)
        limit = hang_limit(stall, size, start_t, is_training=False)
        if limit.ground != "proof" or not limit.is_reached(start_t, limit.seen_t):
            return None
        self._stall = Stall(start_t, dict(stall.ranks), self._owner_seconds)
        return limit

    def describe(self, size: int, now: float) -> str:
        """Return for how long the job has made no step, and where its ranks are."""
        assert self._stall is not None
        return f"no step for {now - self._stall.progress_t:.0f} s: {self._stall.describe(size)}"

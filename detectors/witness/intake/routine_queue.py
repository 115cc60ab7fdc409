"""Process fault signals at once, and shed routine signals (steps, readings) under overload.

Routine signals may take half of a witness's time. Beyond that they are queued, and a queued signal
is replaced by the next one of the same rank, GPU or port. So the queue has one entry for each,
however long an overload lasts. Nothing is refused, because agents would send it again.

Two things never wait: the first report of a job's next step, without which the job would seem to
hang, and what a node has reported before a fault. No I/O; the clock is an argument.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Final

from msgspec.structs import replace

from outrider.base.token_bucket import TokenBucket
from outrider.protocol.step_summaries import STEPS, is_routine, topics
from outrider.signals import NUMBER, Signal, own_key

#: Part of the time that routine signals may take, and the longest time at once, seconds.
TIME_SHARE: Final = 0.5
BURST_SECONDS: Final = 0.1
#: Signals of one node that wait, nodes of which any wait, and jobs whose step is known.
PER_NODE_MAX: Final = 256
NODES_MAX: Final = 65_536
JOBS_MAX: Final = 10_000
#: How long `status` warns after a signal was shed, seconds.
WARNING_SECONDS: Final = 300.0

#: The node of a sender's credential, and the node that its signal names.
_Origin = tuple[str | None, str | None]


def may_wait(signal: Signal) -> bool:
    """Return whether a signal is routine, or has a port's counters, which the next one includes."""
    return is_routine(signal) or (signal.kind == "port_counters" and signal.source == "ports")


class RoutineQueue:
    """Passes on the signals of agents.

    Args:
        judge: gets the node of the sender's credential, and a signal.
        monotonic: returns the time, seconds.

    Attributes:
        shed: number of steps and readings that were never judged.
    """

    def __init__(
        self, judge: Callable[[str | None, Signal], None], monotonic: Callable[[], float]
    ) -> None:
        self.shed = 0
        self._judge = judge
        self._monotonic = monotonic
        self._waiting: OrderedDict[_Origin, dict[Hashable, Signal]] = OrderedDict()
        #: Job -> the start and number of its newest step.
        self._newest: dict[str, tuple[object, float]] = {}
        self._seconds = TokenBucket(burst=BURST_SECONDS, refill=TIME_SHARE, now=monotonic())
        self._shed_t = -math.inf

    def __len__(self) -> int:
        """Return the number of nodes whose signals wait."""
        return len(self._waiting)

    def add(self, sender: str | None, signal: Signal) -> None:
        """Pass a signal on, or queue it if it is routine and the witness is overloaded."""
        origin = (sender, signal.node)
        if not may_wait(signal) or self._is_next_step(signal):
            self._release(origin)
            self._judge(sender, signal)
            return
        if not self._waiting and (began := self._time_to_work()) is not None:
            self._judge(sender, signal)
            self._seconds.spend(self._monotonic() - began, began)
            return
        waiting = self._waiting.setdefault(origin, {})
        about = [(signal.nic, signal.port)] if signal.kind == "port_counters" else topics(signal)
        key = tuple(about)
        if signal.kind == "port_counters" and key in waiting:
            # The first one stays: without it, one burst would seem to have lasted since long ago.
            key += ("newest",)
        if waiting.pop(key, None) is not None:
            self.shed += len(about)
            self._shed_t = signal.t
        waiting[key] = signal
        if len(waiting) > PER_NODE_MAX or len(self._waiting) > NODES_MAX:
            self._release(origin)

    def advance(self) -> None:
        """Pass on the oldest queued signals, until their share of the time is used up."""
        while self._waiting and (began := self._time_to_work()) is not None:
            self._release(next(iter(self._waiting)))
            self._seconds.spend(self._monotonic() - began, began)

    def warnings(self) -> list[str]:
        """Return a warning if signals were shed recently."""
        if self._monotonic() - self._shed_t >= WARNING_SECONDS:
            return []
        return [
            f"this witness is overloaded: {self.shed} steps and readings gave way to newer ones,"
            " so slow ranks are found later; raise [agent] step_signal_seconds"
        ]

    def _time_to_work(self) -> float | None:
        """Return the current time, or None if routine signals have used up their share of it."""
        now = self._monotonic()
        return now if self._seconds.available(now) > 0 else None

    def _release(self, origin: _Origin) -> None:
        if (waiting := self._waiting.pop(origin, None)) is not None:
            for signal in waiting.values():
                data = {"observed_s": signal.t, **signal.data}
                self._judge(origin[0], replace(signal, t=self._monotonic(), data=data))

    def _is_next_step(self, signal: Signal) -> bool:
        if signal.kind not in ("step", STEPS):
            return False
        if signal.job is None or not isinstance(signal.value, NUMBER):
            return False
        data = signal.data["same"] if signal.kind == STEPS else signal.data
        job, start = own_key(replace(signal, data=data)), data.get("attempt")
        known = self._newest.get(job)
        if known is not None and known[0] == start and signal.value <= known[1]:
            return False
        if len(self._newest) >= JOBS_MAX:
            self._newest.clear()
        self._newest[job] = (start, signal.value)
        return True

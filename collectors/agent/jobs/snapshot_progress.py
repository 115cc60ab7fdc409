"""Summarise the reports of ranks that are still writing a snapshot: one signal for each job.

The site delays a job's restart while these signals come. Each rank reports about once a second, so
without the summary the witnesses would get, and record, one signal for each GPU of the job.
"""

from collections.abc import Callable

from outrider.signals import Signal, needs_disk, own_key

#: Shortest time between two signals about one job.
REPORT_SECONDS = 1.0


def _needs(signal: Signal) -> tuple[bool, bool]:
    """Return whether its rank needs the disk for any restart, and for a move to a spare."""
    return needs_disk(signal), signal.source != "agent" and not signal.data.get("on_other_node")


class SnapshotProgress:
    """Passes the newest `writing` signal of each job to `emit`, one in `REPORT_SECONDS` at most."""

    def __init__(self, emit: Callable[[Signal], object]) -> None:
        self._emit = emit
        #: Job -> when its last signal was passed on, monotonic seconds.
        self._sent_t: dict[str | None, float] = {}
        self._unsent: dict[str | None, Signal] = {}

    def add(self, signal: Signal) -> None:
        """Note that a rank was writing at the signal's time; one that needs the disk goes first."""
        job = own_key(signal)
        unsent = self._unsent.get(job)
        if unsent is None or _needs(signal) >= _needs(unsent):
            self._unsent[job] = signal
        self.flush(signal.t)

    def flush(self, now: float) -> None:
        """Emit the signals that are due. Each keeps the time at which its rank was writing."""
        self._sent_t = {job: t for job, t in self._sent_t.items() if now - t < REPORT_SECONDS}
        for job in self._unsent.keys() - self._sent_t.keys():
            self._sent_t[job] = now
            self._emit(self._unsent.pop(job))

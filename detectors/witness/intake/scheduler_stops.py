"""Tell a witness's rules for how long a scheduler has let a stalled job run."""

from collections.abc import Iterable, Iterator

from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView
from detectors.ledger.protocol import SCHEDULER_VIEW, Control
from detectors.ledger.views import read_view
from outrider.job_keys import from_short_form, name_of
from outrider.signals import Signal, SignalData


class SchedulerStops:
    """Reads the same reports as the leader, each once."""

    def __init__(self) -> None:
        self._read = 0

    def signals(self, controls: Iterable[Control], now: float, wall: float) -> Iterator[Signal]:
        """Yield the new answers to the witnesses' questions."""
        new = [one for one in controls if one.kind == SCHEDULER_VIEW and one.number > self._read]
        for control in new:
            self._read = max(self._read, control.number)
            for form, job in read_view(SchedulerView, control.body).jobs.items():
                name = name_of(from_short_form(form, job.launch))
                if job.question and (signal := suspension_signal(name, job, now, wall)):
                    yield signal


def suspension_signal(name: str, job: ScheduledJob, now: float, wall: float) -> Signal | None:
    """Return what the rule for hangs needs of a job; None: it is not known to have been stopped."""
    if job.problem or not (job.is_stopped or job.switched_wall):
        return None
    seconds = 0.0 if job.is_stopped else max(0.0, wall - job.switched_wall)
    data: SignalData = {"observed_s": now - seconds}
    if job.launch:
        data["launch"] = job.launch
    if job.ran_seconds is not None:
        data["ran_s"] = job.ran_seconds + seconds
    value = "suspended" if job.is_stopped else "resumed"
    return Signal(t=now, kind="suspension", job=name, value=value, source="scheduler", data=data)

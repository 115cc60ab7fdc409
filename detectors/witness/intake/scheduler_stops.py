"""Tell a witness's rules which jobs and nodes a scheduler has stopped, and which are shared."""

from collections.abc import Iterable, Iterator
from math import inf
from typing import Final

from detectors.core.leader.scheduler_view import ScheduledJob, SchedulerView
from detectors.core.rules.jobs.hang import SUSPENSION_SECONDS
from detectors.ledger.protocol import SCHEDULER_VIEW, Control
from detectors.ledger.views import read_view
from outrider.model.job_keys import from_short_form, name_of
from outrider.signals import Signal, SignalData

#: A webhook receiver cannot be asked again, so its report is repeated at this interval, seconds.
REPEAT_SECONDS: Final = SUSPENSION_SECONDS / 3


class SchedulerStops:
    """Reads the same reports as the leader, each once.

    Attributes:
        maintained: the empty nodes that others have drained, by the reports that still count.
        began_t: job -> when its present attempt began, by its record.
    """

    def __init__(self) -> None:
        self.maintained: set[str] = set()
        self.began_t: dict[str, float] = {}
        self._read = 0
        #: Key of a receiver's report -> the key of its job, and what it says of that.
        self._reported: dict[str, tuple[str, ScheduledJob]] = {}
        self._repeat_t = -inf
        self._by_scheduler: dict[str, tuple[str, ...]] = {}
        self._shared: dict[str, tuple[str, ...]] = {}

    def signals(self, controls: Iterable[Control], now: float, wall: float) -> Iterator[Signal]:
        """Yield the new answers to the witnesses' questions, and changed lists of nodes."""
        reports = {control.key: control for control in controls if control.kind == SCHEDULER_VIEW}
        current = {name: nodes for name, nodes in self._by_scheduler.items() if name in reports}
        shared = {name: nodes for name, nodes in self._shared.items() if name in reports}
        for control in [control for control in reports.values() if control.number > self._read]:
            self._read = max(self._read, control.number)
            view = read_view(SchedulerView, control.body)
            if view.maintained is not None:
                current[control.key] = view.maintained
            if view.shared or control.key in shared:
                shared[control.key] = view.shared
            for form, job in view.jobs.items():
                key = from_short_form(form, job.launch)
                if job.reported_t is not None:
                    self._reported[control.key] = key, job
                    yield from self._of_report(key, job, now, wall)
                elif job.question and (signal := suspension_signal(name_of(key), job, now, wall)):
                    yield signal
        if now >= self._repeat_t:
            self._repeat_t = now + REPEAT_SECONDS
            self._reported = {key: said for key, said in self._reported.items() if key in reports}
            for key, job in self._reported.values():
                yield from self._of_report(key, job, now, wall)
        if current != self._by_scheduler:
            self._by_scheduler = current
            self.maintained = {node for nodes in current.values() for node in nodes}
            data = {"nodes": sorted(self.maintained)}
            yield Signal(t=now, kind="drained_nodes", source="scheduler", data=data)
        if shared != self._shared:
            self._shared = shared
            data = {"nodes": sorted({node for nodes in shared.values() for node in nodes})}
            yield Signal(t=now, kind="shared_nodes", source="scheduler", data=data)

    def _of_report(self, key: str, job: ScheduledJob, now: float, wall: float) -> list[Signal]:
        signal = suspension_signal(name_of(key), job, now, wall)
        return [signal] if signal and job.is_reported_since(self.began_t.get(key, inf)) else []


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

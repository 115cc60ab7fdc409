"""The invariants of a generated week. They use the models' ground truth, no rule of Outrider."""

import time
from collections import Counter
from functools import partial
from typing import Final

from alerts.webhook_schema import Data
from drills.chaos.invariants import Violation
from drills.chaos.weeks.machines import Machine
from drills.chaos.weeks.on_call import DOWN_JOB
from drills.chaos.weeks.scheduler_model import SchedulerModel
from drills.chaos.weeks.story import FAULTS, JOB_NODES, Kind
from drills.chaos.weeks.training import TrainingModel
from outrider.config.alerts import AlertsConfig

TRAINS_AGAIN: Final = "trains again"
NO_BAD_NODE: Final = "no start on a bad node"
PAGES_ARE_TRUE: Final = "every page is true"
#: A job that nothing hinders must train again within this time, seconds. It covers a hang that is
#: found, the queue after a requeue, and the reaction of an operator.
BOUND_SECONDS: Final = 420.0
#: A job is well when it has trained for this long: longer than a rank lives on a crashing node.
STEADY_SECONDS: Final = 30.0
#: A week that is not well this long after its last event has a repair that no page asks for.
WEEK_SECONDS_MAX: Final = 1200.0
#: Time in which a fact reaches those who act on it, seconds.
LAG_SECONDS: Final = 10.0
#: The deliverer's longest pause before it tries a scheduler again that did not answer, seconds.
RETRY_SECONDS: Final = AlertsConfig().backoff_seconds_max

_SITE_OUTAGES: Final = (Kind.LEADER_KILLED, Kind.SITE_DOWN, Kind.LEDGER_DOWN)
#: Events during which no job is expected to come back, and those that concern one job.
_BLOCKS_ALL_JOBS: Final = (*_SITE_OUTAGES, Kind.STORAGE_HANGS, Kind.SCHEDULER_DOWN, Kind.PAUSE)
_BLOCKS_ONE_JOB: Final = (Kind.SUSPEND, Kind.CANCEL)


class WeekJudge:
    """Watches the models. `lasting`: (kind, its job or node) -> how many such events last now."""

    def __init__(
        self,
        trainings: dict[str, TrainingModel],
        machines: dict[str, Machine],
        scheduler: SchedulerModel,
        lasting: Counter[tuple[Kind, str]],
    ) -> None:
        self._trainings = trainings
        self._machines = machines
        self._scheduler = scheduler
        self._lasting = lasting
        self._found: list[Violation] = []
        now = time.monotonic()
        #: Job -> when it was last well or hindered, or something last happened.
        self._excused_t = dict.fromkeys(trainings, now)
        self._wanted_t = dict.fromkeys(trainings, now)  # when it was last not cancelled
        self._event_t = now
        self._has_had_fault = False
        #: When Outrider last had an outage, or got its reports late.
        self._blind_t = float("-inf")
        self._unreachable_t = float("-inf")  # when the scheduler last did not answer
        for training in trainings.values():
            training.on_start = partial(self._check_start, training.name)

    def violations(self) -> list[Violation]:
        """Return all that were found."""
        of_steps = (found for run in self._trainings.values() for found in run.violations)
        return [*self._found, *self._scheduler.violations, *of_steps]

    def is_site_down(self) -> bool:
        """Return whether Outrider has an outage."""
        return any(self._lasting[kind, ""] for kind in _SITE_OUTAGES)

    def is_down(self, job: str) -> bool:
        """Return whether a job makes no steps, though its owner has not stopped it."""
        is_stopped = any(self._lasting[kind, job] for kind in _BLOCKS_ONE_JOB)
        return not is_stopped and not self._trainings[job].trained_seconds(time.monotonic())

    def is_well(self) -> bool:
        """Return whether all jobs have trained for a while since the last event."""
        now = time.monotonic()
        runs = self._trainings.values()
        trained = min(now - self._event_t, *(run.trained_seconds(now) for run in runs))
        return trained >= STEADY_SECONDS

    def note_event(self, kind: Kind) -> None:
        """Note that an event of the story begins."""
        self._has_had_fault |= kind in FAULTS or kind is Kind.SPARE_BREAKS
        self.note_change()

    def note_change(self) -> None:
        """Note that an event has begun or ended: the time to recover begins again."""
        self._event_t = time.monotonic()
        self._excused_t = dict.fromkeys(self._trainings, self._event_t)

    def observe(self, now: float) -> None:
        """Check that every job trains that can."""
        is_late = any(kind is Kind.LATE_REPORTS for kind, _ in +self._lasting)
        if is_late or self.is_site_down():
            self._blind_t = now
        if self._scheduler.is_down:
            self._unreachable_t = now
        if now - self._event_t > WEEK_SECONDS_MAX:
            self._add(
                TRAINS_AGAIN, f"not all jobs train {WEEK_SECONDS_MAX:g} s after the last event"
            )
        for name, training in self._trainings.items():
            if not self._lasting[Kind.CANCEL, name]:
                self._wanted_t[name] = now
            is_steady = training.trained_seconds(now) >= STEADY_SECONDS
            if is_steady or is_late or self._is_blocked(name):
                self._excused_t[name] = now
            elif now - self._excused_t[name] > BOUND_SECONDS:
                text = f"{name} has not trained for {BOUND_SECONDS:g} s, though nothing hinders it"
                self._add(TRAINS_AGAIN, text)

    def _is_blocked(self, job: str) -> bool:
        if any(self._lasting[kind, ""] for kind in _BLOCKS_ALL_JOBS):
            return True
        if any(self._lasting[kind, job] for kind in _BLOCKS_ONE_JOB):
            return True
        nodes = self._scheduler.nodes_for(job)
        return sum(self._machines[name].flaw is None for name in nodes) < JOB_NODES

    def _check_start(self, job: str, machine: Machine) -> None:
        since = max(machine.stopped_t, self._blind_t, self._unreachable_t + RETRY_SECONDS)
        is_known = machine.stop_order is not None and time.monotonic() > since + LAG_SECONDS
        if is_known and machine.flaw is not None:
            self._add(NO_BAD_NODE, f"{job} starts on {machine.name}, which is quarantined")

    def check_page(self, page: Data, decided_t: float) -> None:
        """Check a page that was decided at `decided_t`."""
        down_jobs = [job for job, _ in DOWN_JOB.findall(page.reason or "")]
        for job in down_jobs:
            training = self._trainings[job]
            has_seen_steps = max(training.steady_t, self._blind_t) + LAG_SECONDS < decided_t
            if has_seen_steps and training.step_t > decided_t:
                self._add(PAGES_ARE_TRUE, f"{job} trains, and a page says that it does not")
            unaware_t = max(self._wanted_t[job], self._blind_t, self._unreachable_t)
            if decided_t > unaware_t + 2 * LAG_SECONDS:
                self._add(PAGES_ARE_TRUE, f"{job} was cancelled, and a page asks to bring it back")
        machine = self._machines.get(page.subject.node or "")
        if machine is not None and page.culprit in ("gpu", "node"):
            # That class only means that ranks have failed there more than once.
            has_repeats = page.fault == "node.repeated_failures" and machine.rank_failures > 1
            if not (machine.was_flawed or has_repeats):
                self._add(PAGES_ARE_TRUE, f"{page.fault} blames {machine.name}, which is healthy")
        is_routine = not self._has_had_fault and self._blind_t == float("-inf")
        is_notice = page.fault == "job.planned_stop"  # of an operator's own command
        if is_routine and not is_notice and "State: waiting" not in (page.reason or ""):
            self._add(PAGES_ARE_TRUE, f"{page.fault} is paged, and nothing has failed")

    def _add(self, invariant: str, text: str) -> None:
        self._found.append(Violation(invariant, text))

"""Reduce routine traffic: merge a node's step signals, and drop uninformative GPU readings.

The rules read a GPU's state for two things. Heat, a low clock and a request for recovery show in
the reading itself. Load and power matter only after a job's last step, to see which GPU the others
wait for. So a reading without such a sign is held back, and dropped if a step finishes after it,
or the ranks are restarted. No I/O; time is an argument.
"""

import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

from collectors.agent.uplink.quiet_ports import QuietPorts
from collectors.agent.uplink.rank_locations import RankLocations
from collectors.agent.uplink.settled_counters import SettledCounters
from outrider.protocol import restart_summaries
from outrider.protocol.step_summaries import is_routine, summarize, topics
from outrider.signals import NUMBER, Signal, encode_batch

#: Readings of a collector are sent at least this often, for the console's charts, seconds.
REFRESH_SECONDS: Final = 60.0
#: A job with more ranks has more nodes than a witness keeps charts for. Its nodes refresh their
#: readings one after the other, in a round of so many seconds.
LARGE_JOB_RANKS: Final = 2048
LARGE_REFRESH_SECONDS: Final = 300.0
#: Readings that arrive within this time were read together, seconds.
TOGETHER_SECONDS: Final = 1.0
#: After a sign of trouble all readings are sent for this long, so that its end is seen, seconds.
AFTER_SYMPTOM_SECONDS: Final = 60.0
#: Readings wait for the next step for so many times the last one, and for the next read of the
#: progress pages.
STEPS_HELD: Final = 1.25
HELD_EXTRA_SECONDS: Final = 1.0
HELD_SECONDS_MAX: Final = 15.0
#: A GPU is idle below this utilisation, percent. After `IDLE_SECONDS` of that, a job that hangs on
#: it has been judged.
IDLE_UTIL: Final = 5.0
IDLE_SECONDS: Final = 600.0
#: A clock counts as low this much above the rule's limit.
CLOCK_MARGIN: Final = 0.05
#: The one reason for a lower clock that healthy GPUs have under load.
USUAL_THROTTLE: Final = "sw_power_cap"
#: Keys of a reading that are 0, empty or absent for a healthy GPU.
SYMPTOMS: Final = ("recovery_action", "fabric", "error")
GPUS_MAX: Final = 128
#: What ranks report at a restart waits this long for the node's other ranks, seconds, and until the
#: loop's next turn. Only signals up to this size wait, so that a summary fits into a batch.
EXPECTED_SECONDS: Final = 0.1
EXPECTED_BYTES_MAX: Final = 1024
#: A restart waits for the first report of a commit, which the ranks below this send at once.
URGENT_RANKS: Final = 64


@dataclass(slots=True)
class _Readings:
    """The readings of one collector. Times are monotonic seconds.

    Attributes:
        new, held: those of this turn of the loop, and those that wait for a step.
        clocks: GPU -> its last clock under load.
    """

    new: list[Signal] = field(default_factory=list)
    held: list[Signal] = field(default_factory=list)
    clocks: dict[Hashable, float] = field(default_factory=dict)
    busy_t: float = -math.inf
    sent_t: float = -math.inf
    symptom_t: float = -math.inf


class OutgoingSignals:
    """Filters signals before the spool. Their order is kept, except for GPU and port readings.

    Steps and phases of one turn of the loop keep it only for each rank: a progress page yields a
    step and then a phase, so in their order those of a node's ranks could not be summarised.

    Args:
        send: gets each signal that is to be sent.
        slow_ratio: `gpu_slow_ratio` of the site.

    Attributes:
        counters: decides which readings of error counters are sent.
        locations: the same for the reports of where ranks are.
    """

    def __init__(self, send: Callable[[Signal], object], slow_ratio: float) -> None:
        self.counters = SettledCounters()
        self.locations = RankLocations()
        self._ports = QuietPorts()
        self._send = send
        self._clock_share = min(1.0, slow_ratio + CLOCK_MARGIN)
        self._steps: list[Signal] = []
        self._phases: list[Signal] = []
        self._restart_signals: list[Signal] = []
        #: Job, step and fence of the last snapshot that a rank has reported as committed.
        self._commit: tuple[object, ...] = ()
        self._readings: dict[str | None, _Readings] = {}
        #: Job -> until when its next step is expected.
        self._expected: dict[str | None, float] = {}
        #: This node's time in the round of the job that was last reported; None: it is small.
        self._turn_seconds: float | None = None

    def add(self, signal: Signal) -> None:
        """Take a signal. Raises as `send` does, unless the signal is a routine one."""
        if signal.kind == "job" and signal.source == "agent":
            self._turn_seconds = _round_offset(signal)
        if signal.kind == "gpu_state":
            self._readings.setdefault(signal.source, _Readings()).new.append(signal)
        elif signal.kind == "port_counters" and signal.source == "ports":
            for reading in self._ports.to_send(signal):
                self._send(reading)
        elif signal.kind == "step" and signal.source == "page" and is_routine(signal):
            self._send_of_restart()
            if any((phase.job, phase.rank) == (signal.job, signal.rank) for phase in self._phases):
                self._send_progress()
            self._steps.append(signal)
        elif signal.source == "page" and restart_summaries.is_progress(signal):
            self._send_of_restart()
            self._phases.append(signal)
        elif not self.locations.extend(signal):
            self._send_progress()
            if signal.kind != "snapshot" and restart_summaries.is_expected(signal):
                self._note_progress(signal.job, signal.t, HELD_SECONDS_MAX)
            if self._may_wait(signal):
                self._restart_signals.append(signal)
            elif self.locations.may_wait(signal):
                self._send_of_restart()
                self.locations.hold(signal)
            else:
                for outgoing in self.counters.to_send(signal):
                    self._send_of_restart()
                    if self.locations.is_needed(outgoing):
                        self._send(outgoing)

    def _may_wait(self, signal: Signal) -> bool:
        return (restart_summaries.is_expected(signal) or self._repeats_commit(signal)) and len(
            encode_batch([signal])
        ) <= EXPECTED_BYTES_MAX

    def _repeats_commit(self, signal: Signal) -> bool:
        """Return whether other ranks report this commit at once."""
        if not restart_summaries.is_commit(signal):
            return False
        if (signal.rank or 0) >= URGENT_RANKS:
            return True
        before = self._commit
        self._commit = (signal.job, signal.value, signal.data.get("fence"))
        return self._commit == before

    def _send_of_restart(self) -> None:
        for report in self.locations.release():  # first: rules ignore the ranks of an unknown job
            self._send(report)
        if self._restart_signals:
            held, self._restart_signals = self._restart_signals, []
            self._send_of_ranks(held)

    def _send_progress(self) -> None:
        self._send_steps()
        if self._phases:
            phases, self._phases = self._phases, []
            self._send_of_ranks(phases)

    def _send_of_ranks(self, signals: list[Signal]) -> None:
        for signal in restart_summaries.summarize(signals):
            self._send(signal)

    def close(self, now: float) -> None:
        """Send what waits for other ranks, too."""
        self._send_of_restart()
        self.flush(now)

    def flush(self, now: float) -> None:
        """Send what belongs together; call it before the agent's loop waits."""
        self._send_progress()
        due_t = self.locations.due_t
        if due_t is None and self._restart_signals:
            due_t = self._restart_signals[0].t + EXPECTED_SECONDS
        if due_t is not None and now >= due_t:
            self._send_of_restart()
        for readings in self._readings.values():
            if readings.new:
                self._sort(readings, now)
            if readings.held and not self._expects_steps(now):
                self._send_readings(readings, readings.held, now)

    def _send_steps(self) -> None:
        if not self._steps:
            return
        steps, self._steps = self._steps, []
        for signal in summarize(steps):
            self._send(signal)
        for step in steps:
            wait = STEPS_HELD * step.data["step_s"] + HELD_EXTRA_SECONDS
            self._note_progress(step.job, step.t - step.data["age_s"], min(wait, HELD_SECONDS_MAX))

    def _note_progress(self, job: str | None, t: float, wait_seconds: float) -> None:
        """Drop the readings before a job's progress at `t`; let later ones wait for the next."""
        self._expected[job] = t + wait_seconds
        if len(self._expected) == 1:
            for readings in self._readings.values():
                readings.held = [reading for reading in readings.held if reading.t > t]

    def _expects_steps(self, now: float) -> bool:
        """Return whether one job trains here: with several, a step says nothing of the others."""
        stopped = [job for job, due in self._expected.items() if now >= due + IDLE_SECONDS]
        for job in stopped:
            del self._expected[job]
        return len(self._expected) == 1 and all(now < due for due in self._expected.values())

    def _sort(self, readings: _Readings, now: float) -> None:
        new, readings.new = readings.new, []
        if len(readings.clocks) > GPUS_MAX:
            readings.clocks.clear()
        for signal in new:
            (gpu,) = topics(signal)
            util, clock = signal.data.get("util"), signal.data.get("sm_mhz")
            readings.clocks.pop(gpu, None)
            if not isinstance(util, NUMBER) or util >= IDLE_UTIL:
                readings.busy_t = now
                if isinstance(clock, NUMBER):
                    readings.clocks[gpu] = clock
            throttled = any(
                reason != USUAL_THROTTLE for reason in signal.data.get("throttle") or ()
            )
            if throttled or any(map(signal.data.get, SYMPTOMS)):
                readings.symptom_t = now
        clocks = readings.clocks.values()
        if clocks and min(clocks) < self._clock_share * max(clocks):
            readings.symptom_t = now
        sent_t = readings.sent_t
        is_due = now - sent_t <= TOGETHER_SECONDS or now >= self._refresh_t(sent_t, now)
        if is_due or now - readings.symptom_t < AFTER_SYMPTOM_SECONDS:
            together = [reading for reading in readings.held if now - reading.t < TOGETHER_SECONDS]
            self._send_readings(readings, together + new, now)
        elif now - readings.busy_t < IDLE_SECONDS:
            readings.held += new

    def _refresh_t(self, sent_t: float, now: float) -> float:
        """Return when readings are sent again although they show nothing."""
        if self._turn_seconds is None or math.isinf(sent_t) or not self._expects_steps(now):
            return sent_t + REFRESH_SECONDS
        since_turn = (sent_t - self._turn_seconds) % LARGE_REFRESH_SECONDS
        return sent_t - since_turn + LARGE_REFRESH_SECONDS

    def _send_readings(self, readings: _Readings, signals: list[Signal], now: float) -> None:
        readings.held = []
        if now - readings.sent_t > TOGETHER_SECONDS:
            readings.sent_t = now
        for signal in signals:
            self._send(signal)


def _round_offset(report: Signal) -> float | None:
    """Return the node's time in its job's round of readings, seconds; None: the job is small."""
    world: int = report.data["world"]
    if world <= LARGE_JOB_RANKS:
        return None
    first_rank: int = report.data["members"][0][0]
    return LARGE_REFRESH_SECONDS * first_rank / world

"""Small collectors for tests of the runtime, controlled by a file in the state folder."""

import os
import time
from pathlib import Path

from collectors.runtime.types import (
    IN_AGENT,
    Collector,
    CollectorError,
    MetricSample,
    NoData,
    NotSupported,
    Outcome,
    Readings,
)

#: No reading takes that long: a stuck one moves its worker's clock instead.
DEADLINE_SECONDS = 600.0


def shift_clock(seconds: float) -> None:
    time.monotonic = lambda: time.monotonic_ns() / 1e9 + seconds


class Steady(Collector):
    """Always reads successfully."""

    name = "steady"
    deadline_seconds = DEADLINE_SECONDS
    interval_seconds = 0.05

    def supported(self) -> NotSupported | None:
        return None

    def read(self, now: float) -> Outcome:
        return Readings(
            signals=[self.signal(now, "gpu_count", 8)], samples=[MetricSample("outrider_gpus", 8.0)]
        )


class InPod(Steady):
    """Always finds the same pod."""

    name = "in_pod"

    def read(self, now: float) -> Outcome:
        return Readings(pods=["uid"])


class Moody(Collector):
    """Behaves as the file `mood` says: stuck, waits, error, bug, crash, none, absent or strange."""

    name = "moody"
    interval_seconds = 0.05
    deadline_seconds = DEADLINE_SECONDS
    kill_safe = False

    def _mood(self) -> str:
        path = Path(self.context.state_dir, "mood")
        return path.read_text() if path.exists() else ""

    def supported(self) -> NotSupported | None:
        return NotSupported("no such device") if self._mood() == "absent" else None

    def read(self, now: float) -> Outcome:
        match self._mood():
            case "stuck":
                shift_clock(-3 * DEADLINE_SECONDS)  # the agent finds the call overdue
                self.track_call("nvmlDeviceGetTemperature", gpu=3)
                shift_clock(2 * DEADLINE_SECONDS)  # and so does the worker
                while self._mood() == "stuck":
                    time.sleep(0.02)
            case "waits":
                self.track_call("nvmlDeviceGetTemperature", gpu=3)
                Path(self.context.state_dir, "waiting").touch()
                while self._mood() == "waits":
                    time.sleep(0.02)
            case "error":
                raise CollectorError("cannot be read: Input/output error")
            case "bug":
                raise ZeroDivisionError("oops")
            case "crash":
                os._exit(7)
            case "none":
                return NoData("nothing today")
            case "strange":
                return Readings(
                    samples=[
                        MetricSample("outrider_no_such_metric", 1.0),
                        MetricSample("outrider_gpus", 1.0),
                    ]
                )
        return Readings(samples=[MetricSample("outrider_gpus", 2.0)])


class Killable(Moody):
    """Like `Moody`, but may be killed."""

    name = "killable"
    kill_safe = True


class InAgent(Steady):
    """Runs in the agent's process, and ends its thread once after a reading."""

    group = IN_AGENT

    def on_delivered(self) -> None:
        mark = Path(self.context.state_dir) / f"ended-in-{os.getpid()}"
        if not mark.exists():
            mark.touch()
            raise RuntimeError("a bug")

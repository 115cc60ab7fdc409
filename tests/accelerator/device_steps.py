"""Small tools of the simulated device's tests."""

import contextlib
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

from drills.accelerator.runtime import HostWait
from outrider.sdk.watch.failures import StallDetector

DEVICE = "simulated"


def in_thread(function: Callable[[], Any], name: str = "other") -> Future[Any]:
    """Call a function on a new thread."""
    result: Future[Any] = Future()

    def run() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return result


def eventually(condition: Callable[[], object]) -> None:
    """Wait for another thread. The test's process is ended if that takes for ever."""
    while not condition():
        time.sleep(0.001)


@contextlib.contextmanager
def any_pause_is_a_stall(run: Any) -> Iterator[None]:
    """Let a run's side thread find a stall at its next check."""
    patient, run._side._stall = run._side._stall, StallDetector(0, 0)
    yield
    run._side._stall = patient


def log_lines() -> list[str]:
    """Return a list that gets the SDK's warnings."""
    lines: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("outrider").addHandler(handler)
    return lines


def causes(waits: Counter[HostWait], thread: str = "MainThread") -> Counter[str]:
    """Return how often a thread has waited, by cause."""
    return Counter(wait.cause for wait in waits.elements() if wait.thread == thread)

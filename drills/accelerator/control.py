"""Test controls of the simulated device, and views of its state, beyond what torch offers."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Any

from drills.accelerator import memory
from drills.accelerator.engine import QueueCommand
from drills.accelerator.errors import ErrorCode
from drills.accelerator.pinned import PINNED
from drills.accelerator.runtime import RUNTIME, HostWait
from drills.accelerator.streams import Stream


class Hold:
    """A kernel that does not end until it is released, at the end of a stream's work.

    As a context it is released on leaving.
    """

    def __init__(self, stream: Stream | None = None) -> None:
        self._is_released = False
        queue = RUNTIME.current_queue() if stream is None else stream.queue
        RUNTIME.engine.submit(queue, QueueCommand("hold", until=lambda: self._is_released))

    def release(self) -> None:
        """Let the stream continue. For any thread."""
        with RUNTIME.engine.changing():
            self._is_released = True

    def __enter__(self) -> Hold:
        return self

    def __exit__(self, *exception: object) -> None:
        self.release()


def settle() -> None:
    """Run all that can run, and return when each stream is empty, held or waiting for a peer."""
    RUNTIME.engine.advance(*(queue.end() for queue in RUNTIME.engine.queues))


def peek(tensor: Any) -> Any:
    """Return a copy of what the device's memory holds now, without waiting for any stream."""
    return memory.host_view(tensor.detach()).clone()


def fail(code: ErrorCode = ErrorCode.ILLEGAL_ADDRESS) -> None:
    """Queue a kernel that leaves a sticky error when the current stream comes to it."""
    command = QueueCommand("fault", lambda: RUNTIME.engine.fail(code))
    RUNTIME.engine.submit(RUNTIME.current_queue(), command)


@contextlib.contextmanager
def counting_waits() -> Iterator[Counter[HostWait]]:
    """Yield a counter that has, after the block, the waits of all threads within it."""
    before = RUNTIME.waits.copy()
    waits: Counter[HostWait] = Counter()
    try:
        yield waits
    finally:
        waits.update(RUNTIME.waits.copy() - before)


@contextlib.contextmanager
def tracing() -> Iterator[list[tuple[int, str]]]:
    """Yield a list that gets the `stream_id` and the name of each command that is finished."""
    finished: list[tuple[int, str]] = []
    RUNTIME.engine.trace = lambda queue, command: finished.append((queue.number, command.name))
    try:
        yield finished
    finally:
        RUNTIME.engine.trace = None


def contexts() -> set[int]:
    """Return the devices on which this process has opened a context."""
    return set(RUNTIME.contexts)


def pinned_bytes() -> int:
    """Return how much host memory is pinned."""
    return sum(PINNED.ranges.copy().values())


def limit_pinned_memory(size_bytes: int | None) -> None:
    """Let registrations beyond this total fail."""
    PINNED.limit_bytes = size_bytes


def limit_launch_queue(commands: int) -> None:
    """Set how many unfinished commands a stream takes before a launch blocks."""
    if commands < 1:
        raise ValueError("a launch queue takes at least one command")
    RUNTIME.queue_depth = commands

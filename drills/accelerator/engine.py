"""Queues of commands, and the thread that executes them behind the host.

Each queue is executed in order; different queues are ordered only by events. The engine either runs
whatever is ready, or, while it is paused, only what a waiting thread needs.
"""

import atexit
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from drills.accelerator.errors import ErrorCode, device_error


class QueuePosition(NamedTuple):
    """The first `position` commands of a queue."""

    queue: CommandQueue
    position: int

    def has_passed(self) -> bool:
        return self.queue.finished >= self.position


@dataclass(frozen=True, slots=True)
class QueueCommand:
    """An entry of a queue.

    Attributes:
        run: called on the engine's thread.
        after: work of another queue that must be finished first.
        until: the command is not run before this returns true; see `DeviceEngine.changing`.
        needs_peers: `until` depends on other processes.
        on_launch: called on the host at each launch, also at each replay of a graph.
    """

    name: str
    run: Callable[[], object] | None = None
    after: QueuePosition | None = None
    until: Callable[[], bool] | None = None
    needs_peers: bool = False
    on_launch: Callable[[], object] | None = None


@dataclass(eq=False)
class CommandQueue:
    """The work of one stream.

    Attributes:
        number: 0 for a device's default stream.
        communicates: other processes may be waiting for this queue.
        limit: a bounded run finishes no more commands than this.
    """

    device: int
    number: int
    communicates: bool = False
    launched: int = 0
    finished: int = 0
    limit: int = sys.maxsize
    pending: deque[QueueCommand] = field(default_factory=deque, repr=False)

    def end(self) -> QueuePosition:
        """Return an event that follows all that was launched until now."""
        return QueuePosition(self, self.launched)


class _Request(NamedTuple):
    """A sleeping thread. A patient request keeps sleeping while its events cannot be reached."""

    positions: tuple[QueuePosition, ...]
    is_patient: bool
    is_bounded: bool
    answer: Any


class DeviceEngine:
    """Executes the queues of all devices of this process.

    Attributes:
        trace: called on the engine's thread with each queue and command that it has finished.
    """

    def __init__(self) -> None:
        self.queues: list[CommandQueue] = []
        self.trace: Callable[[CommandQueue, QueueCommand], object] | None = None
        self._changed = threading.Condition()
        self._requests: list[_Request] = []
        self._failure: tuple[ErrorCode, str] | None = None
        self._is_paused = False
        self._is_closed = False
        self._turn = 0
        self._thread: threading.Thread | None = None

    def add_queue(self, device: int, *, communicates: bool = False) -> CommandQueue:
        """Return a new queue; the first of a device is its default stream."""
        with self._changed:
            number = sum(queue.device == device for queue in self.queues)
            self.queues.append(CommandQueue(device, number, communicates))
            return self.queues[-1]

    def submit(self, queue: CommandQueue, command: QueueCommand) -> QueuePosition:
        """Append a command, and return the event behind it."""
        with self._changed:
            queue.pending.append(command)
            queue.launched += 1
            if not self._is_paused:
                self._wake()
            return queue.end()

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Return the context in which to change what a command's `until` reads."""
        with self._changed:
            yield
            self._wake()

    def pause(self, is_paused: bool) -> None:
        """Run only what threads wait for, or all that is ready."""
        with self.changing():
            self._is_paused = is_paused

    def wait(self, *positions: QueuePosition) -> None:
        """Sleep until the events have passed or the device has failed."""
        self._request(positions, is_patient=True, is_bounded=False)

    def advance(self, *positions: QueuePosition, is_bounded: bool = False) -> None:
        """Run towards the events, and return when they have passed or nothing more can be run."""
        self._request(positions, is_patient=False, is_bounded=is_bounded)

    def fail(self, code: ErrorCode, detail: str = "") -> None:
        """Run nothing more, and let every later `check` raise.

        Source: `cudaErrorIllegalAddress` and `cudaErrorAssert` in `driver_types.h`.
        """
        with self.changing():
            self._failure = self._failure or (code, detail)

    @property
    def failure(self) -> ErrorCode:
        return self._failure[0] if self._failure else ErrorCode.SUCCESS

    def check(self) -> None:
        """Raise the sticky error, if there is one."""
        if self._failure:
            raise device_error(*self._failure)

    def _request(
        self, events: tuple[QueuePosition, ...], *, is_patient: bool, is_bounded: bool
    ) -> None:
        if all(map(QueuePosition.has_passed, events)):
            return
        # A thread that waits for a GPU is inside C++, where Python runs no signal handler. A wait
        # for a torch future has the same property; a wait for a lock of Python has not.
        answer = torch.futures.Future()
        with self.changing():
            if self._is_closed:
                raise RuntimeError("the simulated device was shut down")
            self._requests.append(_Request(events, is_patient, is_bounded, answer))
        answer.wait()

    def _wake(self) -> None:
        if self._thread is None:  # not earlier: a process may fork until it uses the device
            self._thread = threading.Thread(target=self._run, name="simulated-device", daemon=True)
            self._thread.start()
            atexit.register(self._close, self._thread)
        self._changed.notify()

    def _close(self, thread: threading.Thread) -> None:
        """End the thread: one that is inside torch when the interpreter ends aborts the process."""
        with self.changing():
            self._is_closed = True
        thread.join()

    def _run(self) -> None:
        with torch._C._AutoDispatchBelowADInplaceOrView():
            while (queue := self._next_queue()) is not None:
                self._execute(queue)

    def _execute(self, queue: CommandQueue) -> None:
        command = queue.pending[0]
        try:
            if command.run is not None:
                command.run()
        except Exception as error:  # for instance an index that is out of range
            self.fail(ErrorCode.ASSERT, f"{command.name}: {error}")
            return
        if self.trace is not None:
            self.trace(queue, command)
        with self._changed:
            queue.pending.popleft()
            queue.finished += 1

    def _next_queue(self) -> CommandQueue | None:
        """Answer the threads that need wait no longer, and return the queue whose turn it is."""
        with self._changed:
            while not self._is_closed:
                candidates = [] if self._is_paused or self._failure else self._ready_queues()
                for request in list(self._requests):
                    needed = None if self._failure else self._needed(request)
                    is_over = self._failure or all(map(QueuePosition.has_passed, request.positions))
                    if is_over or (needed is None and not request.is_patient):
                        self._requests.remove(request)
                        request.answer.set_result(None)
                    elif needed is not None and self._is_paused:
                        candidates.append(needed)
                if candidates:
                    self._turn += 1
                    return candidates[self._turn % len(candidates)]
                self._changed.wait()
            return None

    def _ready_queues(self) -> list[CommandQueue]:
        return [queue for queue in self.queues if queue.pending and _is_ready(queue.pending[0])]

    def _needed(self, request: _Request) -> CommandQueue | None:
        """Return a queue whose first command is ready, and brings a request nearer to its end."""
        first = [
            _first_needed(event.queue) for event in request.positions if not event.has_passed()
        ]
        if request.is_patient and any(queue.pending[0].needs_peers for queue in first):
            # The peers may in turn be waiting for something that this process has queued.
            first += [
                _first_needed(queue)
                for queue in self.queues
                if queue.communicates and queue.pending
            ]
        for queue in first:
            is_allowed = not request.is_bounded or queue.finished < queue.limit
            if is_allowed and _is_ready(queue.pending[0]):
                return queue
        return None


def _first_needed(queue: CommandQueue) -> CommandQueue:
    while (after := queue.pending[0].after) is not None and not after.has_passed():
        queue = after.queue
    return queue


def _is_ready(command: QueueCommand) -> bool:
    is_next = command.after is None or command.after.has_passed()
    return is_next and (command.until is None or command.until())

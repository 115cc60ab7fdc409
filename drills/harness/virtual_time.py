"""An asyncio event loop in virtual time, with processes that can be stopped and killed.

The loop does no I/O: when nothing is ready, the clock jumps to the next timer. The same input gives
the same order of callbacks. A callback belongs to the process in its context.
"""

import asyncio
import contextvars
import heapq
import itertools
import time
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final
from unittest import mock

#: Monotonic time at the start, and what the wall clock is ahead of it (February 2026), seconds.
START_SECONDS: Final = 1000.0
WALL_SECONDS: Final = 1_770_000_000.0
#: How long work in a thread takes, seconds.
THREAD_SECONDS: Final = 0.002

_PROCESS: contextvars.ContextVar[VirtualProcess] = contextvars.ContextVar("process")


class _Call:
    """A scheduled callback; in place of asyncio's handles."""

    __slots__ = ("arguments", "context", "function")

    def __init__(
        self,
        function: Callable[..., object],
        arguments: tuple[object, ...],
        context: contextvars.Context | None,
    ) -> None:
        self.function: Callable[..., object] | None = function
        self.arguments = arguments
        self.context = contextvars.copy_context() if context is None else context

    def cancel(self) -> None:
        self.function = None


class VirtualProcess:
    """Tasks that are stopped and killed together.

    Attributes:
        held: callbacks that became due while it was stopped.
        killed: its tasks still unwind; they must not reach a disk or the network any more.
    """

    def __init__(self, loop: VirtualLoop) -> None:
        self.stopped = False
        self.killed = False
        self.held: list[_Call] = []
        self._loop = loop
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._context = contextvars.Context()
        self._context.run(_PROCESS.set, self)

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in this process."""
        task = asyncio.Task(work, loop=self._loop, context=self._context)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def resume(self) -> None:
        """Continue, as after SIGCONT."""
        self.stopped = False
        self._loop.ready.extend(self.held)
        self.held.clear()

    def kill(self) -> None:
        """End all tasks."""
        if not self.killed:
            self.killed = True
            self.resume()
            for task in self._tasks:
                task.cancel()


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop in virtual time."""

    def __init__(self) -> None:
        super().__init__()
        self.ready: deque[_Call] = deque()
        self._now = START_SECONDS
        self._timers: list[tuple[float, int, _Call]] = []
        self._order = itertools.count()

    def time(self) -> float:
        return self._now

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        call = _Call(callback, args, context)
        self.ready.append(call)
        return call

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        call = _Call(callback, args, context)
        heapq.heappush(self._timers, (when, next(self._order), call))
        return call

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        return self.call_at(self._now + delay, callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        async def work() -> Any:
            await asyncio.sleep(THREAD_SECONDS)
            if _PROCESS.get().killed:
                raise asyncio.CancelledError
            return func(*args)

        return self.create_task(work())

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to its end, once. Until then the module `time` shows virtual time."""
        task = self.create_task(work)
        asyncio._set_running_loop(self)
        try:
            with mock.patch.multiple(
                time,
                monotonic=self.time,
                monotonic_ns=lambda: int(self._now * 1e9),
                time=lambda: self._now + WALL_SECONDS,
            ):
                self._run_until(task.done)
        finally:
            asyncio._set_running_loop(None)
            self.close()
        return task.result()

    def _run_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            if self.ready:
                call = self.ready.popleft()
            else:
                when, _, call = heapq.heappop(self._timers)
                self._now = max(self._now, when)
            if call.function is None:
                continue
            process = call.context.get(_PROCESS)
            if process is not None and process.stopped:
                process.held.append(call)
            else:
                call.context.run(call.function, *call.arguments)

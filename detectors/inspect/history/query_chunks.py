"""Split a long query range into chunks that the store can answer, with limited concurrency."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final

from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.client import Store, StoreError
from outrider.base.units import date_text

#: A query that took less is followed by one twice as long, so that none keeps the store busy for
#: much longer. Shorter ones cost more in all: each looks up all series, and decodes the chunks at
#: its ends again.
QUICK_SECONDS: Final = 5.0
#: After so many of the smallest pieces in a row have failed, the rest is not tried.
FAILURES_MAX: Final = 3

#: Asks for some units of time. Unit n ends at n times its length, as a Unix time.
Ask = Callable[[range], Awaitable[list[ResultSeries]]]


@dataclass(slots=True)
class QueryChunks:
    """Reads one subject. A piece that the store refuses or does not answer in time is halved.

    Attributes:
        size, size_max: units in the next piece, and in any.
    """

    store: Store
    size: int
    size_max: int
    _failures: int = 0

    @property
    def has_given_up(self) -> bool:
        """Whether the last answer stands for pieces that were not tried."""
        return self._failures >= FAILURES_MAX

    async def read(
        self, ask: Ask, units: range
    ) -> AsyncIterator[tuple[range, list[ResultSeries] | str]]:
        """Yield each piece with its answer, or with the reason why it has none."""
        while units:
            piece = units[: self.size]
            began = time.monotonic()
            try:
                answer = await ask(piece)
            except StoreError as error:
                if error.trouble != "too_large":
                    raise
                if len(piece) > 1:
                    self.size = self.size_max = len(piece) // 2
                    continue
                self._failures += 1
                piece = units if self.has_given_up else piece
                yield piece, str(error).removeprefix(f"{self.store.name}: ")
            else:
                self._failures = 0
                if len(piece) == self.size and time.monotonic() - began < QUICK_SECONDS:
                    self.size = min(2 * self.size, self.size_max)
                yield piece, answer
            units = units[len(piece) :]


def unread_text(what: str, units: range, unit_seconds: int, why: str) -> str:
    """Return the line that names a piece which could not be read."""
    first, last = (date_text((unit - 1) * unit_seconds) for unit in (units.start, units.stop))
    return f"{what} from {first} to {last}: {why}"


async def side_by_side[T](
    jobs: Iterable[Callable[[], Awaitable[T]]], count: int, on_result: Callable[[T], None]
) -> None:
    """Run `count` jobs at a time, and pass on their results in order. A failure ends the rest."""
    semaphore = asyncio.Semaphore(count)

    async def run(job: Callable[[], Awaitable[T]]) -> T:
        async with semaphore:
            return await job()

    tasks = deque(asyncio.create_task(run(job)) for job in jobs)
    try:
        while tasks:
            on_result(await tasks.popleft())
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

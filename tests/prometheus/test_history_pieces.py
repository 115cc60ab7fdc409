"""How many queries a trial has running, and what it does when one fails."""

import asyncio
from functools import partial

import pytest

from detectors.inspect.history.query_chunks import side_by_side


async def test_jobs_run_two_at_a_time_and_a_failure_ends_the_rest() -> None:
    running: set[int] = set()
    counts = []
    results: list[int] = []

    async def job(number: int) -> int:
        running.add(number)
        counts.append(len(running))
        try:
            for _ in range(9 if number == 0 else 1):
                await asyncio.sleep(0)
            if number == 4:
                raise OSError
            if number > 4:
                await asyncio.Event().wait()
            return number
        finally:
            running.remove(number)

    with pytest.raises(OSError):
        await side_by_side((partial(job, number) for number in range(20)), 2, results.append)
    assert (results, max(counts), running) == ([0, 1, 2, 3], 2, set())

"""The time of a launcher's suspension does not count as the silence of its peers."""

import asyncio

import pytest

from outrider.launcher.awake_clock import AwakeClock


def test_counts_short_gaps_and_leaves_out_a_suspension() -> None:
    readings = iter([100.0, 100.5, 102.0, 702.0, 702.5])
    clock = AwakeClock(lambda: next(readings))
    assert [clock.now() for _ in range(4)] == [100.5, 102.0, 102.0, 102.5]


async def test_a_wait_outlasts_a_suspension_but_not_its_limit() -> None:
    readings = [0.0]
    clock = AwakeClock(lambda: readings[-1])

    async def answer_after(seconds, delay_seconds):
        readings.append(readings[-1] + seconds)
        return await asyncio.sleep(delay_seconds, "answer")

    assert await clock.wait_for(answer_after(600.0, 0.02), 0.001) == "answer"
    with pytest.raises(TimeoutError):
        await clock.wait_for(answer_after(1.0, 3600), 0.001)

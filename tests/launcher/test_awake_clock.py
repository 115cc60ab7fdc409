"""The time of a launcher's suspension does not count as the silence of its peers."""

from outrider.launcher.awake_clock import AwakeClock


def test_counts_short_gaps_and_leaves_out_a_suspension() -> None:
    readings = iter([100.0, 100.5, 102.0, 702.0, 702.5])
    clock = AwakeClock(lambda: next(readings))
    assert [clock.now() for _ in range(4)] == [100.5, 102.0, 102.0, 102.5]

"""Record a witness's coverage over time, and sum it up for a report. Nothing here does I/O."""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from outrider.base.plurals import counted
from outrider.model.coverage import GAPS_MAX, Coverage, SharedGap

#: Nothing is known of the time between two samples that lie further apart, seconds.
SAMPLE_GAP_SECONDS: Final = 90.0
#: A span is written after this time at the latest, so a crash loses no more of it, seconds.
SPAN_SECONDS_MAX: Final = 600.0


class CoverageSpan(msgspec.Struct, frozen=True, kw_only=True, tag="coverage"):
    """A time with the same blind spots. Times are seconds since 1970."""

    begin: float
    end: float
    is_complete: bool
    blind: tuple[SharedGap, ...] = ()


class BlindSpot(msgspec.Struct, frozen=True, kw_only=True):
    """All times of a period in which nodes were blind for one reason.

    Attributes:
        gap: from the first of them to the last, with the most nodes that were blind at once.
        node_hours: the sum over all nodes and times.
    """

    gap: SharedGap
    node_hours: float


class PeriodCoverage(msgspec.Struct, frozen=True, kw_only=True):
    """The coverage of a period.

    Attributes:
        recorded_seconds: the time for which it is known.
        complete_seconds: the part of that in which something was watched and nothing was blind.
        blind_spots: the largest first; `more_blind_spots` others are not listed.
    """

    recorded_seconds: float = 0.0
    complete_seconds: float = 0.0
    blind_spots: list[BlindSpot] = []
    more_blind_spots: int = 0

    def notes(self, period_seconds: float) -> list[str]:
        """Return a line for each blind spot, and one for the time that was not recorded."""
        found = []
        for spot in self.blind_spots:
            where = f"up to {counted(spot.gap.count, 'node')} ({spot.gap.nodes})"
            found.append(f"for {spot.node_hours:.2f} node-hours {spot.gap.text(where)}")
        if self.more_blind_spots:
            found.append(f"{counted(self.more_blind_spots, 'more blind spot')} not listed")
        if (unknown := period_seconds - self.recorded_seconds) > SAMPLE_GAP_SECONDS:
            hours = f"{unknown / 3600:.2f} of {period_seconds / 3600:.2f} hours"
            found.append(f"coverage is unknown for {hours}: this witness did not record it")
        return found


class CoverageLog:
    """Joins samples of the coverage into spans. `closed`: those that the caller has not taken."""

    def __init__(self) -> None:
        self.closed: list[CoverageSpan] = []
        self._open: CoverageSpan | None = None
        self._sampled: float | None = None

    def add(self, coverage: Coverage, wall: float) -> None:
        """Add a sample, which stands for the time since the one before.

        So the first one is not used: at a witness's start, no heartbeat has arrived yet.
        """
        before, self._sampled = self._sampled, wall
        if before is None or not 0 < wall - before <= SAMPLE_GAP_SECONDS:
            self.close_span()
            return
        blind = tuple(gap for gap in coverage.gaps if gap.is_blind)
        span = CoverageSpan(begin=before, end=wall, is_complete=coverage.is_complete, blind=blind)
        last = self._open
        is_same = last is not None and (last.is_complete, last.blind) == (span.is_complete, blind)
        if last is not None and is_same and wall - last.begin <= SPAN_SECONDS_MAX:
            self._open = replace(last, end=wall)
        else:
            self.close_span()
            self._open = span

    def close_span(self) -> None:
        """End the present span, so that it can be written."""
        self.closed += filter(None, [self._open])
        self._open = None

    def unwritten(self) -> list[CoverageSpan]:
        """Return the spans that the caller has not taken, and the present one."""
        return [*self.closed, *filter(None, [self._open])]


def period_coverage(spans: Iterable[CoverageSpan], since: float, until: float) -> PeriodCoverage:
    """Sum up the spans between two times. Where spans overlap, the time counts once."""
    recorded = 0.0
    complete = 0.0
    spots: dict[tuple[tuple[str, ...], str, str], BlindSpot] = {}
    for span in sorted(spans, key=lambda span: span.begin):
        begin, end = max(span.begin, since), min(span.end, until)
        if end <= begin:
            continue
        since = end
        recorded += end - begin
        complete += (end - begin) * span.is_complete
        for gap in span.blind:
            new = BlindSpot(gap=replace(gap, since=begin), node_hours=0.0)
            known = spots.get((gap.kinds, gap.job, gap.reason), new)
            largest = max(known.gap, gap, key=lambda shared: shared.count)
            spots[gap.kinds, gap.job, gap.reason] = BlindSpot(
                gap=replace(largest, since=known.gap.since, until=end),
                node_hours=known.node_hours + gap.count * (end - begin) / 3600,
            )
    listed = sorted(spots.values(), key=lambda spot: -spot.node_hours)
    return PeriodCoverage(
        recorded_seconds=recorded,
        complete_seconds=complete,
        blind_spots=listed[:GAPS_MAX],
        more_blind_spots=len(listed[GAPS_MAX:]),
    )

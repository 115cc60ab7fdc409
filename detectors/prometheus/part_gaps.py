"""Find the ports and mounts of which an exporter has no values, although it is scraped."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from detectors.prometheus.tracks import GAP_SECONDS

#: A part is a blind spot once scrapes have lacked it for so long: drivers load late in a boot.
MISSING_SECONDS: Final = 480.0


class BlindSpan(NamedTuple):
    """A time in which a kind of signal was not seen. `end` None: it lasts."""

    start: float
    end: float | None
    kind: str
    reason: str


@dataclass(slots=True)
class _Absence:
    """Scrapes in a row without a part. `seconds`: their time, without the gaps between pieces."""

    kind: str
    reason: str
    start: float
    last_t: float
    seconds: float = 0.0


class PartGaps:
    """Follows the parts of one node."""

    def __init__(self) -> None:
        self._seen_t: dict[str, float] = {}
        self._absent: dict[str, _Absence] = {}
        self._ended: list[BlindSpan] = []

    def __contains__(self, part: str) -> bool:
        return part in self._seen_t

    @property
    def is_unsettled(self) -> bool:
        """Whether a part is absent, but not yet for long enough to be reported."""
        return any(0 < absence.seconds < MISSING_SECONDS for absence in self._absent.values())

    def lasting(self) -> Iterator[BlindSpan]:
        """Yield the blind spots of the newest scrape."""
        for absence in self._absent.values():
            if absence.seconds >= MISSING_SECONDS:
                yield BlindSpan(absence.start, None, absence.kind, absence.reason)

    def spans(self) -> list[BlindSpan]:
        """Return all blind spots so far."""
        return [*self._ended, *self.lasting()]

    def add(
        self,
        part: str,
        kind: str,
        seen: Sequence[float],
        scrapes: Sequence[float],
        cause: str = "",
        *,
        is_required: bool,
    ) -> None:
        """Take in one piece of a part.

        Args:
            part: its name for people.
            seen, scrapes: the times at which it has values, and should have them, in order.
            cause: why it has none, if that is known.
            is_required: it is missed even before its first value.
        """
        if part not in self._seen_t and not is_required:
            if not seen:
                return
            self._seen_t[part] = seen[0]
        reason = f"the exporter has no values of {part}" + (f": {cause}" if cause else "")
        times = [self._seen_t.get(part, -math.inf), *seen]
        self._seen_t[part] = times[-1]
        for before, after in pairwise([*times, math.inf]):
            if after - before < MISSING_SECONDS and part not in self._absent:
                continue
            for t in scrapes[bisect_right(scrapes, before) : bisect_left(scrapes, after)]:
                absence = self._absent.setdefault(part, _Absence(kind, reason, t, t))
                absence.seconds += t - absence.last_t if t - absence.last_t <= GAP_SECONDS else 0.0
                absence.last_t = t
            if after < math.inf:
                self.end(part, after)

    def end(self, part: str, t: float) -> None:
        """Note that a part is no longer missed."""
        absence = self._absent.pop(part, None)
        if absence is not None and absence.seconds >= MISSING_SECONDS:
            self._ended.append(BlindSpan(absence.start, t, absence.kind, absence.reason))

    def forget(self, part: str, t: float) -> None:
        """Stop expecting values of a part."""
        self.end(part, t)
        self._seen_t.pop(part, None)

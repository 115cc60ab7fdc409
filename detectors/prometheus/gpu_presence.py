"""Track which GPUs of a node are present in an exporter's series.

The samples of one scrape need not share a time: behind Thanos each series follows a replica of its
own. So samples are counted in rounds, and a round ends when one of its GPUs has another sample.
"""

import math
from collections import deque
from collections.abc import Collection
from typing import Final, NamedTuple

from outrider.parsers.scrapes.dcgm import GpuLabels

#: A GPU is absent if the others were scraped so often, and for so long, without it.
MISSING_SCRAPES: Final = 3
MISSING_SECONDS: Final = 60.0


class GpuCount(NamedTuple):
    """A changed number of GPUs with series. `lost`: the absent ones, if they can be identified."""

    present: int
    expected: int
    lost: list[GpuLabels]
    #: The first scrape without them.
    since: float | None = None


class GpuPresence:
    """Counts the GPUs of one exporter.

    Args:
        expected: their number by the site's fleet; 0: unknown.
    """

    def __init__(self, expected: int) -> None:
        self._in_fleet = expected
        self._newest_t = -math.inf
        self._seen_t: dict[GpuLabels, float] = {}
        #: The GPUs of the present round and of the one before, by their identities.
        self._round: dict[object, GpuLabels] = {}
        self._previous: dict[object, GpuLabels] = {}
        #: When the latest rounds began, as far back as is needed to call a GPU absent.
        self._starts: deque[float] = deque()
        #: The most GPUs that were in two rounds in a row. In one, a GPU may have two names.
        self._complete: list[GpuLabels] = []
        self._reported: int | None = None

    @property
    def is_unsettled(self) -> bool:
        """Whether GPUs are absent, but not yet for long enough to be reported."""
        return 0 < len(self._round) < self._expected and self._reported is None

    @property
    def count(self) -> int:
        """The number of GPUs that the exporter has shown together."""
        return len(self._complete)

    @property
    def _expected(self) -> int:
        return max(len(self._complete), self._in_fleet)

    def add(self, t: float, gpus: Collection[GpuLabels], *, is_partial: bool) -> GpuCount | None:
        """Add the GPUs that have a sample at one time. Return their number if it is news.

        Args:
            is_partial: the store may have left out series, so absence proves nothing.
        """
        for gpu in gpus:
            self._seen_t[gpu] = max(t, self._seen_t.get(gpu, t))
        if t <= self._newest_t:
            return None  # these samples came late: the others of that time were counted before
        self._newest_t = t
        by_identity = {_gpu_identity(gpu): gpu for gpu in gpus}
        if not self._round or not by_identity.keys().isdisjoint(self._round):
            self._previous = self._round
            self._round = {}
            self._starts.append(t)
        self._round |= by_identity
        steady = [
            gpu
            for identity, gpu in self._round.items()
            if identity in (self._previous or self._round)
        ]
        if len(steady) >= len(self._complete):
            self._complete = steady
        if is_partial:
            self._starts.clear()
        while len(self._starts) > MISSING_SCRAPES and t - self._starts[1] >= MISSING_SECONDS:
            self._starts.popleft()
        if len(self._round) >= self._expected:
            was_short = self._reported is not None
            self._reported = None
            return GpuCount(len(self._round), self._expected, []) if was_short else None
        if len(self._starts) < MISSING_SCRAPES or t - self._starts[0] < MISSING_SECONDS:
            return None
        return self._shortfall(self._starts[0])

    def _shortfall(self, since: float) -> GpuCount | None:
        """Return the GPUs with a sample since a time, if they are fewer than was reported."""
        recent = {_gpu_identity(gpu): gpu for gpu, t in self._seen_t.items() if t >= since}
        present = len(recent)
        # None of the GPUs is left, and others are there: another machine has the name now.
        if {gpu.uuid for gpu in self._complete}.isdisjoint(gpu.uuid for gpu in recent.values()):
            self._complete = list(recent.values())
        if present >= (self._expected if self._reported is None else self._reported):
            return None
        self._reported = present
        lost = [gpu for gpu in self._complete if self._seen_t[gpu] < since]
        # If more have ended than are absent, the others have new labels.
        is_known = len(lost) <= self._expected - present
        return GpuCount(present, self._expected, lost if is_known else [], since)


def _gpu_identity(gpu: GpuLabels) -> object:
    """Return what a GPU keeps when its labels change, or MIG gives it several series."""
    return gpu if gpu.gpu is None else gpu.gpu

"""Track the batches that a training loop has prefetched, but not trained on yet.

A loop that fetches ahead takes more batches up to the end of its first step than in each later one,
and does so again after a restart. So the position to save is that before those batches.
"""

import collections
from typing import Any, Final, NamedTuple

from outrider.sdk.state.randomness import RandomState
from outrider.sdk.state.sample_order import Order

_DEPTH_MAX: Final = 64
#: Steps after which the count is given up if each of them began or ended a pass.
_STEPS_MAX: Final = 8


class LoaderPosition(NamedTuple):
    """Where a loader is before a fetch.

    Attributes:
        epoch: of its sampler.
        passes: how many passes over the data were trained on before this one.
        random: the generators before the fetch.
    """

    position: Any
    epoch: int | None
    passes: int
    order: Order
    random: RandomState


class FetchedAhead:
    """Counts the fetches of each step.

    Attributes:
        depth: batches that the loop is ahead; None: not known yet.
        per_step: batches that a step trains on; 0: not known.
        is_sure: the counts agree on `depth`.
        unused: the loader's position before each batch that no finished step has trained on.
    """

    def __init__(self, depth: int | None = None, per_step: int = 0, is_sure: bool = False) -> None:
        self.depth = depth
        self.per_step = per_step
        self.is_sure = is_sure
        self.unused: collections.deque[LoaderPosition] = collections.deque()
        self._first: int | None = None
        self._count = 0
        self._steps = 0

    @property
    def counts(self) -> bool:
        """Whether fetches have to be reported."""
        return self.depth != 0

    def fetched(self, position: LoaderPosition) -> None:
        """Note a batch, and where the loader was before it."""
        self.unused.append(position)
        self._count += 1
        if len(self.unused) > self.per_step + _DEPTH_MAX:
            self.unused.popleft()

    def dropped(self) -> None:
        """Note that the loop has left a pass before its end, with what it had fetched."""
        self.unused.clear()
        self._count = 0

    def give_up(self) -> None:
        """Take the loop for one that fetches nothing ahead, without being sure."""
        self.depth = 0
        self.is_sure = False
        self.unused.clear()

    def step_ended(self, *, within_pass: bool) -> None:
        """Count a step; `within_pass`: no pass began or ended since the step before."""
        count = self._count
        self._count = 0
        self._steps += 1
        if self.depth is None:
            self._find_depth(count, within_pass=within_pass)
        elif self.depth and within_pass and count != self.per_step:
            self.give_up()
        elif self.depth:
            self.is_sure |= within_pass
            self._keep(len(self.unused) - self.per_step)

    def _find_depth(self, count: int, *, within_pass: bool) -> None:
        if self._first is None:
            self._first = count
        elif within_pass and 0 < count < self._first <= count + _DEPTH_MAX:
            self.depth = self._first - count
            self.per_step = count
            self._keep(self.depth)
        elif within_pass or self._steps > _STEPS_MAX:
            self.give_up()
            self.is_sure = count == self._first
        if self._first <= 1:
            self.give_up()
            self.is_sure = True

    def _keep(self, count: int) -> None:
        while len(self.unused) > max(0, count):
            self.unused.popleft()

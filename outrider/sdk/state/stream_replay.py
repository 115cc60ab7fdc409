"""Observe how a loader returns to its position in a stream: one without a state is read again."""

from collections.abc import Callable
from typing import Any

from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.sample_order import Order


def is_replayed(position: dict[str, Any]) -> bool:
    """Return whether this is a position in a stream of which only the batches were counted."""
    parts = [position]
    if "_snapshot" in position:
        parts = list(position["_snapshot"]["_worker_snapshots"].values())
    return any(
        (fetcher := (part or {}).get("fetcher_state")) is not None
        and fetcher["dataset_iter_state"] is None
        and part["dataset_state"] is None
        for part in parts[:1]
    )


class StreamReplay:
    """Fetches the batches that torchdata skips, the first with the generators that it had."""

    def __init__(self, loader: Any, order: Order, generators: RandomGenerators) -> None:
        self._order = order
        self._generators = generators
        self._in_workers = bool(loader.num_workers)
        self._has_begun = False

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        """Fetch a batch that is skipped."""
        if self._has_begun:
            return plain(iterator)
        self._has_begun = True
        # torchdata 0.11 counts on from the saved number, so the next resume would skip too many.
        iterator._num_yielded = 0
        if not self._in_workers:
            self._generators.apply(self._order.get("batch", {}))
        return plain(iterator)

"""Observe how a loader returns to its position in a stream: one without a state is read again."""

import contextlib
from collections.abc import Callable
from typing import Any

from outrider.sdk.state.held_generators import (
    counters,
    global_generators,
    held_generators,
    state_of,
)
from outrider.sdk.state.randomness import RandomGenerators, RandomState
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


def skips_rows(position: Any) -> bool:
    """Return whether a stream of `datasets` continues after the table of rows that it was in.

    In `datasets` 4.7, a `map` of single rows saves only how far its source has been read.
    """
    if not isinstance(position, dict):
        return isinstance(position, list) and any(map(skips_rows, position))
    kind = str(position.get("type"))
    if kind == "MappedExamplesIterable" and position.get("previous_state") is None:
        source = position.get("examples_iterable") or {}
        if source.get("type") == "ArrowExamplesIterable":
            return bool(source.get("shard_example_idx"))
    return kind != "RebatchedArrowExamplesIterable" and any(map(skips_rows, position.values()))


class StreamReplay:
    """Fetches the batches that torchdata skips, the first with the generators that it had."""

    def __init__(self, loader: Any, order: Order, generators: RandomGenerators) -> None:
        self._holders = (loader.dataset, loader.collate_fn)
        self._order = order
        self._generators = generators
        self._counters = counters(*self._holders)
        self._in_workers = bool(loader.num_workers)
        self._restored = generators.capture()
        #: The states of the stream's own generators; None: unknown.
        self._held: dict[Any, str] | None = None
        with contextlib.suppress(Exception):  # monitoring must not stop the training
            held = set() if self._in_workers else set(held_generators(*self._holders))
            self._held = {own: state_of(own) for own in held - set(global_generators())}
        self._has_begun = False
        #: The global generators after the draws that are known to be those of the saved pass.
        self._random: RandomState = {}

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        """Fetch a batch that is skipped."""
        if self._has_begun:
            return plain(iterator)
        self._has_begun = True
        # torchdata 0.11 counts on from the saved number, so the next resume would skip too many.
        iterator._num_yielded = 0
        if self._in_workers:
            return plain(iterator)
        self._generators.apply(self._order.get("batch", {}))
        self._random = self._generators.capture()
        batch = plain(iterator)
        if "batch" in self._order:
            self._random = self._generators.capture()
        return batch

    def may_differ(self, *, is_first_pass: bool) -> bool:
        """Return whether the stream has drawn numbers that may not be those of the saved pass."""
        now = self._generators.capture()
        # One that arrives at its restored state was used by nothing else during the pass.
        return (
            any(
                now[kind] not in (was, self._restored.get(kind))
                for kind, was in self._random.items()
            )
            or self._held is None
            or any(state_of(own) != state for own, state in self._held.items())
            or (not is_first_pass and counters(*self._holders) != self._counters)
        )

"""Reproduce an epoch's sample order after a restart, for samplers that have no state.

torchdata restores a sampler without a state of its own by iterating it again and skipping samples.
One that shuffles with a shared generator (`WeightedRandomSampler`, Lightning's wrapper) then gives
another order. So the generators' states are recorded when the sampler draws: at `iter`, or at its
first sample. The sampler is replaced only while the loader makes its iterator.
"""

import contextlib
import itertools
from collections.abc import Iterator
from typing import Any

from outrider.sdk.state.randomness import RandomGenerators, RandomState

#: Moment -> the generators before it, if random numbers were drawn then. The moments are `loader`
#: (it makes its iterator), `iter` (the sampler does) and `first` (the sampler's first index).
#: `used` has those of them that the sampler has drawn from, and `batch` those that a stream has
#: drawn from for its first batch. `workers`: see `outrider.sdk.state.worker_generators`.
Order = dict[str, RandomState]


def own_generators(loader: Any) -> list[Any]:
    """Return the torch generators of a loader and of the samplers in it."""
    found = (getattr(holder, "__dict__", {}).get("generator") for holder in _with_samplers(loader))
    generators = {id(x): x for x in found if type(x).__name__ == "Generator"}
    return [generator for generator in generators.values() if hasattr(generator, "get_state")]


def loses_order(loader: Any) -> bool:
    """Return whether a loader's sampler draws an order that is not part of its position."""
    samplers = _with_samplers(loader)[1:]
    return any("Random" in type(x).__name__ and "torchdata" not in x.__module__ for x in samplers)


def _with_samplers(loader: Any) -> list[Any]:
    holders = [loader]
    for holder in holders:
        attributes = getattr(holder, "__dict__", {})
        inner = [attributes.get(name) for name in ("sampler", "batch_sampler")]
        inner.append(getattr(attributes.get("dataset"), "_sampler", None))  # Lightning's wrapper
        holders += [
            holder
            for holder in inner
            if holder is not None and all(holder is not x for x in holders)
        ]
    return holders


class _Sampler:
    """Replaces a sampler, and records or repeats its draws.

    Attributes:
        unrecorded: it drew random numbers at a moment for which the order has no state.
        draws_at_once: a lazy sampler draws for its first sample when the iterator is made, and not
            when that is fetched.
    """

    def __init__(
        self, sampler: Any, order: Order, generators: RandomGenerators, *, repeats: bool
    ) -> None:
        self._sampler = sampler
        self._order = order
        self._generators = generators
        self._repeats = repeats
        self.unrecorded = False
        self.draws_at_once = repeats

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        with self._drawing("iter"):
            indices = iter(self._sampler)
        if hasattr(indices, "state_dict"):
            self.unrecorded = False
            return indices  # type: ignore[no-any-return]
        first = self._first(indices)
        return itertools.chain(list(first) if self.draws_at_once else first, indices)

    def _first(self, indices: Iterator[Any]) -> Iterator[Any]:
        with self._drawing("first"):
            first = list(itertools.islice(indices, 1))
        yield from first

    @contextlib.contextmanager
    def _drawing(self, moment: str) -> Iterator[None]:
        if self._repeats and moment in self._order:
            self._generators.apply(self._order[moment])
        before = self._generators.capture()
        yield
        after = self._generators.capture()
        if after == before:
            return
        if self._repeats:
            self.unrecorded |= moment not in self._order
        else:
            self._order[moment] = before
            used = {kind: state for kind, state in before.items() if after.get(kind) != state}
            self._order["used"] = {**used, **self._order["used"]}


@contextlib.contextmanager
def drawing(
    loader: Any, order: Order, generators: RandomGenerators, *, repeats: bool
) -> Iterator[_Sampler]:
    """Fill `order` for the iterator that the loader makes in this context, or repeat it.

    When it is repeated, the generators are afterwards as they were before.
    """
    holder = loader
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    if type(loader.batch_sampler).__module__.startswith("torchdata."):
        holder = loader.batch_sampler
        name = "sampler"
    sampler = getattr(holder, name)
    if not repeats:
        order["used"] = {}
    stand_in = _Sampler(sampler, order, generators, repeats=repeats)
    before = generators.capture()
    is_stream = hasattr(loader.dataset, "__iter__") and "Infinite" in type(loader.sampler).__name__
    if is_stream and repeats:
        generators.apply(order.get("loader", {}))
    elif is_stream:
        order["loader"] = before
    elif "counts_for" in vars(loader) or not hasattr(sampler, "state_dict"):
        vars(holder)[name] = stand_in  # the loader forbids `setattr`
    try:
        yield stand_in
    finally:
        vars(holder)[name] = sampler
        if repeats:
            generators.apply(
                {kind: state for kind, state in before.items() if "loader" not in kind}
            )

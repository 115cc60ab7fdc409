"""Deprecated: use `ChangeFilter` and `Counters` of `collectors.runtime.types`."""

from collections.abc import Hashable

from collectors.runtime import types


class Changes(types.ChangeFilter):
    """A `ChangeFilter`."""

    due = types.ChangeFilter.is_due
    forget_others = types.ChangeFilter.retain


class Counters:
    """Counters whose `grown` is what `increase` is in `collectors.runtime.types`."""

    def __init__(self) -> None:
        self._counters = types.Counters()

    @property
    def resets(self) -> int:
        return self._counters.resets

    def grown(self, key: Hashable, value: int) -> int:
        return self._counters.increase(key, value)

"""Note what an import does to the filters of `warnings`, and repeat it in a rank.

The first filter that matches decides, so the order of a script's filters and its libraries' does.
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

_WARNINGS: Final[Any] = warnings


class _NeverIssuedWarning(Warning):
    """The category of `_MARKER`."""


#: Stands for the script's filters. Without it, a filter that is set twice would show only once.
_MARKER: Final = ("ignore", None, _NeverIssuedWarning, None, 0)


@dataclass(slots=True)
class FilterChanges:
    """What an import has done to the filters. `resets`: it has first removed all of them."""

    resets: bool = False
    removed: list[object] = field(default_factory=list)
    prepended: list[object] = field(default_factory=list)
    appended: list[object] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.resets or self.removed or self.prepended or self.appended)

    def apply(self) -> None:
        """Change the present filters in the same way."""
        if not self:
            return
        dropped = (*self.removed, *self.prepended)
        kept = [] if self.resets else [item for item in warnings.filters if item not in dropped]
        appended = [item for item in self.appended if item not in kept]
        _set_filters([*self.prepended, *kept, *appended])


@contextmanager
def filter_changes() -> Iterator[FilterChanges]:
    """Yield the changes of a block, which are filled in at its end."""
    before = list(warnings.filters)
    changes = FilterChanges()
    _set_filters([_MARKER, *before])
    try:
        yield changes
    finally:
        after: list[object] = list(warnings.filters)
        changes.resets = _MARKER not in after
        position = len(after) if changes.resets else after.index(_MARKER)
        changes.removed = [item for item in before if item not in after]
        changes.prepended = after[:position]
        changes.appended = [item for item in after[position + 1 :] if item not in before]
        _set_filters([item for item in after if item is not _MARKER])


@contextmanager
def filters_restored() -> Iterator[None]:
    """Undo a block's changes. `catch_warnings` would also undo a new `showwarning`."""
    before: list[object] = list(warnings.filters)
    try:
        yield
    finally:
        _set_filters(before)


def _set_filters(filters: list[object]) -> None:
    _WARNINGS.filters[:] = filters
    _WARNINGS._filters_mutated()

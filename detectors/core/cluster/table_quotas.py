"""Share bounded tables fairly, so that one node's bogus names cannot evict others' entries."""

from collections import Counter
from collections.abc import Hashable, Mapping
from typing import Final

from outrider.model.fleet import Fleet

#: A node with more than this part of a full table loses its own entries first.
LARGE_SHARE: Final = 1 / 16
#: Entries that one node may add to a table that is half full.
RESERVED_ENTRIES: Final = 64


def eviction_candidates[Key](reporters: Mapping[Key, str | None]) -> list[Key]:
    """Return the keys of the node with the largest share if that is large, else all; in order.

    Args:
        reporters: key of a full table -> the node that caused the entry; None: no node did.
    """
    for node, count in Counter(filter(None, reporters.values())).most_common(1):
        if count > max(1, LARGE_SHARE * len(reporters)):
            return [key for key, reporter in reporters.items() if reporter == node]
    return list(reporters)


class TableReserve:
    """Rations the second half of a table that refuses new entries once it is full."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._added: dict[str, set[Hashable]] = {}

    def admits(self, node: str, key: Hashable, size: int) -> bool:
        """Return whether a node may add an entry to the table, which has `size` entries."""
        if 2 * size < self._size_max:
            self._added.clear()
            return True
        if size >= self._size_max:
            return False
        added = self._added.setdefault(node, set())
        if len(added) < RESERVED_ENTRIES:
            added.add(key)
        return key in added


def job_capacity(fleet: Fleet) -> int:
    """Return how many jobs a fleet can have: one on each GPU, and one that has ended there."""
    return 2 * sum(node.gpus for node in fleet.nodes)

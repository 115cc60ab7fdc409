"""Decide which of the witnesses' orders an agent executes."""

import contextlib
from collections import OrderedDict
from pathlib import Path

import msgspec

from collectors.runtime.files import replace_file
from outrider.model.job_keys import job_key
from outrider.protocol.wire import UNREADABLE, Order

#: Executed orders and jobs remembered; a witness forgets its own orders long before.
REMEMBERED_MAX = 1_000


class _StoredOrders(msgspec.Struct):
    obeyed: list[str] = []
    fences: dict[str, int] = {}


class OrderFilter:
    """Accepts each order once, and none with an outdated fence.

    `repeated` and `stale` count dropped orders.

    Args:
        path: file that survives a restart of the agent; on a memory file system, so that writing
            never blocks. None: there is none.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        stored = _StoredOrders()
        if path is not None:
            with contextlib.suppress(OSError, *UNREADABLE):
                stored = msgspec.json.decode(path.read_bytes(), type=_StoredOrders)
        self._executed = OrderedDict.fromkeys(stored.obeyed)
        self._fences = OrderedDict(stored.fences)
        self.repeated = 0
        self.stale = 0
        self.unsaved = 0

    def accept(self, order: Order) -> bool:
        """Return whether to execute the order now."""
        if order.id in self._executed:
            self.repeated += 1
            return False
        self._remember(self._executed, order.id, None)
        job = job_key(order.job or "", order.launch)
        # Only a later restart replaces a restart. A snapshot may overtake one that still waits.
        series = (f"restart/{job}", job) if order.order == "restart" else (job,)
        fresh = order.fence == 0 or order.fence >= self._fences.get(series[0], 0)
        for key in series:
            if order.fence > self._fences.get(key, 0):
                self._remember(self._fences, key, order.fence)
        self.stale += not fresh
        if self._path is not None:
            self._save(self._path)
        return fresh

    def _save(self, path: Path) -> None:
        stored = _StoredOrders(list(self._executed), dict(self._fences))
        try:
            replace_file(path, msgspec.json.encode(stored))
        except OSError:
            self.unsaved += 1  # at worst it is executed once more after a restart of the agent

    @staticmethod
    def _remember(
        table: OrderedDict[str, None] | OrderedDict[str, int], key: str, value: int | None
    ) -> None:
        table[key] = value  # type: ignore[assignment]
        table.move_to_end(key)
        while len(table) > REMEMBERED_MAX:
            table.popitem(last=False)

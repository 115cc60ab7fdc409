"""Load the loss history of the reference run that `OUTRIDER_REFERENCE` names."""

import bisect
import contextlib
import math
from pathlib import Path

from outrider.base.errors import InputError
from outrider.base.system.threads import checked_thread
from outrider.sdk.log import warn_once


class ReferenceRun:
    """Reads a loss history in a thread, when it is first asked: the file system may hang.

    Args:
        path: of the history; empty: there is none.
    """

    def __init__(self, path: str) -> None:
        self._unread = path
        self._points: list[tuple[int, float]] = []

    def loss_at(self, step: int) -> float:
        """Return the loss at a step, between its neighbours; 0: not known. Never waits."""
        if self._unread:
            reader = checked_thread("reference", self._read, self._unread)
            self._unread = ""
            with contextlib.suppress(RuntimeError):  # no more threads
                reader.start()
        points = self._points
        if not points or not points[0][0] < step <= points[-1][0]:
            return 0.0
        after = bisect.bisect_left(points, (step,))
        (first, low), (last, high) = points[after - 1 : after + 1]
        return low + (high - low) * (step - first) / (last - first)

    def _read(self, path: str) -> None:
        from outrider.parsers.training.loss_history import HISTORY_BYTES_MAX, read_histories

        try:
            if Path(path).stat().st_size > HISTORY_BYTES_MAX:
                raise InputError(f"is larger than {HISTORY_BYTES_MAX >> 20} MiB", file=path)
            runs = read_histories(Path(path).read_bytes(), path)
            if len(runs) > 1:
                raise InputError(f"has {len(runs)} runs, and must have one", file=path)
        except (InputError, OSError) as error:
            warn_once("reference", f"OUTRIDER_REFERENCE is not used, training continues: {error}")
            return
        [points] = runs.values()
        losses = {point.step: point.loss for point in points if 0 < point.loss < math.inf}
        self._points = sorted(losses.items())

"""Find the snapshots from before a loss spike, which retention keeps until the loss recovers.

This reads the losses that the snapshots themselves hold. So it needs no witness, and gives the same
answer after a restart. It reports nothing, and a wrong answer costs disk space only.
"""

import json
import math
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final

from outrider.snapshots import node_files

#: A loss is higher if it exceeds the usual one by this share, and by so many usual changes.
_RISE_SHARE, _RISE_CHANGES = 0.08, 3.0
#: Fewer losses do not show what is usual.
_LOSSES_MIN: Final = 8


def before_spikes(snapshots: Sequence[tuple[int, Path]]) -> set[int]:
    """Return the steps of the snapshots after which the loss was higher in all later ones.

    Of several, the oldest and the newest are returned: a rise may be for good.

    Args:
        snapshots: step and folder of the valid ones, newest first.
    """
    found = []
    lowest_later = None
    for step, folder in snapshots:
        losses = _recorded_losses(folder)
        if len(losses) < _LOSSES_MIN:
            continue
        usual = median(losses)
        change = median(abs(after - before) for before, after in pairwise(losses))
        limit = usual + max(_RISE_SHARE * abs(usual), _RISE_CHANGES * change)
        if lowest_later is not None and losses[-1] <= limit < lowest_later:
            found.append(step)
        level = max(usual, losses[-1])  # a spike may have only just begun
        lowest_later = level if lowest_later is None else min(lowest_later, level)
    return {*found[:1], *found[-1:]}


def _recorded_losses(folder: Path) -> list[float]:
    """Return the last losses of the last slot, or else of the first: one stage may have them."""
    entries = sorted(folder.glob("slot-*.json"))
    for path in entries[-1:] + entries[:1]:
        try:
            losses = [float(loss) for loss in json.loads(node_files.read(path))["losses"]]
        except OSError, ValueError, KeyError, TypeError:
            continue
        if any(losses) and all(map(math.isfinite, losses)):
            return losses
    return []

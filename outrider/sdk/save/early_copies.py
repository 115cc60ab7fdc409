"""Copy a step on the training thread, before the script changes its tensors.

A step whose tensors were changed cannot be copied any more (`outrider.sdk.state.stamp`). Such a
change is to be expected when an evaluation begins, which may swap in an average, and after each
step of a script that was seen to change its state between two steps.
"""

import time
from typing import Final

from outrider.protocol.area import EACH_STEP
from outrider.sdk.log import info
from outrider.sdk.save.snapshotter import EARLY, RankContext
from outrider.sdk.save.step_copier import StepCopier
from outrider.snapshots.errors import SnapshotError

#: For a copy that another thread is making.
_QUEUE_SECONDS: Final = 10.0


class EarlyCopies:
    """Copies for which the training waits; none begins while the budget has a debt."""

    def __init__(self, context: RankContext) -> None:
        self._context = context

    def copy(self, step_copier: StepCopier | None) -> None:
        """Copy the last step if this rank would have to save it. Between two steps.

        Args:
            step_copier: makes this rank's copies after each step, if it needs those.
        """
        context = self._context
        copier = context.copier
        step = context.progress.boundary.step
        if step <= context.progress.restored_on_disk or copier.newest(step) is not None:
            return
        if step_copier is not None:
            is_needed = step % step_copier.every == 0  # ranks must have copies of the same steps
        else:
            is_needed = context.identity.slot in context.holders.writers()
        context.budget.settle(time.monotonic())
        if not is_needed or context.budget.credit_seconds < 0:
            return
        try:
            copier.drop()  # or this copy would need memory of its own
            cause = EARLY if step_copier is None else EACH_STEP
            copier.copy(
                cause, seconds=0, queue_seconds=_QUEUE_SECONDS, charge=context.budget.charge
            )
        except (SnapshotError, RuntimeError) as error:  # RuntimeError: of an attached object
            info(f"step {step} was not copied in advance: {error}")

"""Find the epoch of a script's own checkpoint, of which only the number of steps is known."""

from typing import Any

from outrider.sdk.state import loader_positions
from outrider.snapshots.errors import RestoreError


def unknown_epoch(steps_done: int, why: str) -> RestoreError:
    """Return the error for a checkpoint whose epoch `Run.epochs` cannot know."""
    return RestoreError(
        f"run.epochs() cannot continue the script's own checkpoint of {steps_done} steps: {why}. "
        "Take the epoch from that checkpoint, and loop over `range(epoch, N)`"
    )


class DerivedEpoch:
    """Assumes one step for each batch of a `StatefulDataLoader`, and verifies that.

    Attributes:
        epoch: with which the loop continues.
    """

    def __init__(self, steps_done: int, loader: Any, length: int) -> None:
        self._steps_done = steps_done
        self._loader = loader
        self._length = length
        self.epoch, batches = divmod(steps_done, length)
        if not batches and loader_positions.is_within_pass(loader.next_iter_state):
            self.epoch -= 1  # the loader first yields the empty rest of that pass
        self._unverified = {steps_done // length, steps_done // length + 1}

    def verify(self, step: int, epoch: int) -> None:
        """Raise RestoreError if the first step of one of the next two epochs has another batch."""
        if epoch not in self._unverified:
            return
        self._unverified.remove(epoch)
        batch = getattr(self._loader._iterator, "_num_yielded", 0) - 1
        if step != epoch * self._length + batch:
            raise unknown_epoch(
                self._steps_done,
                f"step {step} has come to batch {batch} of epoch {epoch}, which does not fit "
                f"{self._length} steps in each epoch",
            )

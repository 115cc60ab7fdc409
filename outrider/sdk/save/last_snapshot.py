"""Save the last step on the rank's own initiative: after SIGTERM, or when its peers are lost."""

from outrider.sdk.save.snapshotter import RankContext, Snapshotter


class LastSnapshot:
    """One attempt to save a rank that is about to end. Driven by the side thread.

    The last finished step is written at once, because the process may be killed at any time. If the
    step in flight still finishes, it is written too. Ranks with different states need that: each
    begins by its own clock, so they may be one step apart, and a snapshot needs a common step.
    """

    def __init__(self, context: RankContext, snapshotter: Snapshotter) -> None:
        self._context = context
        self._snapshotter = snapshotter
        self._first_step: int | None = None
        self._has_second_step = False
        #: When a write last began or made progress, monotonic seconds.
        self._active_t = 0.0
        self._is_over = False

    def advance(self, now: float) -> bool:
        """Continue, and return whether the snapshot is committed, has failed or is impossible."""
        if not self._is_over:
            first_step = self._first_step
            self._is_over = self._begin(now) if first_step is None else self._wait(first_step, now)
        return self._is_over

    def _begin(self, now: float) -> bool:
        step = self._context.copier.last_step
        if self._snapshotter.written >= step:
            return True
        if self._context.writer.has_emergency():
            return False  # an ordered snapshot of the same state must not lose half the bandwidth
        self._first_step = step
        self._active_t = now
        return not self._snapshotter.write_unordered(now)

    def _wait(self, first_step: int, now: float) -> bool:
        context = self._context
        is_writing = context.writer.busy()
        self._snapshotter.collect()
        step = context.copier.last_step
        written = self._snapshotter.written
        if written >= min(step, first_step + 1):
            return True
        has_first_step = written >= first_step
        # A rank that needs no other finishes its first write before it begins the second.
        may_write = has_first_step or len(context.holders.writers()) > 1
        if step > first_step and may_write and not self._has_second_step:
            self._has_second_step = True
            self._active_t = now
            is_writing |= self._snapshotter.write_unordered(now)
        if context.writer.progressing():
            self._active_t = now
        # Other ranks may have ended with the first step, and will then never write the second.
        limits = context.options.limits
        seconds = limits.patience_seconds if has_first_step else limits.publish_seconds
        return not is_writing or now >= self._active_t + 2 * seconds

"""How often a state is copied and sent. The SDK and `outrider plan` share these rules."""

from typing import Final

#: Largest share of the training's time that the SDK's threads and copies may cost.
OVERHEAD_SHARE: Final = 0.01
#: The part of it that the side thread takes at most, unless its checks are too slow for that.
SIDE_THREAD_SHARE: Final = 0.004
#: The longest interval, in steps.
INTERVAL_MAX: Final = 1024


def copy_cost_seconds(copy_seconds: float, free_seconds: float, python_seconds: float) -> float:
    """Return what one copy costs the training.

    Args:
        copy_seconds: from its beginning to its end.
        free_seconds: between a step's end and the next optimizer, which has to wait for the copy.
        python_seconds: for which it competes with the launching of kernels.
    """
    return max(0.0, copy_seconds - free_seconds) + python_seconds


def share_for_copies(required_share: float) -> float:
    """Return what is left of the budget after the work that cannot be left out.

    It is at least half, or a job with frequent snapshots would have no copies in between.
    """
    return max(OVERHEAD_SHARE - required_share, OVERHEAD_SHARE / 2)


def copy_interval(
    cost_seconds: float, stay_seconds: float, step_seconds: float, required_share: float = 0.0
) -> int:
    """Return the steps between copies: enough for the overhead budget, and to send each one."""
    earning_seconds = cost_seconds / share_for_copies(required_share)
    return interval_for(max(earning_seconds, stay_seconds), step_seconds)


def interval_for(seconds: float, step_seconds: float) -> int:
    """Return the first of 1, 2, 4, .. steps that take at least this long."""
    interval = 1
    while interval < INTERVAL_MAX and seconds > interval * step_seconds:
        interval *= 2
    return interval

"""Decide whether a failed attempt made progress, which resets a job's count of restarts.

The site and the launchers both count restarts by this rule. The site compares failures by their
steps. The launchers see no step numbers, so they compare how long the attempts ran.
"""

from typing import Final

#: An attempt that makes steps for this long has made progress, seconds.
TRAINING_SECONDS: Final = 600.0


def made_progress(
    training_seconds: float, *, failed_at_same_step: bool, got_further: bool = False
) -> bool:
    """Return whether an attempt made progress before it failed.

    Args:
        training_seconds: how long it made steps. Some jobs number them from 0 in each attempt, so
            a long time counts as well as a later step.
        failed_at_same_step: as the attempt before it, however long it took to get there.
        got_further: it passed the step of every failure since the job last made progress.
    """
    return not failed_at_same_step and (got_further or training_seconds >= TRAINING_SECONDS)

"""Detect that a job was started again and its attempt counter was reset.

A Kubernetes Job that is suspended and resumed keeps its submission, and its new pods have no record
of earlier attempts. Each such start begins a new *epoch*; attempts are ordered within one.
"""

from dataclasses import dataclass

from outrider.incidents import StopKind
from outrider.signals import JobPayload


@dataclass(frozen=True, slots=True)
class DescribedStart:
    """The attempt that a launcher described last, its fence (0: it has none), and when."""

    attempt: int = 0
    fence: int = 0
    t: float = float("-inf")


def incarnation_of(launch: str, attempt: int, epoch: int) -> str:
    """Return what identifies one start among all starts of jobs with the same name."""
    start = f"{attempt}+{epoch}" if epoch else f"{attempt}"
    return f"{launch}/{start}" if launch else start


def is_of_earlier_epoch(incarnation: str, launch: str, attempt: int, epoch: int) -> bool:
    """Return whether an incarnation is that of this attempt's number before `epoch`."""
    rest = incarnation.removeprefix(incarnation_of(launch, attempt, 0))
    own = rest.removeprefix("+") if rest else "0"
    return rest != incarnation and rest[:1] in ("", "+") and own.isdecimal() and int(own) < epoch


def has_later_fence(described: DescribedStart, attempt: int, payload: JobPayload) -> bool:
    """Return whether an attempt's number is used again: each start raises the job's fence."""
    return attempt <= described.attempt and payload.fence > described.fence


def follows_an_end(
    described: DescribedStart, outcome: StopKind | None, attempt: int, payload: JobPayload, t: float
) -> bool:
    """Return whether a report is of new ranks, after all known ones have ended with `outcome`.

    Args:
        t: when the report was made.
    """
    if payload.fence < described.fence and t < described.t:
        return False  # it has waited in its agent's spool
    if payload.fence and payload.fence == described.fence:
        return False  # a launcher repeats its description for an agent that was restarted
    if outcome == "dead":  # its launcher may be waiting for an order, or torchrun restarts it
        return payload.launcher and attempt < described.attempt
    return outcome in ("stopped", "cancelled")

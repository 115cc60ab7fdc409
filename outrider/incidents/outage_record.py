"""The record of a job's outage, which every view prints."""

from typing import Literal

import msgspec

#: `stalled`: until its cause was confirmed; `down`: until the next attempt began; `restoring`: from
#: then on. A pause is `stalled` throughout.
OutagePhase = Literal["stalled", "down", "restoring"]


class OutageRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A time in which a job held its GPUs and made no steps. Times are seconds since 1970.

    Attributes:
        job, id: the job's name, and its scheduler's id; empty: it has none.
        begin: the fault, or the last step if the fault was noticed after the next step was due.
        end: when the next step began or the job left its GPUs; of one that goes on, the present.
        seconds: its length, which is the sum of its `phases`. Those are in order.
        incident, fault, node: the root cause; empty: no incident explains it, or names no node.
        is_failure: a fault has stopped the job, and no operator or other planned stop.
        steps_lost: finished steps that had to be repeated; None: unknown.
        gpu_hours: those lost, with the interrupted step and the repeated ones.
        restarted_by: `other` is the job's launchers or its scheduler; empty: it was not restarted.
        operator: who has asked for the restart, if an operator has.
    """

    job: str
    id: str = ""
    begin: float
    end: float
    seconds: float
    phases: dict[OutagePhase, float]
    incident: str = ""
    fault: str = ""
    node: str = ""
    is_failure: bool = False
    steps_lost: int | None = None
    gpu_hours: float
    restarted_by: Literal["outrider", "operator", "other", ""] = ""
    operator: str = ""

    def overlaps(self, other: OutageRecord) -> bool:
        """Return whether two records are of the same outage."""
        is_same_job = (self.job, self.id) == (other.job, other.id)
        return is_same_job and self.begin < other.end and other.begin < self.end

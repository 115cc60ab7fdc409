"""What each state of a Slurm job means to the job controller.

Source: `job_state_string` in Slurm's src/common/slurm_protocol_defs.c, and `_job_requeue_op` in
src/slurmctld/job_mgr.c. JSON has a base state and its flags; scontrol's lines have only one word.
"""

from collections.abc import Set
from typing import Final

from detectors.core.leader.scheduler_view import ListedState, SchedulerState

#: Of a job's words, the first in this order counts.
JOB_STATES: Final[dict[str, SchedulerState]] = {
    "COMPLETING": "ending",
    "STAGE_OUT": "ending",
    "REQUEUE_HOLD": "held",
    "SPECIAL_EXIT": "held",
    "RESV_DEL_HOLD": "held",
    "PENDING": "pending",
    "REQUEUED": "pending",
    "REQUEUE_FED": "pending",
    "EXPEDITING": "pending",
    "SUSPENDED": "suspended",
    "STOPPED": "suspended",
    "COMPLETED": "completed",
    "CANCELLED": "cancelled",
    "TIMEOUT": "cancelled",
    "DEADLINE": "cancelled",
    "PREEMPTED": "cancelled",
    "REVOKED": "cancelled",
    "FAILED": "failed",
    "NODE_FAIL": "failed",
    "BOOT_FAIL": "failed",
    "OUT_OF_MEMORY": "failed",
    "RUNNING": "running",
    "CONFIGURING": "running",
    "RESIZING": "running",
    "SIGNALING": "running",
}


def _words_for(*meanings: SchedulerState) -> frozenset[str]:
    return frozenset(word for word, meaning in JOB_STATES.items() if meaning in meanings)


#: States of a job that has ended for good, and not because of a fault.
ENDED: Final = _words_for("completed", "cancelled")
#: States of a job that ended by a fault and can be requeued.
FAILED: Final = _words_for("failed")
#: States of a job whose processes Slurm has stopped: by `scontrol suspend`, by a pre-emption or
#: gang scheduling, or by `scancel --signal=STOP`.
SUSPENDED: Final = _words_for("suspended")
#: States in which a job holds its nodes.
RUNNING: Final = _words_for("running") | {"SUSPENDED", "STAGE_OUT"}

#: Reasons of the holds that Slurm sets itself: the required nodes do not fit, or a Prolog has
#: failed.
UNFIT_NODES: Final = "BadConstraints"
FAILED_PROLOG: Final = "launch failed requeued held"
#: Reasons of all holds after failed starts; the others follow when that has happened too often.
FAILED_STARTS: Final = frozenset(
    {FAILED_PROLOG, "launch failure limit exceeded requeued held", "JobHoldMaxRequeue"}
)
#: Beginnings of the reasons for which a pending job would not start on a free node either. Source:
#: Slurm's "Job Reason Codes".
BLOCKING_REASONS: Final = (
    "Assoc",
    "BeginTime",
    "Dependency",
    "Invalid",
    "Licenses",
    "Max",
    "Partition",
    "QOS",
    "ReqNodeNotAvail, Reserved",
    "Reservation",
)


def job_state(words: Set[str]) -> SchedulerState | None:
    """Return the meaning of a job's state and flags; None: no word is known."""
    return next((meaning for word, meaning in JOB_STATES.items() if word in words), None)


def end_reason(words: Set[str]) -> str:
    """Return Slurm's word for a time limit or a pre-emption; empty for any other state."""
    return "+".join(sorted(words & ENDED - {"CANCELLED", "COMPLETED"}))


def listed_state(words: Set[str], reason: str, *, is_held: bool) -> ListedState | None:
    """Return a job's state in the list of all jobs; None: no word is known."""
    match state := job_state(words):
        case "pending" | "held" if is_held or state == "held":
            return "failed_to_start" if reason in FAILED_STARTS else "held"
        case "running" | "pending" | "suspended" | "ending" | "completed" | "cancelled" | "failed":
            return state
    return None

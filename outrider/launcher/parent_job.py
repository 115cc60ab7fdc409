"""End a requested spare with the Slurm job that has asked for it.

The spare is a job of its own, which `scancel` and the other's time limit do not reach.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from outrider.base.system.site_commands import SCONTROL_SECONDS, run_command

#: The spare's script sets this to the id of that job, and its cluster if Slurm names one.
PARENT_VARIABLE: Final = "OUTRIDER_PARENT_JOB"
#: Interval of the questions to Slurm, seconds.
POLL_SECONDS: Final = 10.0
#: States of a job whose allocation is over (squeue(1), "Job State Codes").
_ENDS: Final = frozenset(
    {
        *("COMPLETING", "COMPLETED", "CANCELLED", "TIMEOUT", "DEADLINE", "PREEMPTED"),
        *("FAILED", "NODE_FAIL", "OUT_OF_MEMORY", "PENDING"),
    }
)


def parent_name(environment: Mapping[str, str]) -> str:
    """Return the value of `PARENT_VARIABLE` for a new spare; empty outside Slurm."""
    job = environment.get("SLURM_JOB_ID")
    if task := environment.get("SLURM_ARRAY_TASK_ID"):  # the id of the last task means all tasks
        job = f"{environment.get('SLURM_ARRAY_JOB_ID')}_{task}"
    own = f"{job};{environment.get('SLURM_CLUSTER_NAME', '')}" if job else ""
    return environment.get(PARENT_VARIABLE, own)


async def has_ended(environment: Mapping[str, str]) -> bool:
    """Return whether Slurm reports the end of the parent's allocation. No answer is no end."""
    job, _, cluster = environment.get(PARENT_VARIABLE, "").partition(";")
    if not job:
        return False
    words = ["squeue", "--noheader", "--states=all", "--format=%T", f"--jobs={job}"]
    if cluster and cluster != environment.get("SLURM_CLUSTER_NAME", cluster):
        words.append(f"--clusters={cluster}")
    result = await run_command(words, SCONTROL_SECONDS)
    return result.output in _ENDS if result.status == 0 else "Invalid job id" in result.output


async def follow(environment: Mapping[str, str], on_end: Callable[[], None]) -> None:
    """Call `on_end` when the parent has ended; never if there is none."""
    while environment.get(PARENT_VARIABLE):
        await asyncio.sleep(POLL_SECONDS)
        if await has_ended(environment):
            on_end()
            return

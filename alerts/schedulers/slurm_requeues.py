"""What a requeue could cost a job's owner: a run beside its successor, or files. No I/O."""

import re
from collections.abc import Iterable, Mapping
from math import inf
from typing import Final

from alerts.schedulers.slurm_api import QueuedJob, SlurmJob

#: A script may submit itself again so long before the fault that it met is confirmed, seconds.
RESUBMIT_SECONDS: Final = 10.0
#: Comments, continued lines, and what sets a variable.
_NO_COMMAND: Final = re.compile(
    r"""(?m)(?<!\S)#.*|\\\n|\$\([^()]*\)"""
    r"""|^[ \t]*(?:export )?\w+=(?:"[^"]*"|'[^']*'|[^\s;$]*)"""
)
_LAUNCHERS: Final = ("srun|mpirun|mpiexec", "torchrun|deepspeed|accelerate|python")
_LEAVES_NOTHING: Final = re.compile(r"\s*(?:(?:echo|date|exit|wait)\b[^>]*)?")


def find_successor(
    job: SlurmJob,
    others: Iterable[QueuedJob],
    decided_wall: float,
    first_runs: Mapping[int, float],
    *,
    is_held: bool = False,
) -> int | None:
    """Return the id of a job of the same user that continues one since its fault.

    Slurm forgets a dependency or a singleton once it is satisfied, and keeps only the time of that.
    One that still waits also waits for a job that is requeued. But if the job's script has
    submitted it, the next attempt would submit a second one.

    A requeue resets those times. So a failed job yields to a requeued one that may depend on it,
    unless that has run before the fault (`first_runs`: when each job was first seen running). Of
    several that Outrider has just requeued (`is_held`), the newest goes on.
    """
    fault_wall = min(decided_wall, job.failed_wall or decided_wall) - RESUBMIT_SECONDS
    for other in others:
        is_sibling = job.array_task.partition("_")[0] == str(other.array_id)
        if other.job_id == job.job_id or is_sibling:
            continue
        is_alike = (other.name, other.folder) == (job.name, job.folder)
        if other.restarts:
            is_newer = other.job_id > job.job_id
            has_run = first_runs.get(other.job_id, inf) < fault_wall
            if other.name == job.name:  # singletons take turns, in any order, at each requeue
                was_beside = has_run and other.restarts == 1 and other.submit_wall >= fault_wall
                may_follow = not was_beside and (is_newer or not is_held)
            else:
                may_follow = is_newer and not has_run and other.submit_wall >= job.failed_wall
            if job.failed_wall and may_follow:
                return other.job_id
            continue
        was_released = other.submit_wall < job.failed_wall <= other.eligible_wall
        if other.eligible_wall:
            is_submitted_by_it = other.submit_wall > max(fault_wall, job.start_wall)
        else:
            is_submitted_by_it = other.submit_wall >= job.start_wall
        if was_released or (is_alike and is_submitted_by_it):
            return other.job_id
    return None


def ends_with_its_program(script: str) -> bool:
    """Return whether a script surely has no work left once its first parallel program has ended.

    A requeue would skip such work, and it may be the copy of a checkpoint from a node's own disk.
    """
    text = _NO_COMMAND.sub(" ", script)
    starts = (re.search(rf"\b(?:{names})", text) for names in _LAUNCHERS)
    start = next(filter(None, starts), None)
    if start is None or re.search(r"\btrap ", text):
        return False
    _, *later = re.split(r"[;\n]|&&|\|\|| & ", text[start.end() :])
    return all(map(_LEAVES_NOTHING.fullmatch, later))


def logs_at_risk(job: SlurmJob, script: str) -> dict[str, str]:
    """Return the paths of `StdOut` and `StdErr` that a start would empty, as it does by default."""
    if re.search(r"(?m)^#SBATCH.*--open-mode[= ]append", script):
        return {}
    output = job.output or f"{job.folder}/slurm-{job.reference}.out"
    paths = {"StdOut": output, "StdErr": "" if job.errors == output else job.errors}
    return {key: path for key, path in paths.items() if path and not path.startswith("/dev/")}


def next_logs(logs: Mapping[str, str], attempt: int) -> dict[str, str]:
    """Return an attempt's own paths in place of those."""
    return {
        key: re.sub(r"(\.attempt\d+)?$", f".attempt{attempt}", path, count=1)
        for key, path in logs.items()
    }

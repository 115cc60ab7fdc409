"""Find the Slurm job in which a process runs. Unlike its variables, its cgroup cannot be forged.

Source: Slurm's manual, "Control Group in Slurm" and "Control Group v2 plugin".
"""

import re
from pathlib import Path
from typing import Final

#: From the root: users can create groups of any name below their own slice.
_JOB_GROUP: Final = re.compile(
    r"^\d+:[^:\n]*:/(?:slurm[^/\n]*/uid_\d+|system\.slice/[^/\n]*slurmstepd\.scope)/job_(\d+)\b",
    re.MULTILINE,
)


def slurm_job_of(pid: int, proc: Path = Path("/proc")) -> str:
    """Return the id of a process's Slurm job; empty: its cgroups name none.

    A site that itself runs in a job, as a drill may, has ids of its own for what runs there.
    """
    found = _job_in(proc / str(pid))
    return "" if found and found == _job_in(proc / "self") else found


def _job_in(process: Path) -> str:
    try:
        found = _JOB_GROUP.search((process / "cgroup").read_text(errors="replace"))
    except OSError:
        return ""
    return found[1] if found else ""

"""A rank's job, rank, world size and attempt, from the environment that its launcher set.

The SDK, in the rank, and the node's agent, from outside, use the same functions, so both find the
same job name. Pure; standard library only.

Sources: torchrun's manual (environment variables WORLD_SIZE, LOCAL_WORLD_SIZE, GROUP_WORLD_SIZE,
TORCHELASTIC_*; PET_* are its own arguments), Slurm's manual of srun (output environment variables),
Kubernetes' Indexed Jobs (JOB_COMPLETION_INDEX), the documentation of JobSet and Kubeflow
(JOBSET_NAME, PET_NNODES, JAX_NUM_PROCESSES).
"""

from collections.abc import Mapping, Sequence

from outrider.base.errors import InputError

#: The seconds that a job's owner allows a stall, or `off`.
HANG_TIMEOUT = "OUTRIDER_HANG_TIMEOUT"
#: Default folder of the agents' sockets.
RUN_DIR = "/run/outrider"
#: A file beside an agent's socket, which stays when the agent is stopped.
AGENT_LOCK = "agent.lock"
#: Default folder of copies of ranks' states, and of the socket of an agent without privileges.
MEMORY_DIR = "/dev/shm/outrider"  # noqa: S108 - every Linux has a memory file system here
#: Prefix of the pipes that ask PyTorch's flight recorder for a dump.
DUMP_PIPE = "TORCH_NCCL_DEBUG_INFO_PIPE_FILE"
#: Prefix of the dumps, by its name and its older name.
DUMP_FILES = ("TORCH_FR_DUMP_TEMP_FILE", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE")
#: Where NCCL's RAS listens.
RAS_ADDRESS = "NCCL_RAS_ADDR"
#: Variables by which schedulers and launchers number the processes that they start. A process
#: without one of them is never taken for a rank.
RANK_VARIABLES = frozenset({"RANK", "SLURM_PROCID", "SLURM_LOCALID", "JOB_COMPLETION_INDEX"})
#: A larger world size means a broken environment.
WORLD_MAX = 200_000
#: torchrun's run id for a job without a name (static rendezvous).
_NAMELESS = "none"
#: Attribute of a job's owner -> the variables that may have it, the first one first.
OWNER_VARIABLES = {
    "user": ("SLURM_JOB_USER", "USER"),
    "account": ("SLURM_JOB_ACCOUNT",),
    "partition": ("SLURM_JOB_PARTITION",),
    "namespace": ("POD_NAMESPACE",),
    "job_name": ("SLURM_JOB_NAME",),
    "jobset": ("JOBSET_NAME",),
}
#: Longest value of such an attribute.
OWNER_CHARS_MAX = 64


def dump_prefix(environment: Mapping[str, str]) -> str:
    """Return the path of the flight recorder's dumps, without the rank; empty: none is set."""
    prefix = next(filter(None, map(environment.get, DUMP_FILES)), "")
    return prefix if prefix.isprintable() else ""


def number_of(environment: Mapping[str, str], name: str) -> int | None:
    """Return a variable's value as a whole number, or None."""
    text = environment.get(name, "")
    return int(text) if text.isdecimal() and len(text) < 10 else None


def job_name(environment: Mapping[str, str]) -> str:
    """Return the job's name; empty: it has none.

    `OUTRIDER_JOB` if it is set, else the name of Slurm, Kubernetes or torchrun, in this order.
    """
    if name := environment.get("OUTRIDER_JOB"):
        return name
    if environment.get("SLURM_JOB_ID"):
        return f"slurm-{environment['SLURM_JOB_ID']}"
    return kubernetes_name(environment) if _in_pod(environment) else torchrun_name(environment)


def torchrun_name(environment: Mapping[str, str]) -> str:
    """Return torchrun's run id; without one, a name made of the rendezvous address.

    That address is the same on every node.
    """
    run = environment.get("TORCHELASTIC_RUN_ID", "")
    if run and run != _NAMELESS:
        return run
    address = environment.get("MASTER_ADDR", "")
    port = environment.get("MASTER_PORT", "")
    return f"torchrun-{address}-{port}" if run and address and port else ""


def kubernetes_name(environment: Mapping[str, str]) -> str:
    """Return the name of the JobSet or job, else the pod's without its suffixes."""
    name = environment.get("JOBSET_NAME") or environment.get("JOB_NAME")
    return name or environment.get("HOSTNAME", "").rpartition("-")[0].rpartition("-")[0]


def rank_of(environment: Mapping[str, str]) -> tuple[int | None, str]:
    """Return the rank, and its source.

    The source is `torchrun`, `slurm`, `kubernetes`, or `outrider` for a process started by hand
    with `OUTRIDER_JOB` and `RANK`.
    """
    if "RANK" in environment:
        by_hand = "OUTRIDER_JOB" in environment and "TORCHELASTIC_RUN_ID" not in environment
        return number_of(environment, "RANK"), "outrider" if by_hand else "torchrun"
    if environment.get("SLURM_JOB_ID"):
        if _in_batch_script(environment):
            return None, ""
        return number_of(environment, "SLURM_PROCID"), "slurm"
    if _in_pod(environment):
        return number_of(environment, "JOB_COMPLETION_INDEX"), "kubernetes"
    return None, ""


def local_rank_of(environment: Mapping[str, str]) -> int | None:
    """Return the rank's index on its node; None if it is unknown."""
    return number_of(environment, "LOCAL_RANK" if "LOCAL_RANK" in environment else "SLURM_LOCALID")


def node_ranks_of(environment: Mapping[str, str]) -> int | None:
    """Return the number of the job's ranks on this node; None if it is unknown."""
    name = "LOCAL_WORLD_SIZE" if "LOCAL_WORLD_SIZE" in environment else "SLURM_NTASKS_PER_NODE"
    return number_of(environment, name)


def world_of(environment: Mapping[str, str]) -> int | None:
    """Return the number of ranks of the job; None if it is unknown."""
    world = number_of(environment, "WORLD_SIZE")
    if world is None:
        nodes = number_of(environment, "PET_NNODES") or 0
        per_node = number_of(environment, "PET_NPROC_PER_NODE") or 0
        world = nodes * per_node or number_of(environment, "SLURM_STEP_NUM_TASKS")
        world = world or number_of(environment, "JAX_NUM_PROCESSES")
    return world if world and 0 < world <= WORLD_MAX else None


def start_of(environment: Mapping[str, str]) -> int:
    """Return which start of the job this is, from 1, without torchrun's own restarts.

    `OUTRIDER_ATTEMPT` if it is set, else one more than the restarts of Slurm or JobSet.
    """
    attempt = number_of(environment, "OUTRIDER_ATTEMPT")
    if attempt is not None:
        return attempt
    slurm = environment.get("SLURM_JOB_ID")
    name = "SLURM_RESTART_COUNT" if slurm else "JOBSET_RESTART_ATTEMPT"
    return 1 + (number_of(environment, name) or 0)


def launch_of(environment: Mapping[str, str]) -> str:
    """Return the submission that the rank belongs to; empty: it is unknown.

    A job that is submitted again under its old name counts its attempts from 1 again, and only this
    distinguishes it from the job before. `OUTRIDER_LAUNCH` if it is set, else Slurm's job ID.
    """
    launch = environment.get("OUTRIDER_LAUNCH") or environment.get("SLURM_JOB_ID", "")
    return "" if is_user_id(launch) else launch


def is_user_id(launch: str) -> bool:
    """Return whether an id is `user-TENANT`, which agents give to a job without one."""
    tenant = launch.removeprefix("user-")
    return tenant != launch and (tenant.isdecimal() or tenant.startswith(("ns:", "name:")))


def start_environment(
    job: str, launch: str | None, attempt: int, fence: int, slots: Sequence[str | None]
) -> dict[str, str]:
    """Return the variables that all ranks of a start share, as far as they are known."""
    variables = {
        "OUTRIDER_JOB": job,
        "OUTRIDER_ATTEMPT": str(attempt),
        "OUTRIDER_FENCE": str(fence),
        "WORLD_SIZE": str(len(slots)) if slots else None,
        "MASTER_ADDR": slots[0] if slots else None,
        "OUTRIDER_LAUNCH": launch,
    }
    return {name: value for name, value in variables.items() if value}


def owner_of(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the user, account, partition and namespace of a job, as far as they are known."""
    found = {
        attribute: next(filter(None, map(environment.get, names)), "")
        for attribute, names in OWNER_VARIABLES.items()
    }
    return {
        key: text[:OWNER_CHARS_MAX] for key, text in found.items() if text and text.isprintable()
    }


#: `outrider run` restarts ranks within one start of the job, fewer times than this.
ATTEMPTS_IN_START = 1000


def first_attempt_in(start: int) -> int:
    """Return the number of the first attempt that `outrider run` makes in a start of the job.

    The scheduler counts starts, and does not see the attempts within them.
    """
    return (start - 1) * ATTEMPTS_IN_START + 1


def start_of_attempt(attempt: int) -> int:
    """Return the start of the job in which `outrider run` made an attempt."""
    return (attempt - 1) // ATTEMPTS_IN_START + 1


def attempt_text(attempt: int) -> str:
    """Return an attempt's number for people: `3`, or `1 (start 2)` for 1001."""
    start = start_of_attempt(attempt)
    return f"{attempt - first_attempt_in(start) + 1} (start {start})" if start > 1 else str(attempt)


def restarts_of(environment: Mapping[str, str]) -> int:
    """Return how often torchrun has restarted the ranks within this start.

    Outrider's own launcher counts such restarts in `OUTRIDER_ATTEMPT`.
    """
    if "OUTRIDER_LAUNCHER" in environment:
        return 0
    return number_of(environment, "TORCHELASTIC_RESTART_COUNT") or 0


def restarts_differ_by_node(environment: Mapping[str, str]) -> bool:
    """Return whether several torchrun agents restart the ranks.

    Each agent counts its own restarts, so the counts of two nodes may differ.
    """
    if "OUTRIDER_LAUNCHER" in environment:
        return False
    several = (number_of(environment, "GROUP_WORLD_SIZE") or 1) > 1
    return several and number_of(environment, "TORCHELASTIC_MAX_RESTARTS") != 0


def _in_batch_script(environment: Mapping[str, str]) -> bool:
    """Return whether a process runs in the batch script of a job of several ranks.

    Slurm gives the script the variables of rank 0; the ranks themselves run in a step.
    """
    several = (number_of(environment, "SLURM_NTASKS") or 1) > 1
    return several and "SLURM_STEP_ID" not in environment


def _in_pod(environment: Mapping[str, str]) -> bool:
    in_kubernetes = bool(environment.get("KUBERNETES_SERVICE_HOST"))
    return in_kubernetes and "JOB_COMPLETION_INDEX" in environment


def hang_timeout(environment: Mapping[str, str]) -> int | None:
    """Return the seconds that a job's owner allows a stall; 0: off; None: no limit is set.

    Raises:
        InputError: the value is neither of those.
    """
    text = environment.get(HANG_TIMEOUT, "").strip().lower()
    if text in ("", "off"):
        return 0 if text else None
    if not (text.isdecimal() and 30 <= int(text[:9]) <= 100_000):
        raise InputError(f"must be off, or 30 to 100000 seconds (is {text!r})", key=HANG_TIMEOUT)
    return int(text)

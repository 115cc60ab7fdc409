"""The variables that torchrun sets for a rank, and Outrider's own.

Source: torchrun's manual, "Environment Variables".
"""

import os
from typing import Final

from outrider.launcher.launch_plan import LaunchOptions
from outrider.launcher.messages import Start

#: Variables that no standby knows, and those that the standbys of a spare do not know either.
OF_ATTEMPT: Final = (
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_ERROR_FILE",
    "OUTRIDER_ATTEMPT",
    "OUTRIDER_FENCE",
)
OF_SLOT: Final = (
    "RANK",
    "GROUP_RANK",
    "ROLE_RANK",
    "WORLD_SIZE",
    "GROUP_WORLD_SIZE",
    "ROLE_WORLD_SIZE",
    "OUTRIDER_LAUNCH",
    "OUTRIDER_SLOT",
)


def node_variables(options: LaunchOptions, local_rank: int) -> dict[str, str]:
    """Return those that a local rank has in any slot and attempt."""
    values: dict[str, object] = {
        **{name: text for name, text in options.task_variables.items() if name not in OF_SLOT},
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": options.ranks,
        "ROLE_NAME": options.role,
        "TORCHELASTIC_MAX_RESTARTS": options.plan.max_restarts,
        "TORCHELASTIC_RUN_ID": options.plan.job,
        "TORCHELASTIC_USE_AGENT_STORE": False,
        # Exit without an abort, after which the queued optimizer would run on partial sums.
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3"),
        "OUTRIDER_LAUNCHER": 1,
        "OUTRIDER_JOB": options.plan.job,
    }
    if options.snapshots:
        values["OUTRIDER_SNAPSHOTS"] = options.snapshots
    return {name: str(value) for name, value in values.items()}


def rank_environment(
    options: LaunchOptions, start: Start, index: int, local_rank: int
) -> dict[str, str]:
    """Return those of a rank in an attempt. `index`: of this node in `start.slots`."""
    rank = start.first_rank(index) + local_rank
    values: dict[str, object] = {
        **node_variables(options, local_rank),
        "RANK": rank,
        "GROUP_RANK": start.before[0] + index,
        "ROLE_RANK": rank,
        "WORLD_SIZE": start.world,
        "LOCAL_WORLD_SIZE": start.ranks[index],
        "GROUP_WORLD_SIZE": start.node_count,
        "ROLE_WORLD_SIZE": start.world,
        "MASTER_ADDR": start.master_address,
        "MASTER_PORT": start.master_port,
        "TORCHELASTIC_RESTART_COUNT": start.restarts,
        "OUTRIDER_LAUNCH": start.launch,
        "OUTRIDER_ATTEMPT": start.attempt,
        "OUTRIDER_SLOT": rank,
        "OUTRIDER_FENCE": start.fence,
    }
    return {name: str(value) for name, value in values.items()}

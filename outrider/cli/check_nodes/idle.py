"""Keep a node check that the site has ordered from running on GPUs that are in use."""

import asyncio
import select
from typing import Final, NoReturn

from outrider.base.errors import OutriderError
from outrider.cli.check_nodes.records import WorkOutcome
from outrider.cli.check_nodes.workers import run_in_worker

#: How long NVML may take for its answer, seconds.
NVML_SECONDS: Final = 30.0
POLL_SECONDS: Final = 0.1


async def require_idle_gpus() -> None:
    """Raise OutriderError unless it is certain that no process uses a GPU of this node.

    Call it while no test runs. In a container NVML has the host's process ids, so the check's own
    processes cannot be told from others.
    """
    if failure := (await run_in_worker(_find_gpu_users, NVML_SECONDS)).failure:
        raise OutriderError(f"the GPUs are not known to be idle: {failure}")


def _find_gpu_users() -> WorkOutcome:
    import pynvml

    pynvml.nvmlInit()
    for gpu in range(pynvml.nvmlDeviceGetCount()):
        handle = pynvml.nvmlDeviceGetHandleByIndex(gpu)
        if processes := pynvml.nvmlDeviceGetComputeRunningProcesses(handle):
            return WorkOutcome(failure=f"process {processes[0].pid} uses GPU {gpu}")
    return WorkOutcome()


async def fail_when_caller_leaves(output: int = 1) -> NoReturn:
    """Raise OutriderError once nothing reads the output: a killed ssh sends no signal."""
    poll = select.poll()
    poll.register(output, 0)  # errors and hang-ups are always reported
    while not poll.poll(0):
        await asyncio.sleep(POLL_SECONDS)
    raise OutriderError("the caller has left")

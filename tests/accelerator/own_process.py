"""Call functions in forked processes that have the simulated device, or the stub of CUDA.

Run as a program it is their parent, which loads torch once and never uses the device itself.
"""

import contextlib
import faulthandler
import importlib
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

#: A process that hangs is ended after this time, with the stacks of its threads.
HANG_SECONDS = 300


class Server:
    """Client of the parent process."""

    def __init__(self) -> None:
        self._parent = subprocess.Popen(
            [sys.executable, __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[2],
        )

    def call(self, module: str, function: str, arguments: dict[str, object]) -> str:
        """Return the output of a call that failed; empty: it succeeded."""
        assert self._parent.stdin is not None and self._parent.stdout is not None
        pickle.dump((module, function, arguments), self._parent.stdin)
        self._parent.stdin.flush()
        return str(pickle.load(self._parent.stdout))

    def close(self) -> None:
        self._parent.communicate(timeout=HANG_SECONDS)


def fork(function: Callable[[], object], *, is_parent: bool = False) -> int:
    """Call a function in a child, whose status is 0 if it returns. Return the child's id."""
    if pid := os.fork():
        return pid
    code = 1
    try:
        if is_parent:  # faulthandler's timer does not survive a fork
            faulthandler.register(signal.SIGALRM, chain=True)
        signal.alarm(HANG_SECONDS)
        function()
        code = 0
    except BaseException as error:
        print("".join(traceback.format_exception(error)), file=sys.stderr)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def status_of(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def run_ranks(
    folder: Path, world: int, function: Callable[[int], object], backend: str | None = "simulated"
) -> list[int]:
    """Call `function(rank)` in each rank of a new process group; return the exit statuses."""
    import torch
    import torch.distributed as dist

    store = tempfile.mkdtemp(dir=folder)

    def rank_main(rank: int) -> None:
        torch.accelerator.set_device_index(rank)
        dist.init_process_group(
            backend, init_method=f"file://{store}/store", rank=rank, world_size=world
        )
        function(rank)

    pids = [fork(lambda rank=rank: rank_main(rank)) for rank in range(world)]
    return [status_of(pid) for pid in pids]


def _call(module: str, function: str, arguments: dict[str, Any]) -> str:
    with tempfile.TemporaryFile("w+") as output:

        def child() -> None:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            test = getattr(importlib.import_module(module), function)
            warnings.simplefilter("error")
            test(**arguments)

        status = status_of(fork(child, is_parent=True))
        output.seek(0)
        return f"exit status {status}\n{output.read()}" if status else ""


def _serve() -> None:
    import resource

    import pytest  # noqa: F401
    import stub_control
    from support.time_limits import lengthen_sdk_limits

    from drills.accelerator import backend
    from drills.job import preload

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.fsync = lambda _: None  # tests kill processes, not the machine
    preload()
    lengthen_sdk_limits()
    sys.modules["torch"].default_generator.manual_seed(0)
    if not stub_control.IS_LOADED:
        backend.install()
    with contextlib.suppress(EOFError):
        while True:
            pickle.dump(_call(*pickle.load(sys.stdin.buffer)), sys.stdout.buffer)
            sys.stdout.flush()


if __name__ == "__main__":
    sys.path[:0] = [os.getcwd(), str(Path(__file__).parents[1])]
    _serve()

"""Run one attempt of a training in a forked process, which a test may kill for real."""

import contextlib
import functools
import gc
import json
import logging
import multiprocessing.forkserver
import os
import signal
import sys
import threading
import time
import traceback
import warnings
from pathlib import Path

import torch
import torch._dynamo  # the first optimizer imports it; not once for each fork
from support.time_limits import LONG

from outrider.protocol.launcher_notes import COPIES_VARIABLE
from outrider.sdk import attaching, log, overhead
from outrider.sdk.settings import RunOptions

#: Ends an attempt that hangs.
HANG_SECONDS = 500

with torch.autograd.profiler.record_function("imports at its first use"):
    pass


def fork(child):
    """Call `child`, which must end its process, in a fork; return the process id.

    A new thread forks, so the child has none of pytest's frames. The SDK would search their
    variables for unsaved state, and torch would format them for each seed.
    """
    pids = []

    def fork_here():
        pids.append(os.fork())
        if not pids[0]:
            gc.freeze()  # a collection would copy the memory of the whole test run
            _forget_fork_server()
            child()

    with warnings.catch_warnings(action="ignore"):
        thread = threading.Thread(target=fork_here)
        thread.start()
        thread.join()
    return pids[0]


def _forget_fork_server():
    """Let a loader's workers come from a fork server of this process, as in a new interpreter."""
    multiprocessing.forkserver._forkserver.__init__()
    multiprocessing.set_forkserver_preload(["torchdata.stateful_dataloader"])


def start(folder: Path, train, number=1, copies="", arguments=(), limits=LONG, **variables):
    """Start `train(record)`; return a function that waits for it.

    That returns the exit status, the recorded values, and the SDK's lines with any traceback.
    """
    folder.mkdir(parents=True, exist_ok=True)
    output = folder / f"output-{variables.get('RANK', 0)}"
    output.write_text("")

    def record(value):
        with output.open("a") as file:
            file.write(json.dumps(value) + "\n")

    class Lines(logging.Handler):
        def emit(self, line):
            record(line.getMessage())

    def child():
        try:
            os.setpgid(0, 0)
            signal.alarm(HANG_SECONDS)
            signal.set_wakeup_fd(-1)
            torch.set_num_threads(1)
            attaching.runs.clear()
            attaching.RunOptions = functools.partial(RunOptions, limits=limits)
            overhead.FIRST_SECONDS = HANG_SECONDS  # each step is copied, however long that takes
            log._logged.clear()
            logging.getLogger("outrider").handlers = [Lines(logging.WARNING)]
            logging.getLogger("outrider").setLevel(logging.WARNING)
            sys.argv = ["train.py", *arguments]
            os.environ.update(
                {
                    COPIES_VARIABLE: str(copies),
                    "OUTRIDER_SNAPSHOTS": str(folder / "snapshots"),
                    "OUTRIDER_LOCAL_DIR": str(folder),
                    "OUTRIDER_ATTEMPT": str(number),
                }
                | variables
            )
            train(record)
            os._exit(0)
        except BaseException:
            record(traceback.format_exc())
        finally:
            os._exit(1)

    pid = fork(child)

    def wait():
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)  # workers and their server outlive a killed rank
        found = [json.loads(line) for line in output.read_text().splitlines()]
        lines = [result for result in found if isinstance(result, str)]
        return status, [result for result in found if not isinstance(result, str)], lines

    return wait


def attempt(*arguments, **options):
    """Run what `start` starts to its end."""
    return start(*arguments, **options)()


def kill_after_copy(run):
    """End this process as a fault does, once the last step is copied: real steps take longer."""
    step = run._progress.boundary.step
    while run._step_copier is not None and step >= 0 and run.copier.newest(step) is None:
        time.sleep(0.001)
    os.kill(os.getpid(), signal.SIGKILL)

"""Run a training script as one rank, and record what it prints and the state at its end."""

import functools
import hashlib
import importlib
import logging
import os
import runpy
import sys
import time
from pathlib import Path
from unittest.mock import MagicMock

from outrider.base.system.linux import die_with_parent


def run_rank(command, setup, environment, options, pace, log):
    """Run `command`, a script and its arguments.

    Args:
        setup: module whose `prepare` adapts a framework to the CPU; empty: none.
        options: added to those of `outrider.attach`; None: the job runs without the SDK.
        pace: seconds to wait after each step, as for a GPU.
        log: file for the output; beside it, `.steps` has what the script printed.
    """
    import torch
    from support.time_limits import lengthen_sdk_limits
    from torch.optim.optimizer import (
        register_optimizer_step_post_hook,
    )

    import outrider
    from outrider.integrations.hooks import call_after
    from outrider.sdk import agent_connection, attaching, overhead, settings
    from outrider.sdk.save import step_copier

    die_with_parent(os.getppid())
    # Gloo's thread would preempt the one that wakes it, and then spin on a lock which that holds.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.chdir(log.parent)
    os.environ.update(environment)
    torch.set_num_threads(1)
    logging.getLogger("outrider").setLevel(logging.INFO)
    logging.getLogger("outrider").addHandler(logging.StreamHandler())
    records = log.with_suffix(".steps").open("w", buffering=1)

    def record(line):
        print(line, file=records)
        time.sleep(pace)
        while Path(f"hold-{line.split()[1]}").exists():
            time.sleep(0.03)

    framework = (
        importlib.import_module(setup or "support.jobs.exported")
        if setup or "RECORD_HELD" in environment
        else None
    )
    if setup:
        framework.prepare(record)
    if "ANY_SPEED" in environment:
        lengthen_sdk_limits()
        overhead.FIRST_SECONDS = 600.0
        step_copier.copy_intervals.INTERVAL_MAX = 1
    if "FROZEN_AGENTS" in environment:
        agent_connection._FIRST_ANSWER_SECONDS = 0.1
    if "SEND_EVERY" in environment:  # as on a slow network
        step_copier.StepCopier.wanted_send_interval = lambda _: int(environment["SEND_EVERY"])

    if "NO_DROPOUT" in environment:
        torch.nn.functional.dropout = lambda values, *_, **__: values
    names = {"RECONNECT_SECONDS", "GRACE_SECONDS"} & environment.keys()
    limits = settings.Limits(**{name.lower(): float(environment[name]) for name in names})
    attaching.RunOptions = functools.partial(settings.RunOptions, limits=limits)

    def attach(**given):
        def record_held(*_):
            held = list(framework.held_tensors(given["model"], given["optimizer"]))
            torch.save(
                [(*entry[:2], entry[2].detach().clone()) for entry in held],
                log.with_suffix(".held"),
            )

        run = attaching.attach(**given | options)
        if "STUCK" in environment:
            _hold_before_optimizer(run, *map(int, environment["STUCK"].split()))
        if "RECORD_HELD" in environment:
            call_after(run, "_restore", record_held)
        return run

    outrider.attach = (lambda **_: MagicMock(next_step=0)) if options is None else attach
    optimizers = set()
    register_optimizer_step_post_hook(lambda optimizer, *_: optimizers.add(optimizer))
    sys.argv = list(command)
    try:
        runpy.run_path(command[0], {"print": record, "compared": optimizers}, "__main__")
    except Exception:  # as the interpreter does; multiprocessing would not
        sys.excepthook(*sys.exc_info())
        os._exit(1)
    digests = sorted(
        _digest(tensor)
        for optimizer in optimizers
        for trained, state in optimizer.state.items()
        for tensor in (trained, *state.values())
        if torch.is_tensor(tensor)
    )
    assert digests
    print("state end", hashlib.sha256("".join(digests).encode()).hexdigest(), file=records)
    torch.distributed.barrier()
    for run in attaching.runs:
        run.close()
    os._exit(0)


def _hold_before_optimizer(run, step, *ranks):
    """Keep these ranks in a step, as its last collective would, until a file `go-on` exists."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    def hold(*_):
        while run.next_step == step and run.place.rank in ranks and not Path("go-on").exists():
            time.sleep(0.03)

    register_optimizer_step_pre_hook(hold)


def _digest(tensor):
    tensor = getattr(tensor, "_local_tensor", tensor)
    if hasattr(tensor, "__tensor_flatten__"):
        return "".join(_digest(getattr(tensor, key)) for key in tensor.__tensor_flatten__()[0])
    return (
        f"{tensor.dtype} {hashlib.sha256(tensor.detach().double().numpy().tobytes()).hexdigest()}"
    )

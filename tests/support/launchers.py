"""Helpers for tests that start launchers, ranks and agents as processes."""

import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.time_limits import path_with_startup

from outrider.base.system.linux import die_with_parent

SECONDS = 300.0
RUN = (sys.executable, "-m", "outrider.cli.shell", "run")
#: As `startup` of a launcher, it spares each rank the import of torch.
FORKED_RANKS = Path(__file__).with_name("forked_ranks.py").read_text()

Start = Callable[..., subprocess.Popen[str]]


def plain_environment() -> dict[str, str]:
    """Return the environment without the variables of Outrider, Slurm and torchrun."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("OUTRIDER_", "SLURM_", "PET_"))
    }


def only_framework(name: str) -> dict[str, str]:
    """Return variables that hide the other frameworks, which a rank would import for seconds."""
    others = {"transformers", "matplotlib", "datasets", "deepspeed", "torchao"} - {name}
    return {"PYTHONPATH": path_with_startup(), "HIDDEN_PACKAGES": " ".join(sorted(others))}


def end_with_tests() -> None:
    """Serve as `preexec_fn`: a test run that a signal ends tears no fixture down."""
    die_with_parent(os.getppid())


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def until(ready: Callable[[], Any]) -> Any:
    """Wait for a condition, and return its value. The time-out only ends a hang."""
    began = time.monotonic()
    while not (found := ready()):
        waited = time.monotonic() - began
        assert waited < SECONDS
        time.sleep(min(0.02 + waited / 10, 0.25))
    return found


def read_until(process: subprocess.Popen[str], *texts: str) -> str:
    """Return a launcher's log as soon as it has these texts."""
    assert process.stderr is not None
    log = ""
    while not all(text in log for text in texts):
        assert select.select([process.stderr], [], [], SECONDS)[0], log
        part = os.read(process.stderr.fileno(), 1 << 16)
        assert part, log
        log += part.decode(errors="replace")
    return log


def end(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    output, errors = process.communicate(timeout=SECONDS)
    return process.returncode, output, errors

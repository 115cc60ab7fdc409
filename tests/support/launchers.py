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

SECONDS = 300.0
RUN = (sys.executable, "-m", "outrider.cli.shell", "run")
#: Longer than a test may take, so one that needs such a limit to expire fails on every machine.
NEVER_SECONDS = 3600
#: Module -> the limits after which the product gives up on a process that is merely slow.
LIMITS = {
    "collectors.agent.base.metrics_server": "REQUEST_SECONDS",
    "collectors.agent.base.state": "LAST_SAVE_SECONDS",
    "collectors.agent.copies.partner_messages": "KEY_SECONDS",
    "collectors.agent.once": "LIMIT_SECONDS",
    "collectors.agent.uplink.launcher_keys": "ANSWER_SECONDS",
    "collectors.agent.uplink.transport": "BUSY_SECONDS",
    "outrider.check_nodes.idle": "NVML_SECONDS",
    "outrider.check_nodes.messages": "GRACE_SECONDS",
    "outrider.check_nodes.workers": "EXIT_SECONDS",
    "outrider.launcher.agent_link": "ANSWER_SECONDS",
    "outrider.launcher.command": "START_SECONDS END_SECONDS",
    "outrider.launcher.coordinator": (
        "KILL_SECONDS ORDER_OF_NODES_SECONDS SILENT_SECONDS TAKEOVER_SECONDS JobPlan.order_seconds"
    ),
    "outrider.launcher.coordinator_link": (
        "ANSWER_SECONDS CONNECT_SECONDS FENCE_SECONDS LAST_SECONDS SILENT_SECONDS TAKEOVER_SECONDS "
        "TIMEOUT_SECONDS UNPROVEN_SECONDS"
    ),
    "outrider.launcher.job_secrets": "AGENT_SECONDS",
    "outrider.launcher.node": "INSPECT_SECONDS",
    "outrider.launcher.output": "CONSOLE_SECONDS PROMPT_SECONDS",
    "outrider.launcher.rank_memory": "STALLED_SECONDS",
    "outrider.launcher.spare_requests": "WITHDRAW_SECONDS",
    "outrider.launcher.step_pauses": "PAUSE_SECONDS",
    "outrider.sdk.agent_connection": "_FIRST_ANSWER_SECONDS",
    "outrider.sdk.overhead": "FIRST_SECONDS",
    "outrider.sdk.save.early_copies": "_QUEUE_SECONDS",
    "outrider.sdk.save.memory_claims": "_LOCK_SECONDS",
    "outrider.sdk.save.periodic": "_QUEUE_SECONDS",
    "outrider.sdk.settings": "Limits.publish_seconds",
    "outrider.sdk.side_thread": "_CLOSE_SECONDS _LAST_EVENTS_SECONDS",
    "outrider.snapshots.writer_claim": "STORAGE_SECONDS",
    "outrider.system.site_commands": "SCONTROL_SECONDS",
}
#: For a launcher whose `OUTRIDER_AGENT` names a socket at which nothing listens.
NO_AGENT = {"outrider.launcher.agent_link:ANSWER_SECONDS": 0}
#: For a site that is to take no stall of the machine for a lost node, a hang or a slow job.
PATIENT_DETECTION = """
[detection]
heartbeat_timeout = 600.0
heartbeat_timeout_max = 600.0
hard_limit_seconds = 3600.0
hang_seconds_min = 3600.0
slow_steps_seconds_min = 3600.0
"""

Start = Callable[..., subprocess.Popen[str]]


def plain_environment() -> dict[str, str]:
    """Return the environment without the variables of Outrider, Slurm and torchrun."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("OUTRIDER_", "SLURM_", "PET_"))
    }


def patient(limits: dict[str, float] | None = None, startup: str = "") -> dict[str, str]:
    """Return variables with which `LIMITS` do not expire in a process or its children.

    Args:
        limits: `MODULE:NAME` -> seconds, for those that the test exercises.
        startup: code that each Python runs first.
    """
    names = (f"{module}:{name}" for module, words in LIMITS.items() for name in words.split())
    seconds = dict.fromkeys(names, NEVER_SECONDS) | (limits or {})
    return {
        "PYTHONPATH": _path_with_startup(),
        "TIME_LIMITS": " ".join(f"{name}:{value}" for name, value in seconds.items()),
        "STARTUP_CODE": startup,
        "PET_SHUTDOWN_TIMEOUT": str(NEVER_SECONDS),
    }


def only_framework(name: str) -> dict[str, str]:
    """Return variables that hide the other frameworks, which a rank would import for seconds."""
    others = {"transformers", "matplotlib", "datasets", "deepspeed", "torchao"} - {name}
    return {"PYTHONPATH": _path_with_startup(), "HIDDEN_PACKAGES": " ".join(sorted(others))}


def _path_with_startup() -> str:
    folders = [str(Path(__file__).with_name("startup")), os.environ.get("PYTHONPATH")]
    return os.pathsep.join(filter(None, folders))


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

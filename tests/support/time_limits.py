"""Make the product's time limits so long that in a test they only end a hang.

A test that exercises a limit sets it itself, and holds back what the limit waits for.

- As a plug-in of pytest, this file lengthens the services' limits in the tests' own process.
- `lengthen_sdk_limits` does that for the SDK; forked ranks inherit it.
- `patient` does it for launchers, ranks and agents that a test starts.
- As a program, it is the `outrider` command, for drills.
"""

import dataclasses
import importlib
import inspect
import os
import sys
from pathlib import Path

from outrider.sdk.settings import Limits

PATIENT_OUTRIDER = (sys.executable, "-P", __file__)
LONG_SECONDS = 120.0
#: Longer than a test may take, so one that needs such a limit to expire fails on every machine.
NEVER_SECONDS = 3600
#: Each table is module -> the limits after which it gives up on a process that is merely slow.
SERVICE_LIMITS = {
    "alerts.schedulers.witness_client": "ANSWER_SECONDS",
    "detectors.ledger.etcd_client": "CALL_SECONDS",
    "detectors.ledger.etcd_replica": "APPLY_SECONDS",
    "detectors.ledger.sqlite": "BUSY_SECONDS",
    "detectors.operators.doctor": "HANDSHAKE_SECONDS LAG_SECONDS_MAX WITNESS_SECONDS_MAX",
    "detectors.witness.api.server": "HANDSHAKE_SECONDS UNPROVEN_SECONDS",
    "detectors.witness.history.leader_history": "ANSWER_SECONDS",
}
#: A drill also judges how long a recovery takes. That is for `make drill`, on an idle machine.
DRILL_LIMITS = {
    "drills.drill.campaign.command": "NEXT_STEPS_SECONDS",
    "drills.drill.command": "HUNG_AFTER_SECONDS",
    "drills.drill.report": "LENIENCY",
    "drills.faults.storage": "REPORT_SECONDS",
}
SDK_LIMITS = {
    "outrider.sdk.agent_connection": "_FIRST_ANSWER_SECONDS",
    "outrider.sdk.save.early_copies": "_QUEUE_SECONDS",
    "outrider.sdk.save.memory_claims": "_LOCK_SECONDS",
    "outrider.sdk.save.periodic": "_QUEUE_SECONDS",
    "outrider.snapshots.writer_claim": "STORAGE_SECONDS",
}
NODE_LIMITS = SDK_LIMITS | {
    "collectors.agent.base.metrics_server": "REQUEST_SECONDS",
    "collectors.agent.base.state": "LAST_SAVE_SECONDS",
    "collectors.agent.copies.partner_messages": "KEY_SECONDS",
    "collectors.agent.once": "LIMIT_SECONDS",
    "collectors.agent.uplink.launcher_keys": "ANSWER_SECONDS",
    "collectors.agent.uplink.transport": "BUSY_SECONDS",
    "collectors.runtime.types": "Collector.deadline_seconds",
    "drills.job.findings": "COPY_SECONDS",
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
    "outrider.sdk.overhead": "FIRST_SECONDS",
    "outrider.sdk.settings": "Limits.publish_seconds",
    "outrider.sdk.side_thread": "_CLOSE_SECONDS _LAST_EVENTS_SECONDS",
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
#: Limits after which a rank only takes another way to the same snapshot keep their values.
LONG = Limits(
    stall_seconds=NEVER_SECONDS,
    freeze_seconds=NEVER_SECONDS,
    patience_seconds=LONG_SECONDS,
    publish_seconds=LONG_SECONDS,
    stuck_seconds=LONG_SECONDS,
)


def _entries(table):
    return [(module, name) for module, names in table.items() for name in names.split()]


def _lengthen(table, replace=setattr):
    for path, name in _entries(table):
        module = importlib.import_module(path)
        assert hasattr(module, name), f"{path} has no limit {name}"
        replace(module, name, LONG_SECONDS)


def pytest_sessionstart():
    from detectors.witness.api.client import Client

    _lengthen(SERVICE_LIMITS)
    Client.__init__.__defaults__ = (LONG_SECONDS,)


def lengthen_sdk_limits(replace=setattr):
    """Replace the defaults of `Limits`, and the limits that are constants."""
    replace(inspect.unwrap(Limits.__init__), "__kwdefaults__", dataclasses.asdict(LONG))
    _lengthen(SDK_LIMITS, replace)


def patient(limits: dict[str, float] | None = None, startup: str = "") -> dict[str, str]:
    """Return variables with which `NODE_LIMITS` do not expire in a process or its children.

    Args:
        limits: `MODULE:NAME` -> seconds, for those that the test exercises.
        startup: code that each Python runs first.
    """
    names = map(":".join, _entries(NODE_LIMITS))
    seconds = dict.fromkeys(names, NEVER_SECONDS) | (limits or {})
    return {
        "PYTHONPATH": path_with_startup(),
        "TIME_LIMITS": " ".join(f"{name}:{value}" for name, value in seconds.items()),
        "STARTUP_CODE": startup,
        "PET_SHUTDOWN_TIMEOUT": str(NEVER_SECONDS),
    }


def path_with_startup() -> str:
    folders = [str(Path(__file__).with_name("startup")), os.environ.get("PYTHONPATH")]
    return os.pathsep.join(filter(None, folders))


if __name__ == "__main__":
    from drills.drill.campaign import command
    from outrider.cli.shell import main

    _lengthen(DRILL_LIMITS)
    command.LENIENCY = 20.0
    main()

"""`outrider run --preflight`: run `outrider check-nodes` before this launcher joins its job.

The check is a process of its own, because the launcher must not load torch.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from outrider.base.errors import InputError
from outrider.base.system.linux import die_with_parent
from outrider.launcher.agent_link import report_preflight
from outrider.launcher.job_plan import NO_NODE
from outrider.launcher.launch_plan import LaunchOptions, allocated_nodes, endpoint_text
from outrider.launcher.messages import Preflight
from outrider.signals import NodeCheckResult

#: Distance of the check's port from the launchers', so that neither side meets the other.
PORT_OFFSET: Final = 1000


class NodeResult(msgspec.Struct, frozen=True):
    """What a check reports to the launcher about one node.

    Attributes:
        nodes_left: how many of all nodes have not failed; None: it is not known.
        reason: what was found, in one line.
    """

    result: NodeCheckResult
    nodes_left: int | None = None
    reason: str = ""


def check_arguments(
    options: LaunchOptions, spares: int, environment: Mapping[str, str]
) -> list[str]:
    """Return the options with which this launcher's node meets the others in a check."""
    secret = [f"--secret-file={options.secret_file}"] if options.secret_file else []
    if options.join or options.endpoint is None:  # the other nodes of a late spare are training
        return [f"--node={options.node}", "--nnodes=1", *secret]
    if allocated_nodes(environment) > 1 and (nodes := environment.get("SLURM_STEP_NODELIST")):
        return [f"--nodes={nodes}", *secret]
    host, port = options.endpoint
    port += PORT_OFFSET if port + PORT_OFFSET < 1 << 16 else -PORT_OFFSET
    return [
        f"--node={options.node}",
        f"--nnodes={options.plan.nodes_max + spares}",
        f"--rdzv-endpoint={endpoint_text((host, port))}",
        *secret,
    ]


def run_preflight(
    options: LaunchOptions, spares: int, environment: Mapping[str, str], say: Callable[[str], None]
) -> Preflight | None:
    """Test this node with the others. Return its result; None: this launcher must not join.

    Raises:
        InputError: the check did not start.
    """
    assert options.preflight_options is not None
    command = [sys.executable, "-m", "outrider.cli.shell", "check-nodes", "--for-launcher"]
    done = subprocess.run(
        [*command, *check_arguments(options, spares, environment), *options.preflight_options],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGKILL),
        check=False,
    )
    try:
        own = msgspec.json.decode(done.stdout.strip().rpartition(b"\n")[2], type=NodeResult)
    except msgspec.DecodeError:
        if done.returncode == 2:
            raise InputError("the check of nodes did not start", key="--preflight") from None
        own = NodeResult("unknown")
    if options.agent:
        report_preflight(options.agent, own.result, own.reason)
    needed = 1 if options.join else options.plan.nodes_min
    if own.nodes_left is not None and own.nodes_left < needed:
        if options.join:
            say(f"preflight: {options.node} has failed, and does not become a spare")
        elif not options.node_rank:
            say(f"preflight: the job needs {needed} of its nodes, and has {own.nodes_left} left")
            _write_status(options.status_file, say)
        return None
    if own.result == "failed":
        say(f"preflight: {options.node} has failed, and gets no ranks")
    elif own.result == "unknown":
        say(f"preflight: no verdict on {options.node}, so it is the last choice for ranks")
    return own.result


def _write_status(path: Path | None, say: Callable[[str], None]) -> None:
    if path is not None:
        try:
            path.write_text(f"{NO_NODE}\n", encoding="ascii")
        except OSError as error:
            say(f"{path}: cannot be written: {error.strerror}")

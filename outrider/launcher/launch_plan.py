"""What one launcher starts: nodes, ranks and script, from its options and its environment."""

import contextlib
import os
import re
import shlex
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from string import Template
from typing import Final, Literal

from outrider.base.errors import InputError
from outrider.base.hostlist import expand
from outrider.base.rank_environment import OWNER_VARIABLES, number_of, start_of_attempt
from outrider.base.system.site_commands import scontrol
from outrider.launcher.job_plan import JobPlan
from outrider.launcher.job_secrets import AUTO, NONE, SECRET_VARIABLE
from outrider.launcher.messages import Preflight
from outrider.launcher.parent_job import PARENT_VARIABLE, parent_name
from outrider.model.job_keys import spare_comment

#: Port at which the first launcher coordinates, as with torchrun.
PORT: Final = 29400

Kind = Literal["script", "module", "command"]

_OWNER_IN_SLURM: Final = [OWNER_VARIABLES[key][0] for key in ("job_name", "account", "partition")]


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchOptions:
    """Settings of one launcher.

    Attributes:
        node: name of this node within the job.
        address: at which the other nodes reach it.
        endpoint: host and port of the first coordinator; None: this launcher alone.
        ranks: number of ranks on this node.
        node_rank: position of the node in the allocation; None: unknown.
        arguments: script, module or command, and its arguments.
        preload: modules that standbys import; None: those that the ranks have imported.
        agent: the socket of the node's agent; empty: none.
        snapshots: folder of all snapshots; empty: none.
        batch_host: the node of the batch script and its srun; empty: there is none.
        hooks: report the steps of scripts that do not use the SDK, if there is an agent.
        log_dir: where the output of ranks is kept; None: it is not.
        log_bytes_max: size at which such a file is rotated.
        status_file: where the job's exit status is written; None: nowhere.
        shown, filters: as for `RankOutput`.
        signals: further ones for the ranks; `cpus`: of each local rank, if they are bound.
        passed_on: options for a requested spare, as they were given.
        request_spare: command that has a script on its standard input run on one more node.
        join: launchers of the running job that this one is a spare for.
        prefix: each line of output begins with its rank, if the job has several.
        prefix_template: of torchrun, for another prefix; empty: none is given.
        watched_config: configuration of the site that `--watch` started; None: there is none.
        secret_file: an absolute path, `AUTO` or `NONE`; empty: not given.
        given_secrets: the content of that file.
        task_variables: by which the scheduler has numbered this launcher. Only ranks get them.
        preflight_options: of `outrider check-nodes` before the start; None: there is no check.
        preflight: this node's result in it.
    """

    plan: JobPlan
    node: str
    address: str
    endpoint: tuple[str, int] | None
    ranks: int
    node_rank: int | None
    kind: Kind
    arguments: list[str]
    preload: tuple[str, ...] | None = None
    agent: str = ""
    snapshots: str = ""
    batch_host: str = ""
    hooks: bool = True
    log_dir: Path | None = None
    log_bytes_max: int = 256 << 20
    status_file: Path | None = None
    shown: tuple[int, ...] | None = None
    role: str = "default"
    filters: tuple[str, str] = ("", "")
    signals: tuple[signal.Signals, ...] = ()
    passed_on: dict[str, object] = field(default_factory=dict)
    cpus: list[list[int]] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    request_spare: tuple[str, ...] = ()
    join: tuple[tuple[str, int], ...] = ()
    prefix: bool = True
    prefix_template: str = ""
    watched_config: Path | None = None
    secret_file: str = ""
    given_secrets: tuple[bytes, ...] = field(default=(), repr=False)
    task_variables: dict[str, str] = field(default_factory=dict)
    preflight_options: tuple[str, ...] | None = None
    preflight: Preflight = ""

    def line_prefix(self, rank: int, local_rank: int, world: int) -> str:
        """Return what the console shows before each line of a rank."""
        template = self.prefix_template or ("[rank${rank}] " if world > 1 else "")
        return Template(template if self.prefix else "").safe_substitute(
            rank=rank, local_rank=local_rank, role_name=self.role, hostname=socket.gethostname()
        )


# --- nodes ---


def node_counts(text: str, spares: int) -> tuple[int, int]:
    """Return the least and the largest number of nodes that train.

    Args:
        text: `N` or `MIN:MAX`.
        spares: nodes of N that wait; with a range, the nodes above MAX do.

    Raises:
        InputError: it is not a number or a range, or leaves no node.
    """
    low, colon, high = text.partition(":")
    if not (low.isdecimal() and (high.isdecimal() or not colon)):
        raise InputError(f"{text!r} is neither a number nor MIN:MAX", key="--nnodes")
    least = int(low)
    most = int(high) if colon else least
    if not 1 <= least <= most:
        raise InputError(f"{text!r}: needs 1 <= MIN <= MAX", key="--nnodes")
    if spares < 0 or (not colon and spares >= least):
        raise InputError(f"{spares} of {least} nodes leave none that trains", key="--spares")
    return (least, most) if colon else (least - spares, least - spares)


def allocated_nodes(environment: Mapping[str, str]) -> int:
    """Return how many nodes the scheduler gave to this step; 1 outside Slurm."""
    if "SLURM_PROCID" not in environment:  # not started by Slurm: this process is alone
        return 1
    return number_of(environment, "SLURM_STEP_NUM_NODES") or 1  # a batch script has no step


def first_endpoint(environment: Mapping[str, str]) -> tuple[str, int] | None:
    """Return where the first node of a Slurm step coordinates; None outside one.

    The port depends on the job, so that two jobs on one node do not meet.
    """
    nodes = environment.get("SLURM_STEP_NODELIST") or environment.get("SLURM_JOB_NODELIST", "")
    if allocated_nodes(environment) < 2 or not nodes:
        return None
    job = number_of(environment, "SLURM_JOB_ID") or 0
    return slurm_address(expand(nodes)[0]), PORT + job % 1000


def slurm_address(node: str) -> str:
    """Return a node's name if it is a host name, else its `NodeAddr` in Slurm."""
    with contextlib.suppress(OSError):
        socket.getaddrinfo(node, None)
        return node
    found = re.search(r"NodeAddr=(\S+)", scontrol("show", "node", node))
    return found[1] if found else node


def batch_host(environment: Mapping[str, str]) -> str:
    """Return the node that runs a Slurm job's batch script: the first. Empty outside such a job."""
    nodes = environment.get("SLURM_JOB_NODELIST", "")
    return expand(nodes)[0] if nodes and environment.get("ENVIRONMENT") == "BATCH" else ""


def parse_endpoint(text: str, key: str) -> tuple[str, int]:
    """Return host and port of `HOST[:PORT]`, also with an IPv6 address in brackets."""
    match = re.fullmatch(
        r"(?:\[(?P<v6>[0-9A-Fa-f:.]+)\]|(?P<host>[^:\s]+))(?::(?P<port>\d+))?", text
    )
    if match is None or not 0 <= int(match["port"] or PORT) < 65536:
        raise InputError(f"{text!r} is not HOST:PORT", key=key)
    return match["v6"] or match["host"], int(match["port"] or PORT)


def wait_for_name(host: str, seconds: float, say: Callable[[str], None]) -> None:
    """Wait until a host name resolves: that of a pod does only some time after the pod's start."""
    began = time.monotonic()
    has_warned = False
    while (waited := time.monotonic() - began) < seconds:
        with contextlib.suppress(socket.gaierror):
            socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            return
        if waited >= 1 and not has_warned:
            has_warned = True
            say(f"waiting for the name {host} to resolve")
        time.sleep(0.5)


def is_own_name(host: str) -> bool:
    """Return whether a name in a domain is this machine's, though DNS may have an old address."""
    return "." in host and host.partition(".")[0] == socket.gethostname()


def own_address(endpoint: tuple[str, int] | None) -> str:
    """Return the address of this node that the coordinator's node can reach."""
    if endpoint is None:
        return "127.0.0.1"
    try:
        family, kind, protocol, _, target = socket.getaddrinfo(*endpoint, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(target)  # sends nothing: it only chooses the route
            return str(probe.getsockname()[0])
    except OSError:
        return socket.gethostname()


def is_own_address(host: str) -> bool:
    """Return whether a host name resolves to an address of this machine."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return False
    for family, kind, protocol, _, target in found:
        with socket.socket(family, kind, protocol) as probe:
            try:
                probe.bind((target[0], 0))
            except OSError:
                continue
            return True
    return False


def spare_script(
    options: LaunchOptions, launch: str, members: list[tuple[str, int]], *, has_secret: bool = True
) -> str:
    """Return a shell script that starts one more launcher of this job, on any node."""
    plan = options.plan
    values = {
        "join": ",".join(map(endpoint_text, members)),
        "rdzv-endpoint": options.endpoint and endpoint_text(options.endpoint),
        "rdzv-id": plan.job,
        "nnodes": f"{plan.nodes_min}:{plan.nodes_max}",
        "nproc-per-node": options.ranks,
        "max-restarts": None
        if plan.guards_checkpoints and plan.max_restarts
        else plan.max_restarts,
        "shutdown-timeout": plan.grace_seconds,
        "preload": "auto" if options.preload is None else ",".join(options.preload) or "none",
        "request-spare": shlex.join(options.request_spare),
        "batch-host": options.batch_host,
        "log-dir": options.log_dir,
        "status-file": options.status_file,
        **options.passed_on,
    }
    words = [sys.executable, "-m", "outrider.cli.shell", "run"]
    words += [f"--{name}={value}" for name, value in values.items() if value is not None]
    words += {"module": ["--module"], "command": ["--no-python"], "script": []}[options.kind]
    words += [] if options.hooks else ["--no-hooks"]
    words += [] if options.prefix else ["--no-prefix"]
    if options.preflight_options is not None:
        words += ["--preflight", f"--preflight-options={shlex.join(options.preflight_options)}"]
    variables = [
        f"OUTRIDER_LAUNCH={launch}",
        f"OUTRIDER_ATTEMPT={start_of_attempt(plan.first_attempt)}",
        f"OUTRIDER_SNAPSHOTS={options.snapshots}",
        f"{SECRET_VARIABLE}={(options.secret_file or AUTO) if has_secret else NONE}",
        f"{PARENT_VARIABLE}={parent_name(os.environ)}",
        # The site selects a job's mode by these, and the spare's own allocation may have others.
        *(f"{name}={os.environ[name]}" for name in _OWNER_IN_SLURM if name in os.environ),
    ]
    mark = f"#SBATCH --comment={comment}\n" if (comment := spare_comment(launch)) else ""
    return (
        f"#!/bin/sh\n{mark}"
        "#SBATCH --open-mode=append\n"  # a requeue would empty the spare's log
        f"cd {shlex.quote(os.getcwd())} || exit\n"
        "unset SLURM_PROCID PET_NODE PET_NODE_RANK PET_LOCAL_ADDR\n"  # those of the node that asks
        f"export {shlex.join(variables)}\n"
        f"exec {shlex.join([*words, '--', *options.arguments])}\n"
    )


def endpoint_text(endpoint: tuple[str, int]) -> str:
    """Return `HOST:PORT`, as `parse_endpoint` reads it."""
    host, port = endpoint
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


# --- ranks ---


def rank_count(text: str, environment: Mapping[str, str]) -> int:
    """Return the number of ranks on this node.

    Args:
        text: a number; `gpu` or `auto`: one for each GPU that this process may use; `cpu`: one for
            each core. GPUs are counted without opening them.

    Raises:
        InputError: it is neither, or there is no GPU.
    """
    if text.isdecimal() and int(text) > 0:
        return int(text)
    if text not in ("gpu", "auto", "cpu"):
        raise InputError(f"{text!r} is not a number, gpu, cpu or auto", key="--nproc-per-node")
    gpus = _count_gpus(environment) if text != "cpu" else 0
    if text == "gpu" and not gpus:
        raise InputError("no GPU was found on this node", key="--nproc-per-node")
    return gpus or len(os.sched_getaffinity(0))


def _count_gpus(environment: Mapping[str, str]) -> int:
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"):
        if name in environment:
            return len(
                [
                    device
                    for device in environment[name].split(",")
                    if device.strip() not in ("", "-1")
                ]
            )
    return len([name for name in os.listdir("/dev") if re.fullmatch(r"nvidia\d+", name)])

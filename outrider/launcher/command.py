"""The command `outrider run`: its options are those of torchrun.

With `--watch` it also runs a whole site on this machine for as long as the job runs.
"""

import asyncio
import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from secrets import randbelow
from typing import Any, Final, TypedDict, cast

import click

from outrider.base.errors import InputError
from outrider.base.rank_environment import (
    HANG_TIMEOUT,
    RANK_VARIABLES,
    first_attempt_in,
    hang_timeout,
    job_name,
    launch_of,
    number_of,
    start_of,
)
from outrider.base.shell_commands import outrider_command
from outrider.base.system.linux import die_with_parent
from outrider.launcher import numa_binding
from outrider.launcher.agent_link import default_socket
from outrider.launcher.job_secrets import AUTO, NONE, SECRET_VARIABLE
lazy from outrider.launcher.launch_plan import LaunchOptions

#: How long the name of the first node may take to resolve, seconds.
NAME_SECONDS: Final = 300.0
#: Options of torchrun for its own parts -> the values that ask for what the launcher does, and
#: why it cannot take another.
BUILT_IN: Final = {
    "--rdzv-backend": (("static", "c10d"), "the launchers have their own rendezvous"),
    "--event-log-handler": (("null",), "the launcher produces none of torchrun's events"),
    "--logs-specs": (("default",), "the launcher writes the ranks' logs itself, see --log-dir"),
    "--print-completion": ((), "it prints a completion script for torchrun"),
    "--virtual-local-rank": ((), "Outrider tells a node's ranks and GPUs apart by LOCAL_RANK"),
}
#: Key of `--rdzv-conf` -> field of `JobPlan`.
RENDEZVOUS: Final = {
    "timeout": "node_seconds",
    "join_timeout": "node_seconds",
    "last_call_timeout": "join_seconds",
}
#: Options that a requested spare gets as they were given.
PASSED_ON: Final = (
    *("role", "numa_binding", "rdzv_conf", "signals_to_handle", "redirects", "tee"),
    *("local_ranks_filter", "duplicate_stdout_filters", "duplicate_stderr_filters"),
    *("log_line_prefix_template", "hang_timeout"),
)
#: What `--preload torch` loads. The first optimizer imports `torch._dynamo`.
TORCH: Final = (
    "torch",
    "torch.distributed",
    "torch.nn.parallel",
    "torch._dynamo",
    "outrider.sdk.automatic_steps",
)
#: Short forms that torchrun accepts, and that scripts use.
ABBREVIATIONS: Final = {"nproc": "nproc-per-node", "nnode": "nnodes"}


#: How long witnesses and agent may take to start, seconds.
START_SECONDS: Final = 60.0
#: How long they may take to end.
END_SECONDS: Final = 10.0
#: Witnesses of the configuration that `outrider up` writes.
WITNESSES: Final = 3
#: Restarts of a script that resumes, if --max-restarts is not given.
RESTARTS: Final = 3


@contextlib.contextmanager
def watched_site(say: Callable[[str], None], log_dir: Path | None = None) -> Iterator[str]:
    """Run `outrider up` in mode `act` with temporary files, and yield its agent's socket.

    Args:
        log_dir: where the site's log is kept; None: among the temporary files.

    Raises:
        InputError: it does not start, with its own last line.
    """
    # In memory, because the agent keeps copies of the ranks' states there.
    with tempfile.TemporaryDirectory(prefix="outrider-", dir="/dev/shm") as name:
        folder = Path(name).resolve()
        agent = folder / socket.gethostname() / "agent.sock"
        log = folder / "up.log"
        left_out = ("OUTRIDER_CONFIG", "SLURM_")
        environment = {
            key: text for key, text in os.environ.items() if not key.startswith(left_out)
        }
        with log.open("wb") as output:
            site = subprocess.Popen(
                [sys.executable, "-m", "outrider.cli.shell", "up", "--mode=act", "--private"],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # Ctrl-C ends the job first
                preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGTERM),  # noqa: PLW1509
            )
        try:
            deadline = time.monotonic() + START_SECONDS
            while not ((console := _console(log)) and _listens(str(agent))):
                if site.poll() is not None or time.monotonic() > deadline:
                    lines = log.read_text(errors="replace").splitlines() or ["no reason given"]
                    raise InputError(f"`outrider up` does not start: {lines[-1]}", key="--watch")
                time.sleep(0.1)
            say(f"this machine is watched; console: {console}")
            say(f"its state: {outrider_command('status', config=folder / 'outrider.toml')}")
            yield str(agent)
        finally:
            site.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                site.wait(END_SECONDS)
            if site.returncode is None:
                site.kill()
                site.wait()
            _keep_log(log, log_dir, say)


def _keep_log(log: Path, log_dir: Path | None, say: Callable[[str], None]) -> None:
    """Copy the site's log out of the folder that is removed."""
    try:
        descriptor, kept = tempfile.mkstemp(".log", "outrider-site-", log_dir)
        os.close(descriptor)
        shutil.copyfile(log, kept)
    except OSError as error:
        say(f"warning: the site's log is not kept: {error.strerror}")
    else:
        say(f"the site's log: {kept}")


def _listens(path: str) -> bool:
    """Return whether a process listens at a socket. An agent that was killed leaves its file."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(1.0)
        probe.connect(path)
        return True
    return False


def _console(log: Path) -> str:
    """Return the console's address, once all witnesses answer."""
    lines = log.read_text(errors="replace").splitlines()
    if sum(line.startswith("witness ") for line in lines) < WITNESSES:
        return ""
    return next((line.removeprefix("console: ") for line in lines if "console: " in line), "")


def _option[Function: Callable[..., Any]](
    *names: str, **settings: Any
) -> Callable[[Function], Function]:
    """Return an option that can also be set by torchrun's variable, such as `PET_NNODES`."""
    long = next(name for name in names if name.startswith("--"))
    variable = f"PET_{long[2:].replace('-', '_').upper()}"
    settings.setdefault("envvar", variable)
    return click.option(*names, **settings)


def _built_in_options[Function: Callable[..., Any]](function: Function) -> Function:
    def check(_context: click.Context, option: click.Parameter, given: str | bool | None) -> None:
        accepted, reason = BUILT_IN[option.opts[0]]
        if given and given not in accepted:
            advice = f"use {' or '.join(accepted)}" if accepted else "leave it out"
            subject = f"{given} is" if accepted else "is"
            raise InputError(
                f"{subject} not supported, because {reason}; {advice}", key=option.opts[0]
            )

    for name in BUILT_IN:
        is_flag = name == "--virtual-local-rank"
        add = _option(name, is_flag=is_flag, hidden=True, expose_value=False, callback=check)
        function = add(function)
    return function


def _say(text: str) -> None:
    click.echo(f"outrider: {text}", err=True)


class Arguments(TypedDict):
    """The command line of `outrider run`, by the names of its options."""

    nnodes: str | None
    nproc_per_node: str
    spares: int
    request_spare: str
    preflight: bool
    preflight_options: str
    join: str
    batch_host: str | None
    max_restarts: int | None
    hang_timeout: str
    rdzv_endpoint: str | None
    rdzv_id: str | None
    master_addr: str | None
    master_port: int | None
    node_rank: int | None
    local_addr: str | None
    secret_file: str | None
    standalone: bool
    node: str | None
    preload: str
    log_dir: Path | None
    no_hooks: bool
    no_prefix: bool
    log_line_prefix_template: str
    status_file: Path | None
    redirects: str
    tee: str
    local_ranks_filter: str | None
    shutdown_timeout: float
    module: bool
    no_python: bool
    run_path: bool
    start_method: str
    role: str
    numa_binding: str | None
    rdzv_conf: str
    signals_to_handle: str
    duplicate_stdout_filters: str
    duplicate_stderr_filters: str
    script: str
    arguments: tuple[str, ...]


@click.command(
    context_settings={
        "allow_interspersed_args": False,
        "token_normalize_func": lambda name: ABBREVIATIONS.get(name, name.replace("_", "-")),
    },
)
@_option(
    "--nnodes", help="Number of nodes, or MIN:MAX. Default: the nodes of the Slurm step, else 1."
)
@_option(
    "--nproc-per-node",
    default="1",
    show_default=True,
    help="Number of ranks on each node, or `gpu` for one rank per GPU.",
)
@_option(
    "--spares",
    type=int,
    default=0,
    help="How many of the nodes are kept as spares, to replace failed nodes.",
)
@_option(
    "--request-spare",
    default="",
    metavar="COMMAND",
    help="Command that requests a new spare when one is used, such as `sbatch -N1`. It receives "
    "the script to run on its standard input.",
)
@_option("--preflight", is_flag=True, help="Test the nodes first; spares replace those that fail.")
@_option(
    "--preflight-options",
    default="",
    metavar="OPTIONS",
    help="With --preflight: options of `outrider check-nodes`, such as '--rails mlx5_0,mlx5_1'.",
)
@_option("--join", default="", hidden=True)
@_option("--batch-host", hidden=True)
@_option(
    "--max-restarts",
    type=click.IntRange(0),
    help="Maximum number of restarts after failures. Restarts that the site orders do not count. "
    f"Default: {RESTARTS}. Unless a number above 0 is given, no restart replaces the checkpoint of "
    "a script that does not resume.",
)
@click.option(
    "--hang-timeout",
    envvar=HANG_TIMEOUT,
    default="",
    metavar="SECONDS|off",
    help="Restart the job after this time without a step; off: after no stall. Default: "
    f"${HANG_TIMEOUT}, else only on proof of a hang, or at its process group's time-out.",
)
@_option("--rdzv-endpoint", help="HOST:PORT of the first node. Default: from Slurm.")
@_option("--rdzv-id", help="Name of the job. Default: $OUTRIDER_JOB, else the scheduler's.")
@_option("--master-addr", help="The first node, if --rdzv-endpoint is not given.")
@_option("--master-port", type=click.IntRange(0, 65535), help="Port to use with --master-addr.")
@_option("--node-rank", type=click.IntRange(0), help="Position of this node. Default: from Slurm.")
@_option("--local-addr", help="Address at which the other nodes reach this node.")
@click.option(
    "--secret-file",
    envvar=SECRET_VARIABLE,
    metavar="FILE|auto|none",
    help="Shared secret with which the launchers authenticate each other. "
    f"Default: ${SECRET_VARIABLE}, else auto, which takes the secret from the snapshot folder, "
    "the site or the home folder. With none, anyone can join or restart the job.",
)
@_option("--standalone", is_flag=True, help="Run the job on this node only.")
@_option("--node", help="Name of this node, if several launchers run on one host.")
@_option(
    "--preload",
    default="auto",
    show_default=True,
    help="Modules to import before the ranks start: none, MODULE,.. or auto, which prepares "
    "restarts with the imports of the running ranks.",
)
@_option(
    "--log-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Save the output of every rank in this folder.",
)
@_option(
    "--watch", is_flag=True, help="Start witnesses and an agent for this machine, if it has none."
)
@_option("--no-hooks", is_flag=True, help="Do not report steps of scripts without the SDK.")
@_option(
    "--status-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the job's exit status to this file. Use it under srun, which reports the exit "
    "status of a lost node instead.",
)
@_option(
    "--redirects",
    "-r",
    default="0",
    help="Streams that are not shown on the console: 1 for output, 2 for errors, 3 for both; or "
    "for each local rank, such as 0:1,1:3.",
)
@_option("--tee", "-t", default="0", hidden=True)
@_option("--no-prefix", is_flag=True, help="Print the output of ranks unchanged, without a prefix.")
@_option(
    "--log-line-prefix-template",
    envvar=["PET_LOG_LINE_PREFIX_TEMPLATE", "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"],
    default="",
    metavar="TEMPLATE",
    help="Prefix of each line of output, with ${rank}, ${local_rank}, ${role_name} and "
    "${hostname}. Default: '[rank${rank}] ' if the job has several ranks.",
)
@_option("--local-ranks-filter", help="Show the output of these local ranks only, such as 0,1.")
@_option(
    "--shutdown-timeout",
    envvar=["PET_SHUTDOWN_TIMEOUT", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"],
    type=click.FloatRange(0),
    default=30.0,
    show_default=True,
    help="Seconds for a rank to save its state after SIGTERM.",
)
@_option("--module", "-m", is_flag=True, help="SCRIPT is a module, as with `python -m`.")
@_option("--no-python", is_flag=True, help="SCRIPT is any program.")
@_option("--run-path", is_flag=True, hidden=True)
@_option("--start-method", default="spawn", hidden=True)
@_option("--role", default="default", hidden=True)
@_option(
    "--numa-binding",
    type=click.Choice(numa_binding.MODES),
    help="Bind each rank to CPUs near the GPU of its local rank.",
)
@_option("--rdzv-conf", default="", hidden=True)
@_option("--signals-to-handle", default="", hidden=True)
@_option("--duplicate-stdout-filters", default="", hidden=True)
@_option("--duplicate-stderr-filters", default="", hidden=True)
@_option("--monitor-interval", hidden=True, expose_value=False)  # an exit is seen at once
@_option("--exit-barrier-timeout", hidden=True, expose_value=False)  # all wait for the job's end
@_built_in_options
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def run(**given: Any) -> int:
    """Start the ranks of a training job on this node, and start them again after a fault.

    Takes torchrun's options and sets the same variables. Run it once on each node, for example
    under srun. With --spares, or with more nodes than --nnodes, a spare replaces a lost node.
    """
    environment = dict(os.environ)
    # Every program that this process starts would inherit them, and look like a rank to the agent.
    # The ranks get them back as `task_variables`.
    for name in RANK_VARIABLES:
        os.environ.pop(name, None)
    options = make_options(cast(Arguments, given), environment)
    if given["preflight"]:
        from outrider.launcher.job_plan import NO_NODE
        from outrider.launcher.preflight import run_preflight

        if (result := run_preflight(options, given["spares"], environment, _say)) is None:
            return NO_NODE
        options = replace(options, preflight=result)
    if not given["watch"] or _listens(options.agent):
        return _run(options)
    if options.plan.nodes_max > 1 or given["spares"]:
        raise InputError("is for one machine; several nodes need an agent each", key="--watch")
    with watched_site(_say, options.log_dir) as agent:
        plan = replace(options.plan, guards_orders=options.plan.guards_checkpoints)
        config = Path(agent).parents[1] / "outrider.toml"
        return _run(replace(options, plan=plan, agent=agent, watched_config=config))


def _run(options: LaunchOptions) -> int:
    from outrider.launcher.node import Launcher
    from outrider.launcher.transport import LauncherError

    async def serve() -> int:
        return await Launcher(options, _say).run()

    try:
        return asyncio.run(serve())
    except LauncherError as error:
        raise InputError(str(error)) from None


def make_options(given: Arguments, environment: dict[str, str]) -> LaunchOptions:
    """Return the launcher's options, from those of the command line and the scheduler's.

    Raises:
        InputError: an option is invalid.
    """
    from outrider.launcher import launch_plan as parts
    from outrider.launcher.job_plan import JobPlan
    from outrider.snapshots.layout import job_folder, why_not_a_folder

    if why := why_not_a_folder(environment.get("OUTRIDER_SNAPSHOTS", "")):
        raise InputError(why, key="OUTRIDER_SNAPSHOTS")
    tasks = environment.get("SLURM_STEP_TASKS_PER_NODE") or "1"  # such as 8(x2),4
    if any(count.partition("(")[0] != "1" for count in tasks.split(",")):
        raise InputError("srun must start one launcher a node: add --ntasks-per-node=1")
    kind: parts.Kind = "module" if given["module"] else "script"
    if given["no_python"]:
        kind = "command"
    if given["run_path"]:
        kind = "script"
        if given["start_method"] != "spawn":  # torchrun uses it only with this option
            raise InputError("must be spawn: each rank is a new interpreter", key="--start-method")
    script = Path(given["script"])
    if kind == "script" and not script.is_file():
        raise InputError("no such script", file=str(script))
    allocated = 1 if given["standalone"] else parts.allocated_nodes(environment)
    counts = parts.node_counts(given["nnodes"] or str(allocated), given["spares"])
    endpoint = _endpoint(given, environment, several=counts[1] > 1 or bool(given["spares"]))
    ranks = parts.rank_count(given["nproc_per_node"], environment)
    if environment.get("OMP_NUM_THREADS") is None and ranks > 1:
        own = {"OMP_NUM_THREADS": "1"}  # as torchrun does
    else:
        own = {}
    if given["hang_timeout"]:
        own[HANG_TIMEOUT] = given["hang_timeout"]
    job = given["rdzv_id"] or job_name(environment) or "job"
    if root := environment.get("OUTRIDER_SNAPSHOTS"):
        try:
            job_folder(root, job)
        except ValueError as error:
            raise InputError(
                str(error), key="--rdzv-id" if given["rdzv_id"] else "OUTRIDER_JOB"
            ) from None
    master_port = given["master_port"]
    plan = JobPlan(
        job=job,
        nodes_min=counts[0],
        nodes_max=counts[1],
        max_restarts=RESTARTS if given["max_restarts"] is None else given["max_restarts"],
        guards_checkpoints=not given["max_restarts"],
        has_snapshots=bool(environment.get("OUTRIDER_SNAPSHOTS")),
        # Adapters take a number above Slurm's ids for one that no scheduler knows.
        launch=launch_of(environment) or str(2**30 + randbelow(2**30)),
        first_attempt=first_attempt_in(start_of(environment)),
        master_port=None if endpoint and endpoint[1] == master_port else master_port,
        hang_seconds=hang_timeout(own),
        grace_seconds=given["shutdown_timeout"],
        **_rendezvous_times(given["rdzv_conf"]),
    )
    request_spare = _words(given["request_spare"], "--request-spare")
    preflight_options = _words(given["preflight_options"], "--preflight-options")
    if preflight_options and not given["preflight"]:
        raise InputError("needs --preflight", key="--preflight-options")
    join = tuple(
        parts.parse_endpoint(endpoint, "--join")
        for endpoint in given["join"].split(",")
        if endpoint
    )
    binding = given["numa_binding"]
    shown = _shown_streams(given, ranks)
    filters = (given["duplicate_stdout_filters"], given["duplicate_stderr_filters"])
    log_dir = given["log_dir"]
    if not log_dir and (any(filters) or {given["redirects"], given["tee"]} != {"0"}):
        log_dir = Path(tempfile.mkdtemp(prefix="outrider-logs-"))
        _say(f"the output of this node's ranks is kept in {log_dir}")
    secret_file, secrets = _given_secrets(given["secret_file"] or "")
    if endpoint and not join:
        parts.wait_for_name(endpoint[0], NAME_SECONDS, _say)
    return parts.LaunchOptions(
        plan=plan,
        node=given["node"] or environment.get("SLURMD_NODENAME") or socket.gethostname(),
        address=given["local_addr"] or parts.own_address(endpoint),
        endpoint=endpoint,
        ranks=ranks,
        node_rank=_node_rank(given, environment),
        kind=kind,
        arguments=[given["script"], *given["arguments"]],
        preload=_preload(given["preload"], kind),
        prefix=not given["no_prefix"],
        prefix_template=given["log_line_prefix_template"],
        agent=default_socket(environment),
        # A rank may change its working directory before it attaches.
        snapshots=(root := environment.get("OUTRIDER_SNAPSHOTS", "")) and os.path.abspath(root),
        batch_host=given["batch_host"] or ("" if join else parts.batch_host(environment)),
        request_spare=request_spare,
        join=join,
        log_dir=log_dir,
        hooks=not given["no_hooks"],
        status_file=given["status_file"],
        shown=shown,
        filters=filters,
        signals=tuple(_signals(given["signals_to_handle"])),
        role=given["role"],
        passed_on={name.replace("_", "-"): given.get(name) or None for name in PASSED_ON},
        cpus=numa_binding.cpus_of_ranks(binding, ranks) if binding else [],
        environment=own,
        secret_file=secret_file,
        given_secrets=secrets,
        task_variables={name: environment[name] for name in RANK_VARIABLES & environment.keys()},
        preflight_options=preflight_options if given["preflight"] else None,
    )


def _rendezvous_times(text: str) -> dict[str, Any]:
    times = {}
    for item in text.replace(" ", "").replace(",", " ").split():
        key, _, seconds = item.partition("=")
        if key not in RENDEZVOUS:
            raise InputError(
                f"{key} is not supported, because the launchers have their own rendezvous; "
                f"it takes {', '.join(RENDEZVOUS)}",
                key="--rdzv-conf",
            )
        if not seconds.isdecimal():
            raise InputError(f"{item} is not a whole number of seconds", key="--rdzv-conf")
        times[RENDEZVOUS[key]] = float(seconds)
    return times


def _signals(text: str) -> Iterator[signal.Signals]:
    for name in text.replace(",", " ").split():
        if name in signal.Signals.__members__.keys() - {"SIGKILL", "SIGSTOP", "SIGCHLD", "SIGCLD"}:
            yield signal.Signals[name]
        else:
            raise InputError(
                f"{name} is no signal that can be passed on", key="--signals-to-handle"
            )


def _words(text: str, key: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(text))
    except ValueError as error:
        raise InputError(str(error), key=key) from None


def _given_secrets(setting: str) -> tuple[str, tuple[bytes, ...]]:
    """Return `--secret-file` as a spare can use it, and the file's content. Raises InputError."""
    if setting in ("", AUTO, NONE):
        return setting, ()
    from outrider.config.security import read_secrets

    return os.path.abspath(setting), tuple(map(bytes.fromhex, read_secrets(Path(setting))))


def _endpoint(
    given: Arguments, environment: dict[str, str], *, several: bool
) -> tuple[str, int] | None:
    """Return where the first node coordinates; None: this launcher is alone."""
    from outrider.launcher.launch_plan import first_endpoint, parse_endpoint

    if given["standalone"]:
        return None
    if given["rdzv_endpoint"]:
        return parse_endpoint(given["rdzv_endpoint"], "--rdzv-endpoint")
    if given["master_addr"] and several:
        host, port = parse_endpoint(given["master_addr"], "--master-addr")
        return host, given["master_port"] or port  # it distinguishes two jobs on one host
    found = first_endpoint(environment)
    if found is None and several:
        raise InputError(
            "is needed for several nodes outside Slurm: HOST:PORT of the first one",
            key="--rdzv-endpoint",
        )
    return found


def _node_rank(given: Arguments, environment: dict[str, str]) -> int | None:
    if given["node_rank"] is not None:
        return given["node_rank"]
    slurm = number_of(environment, "SLURM_NODEID")
    return slurm if slurm is not None else number_of(environment, "JOB_COMPLETION_INDEX")


def _preload(text: str, kind: str) -> tuple[str, ...] | None:
    if text == "none" or kind == "command":
        return ()
    if text == "auto":
        return None
    names = [name.strip() for name in text.split(",") if name.strip()]
    return tuple(dict.fromkeys([*names, *(TORCH if "torch" in names else ())]))


def _shown_streams(given: Arguments, ranks: int) -> tuple[int, ...]:
    """Return the streams of each local rank that the console shows, in torchrun's numbers."""
    selected = _local_ranks(given["local_ranks_filter"])
    redirected = _streams(given["redirects"], ranks, "--redirects")
    copied = _streams(given["tee"], ranks, "--tee")
    return tuple(
        (3 - redirected[rank]) | copied[rank] if selected is None or rank in selected else 0
        for rank in range(ranks)
    )


def _streams(text: str, ranks: int, key: str) -> list[int]:
    if re.fullmatch("[0-3]", text):
        return [int(text)] * ranks
    if not re.fullmatch(r"(\d+:[0-3](,|$))*", text):
        raise InputError(f"{text!r} is neither 0 to 3 nor a list such as 0:1,1:3", key=key)
    given = {int(rank): int(streams) for rank, streams in re.findall(r"(\d+):(\d)", text)}
    return [given.get(rank, 0) for rank in range(ranks)]


def _local_ranks(shown: str | None) -> frozenset[int] | None:
    """Return the local ranks whose output is shown; None: all."""
    if not shown:
        return None
    try:
        return frozenset(int(rank) for rank in shown.split(","))
    except ValueError:
        raise InputError(
            f"{shown!r} is not a list of numbers", key="--local-ranks-filter"
        ) from None

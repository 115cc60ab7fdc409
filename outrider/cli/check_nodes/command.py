"""The command `outrider check-nodes`."""

import asyncio
import contextlib
import importlib.util
import os
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click
import msgspec
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn

from outrider.base.command_line.options import config_option, reject_nan
from outrider.base.command_line.terminal import progress_bar
from outrider.base.errors import InputError, OutriderError
from outrider.base.hostlist import expand
from outrider.base.rank_environment import number_of
from outrider.cli.check_nodes.criteria import Criteria
from outrider.cli.check_nodes.messages import RAILS_MAX, CheckEnd
from outrider.cli.check_nodes.output import as_json, as_text, node_results
from outrider.cli.check_nodes.records import CheckVerdict
from outrider.cli.check_nodes.settings import CheckSettings
from outrider.config.fleet import FleetSection
from outrider.config.security import read_secrets
from outrider.config.site import read_config
from outrider.launcher.job_secrets import AUTO, NONE, SECRET_VARIABLE, JobSecrets, default_sources
from outrider.launcher.launch_plan import PORT, allocated_nodes, parse_endpoint, slurm_address
from outrider.launcher.preflight import PORT_OFFSET, NodeResult

#: First of the 1,000 ports that Slurm jobs take by their number.
SLURM_PORT: Final = PORT + PORT_OFFSET
#: How many of a Slurm step's nodes may coordinate, one after another.
SLURM_COORDINATORS: Final = 3
_JOB: Final = "check-nodes"
_SECONDS: Final = click.FloatRange(0, 86400, min_open=True)


@click.command("check-nodes", context_settings={"show_default": True})
@click.option("--nodes", metavar="HOSTLIST", help="All nodes. Default: those of the Slurm step.")
@click.option(
    "--nnodes", type=click.IntRange(1), help="Number of nodes, if their names are not known."
)
@click.option("--node", help="Name of this node. Default: Slurm's, else the host name.")
@click.option(
    "--rdzv-endpoint",
    metavar="HOST:PORT,..",
    help="Nodes that can coordinate the test. The first one that responds is used. Default: from "
    "Slurm.",
)
@click.option(
    "--gpus",
    type=click.IntRange(1, RAILS_MAX),
    help="Number of GPUs that each node must have, and that are tested.",
)
@click.option("--cpu", "on_cpu", is_flag=True, help="Test CPUs and gloo instead of GPUs.")
@click.option(
    "--rails",
    metavar="NIC,..",
    help="Network devices to test, in the order of their GPUs. Default: the device that NCCL "
    "chooses for each GPU.",
)
@click.option(
    "--min-gpu-speed",
    type=click.FloatRange(0, 1),
    default=Criteria.gpu_share_min,
    callback=reject_nan,
    help="Minimum speed of a GPU, as a fraction of the speed of its peers.",
)
@click.option(
    "--min-link-speed",
    type=click.FloatRange(0, 1),
    default=Criteria.link_share_min,
    callback=reject_nan,
    help="Minimum bandwidth of a collective, as a fraction of the bandwidth of its peers.",
)
@click.option(
    "--min-port-speed",
    type=click.FloatRange(0, 1),
    default=Criteria.port_share_min,
    callback=reject_nan,
    help="Minimum bandwidth between two nodes, as a fraction of the rate of their RDMA ports.",
)
@click.option(
    "--min-nvlink-speed",
    type=click.FloatRange(0, 1),
    default=Criteria.nvlink_share_min,
    callback=reject_nan,
    help="Minimum bandwidth over NVSwitches, as a fraction of the rate of a GPU's NVLinks.",
)
@click.option(
    "--timeout",
    type=_SECONDS,
    default=60,
    callback=reject_nan,
    help="Time-out of one test, in seconds.",
)
@click.option(
    "--join-timeout",
    type=_SECONDS,
    default=120,
    callback=reject_nan,
    help="Seconds after which a node that has not started the test is reported as absent.",
)
@click.option(
    "--secret-file",
    envvar=SECRET_VARIABLE,
    default=AUTO,
    metavar="FILE|auto|none",
    help="Shared secret with which the nodes authenticate each other. auto: use the secret in "
    "the snapshot folder or the home folder.",
)
@config_option
@click.option("--json", "wants_json", is_flag=True, help="Print the result as one JSON object.")
@click.option(
    "--for-site",
    is_flag=True,
    help="For `[alerts.spare_check]`: test only idle GPUs, and report on this node alone.",
)
@click.option("--for-launcher", is_flag=True, hidden=True)
def check_nodes(
    *,
    nodes: str | None,
    nnodes: int | None,
    node: str | None,
    rdzv_endpoint: str | None,
    gpus: int | None,
    on_cpu: bool,
    rails: str | None,
    min_gpu_speed: float,
    min_link_speed: float,
    min_port_speed: float,
    min_nvlink_speed: float,
    timeout: float,
    join_timeout: float,
    secret_file: str,
    config: Path | None,
    wants_json: bool,
    for_site: bool,
    for_launcher: bool,
) -> int:
    """Test the GPUs and links of idle nodes, and report the faulty nodes.

    Run it once on each node, for example under srun, with the job's torch and NCCL settings. It
    needs no running Outrider services. If the configuration has a `[fleet]` section, it can also
    identify a faulty switch.

    The exit status is 0 if all nodes passed, 1 if not, and 2 if they could not be tested. With
    --for-site it is 0 if this node passed, 1 if it failed, and 75 if there is no result for this
    node.
    """
    environment = os.environ
    node = node or environment.get("SLURMD_NODENAME") or socket.gethostname()
    names = _names(nodes, nnodes, environment)
    if names and node not in names:
        raise InputError(f"this node, {node}, is not among them; set --node", key="--nodes")
    count = len(names) or nnodes or 1
    if for_site and wants_json:
        raise InputError("prints one line, and cannot be used with --json", key="--for-site")
    if rdzv_endpoint and not names and nnodes is None:
        raise InputError("needs --nodes or --nnodes", key="--rdzv-endpoint")
    if for_site and names and not rdzv_endpoint and "SLURM_JOB_ID" not in environment:
        rdzv_endpoint = ",".join(f"{name}:{SLURM_PORT}" for name in names[:SLURM_COORDINATORS])
    fleet = read_config(config).get(FleetSection).nodes if config else ()
    settings = CheckSettings(
        node=node,
        names=names,
        count=count,
        endpoints=_endpoints(rdzv_endpoint, names, count, environment),
        on_cpu=on_cpu,
        join_seconds=join_timeout,
        timeout_seconds=timeout,
        criteria=Criteria(
            gpus=gpus or 0,
            nics=_nics(rails),
            gpu_share_min=min_gpu_speed,
            link_share_min=min_link_speed,
            port_share_min=min_port_speed,
            nvlink_share_min=min_nvlink_speed,
            topology={entry.node: entry for entry in fleet},
        ),
        needs_idle_gpus=for_site and not on_cpu,
    )
    secrets = _secrets(secret_file, count, environment)
    if importlib.util.find_spec("torch") is None:
        raise OutriderError(f"check-nodes needs the job's torch, which {sys.executable} lacks")
    try:
        result = _run(settings, secrets, ends_with_caller=for_site)
    except OutriderError as error:
        result = CheckEnd(2, str(error))
    if for_site:
        return _report_for_site(result, node)
    if isinstance(result, CheckEnd):
        status = result.status
        # srun joins the output of all nodes, and the coordinator has printed the verdict.
        if status == 2 or (result.text and "SLURM_STEP_ID" not in environment):
            click.echo(f"outrider: {result.text}", err=True)
    else:
        status = int(not result.has_passed)
        click.echo(as_json(result) if wants_json else as_text(result), err=for_launcher)
    if for_launcher:
        click.echo(msgspec.json.encode(_own_result(result, node)).decode())
    return status


def _own_result(result: CheckVerdict | CheckEnd, node: str) -> NodeResult:
    if isinstance(result, CheckEnd):
        return msgspec.structs.replace(result.own, reason=result.own.reason or result.text)
    return node_results(result).get(node, NodeResult("unknown"))


def _report_for_site(result: CheckVerdict | CheckEnd, node: str) -> int:
    own = _own_result(result, node)
    with contextlib.suppress(BrokenPipeError):
        os.write(1, f"{own.reason}\n".encode())
    return {"passed": 0, "failed": 1}.get(own.result, os.EX_TEMPFAIL)


def _run(
    settings: CheckSettings, secrets: JobSecrets | None, *, ends_with_caller: bool
) -> CheckVerdict | CheckEnd:
    from outrider.cli.check_nodes.idle import fail_when_caller_leaves
    from outrider.cli.check_nodes.roles import run_check

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    with progress_bar(*columns, TimeElapsedColumn(), disable=not sys.stderr.isatty()) as bar:
        task = bar.add_task("checking nodes", total=settings.count)

        def show(title: str, done: int, total: int) -> None:
            bar.update(task, description=title, completed=done, total=total)

        async def check() -> CheckVerdict | CheckEnd:
            work = [asyncio.create_task(run_check(settings, secrets, show))]
            if ends_with_caller:
                work.append(asyncio.create_task(fail_when_caller_leaves()))
            done, _ = await asyncio.wait(work, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()

        return asyncio.run(check())


def _names(given: str | None, count: int | None, environment: Mapping[str, str]) -> tuple[str, ...]:
    tasks = environment.get("SLURM_STEP_TASKS_PER_NODE") or "1"  # such as 8(x2),4
    if any(number.partition("(")[0] != "1" for number in tasks.split(",")):
        raise InputError("srun must start one check a node: add --ntasks-per-node=1")
    if given is None and count != 1 and allocated_nodes(environment) > 1:
        given = environment.get("SLURM_STEP_NODELIST")
    if given is None:
        return ()
    try:
        names = tuple(dict.fromkeys(expand(given)))
    except ValueError as error:
        raise InputError(str(error), key="--nodes") from None
    if not names:
        raise InputError("names no node", key="--nodes")
    if count not in (None, len(names)):
        raise InputError(f"is {count}, but the list of nodes has {len(names)}", key="--nnodes")
    return names


def _endpoints(
    given: str | None, names: tuple[str, ...], count: int, environment: Mapping[str, str]
) -> tuple[tuple[str, int], ...]:
    if count == 1:
        return (("127.0.0.1", 0),)
    if given:
        return tuple(parse_endpoint(text, "--rdzv-endpoint") for text in given.split(","))
    if (job := number_of(environment, "SLURM_JOB_ID")) is None or not names:
        raise InputError(
            "is needed for several nodes outside Slurm: HOST:PORT of the first one",
            key="--rdzv-endpoint",
        )
    port = SLURM_PORT + job % 1000
    return tuple((slurm_address(name), port) for name in names[:SLURM_COORDINATORS])


def _nics(given: str | None) -> tuple[str, ...]:
    nics = () if given is None else tuple(name.strip() for name in given.split(","))
    if not all(nics) or len(set(nics)) < len(nics) or len(nics) > RAILS_MAX:
        raise InputError(f"{given!r} is not a list of 1 to {RAILS_MAX} devices", key="--rails")
    return nics


def _secrets(setting: str, count: int, environment: Mapping[str, str]) -> JobSecrets | None:
    if setting == NONE:
        return None
    if setting and setting != AUTO:
        values = tuple(map(bytes.fromhex, read_secrets(Path(setting))))
    elif count == 1:
        values = (os.urandom(32),)
    else:
        snapshots = environment.get("OUTRIDER_SNAPSHOTS", "")
        return JobSecrets(_JOB, default_sources(_JOB, snapshots, agent=""))
    return JobSecrets(_JOB, {setting: lambda: values})

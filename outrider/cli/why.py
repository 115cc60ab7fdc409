"""`outrider why`: show where the ranks of a running job are."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Final

import click
import msgspec

from collectors.agent.jobs.job_motion import JobMotion
from collectors.agent.jobs.outside_view import read_counters, take_stacks
from collectors.processes import Processes
from collectors.runtime.tcp_traffic import TcpTraffic
from collectors.runtime.types import CallTracker, CollectorContext, FoundRank, Readings
from outrider.base.command_line.options import config_option
from outrider.base.errors import InputError, OutriderError
from outrider.base.rank_environment import RANK_VARIABLES
from outrider.config.collectors import CollectorsSection
from outrider.config.site import read_config
from outrider.model.job_keys import id_of, job_id_of, name_of
from outrider.parsers.dumps.job_stacks import JobStacks, has_stack
from outrider.signals import ActivityPayload
lazy from detectors.witness.api.client import Client

#: Longest wait for a witness, or for the nodes of a Slurm job, seconds.
WAIT_SECONDS: Final = 10.0


@click.command()
@click.argument("job", required=False)
@config_option
@click.option("--pid", type=click.IntRange(min=1), help="Read this process, in place of a job.")
@click.option("--part", is_flag=True, hidden=True)  # for each node of a Slurm job
def why(job: str | None, config: Path | None, pid: int | None, part: bool) -> None:
    """Show why JOB is stuck: which rank the others wait for, in which function and line.

    JOB is its scheduler's id or its name. It needs no change, and is not stopped. With a token of a
    site, the agents read it for its team or an operator. Without one, this reads your own jobs:
    a Slurm job on all of its nodes, and otherwise those on this machine.
    """
    if job and pid:
        raise click.UsageError("give JOB or --pid, not both")
    if job and config and not part:
        client = Client(read_config(config), WAIT_SECONDS)
        task = _in_slurm(job) if "_" in job else None  # a site has an array's task by its number
        with contextlib.suppress(InputError):  # most owners can read no token
            click.echo("\n".join(client.ask("/v1/why", {"job": task[0] if task else job})["lines"]))
            return
    node = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    if job and not part and (answers := _from_slurm(job)):
        _show(answers)
        return
    jobs = _local_jobs(job, pid, node)
    if not jobs and not part:
        what = f"process {pid}" if pid else f"job {job}" if job else "job"
        advice = "" if pid else "; name a process with --pid, or use a site's token"
        raise OutriderError(f"no {what} of yours runs on this machine{advice}")
    for key, ranks in jobs.items():
        if part:
            click.echo(msgspec.json.encode({node: _read(ranks)}).decode())
        else:
            click.echo(f"{name_of(key)}:")
            _show({node: _read(ranks)})


def _show(answers: dict[str, ActivityPayload]) -> None:
    ranks = {rank for answer in answers.values() for place in answer.places for rank in place.ranks}
    stacks = JobStacks(answers, len(ranks))
    click.echo("\n".join(stacks.lines()))
    if os.geteuid() and not all(has_stack(rank.place) for rank in stacks.stall.ranks.values()):
        click.echo("Where the kernel lets only root read Python's stacks, use sudo or a site.")


def _local_jobs(job: str | None, pid: int | None, node: str) -> dict[str, list[FoundRank]]:
    """Return the ranks on this machine that the caller may read, by their job's key."""
    if pid:
        uid = path.stat().st_uid if (path := Path(f"/proc/{pid}")).exists() else -1
        ranks = [FoundRank(f"process {pid}", program=pid, uid=uid)] if uid >= 0 else []
    else:
        context = CollectorContext(node=node, boot="", state_dir="", section=CollectorsSection())
        processes = Processes(context, CallTracker())
        outcome = processes.read(time.monotonic())
        processes.close()
        ranks = outcome.ranks if isinstance(outcome, Readings) else []
    jobs = defaultdict(list)
    for rank in ranks:
        is_meant = not job or job in (name_of(rank.job), job_id_of(id_of(rank.job)))
        if is_meant and rank.program != os.getpid() and os.geteuid() in (0, rank.uid):
            jobs[rank.job].append(rank)
    return jobs


def _read(ranks: list[FoundRank]) -> ActivityPayload:
    """Return the stacks of a job's ranks, and what has moved while they were taken."""
    pids = [pid for rank in ranks for pid in rank.processes]
    motion = JobMotion(time.monotonic())

    def count() -> None:
        for source, counters in read_counters(pids, TcpTraffic()).items():
            motion.add_counters(source, counters, time.monotonic(), len(pids))

    count()
    payload, _ = take_stacks(ranks, {})
    count()
    payload.sources = motion.sources
    return payload


def _slurm(*command: str) -> subprocess.CompletedProcess[str]:
    """Run a command of Slurm without the variables of another allocation, which shape a step."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("SLURM_") or name == "SLURM_CONF"
    }
    try:
        return subprocess.run(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise OutriderError(f"{command[0]} gives no answer") from error


def _in_slurm(job: str) -> tuple[str, str] | None:
    """Return a job's own number and its count of nodes. Raise OutriderError if it does not run."""
    if not (job.replace("_", "").isdecimal() and shutil.which("squeue")):
        return None
    listed = _slurm("squeue", "-h", "-j", job, "-o", "%i %A %D %T").stdout.split()
    if len(listed) > 4 and "_" in listed[0]:
        raise OutriderError(f"job {job} is an array; name one of its tasks, as {job}_INDEX")
    if len(listed) != 4:
        return None
    _, number, nodes, state = listed
    if state != "RUNNING":
        raise OutriderError(f"job {job} does not run: it is {state.lower()}")
    return number, nodes


def _from_slurm(job: str) -> dict[str, ActivityPayload]:
    """Read a Slurm job in a step of its own, which only its owner may start; empty: it is none."""
    if (found := _in_slurm(job)) is None:
        return {}
    number, nodes = found
    # Agents take no process without the variables of a rank for one.
    unset = [f"--unset={name}" for name in sorted(RANK_VARIABLES)]
    step = (f"--jobid={number}", "--overlap", f"-N{nodes}", f"-n{nodes}", "--ntasks-per-node=1")
    own = (sys.executable, "-P", "-m", "outrider.cli.shell", "why", "--part", number)
    done = _slurm("srun", *step, "--gres=none", "--mpi=none", "--chdir=/", "env", *unset, *own)
    answers: dict[str, ActivityPayload] = {}
    for line in done.stdout.splitlines():
        if line.startswith('{"'):
            answers |= msgspec.json.decode(line, type=dict[str, ActivityPayload])
    if not answers:
        reason = done.stderr.strip().partition("\n")[0] or "it runs no ranks"
        raise OutriderError(f"job {job} cannot be read: {reason}")
    return answers

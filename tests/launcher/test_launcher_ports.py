"""Only a job's own launchers are heard on its ports."""

import contextlib
import json
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launchers import RUN, SECONDS, end, is_open, plain_environment, until
from support.time_limits import NO_AGENT, patient

from drills.harness.ports import free_port
from outrider.config.security import write_secret
from tests.collectors.agent_site import Site

pytestmark = pytest.mark.real

SCRIPT = """
import os, pathlib, time
pathlib.Path("started-{OUTRIDER_ATTEMPT}-{RANK}".format(**os.environ)).touch()
while not os.path.exists("end"):
    time.sleep(0.05)
"""
JOIN = {"type": "join", "job": "job", "node": "x", "address": "::1", "port": 1, "ranks": 1}
RESTART = {"type": "restart", "attempt": 1, "fence": 99_000_000_000}
CLAIM = {"type": "claim", "launch": "", "address": "::1", "port": 1, "strength": [9, 9, True, ""]}
GIVES_UP_SOON = {"outrider.launcher.transport:TIMEOUT_SECONDS": 0.1}


class Job:
    """Launchers on nodes that share nothing but what a test gives them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = free_port()
        self.limits: dict[str, float] = {}
        self.launchers: list[subprocess.Popen[str]] = []
        (folder / "train.py").write_text(SCRIPT)

    def environment(self, node: str) -> dict[str, str]:
        own = {"HOME": str(self.folder / node), "OUTRIDER_AGENT": str(self.folder / "none")}
        return plain_environment() | own

    def run(self, node: str, *command: str, **variables: str) -> subprocess.Popen[str]:
        limits = self.limits | ({} if "OUTRIDER_AGENT" in variables else NO_AGENT)
        launcher = subprocess.Popen(
            command,
            env=self.environment(node) | patient(limits) | variables,
            cwd=self.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.launchers.append(launcher)
        return launcher

    def start(self, number: int, *options: str, **variables: str) -> subprocess.Popen[str]:
        place = (f"--rdzv-endpoint=127.0.0.1:{self.port}", f"--node=n{number}", "--nnodes=2")
        launcher = self.run(f"n{number}", *RUN, *place, *options, "train.py", **variables)
        until(lambda: is_open(self.port) or launcher.poll() is not None)
        return launcher

    def wait_for_attempt(self, attempt: int, ranks: int = 2) -> None:
        until(lambda: len(list(self.folder.glob(f"started-{attempt}-*"))) == ranks)

    def finish(self, *launchers: subprocess.Popen[str]) -> str:
        (self.folder / "end").touch()
        results = [end(launcher) for launcher in launchers]
        assert {status for status, _, _ in results} == {0}, results
        return "".join(errors for _, _, errors in results)


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    made = Job(tmp_path)
    yield made
    for launcher in made.launchers:
        with launcher:
            launcher.kill()


def ports_of(process: subprocess.Popen[str]) -> list[int]:
    """Return the TCP ports at which a process listens. Format: proc_net(5)."""
    sockets = set()
    for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            sockets.add(os.readlink(descriptor))
    tables = Path(f"/proc/{process.pid}/net").glob("tcp*")
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    own = (row for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets)
    return [int(row[1].rpartition(":")[2], 16) for row in own]


def ask(port: int, *lines: dict[str, object]) -> bytes:
    """Send lines as a launcher without a secret does; return the first line of the answer."""
    with socket.create_connection(("127.0.0.1", port), SECONDS) as connection:
        connection.sendall(b"".join(json.dumps(line).encode() + b"\n" for line in lines))
        with connection.makefile("rb") as answer:
            return answer.readline()


def assert_refuses_strangers(*launchers: subprocess.Popen[str]) -> None:
    ports = [port for launcher in launchers for port in ports_of(launcher)]
    assert len(ports) >= len(launchers)
    for port in ports:
        for lines in ([RESTART], [JOIN | {"master_port": 1}, RESTART], [CLAIM]):
            assert b"need a secret" in ask(port, *lines)


def test_a_job_of_one_node_has_no_port(job: Job) -> None:
    launcher = job.run("n0", *RUN, "train.py")
    job.wait_for_attempt(1, ranks=1)
    assert ports_of(launcher) == []
    job.finish(launcher)


@pytest.mark.slow(quick=["HOME"])
@pytest.mark.parametrize("shared", ["OUTRIDER_SNAPSHOTS", "HOME", "OUTRIDER_SECRET_FILE", "site"])
def test_nodes_that_share_one_thing_are_protected(job: Job, shared: str) -> None:
    with contextlib.ExitStack() as resources:
        variables = {shared: str(job.folder / "shared")}
        if shared == "OUTRIDER_SECRET_FILE":
            write_secret(job.folder / "shared")
        if shared == "site":
            site = Site(job.folder, 1)
            resources.callback(site.close)
            site.start()
            until(site.socket.exists)
        launchers = []
        for number in range(2):
            if shared == "site":  # two agents with one key, and snapshots on each node's own disk
                variables = agent_of(site, number) | {"OUTRIDER_SNAPSHOTS": f"disk-{number}"}
            launchers.append(job.start(number, **variables))
        job.wait_for_attempt(1)
        assert_refuses_strangers(*launchers)
        assert "restart" not in job.finish(*launchers)


def agent_of(site: Site, number: int) -> dict[str, str]:
    if not number:
        return {"OUTRIDER_AGENT": str(site.socket)}
    text = site.config.read_text().replace('"n1"', '"n2"')
    for port in (site.udp_port, site.metrics_port):
        text = text.replace(f"= {port}\n", f"= {free_port()}\n")
    (site.folder / "n2.toml").write_text(text)
    command = [*RUN[:-1], "agent", "--config", str(site.folder / "n2.toml"), "--node", "n2"]
    site.processes.append(
        subprocess.Popen(command, env=os.environ | patient(), stderr=subprocess.DEVNULL)
    )
    path = site.folder / "run/n2/agent.sock"
    until(path.exists)
    return {"OUTRIDER_AGENT": str(path)}


@pytest.mark.slow
def test_a_deputy_and_the_spare_that_it_asks_for_keep_the_secret(job: Job) -> None:
    write_secret(job.folder / "secret")
    request = "--request-spare=sh -c 'cat > part && mv part spare.sh'"
    options = ("--secret-file=secret", "--nnodes=3", "--spares=1", "--max-restarts=3", request)
    first, second = (job.start(n, *options, f"--node-rank={n}") for n in range(2))
    job.wait_for_attempt(1)
    third = job.start(2, *options, "--node-rank=2")  # earlier, it could overtake the second
    assert any("waits as a spare" in line for line in third.stderr)
    first.kill()
    job.wait_for_attempt(2)
    until((job.folder / "spare.sh").exists)
    assert (job.folder / "secret").read_text().strip() not in (job.folder / "spare.sh").read_text()
    spare = job.run("n3", "sh", "spare.sh")
    assert any("waits as a spare" in line for line in spare.stderr)
    assert_refuses_strangers(second, third, spare)
    job.finish(second, third, spare)


@pytest.mark.slow
def test_nodes_that_share_nothing_are_told_what_to_do(job: Job) -> None:
    job.limits = GIVES_UP_SOON
    job.start(0)
    status, _, errors = end(job.start(1))
    assert status == 2
    (line,) = errors.splitlines()
    assert "no secret in common" in line and "--secret-file" in line


@pytest.mark.slow
def test_a_launcher_obeys_no_coordinator_without_the_secret(job: Job) -> None:
    """A stranger may take the endpoint's port first, and speak as a launcher without a secret."""
    job.limits = GIVES_UP_SOON
    with socket.create_server(("127.0.0.1", job.port)) as server:
        launcher = job.start(1)
        server.settimeout(0.1)
        while launcher.poll() is None:
            with contextlib.suppress(OSError), server.accept()[0] as connection:
                connection.recv(4096)
                connection.sendall(b'{"type": "finish", "code": 42}\n')
    status, _, errors = end(launcher)
    assert status == 2 and "proves no secret" in errors


@pytest.mark.slow
def test_a_job_that_is_to_have_no_secret_admits_launchers_without_one(job: Job) -> None:
    launchers = [job.start(number, OUTRIDER_SECRET_FILE="none") for number in range(2)]
    job.wait_for_attempt(1)
    assert ask(job.port, {"type": "ping"}) == b"\n"
    spare = job.start(2, f"--join=127.0.0.1:{job.port}", OUTRIDER_SECRET_FILE="none")
    assert any("waits as a spare" in line for line in spare.stderr)
    assert job.finish(*launchers).count("this job has no secret") == 2


def test_a_secret_file_that_others_can_read_is_refused(job: Job) -> None:
    write_secret(job.folder / "secret")
    (job.folder / "secret").chmod(0o644)
    status, _, errors = end(job.start(0, "--secret-file=secret"))
    assert status == 2 and "chmod 600" in errors and len(errors.splitlines()) == 1


@pytest.mark.slow
def test_only_ranks_get_the_variables_of_the_launchers_task(job: Job) -> None:
    program = job.folder / "bin/scontrol"
    program.parent.mkdir()
    program.write_text('#!/bin/sh\necho "$2: $SLURM_PROCID$SLURM_LOCALID" >> seen; touch done\n')
    program.chmod(0o755)
    rank = "import os, time\nwhile not os.path.exists('done'): time.sleep(0.05)\n"
    (job.folder / "rank.py").write_text(rank + "print(os.environ['SLURM_PROCID'])")
    task = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"}
    variables = task | {"PATH": f"{program.parent}:{os.environ['PATH']}", "HOME": str(job.folder)}
    place = (f"--rdzv-endpoint=127.0.0.1:{job.port}", "--nnodes=2")
    launchers = [job.run(n, *RUN, *place, f"--node={n}", "rank.py", **variables) for n in "ab"]
    assert sorted(end(launcher)[1] for launcher in launchers) == ["[rank0] 0\n", "[rank1] 0\n"]
    assert (job.folder / "seen").read_text() == "config: \n"

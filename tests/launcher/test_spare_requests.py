"""A lost node leads to one request for another, which is withdrawn when it is not needed."""

import asyncio
import json
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from support.launchers import SECONDS, Start

from drills.harness.ports import free_port
from outrider.launcher import spare_requests
from outrider.launcher.coordinator import MISSING_SECONDS
from outrider.launcher.messages import RestartOrder
from outrider.launcher.spare_requests import SpareRequests
from tests.launcher.test_coordinator import SimulatedJob, SimulatedLauncher


class Queue:
    """Stand-ins for sbatch and scancel, which note their calls."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.log: list[str] = []
        self.tasks: list[asyncio.Task] = []
        self.answer("scancel", "true")
        self.answer("sbatch", "echo Submitted batch job 7")
        self.requests = self.with_program("sbatch")

    def with_program(self, name: str) -> SpareRequests:
        return SpareRequests([name, "--exclude={lost}"], str, self.log.append, self._spawn)

    def _spawn(self, work) -> asyncio.Task:
        self.tasks.append(asyncio.ensure_future(work))
        return self.tasks[-1]

    def answer(self, name: str, code: str) -> None:
        path = self._folder / name
        path.write_text(f'#!/bin/sh\necho {name} "$@" >> {self._folder}/calls\n{code}\n')
        path.chmod(0o755)

    async def calls(self, lines: int) -> list[str]:
        """Return the calls, once the log has so many lines."""
        async with asyncio.timeout(SECONDS):
            while len(self.log) < lines:
                await asyncio.sleep(0.01)
        return (self._folder / "calls").read_text().splitlines()


@pytest.fixture
async def queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Queue]:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(spare_requests, "WITHDRAW_SECONDS", SECONDS)
    made = Queue(tmp_path)
    yield made
    for task in made.tasks:
        task.cancel()


async def test_one_request_for_each_loss_of_a_node(queue: Queue) -> None:
    for _ in range(2):
        queue.requests.on_waiting({"n1"})
        queue.requests.on_waiting({"n1"})
        queue.requests.on_attempt({"n1"})
    assert await queue.calls(2) == ["sbatch --exclude=n1"] * 2
    await queue.requests.close()
    assert len(queue.tasks) == len(await queue.calls(2)) == 2, "the job may go on elsewhere"


@pytest.mark.parametrize(
    ("program", "output", "cancelled"),
    [
        ("sbatch", "7", ["scancel --state=PENDING 7"]),
        ("sbatch", "7;big", ["scancel --state=PENDING --clusters=big 7"]),
        ("wrapper", "Submitted batch job 7", ["scancel --state=PENDING 7"]),
        ("wrapper", "7", []),
    ],
)
async def test_request_is_withdrawn_when_the_node_is_back(queue, program, output, cancelled):
    queue.answer(program, f"echo '{output}'")
    requests = queue.with_program(program)
    requests.on_waiting({"n1"})
    await queue.calls(1)
    requests.on_attempt(set())
    await requests.close()
    assert await queue.calls(1) == [f"{program} --exclude=n1", *cancelled]


async def test_end_of_the_job_withdraws_requests_and_stops_their_tries(queue: Queue) -> None:
    queue.answer("sbatch", '[ "$1" = --exclude=n1 ] && echo Submitted batch job 7')
    queue.requests.on_attempt({"n1", "n2"})
    await queue.calls(2)
    queue.requests.on_job_end()
    await queue.requests.close()
    assert all(task.done() for task in queue.tasks)
    assert (await queue.calls(3)).count("scancel --state=PENDING 7") == 1


async def test_tries_end_only_when_the_job_no_longer_waits(queue: Queue, monkeypatch) -> None:
    monkeypatch.setattr(spare_requests, "REQUEST_WAITS_SECONDS", (0.0, 0.0))
    queue.answer("sbatch", "exit 1")
    queue.requests.on_waiting({"n1"})
    assert len(await queue.calls(3)) >= 3
    queue.requests.on_attempt({"n1"})
    await asyncio.wait_for(queue.tasks[0], SECONDS)


@pytest.mark.parametrize("is_ordered", [False, True])
def test_job_without_a_spare_names_the_node_that_it_waits_for(is_ordered: bool) -> None:
    job = SimulatedJob(nodes=3)
    if is_ordered:
        job.send("n0", RestartOrder(attempt=1, fence=9, without=("n1",)))
    else:
        job.kill("n1")
    job.wait(2)
    assert not job.running_on and not job.coordinator.missing_nodes(job.now)
    job.wait(MISSING_SECONDS)
    assert job.coordinator.missing_nodes(job.now) == {"n1"}
    job.join(SimulatedLauncher("n3", 3, is_requested=True))
    assert job.running_on == ("n0", "n3", "n2") and not job.coordinator.missing_nodes(job.now)


def test_no_node_is_requested_before_the_first_attempt() -> None:
    job = SimulatedJob(nodes=1, nodes_min=2, nodes_max=2)
    job.wait(2 * MISSING_SECONDS)
    assert not job.running_on and not job.coordinator.missing_nodes(job.now)


@pytest.mark.slow(quick=["port"])
@pytest.mark.real
@pytest.mark.parametrize("lacks", ["", "command", "port", "slurm"])
def test_site_learns_whether_the_launchers_request_nodes(start: Start, tmp_path, lacks) -> None:
    options = {
        "command": "--request-spare=true",
        "port": f"--rdzv-endpoint=127.0.0.1:{free_port()}",
    }
    options.pop(lacks, None)
    variables = {"PATH": str(tmp_path)} | ({} if lacks == "slurm" else {"SLURM_JOB_ID": "7"})
    path = f"/proc/{os.getpid()}/fd/{(folder := os.open(tmp_path, os.O_PATH))}/agent"
    with socket.socket(socket.AF_UNIX) as agent:
        agent.bind(path)  # `tmp_path` may be too long for a socket
        agent.listen()
        agent.settimeout(SECONDS)
        start("input()", "--secret-file=none", *options.values(), agent=path, variables=variables)
        with agent.accept()[0] as connection, connection.makefile("rb") as lines:
            assert json.loads(lines.readline())["hello"] == "launcher"
            connection.sendall(b'{"ok": true, "node": "n0"}\n')
            assert json.loads(lines.readline())["job"]["requests_nodes"] == (not lacks)
    os.close(folder)

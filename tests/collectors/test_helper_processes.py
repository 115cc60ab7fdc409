"""Helpers inherit a rank's variables, and are still never reported as ranks."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from support.launchers import RUN, plain_environment, until

from collectors.processes import DISCOVERY_SECONDS, Processes
from collectors.runtime.pidfd import process_state
from collectors.runtime.process_tree import ProcessInfo, ProcessTree
from collectors.runtime.types import CallTracker, CollectorContext, LocalRank, RankUpdate, Readings
from detectors.witness.intake.job_membership import JobAssembler
from outrider.config.collectors import CollectorsSection
from outrider.signals import Signal

TASK = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2"}
COPIED = TASK | {"RANK": "0", "WORLD_SIZE": "2"}
WORKER = COPIED | {"TORCHELASTIC_RUN_ID": "none"}
POD = {"KUBERNETES_SERVICE_HOST": "api", "JOB_COMPLETION_INDEX": "0", "JOBSET_NAME": "j"}
OF_LAUNCHER = WORKER | {"OUTRIDER_LAUNCHER": "1"}


def process(
    pid: int, parent: int, environment: dict[str, str], command: str = "python"
) -> ProcessInfo:
    return ProcessInfo(pid, parent, pid, command, environment)


LAUNCHER = replace(process(10, 1, TASK), is_launcher=True)
WARM = process(11, 10, {})
SHELL = process(10, 1, TASK, "bash")


@pytest.mark.parametrize(
    ("processes", "roots"),
    [
        pytest.param([LAUNCHER, process(12, 10, TASK, "scontrol")], [], id="child of a launcher"),
        pytest.param(
            [LAUNCHER, WARM, process(12, 11, {}), process(13, 12, OF_LAUNCHER)],
            [],
            id="child of a forked rank",
        ),
        pytest.param([process(13, 1, OF_LAUNCHER)], [], id="orphan of a forked rank"),
        pytest.param(
            [LAUNCHER, WARM, process(12, 11, OF_LAUNCHER), process(13, 12, OF_LAUNCHER)],
            [12],
            id="command of a launcher",
        ),
        pytest.param(
            [
                process(9, 1, TASK, "bash"),
                replace(LAUNCHER, parent=9),
                process(12, 9, COPIED, "nvidia-smi"),
            ],
            [],
            id="beside a launcher",
        ),
        pytest.param(
            [process(10, 1, TASK), process(11, 10, COPIED, "wandb-core")],
            [10],
            id="trainer that sets RANK itself",
        ),
        pytest.param(
            [SHELL, process(11, 10, COPIED), process(12, 10, TASK, "tee")], [10], id="pipeline"
        ),
        pytest.param(
            [process(10, 1, WORKER), process(11, 10, WORKER | {"RANK": "1"})],
            [10],
            id="worker that numbers a helper",
        ),
        pytest.param(
            [process(10, 5, WORKER), replace(process(11, 1, WORKER), cpu_ticks=9)],
            [10],
            id="daemon",
        ),
        pytest.param(
            [process(10, 5, POD, "sidecar"), replace(process(11, 5, POD), cpu_ticks=9)],
            [11],
            id="sidecar",
        ),
        pytest.param(
            [
                SHELL,
                process(11, 10, TASK, "monitor"),
                process(12, 10, TASK),
                process(13, 12, WORKER),
            ],
            [13],
            id="beside torchrun",
        ),
        pytest.param(
            [
                process(10, 1, TASK),
                process(11, 10, COPIED),
                process(12, 10, COPIED | {"RANK": "1"}),
            ],
            [11, 12],
            id="launcher that nobody listed",
        ),
        pytest.param(
            [
                process(10, 1, TASK | {"SLURM_STEP_NUM_TASKS": "1"}),
                process(11, 1, TASK | {"SLURM_STEP_ID": "1", "SLURM_PROCID": "1"}),
                process(12, 1, {"SLURM_JOB_ID": "7", "SLURM_PROCID": "0"}, "squeue"),
            ],
            [11],
            id="smaller step, and batch script",
        ),
    ],
)
def test_only_what_was_started_as_a_rank_is_one(
    processes: list[ProcessInfo], roots: list[int]
) -> None:
    assert sorted(rank.root for rank in ProcessTree(processes).ranks) == roots


#: Says its pid in a file with its name, and ends with a code when `NAME.end` exists.
PROGRAM = """
import os, subprocess, sys, time
name, code, *child = sys.argv[1:]
if child:
    subprocess.Popen([sys.executable, "-S", __file__, *child], start_new_session=True)
while name == "trainer" and time.process_time() < 0.3:
    pass
with open(name + ".part", "w") as file:
    file.write(str(os.getpid()))
os.rename(name + ".part", name)
while not os.path.exists(name + ".end") and os.path.exists(__file__):
    time.sleep(0.01)
sys.exit(int(code))
"""
RUN_PROGRAM = f"{sys.executable} -S program.py"


class Node:
    """The collector on this machine's processes, of which it takes those of one job."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "program.py").write_text(PROGRAM)
        socket = str(folder / "agent.sock")
        section = CollectorsSection(ranks_of_socket=socket)
        context = CollectorContext(node="n1", boot="b", state_dir=str(folder), section=section)
        self.collector = Processes(context, CallTracker())
        self.environment = plain_environment() | {"OUTRIDER_AGENT": socket, "OUTRIDER_JOB": "j"}
        self.signals: list[Signal] = []
        self.children: list[subprocess.Popen[bytes]] = []
        self._now = 0.0

    def start(self, *command: str, **variables: str) -> subprocess.Popen[bytes]:
        environment = self.environment | variables
        child = subprocess.Popen(command, env=environment, cwd=self.folder, start_new_session=True)
        self.children.append(child)
        return child

    def read(self) -> None:
        self._now += DISCOVERY_SECONDS
        outcome = self.collector.read(self._now)
        assert isinstance(outcome, Readings)
        self.signals += outcome.signals

    def see(self, name: str) -> int:
        until((self.folder / name).exists)
        self.read()
        return int((self.folder / name).read_text())

    def end(self, name: str, and_process: subprocess.Popen[bytes] | None = None) -> None:
        pid = int((self.folder / name).read_text())
        (self.folder / f"{name}.end").touch()
        for process_id in (pid, *([and_process.pid] if and_process else [])):
            until(lambda awaited=process_id: process_state(awaited) in ("", "Z"))
        self.read()

    def exits(self) -> list[object]:
        return [signal.value for signal in self.signals if signal.kind == "process_exit"]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    made = Node(tmp_path)
    yield made
    (tmp_path / "program.py").unlink()
    made.collector.close()
    for child in made.children:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()


@pytest.mark.slow(quick=["srun"])
@pytest.mark.real
@pytest.mark.parametrize(
    ("variables", "exports"),
    [(TASK, ""), (TASK, "export RANK=0;"), (WORKER, ""), ({}, "export RANK=0;")],
    ids=["srun", "srun with RANK", "torchrun", "by hand"],
)
def test_commands_before_and_beside_the_trainer_end_no_rank(
    node: Node, variables: dict[str, str], exports: str
) -> None:
    script = f"{RUN_PROGRAM} before 3; {RUN_PROGRAM} beside 4 & {RUN_PROGRAM} trainer 5; exit $?"
    shell = node.start("bash", "-c", exports + script, **variables)
    node.see("before")
    node.end("before")
    node.see("beside")
    node.see("trainer")
    node.end("beside")
    assert node.exits() == []
    node.end("trainer", shell)
    assert node.exits() == [5]


@pytest.mark.real
def test_a_trainer_that_fails_in_a_pipeline_is_not_taken_for_finished(node: Node) -> None:
    if tuple(map(int, os.uname().release.split(".")[:2])) < (6, 15):
        pytest.skip("the exit code of a reaped process needs Linux 6.15")
    shell = node.start("bash", "-c", f"{RUN_PROGRAM} trainer 5 | cat", **TASK)
    node.see("trainer")
    node.end("trainer", shell)
    assert (node.exits(), shell.wait()) == ([5], 0)


@pytest.mark.real
def test_a_worker_that_outlives_its_rank_does_not_become_it(node: Node) -> None:
    node.start(*RUN_PROGRAM.split(), "trainer", "5", "worker", "6", **WORKER)
    node.see("trainer")
    node.see("worker")
    node.end("trainer")
    node.read()
    node.end("worker")
    assert node.exits() == [5]


@pytest.mark.real
def test_the_wrapper_of_a_rank_with_the_sdk_has_no_exit_of_its_own(node: Node) -> None:
    script = f"{RUN_PROGRAM} trainer 0; {RUN_PROGRAM} after 7; exit $?"
    shell = node.start("bash", "-c", script, **TASK)
    rank = LocalRank(job="j", rank=0, slot=0, attempt=1, pid=node.see("trainer"))
    node.collector.on_update(RankUpdate(ranks=[rank]))
    node.collector.on_update(RankUpdate())
    node.end("trainer")
    node.see("after")
    node.end("after", shell)
    assert node.exits() == []


@pytest.mark.real
def test_a_subprocess_of_a_launchers_rank_is_not_reported(node: Node) -> None:
    node.start(*RUN, "--preload=none", "program.py", "trainer", "0", "helper", "8")
    node.see("helper")
    node.end("helper")
    assert node.signals == []


#: Runs a command to its end. As torchrun, it gives it a worker's variables and a session.
PARENT = """
import os, subprocess, sys
role, *command = sys.argv[1:]
variables = {"RANK": "0", "WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "none"}
worker = variables if role == "torchrun" else {}
subprocess.run(command, env=os.environ | worker, start_new_session=bool(worker))
"""
TRAINER = f"{RUN_PROGRAM} trainer 0"
TORCHRUN = f"{sys.executable} -S parent.py torchrun"


@pytest.mark.real
@pytest.mark.parametrize(
    ("command", "in_script"),
    [
        (f"exec {TRAINER}", False),
        (f"{TRAINER}; cp a b", True),
        (f"true; exec {TORCHRUN} {TRAINER}", False),
        (f"{TORCHRUN} {TRAINER}; cp a b", True),
        (f"exec {TORCHRUN} bash -c '{TRAINER}; cp a b'", True),
        (f"exec {sys.executable} -S parent.py pipeline {TORCHRUN} {TRAINER}", True),
        (f"set -m; {TORCHRUN} {TRAINER}; cp a b", True),
        (f"setsid -w {TORCHRUN} {TRAINER}; cp a b", True),
    ],
    ids=[
        "rank",
        "shell",
        "torchrun",
        "shell above it",
        "shell below it",
        "program above it",
        "job control",
        "own session",
    ],
)
def test_a_job_is_reported_with_the_script_that_waits_for_it(node, command, in_script):
    (node.folder / "parent.py").write_text(PARENT)
    variables = {} if TORCHRUN in command else {"RANK": "0", "WORLD_SIZE": "1"}
    node.start("bash", "-c", command, **variables)
    node.see("trainer")
    (report,) = (signal for signal in node.signals if signal.kind == "job")
    assert report.data.get("in_script", False) == in_script


def test_a_script_on_one_node_counts_for_the_whole_job():
    assembler = JobAssembler()
    for rank, extra in enumerate([{"in_script": True}, {}]):
        data = {"members": [[rank, 0]], "world": 2, **extra}
        job = assembler.add(Signal(t=0.0, kind="job", node=f"n{rank}", job="j", value=1, data=data))
    assert job.data["in_script"]

"""Ranks found by their environment, their exits and process states. Formats: proc(5)."""

import contextlib
import os
import signal
import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from support.launchers import plain_environment, until

from collectors.processes import (
    Processes,
    ProcessInfo,
    belongs_to_node,
    expand_nodes,
    expand_tasks,
    identify_rank,
    parse_environment,
    slurm_slots,
)
from collectors.runtime.process_tree import ProcessTree, parse_stat
from collectors.runtime.types import (
    CallTracker,
    CollectorContext,
    LocalRank,
    Outcome,
    RankUpdate,
    Readings,
)
from outrider.config.collectors import CollectorsSection
from outrider.signals import Signal

TORCHRUN = {
    "RANK": "5",
    "LOCAL_RANK": "1",
    "WORLD_SIZE": "8",
    "TORCHELASTIC_RUN_ID": "run7",
    "TORCHELASTIC_RESTART_COUNT": "2",
}
SLURM = {
    "SLURM_JOB_ID": "42",
    "SLURM_PROCID": "3",
    "SLURM_LOCALID": "1",
    "SLURM_RESTART_COUNT": "1",
}
KUBERNETES = {
    "KUBERNETES_SERVICE_HOST": "10.0.0.1",
    "JOB_COMPLETION_INDEX": "6",
    "HOSTNAME": "llm-train-6-abcde",
}


def process(pid: int, parent: int = 1, command: str = "python", **environment: str) -> ProcessInfo:
    return ProcessInfo(pid, parent, 100 + pid, command, environment)


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        (TORCHRUN, ("run7", 5, 3, 1, "torchrun")),
        (SLURM, ("slurm-42", 3, 2, 1, "slurm")),
        ({**SLURM, **TORCHRUN}, ("slurm-42", 5, 4, 1, "torchrun")),
        (KUBERNETES, ("llm-train", 6, 1, None, "kubernetes")),
        (
            {"OUTRIDER_JOB": "j1", "OUTRIDER_ATTEMPT": "4", "RANK": "0"},
            ("j1", 0, 4, None, "outrider"),
        ),
    ],
    ids=["torchrun", "slurm", "torchrun in slurm", "kubernetes", "outrider"],
)
def test_identifies_rank_by_its_launchers_variables(
    environment: dict[str, str], expected: tuple[object, ...]
) -> None:
    found = identify_rank(process(10, **environment))
    assert found is not None
    assert (found.job, found.rank, found.attempt, found.gpu, found.launcher) == expected


@pytest.mark.parametrize(
    "environment",
    [{}, {"RANK": "x", "TORCHELASTIC_RUN_ID": "r"}, {"RANK": "1"}, {"SLURM_JOB_ID": "1"}],
    ids=["nothing", "no number", "no job", "no rank"],
)
def test_other_processes_are_no_ranks(environment: dict[str, str]) -> None:
    assert identify_rank(process(10, **environment)) is None


def test_processes_of_a_batch_script_are_no_ranks() -> None:
    script = {**SLURM, "SLURM_PROCID": "0", "SLURM_NTASKS": "8"}
    assert identify_rank(process(10, **script)) is None
    assert identify_rank(process(10, **script, SLURM_STEP_ID="0")) is not None
    assert identify_rank(process(10, **{**script, "SLURM_NTASKS": "1"})) is not None


def test_excludes_data_loaders_and_launchers() -> None:
    processes = [
        process(10, 1, "slurmstepd", **SLURM),
        process(11, 10, "bash", **SLURM),
        process(12, 11, "python", **SLURM),
        process(13, 12, "pt_data_worker", **SLURM),
    ]
    assert [found.pid for found in ProcessTree(processes).ranks] == [12]


def test_excludes_torchruns_own_process_under_slurm() -> None:
    processes = [
        process(10, 1, "torchrun", **SLURM),
        process(11, 10, "python", **{**SLURM, **TORCHRUN}),
        process(12, 10, "python", **{**SLURM, **TORCHRUN, "RANK": "6", "LOCAL_RANK": "2"}),
    ]
    assert [(found.pid, found.rank) for found in ProcessTree(processes).ranks] == [(11, 5), (12, 6)]


def test_excludes_ranks_of_other_emulated_nodes() -> None:
    ours = "/dev/shm/run/n1/agent.sock"
    theirs = "/dev/shm/run/n2/agent.sock"
    assert belongs_to_node(process(1, OUTRIDER_AGENT=ours), "n1") and belongs_to_node(
        process(1), "n1"
    )
    assert not belongs_to_node(process(1, OUTRIDER_AGENT=theirs), "n1")


@pytest.mark.parametrize("other", ["", "/dev/shm/b/vm/agent.sock"])
def test_the_agent_of_a_watched_job_leaves_other_jobs_alone(other: str) -> None:
    own = "/dev/shm/a/vm/agent.sock"
    assert belongs_to_node(process(1, OUTRIDER_AGENT=own), "vm", own)
    assert not belongs_to_node(process(1, OUTRIDER_AGENT=other), "vm", own)


def test_parses_stat_with_unusual_command_names() -> None:
    tail = " S 77 " + " ".join(["0"] * 17) + " 9999 0"
    assert parse_stat(f"12 (a) b (c){tail}") == ("a) b (c", "S", 77, 9999)
    for junk in ("", "12", "12 (x) S", "12 (x) S a b", "\x00"):
        assert parse_stat(junk) is None


def test_keeps_only_known_variables() -> None:
    assert parse_environment("RANK=3\0SECRET_TOKEN=abc\0junk\0=x\0") == {"RANK": "3"}


@pytest.mark.parametrize(
    ("expression", "names"),
    [
        ("gpu[0-2]", ["gpu0", "gpu1", "gpu2"]),
        ("gpu[08-10,3],login1", ["gpu08", "gpu09", "gpu10", "gpu3", "login1"]),
        ("a[1-2]-ib,b", ["a1-ib", "a2-ib", "b"]),
        ("n1", ["n1"]),
        ("", []),
        ("gpu[3-1]", []),
        ("gpu[x]", []),
        ("gpu[0-99999999]", []),
    ],
)
def test_expands_slurm_node_lists(expression: str, names: list[str]) -> None:
    assert expand_nodes(expression) == names


@pytest.mark.parametrize(
    ("expression", "tasks"), [("8(x2),4", [8, 8, 4]), ("1", [1]), ("", []), ("x", []), ("8(x", [])]
)
def test_expands_slurm_tasks(expression: str, tasks: list[int]) -> None:
    assert expand_tasks(expression) == tasks


SLURM_JOB = {"SLURM_JOB_NODELIST": "gpu[0-1]", "SLURM_TASKS_PER_NODE": "2(x2)", "SLURM_NTASKS": "4"}


@pytest.mark.parametrize(
    ("environment", "slots"),
    [
        (SLURM_JOB, [("gpu0", 0), ("gpu0", 1), ("gpu1", 0), ("gpu1", 1)]),
        ({**SLURM_JOB, "SLURM_NTASKS": "5"}, []),
        (
            {
                **SLURM_JOB,
                "SLURM_TASKS_PER_NODE": "1(x2)",
                "RANK": "3",
                "WORLD_SIZE": "4",
                "LOCAL_WORLD_SIZE": "2",
            },
            [("gpu0", 0), ("gpu0", 1), ("gpu1", 0), ("gpu1", 1)],
        ),
        ({"SLURM_JOB_NODELIST": "gpu0", "SLURM_TASKS_PER_NODE": "12"}, [("gpu0", 0)]),
        ({"SLURM_JOB_NODELIST": "gpu[0-1]", "SLURM_TASKS_PER_NODE": "1(x2)"}, []),
        ({}, []),
    ],
    ids=["srun", "inconsistent sum", "torchrun", "script", "script of two nodes", "nothing"],
)
def test_derives_slots_from_slurm_variables(
    environment: dict[str, str], slots: list[tuple[str, int]]
) -> None:
    assert slurm_slots(environment) == slots


@pytest.mark.parametrize(
    "environment",
    [
        {
            "SLURM_JOB_NODELIST": "n[1-20000]",
            "SLURM_TASKS_PER_NODE": "256(x20000)",
            "SLURM_NTASKS": "5120000",
        },
        {
            "SLURM_JOB_NODELIST": "n[1-20000]",
            "SLURM_TASKS_PER_NODE": "256(x20000)",
            "SLURM_NTASKS": "7",
        },
        {"SLURM_JOB_NODELIST": "n1", "SLURM_TASKS_PER_NODE": "9999", "SLURM_NTASKS": "9999"},
        {
            "SLURM_JOB_NODELIST": "n1",
            "RANK": "0",
            "LOCAL_WORLD_SIZE": "9" * 4000,
            "WORLD_SIZE": "9" * 4000,
        },
    ],
    ids=[
        "consistent",
        "inconsistent",
        "a node of thousands",
        "a number of thousands of digits",
    ],
)
def test_rejects_huge_jobs_without_using_memory(environment: dict[str, str]) -> None:
    """Any process on the node may set such variables; the agent must stay below 60 MiB."""
    tracemalloc.start()
    assert slurm_slots(environment) == []
    assert tracemalloc.get_traced_memory()[1] < 8 << 20
    tracemalloc.stop()


class Bench:
    """A collector on this machine's /proc."""

    def __init__(self, folder: Path) -> None:
        socket = str(folder / "agent.sock")
        section = CollectorsSection(ranks_of_socket=socket)
        context = CollectorContext(node="n1", boot="b", state_dir=str(folder), section=section)
        self.collector = Processes(context, CallTracker())
        self._environment = plain_environment() | {"OUTRIDER_AGENT": socket}
        self.children: list[subprocess.Popen[bytes]] = []
        self.now = 0.0

    def rank(self, job: str, number: int, **more: str) -> subprocess.Popen[bytes]:
        return self.start(TORCHELASTIC_RUN_ID=job, RANK=str(number), LOCAL_RANK="0", **more)

    def start(self, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        program = "import time; print(flush=True); time.sleep(3600)"
        child = subprocess.Popen(
            [sys.executable, "-S", "-c", program, *words],
            env=self._environment | variables,
            stdout=subprocess.PIPE,
        )
        assert child.stdout is not None
        child.stdout.readline()
        self.children.append(child)
        return child

    def read(self, seconds: float = 10.0) -> list[Signal]:
        self.now += seconds
        outcome: Outcome = self.collector.read(self.now)
        assert isinstance(outcome, Readings)
        return list(outcome.signals)

    def close(self) -> None:
        self.collector.close()
        for child in self.children:
            child.kill()
            child.wait()
            assert child.stdout is not None
            child.stdout.close()


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    made = Bench(tmp_path)
    yield made
    made.close()


@pytest.mark.real
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSEGV])
def test_reports_exit_with_its_code(bench: Bench, number: int) -> None:
    child = bench.rank("odjob1", 3)
    assert bench.read() == []
    child.send_signal(number)
    (found,) = until(lambda: bench.read(0.1))
    assert (found.kind, found.job, found.rank, found.process) == (
        "process_exit",
        "odjob1",
        3,
        child.pid,
    )
    assert found.value == -number
    assert bench.read(10.0) == []


@pytest.mark.real
def test_reports_exit_once_if_another_rank_starts_before_it_is_reaped(bench: Bench) -> None:
    child = bench.rank("odjob1", 3)
    assert bench.read() == []
    child.kill()
    until(lambda: bench.read(0.0))
    bench.rank("odjob2", 0)
    assert bench.read(0.0) + bench.read(0.0) + bench.read(10.0) == []


@pytest.mark.real
def test_reports_the_exit_of_a_rank_whose_last_thread_ends_after_a_search(bench: Bench) -> None:
    child = bench.rank("odjob1", 3)
    assert bench.read() == []
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    epoll = bench.collector._epoll
    with patch.object(bench.collector, "_epoll", Mock(wraps=epoll, poll=lambda seconds: [])):
        assert bench.read(10.0) == []
    assert [(found.kind, found.value) for found in bench.read(0.1)] == [("process_exit", -9)]


@pytest.mark.real
def test_reports_stopped_and_continued_rank(bench: Bench) -> None:
    child = bench.rank("odjob2", 0)
    bench.read()
    child.send_signal(signal.SIGSTOP)
    (found,) = until(lambda: bench.read(1.5))
    assert (found.kind, found.data["event"], found.rank) == ("kernel", "process_stopped", 0)
    assert bench.read(2.0) == []
    child.send_signal(signal.SIGCONT)
    (found,) = until(lambda: bench.read(0.1))
    assert found.data["event"] == "process_running"


@pytest.mark.real
def test_ignores_exits_of_ranks_that_use_the_sdk(bench: Bench) -> None:
    child = bench.rank("odjob3", 1)
    bench.read()
    bench.collector.on_update(
        RankUpdate(ranks=[LocalRank(job="odjob3", rank=1, slot=1, attempt=1, pid=child.pid)])
    )
    child.kill()
    child.wait()
    assert bench.read(0.1) == []


@pytest.mark.real
def test_describes_a_job_again_whose_next_program_follows_at_once(bench: Bench) -> None:
    child = bench.rank("odjob5", 0, WORLD_SIZE="1")
    assert [found.kind for found in bench.read()] == ["job"]
    child.kill()
    until(lambda: bench.read(0.0))
    bench.rank("odjob5", 0, WORLD_SIZE="1")
    assert [found.kind for found in bench.read()] == ["job"]


@pytest.mark.real
def test_reports_slots_of_a_slurm_job_once(bench: Bench) -> None:
    bench.rank("run", 3, SLURM_JOB_ID="odjob4", LOCAL_WORLD_SIZE="2", WORLD_SIZE="4", **SLURM_JOB)
    (found,) = bench.read()
    assert (found.kind, found.job, found.data["slots"]) == (
        "job",
        "slurm-odjob4",
        [("gpu0", 0), ("gpu0", 1), ("gpu1", 0), ("gpu1", 1)],
    )
    assert found.data["synchronous"] is False
    assert bench.read() == []


@pytest.mark.real
@pytest.mark.parametrize(("rank", "lists"), [(0, 1), (8, 0), (5000, 1), (9999, 0)])
def test_few_nodes_list_all_ranks_of_a_large_slurm_job(bench: Bench, rank, lists) -> None:
    large = SLURM_JOB | {"SLURM_JOB_NODELIST": "gpu[0-1249]", "WORLD_SIZE": "10000"}
    bench.rank("run", rank, SLURM_JOB_ID="odjob4", LOCAL_WORLD_SIZE="8", **large)
    (report,) = bench.read()
    assert len(report.data.get("nodes", ())) == 1250 * lists
    if not lists:
        assert [member for member, _ in report.data["members"]] == [rank] and report.data["listed"]
    assert "slots" not in report.data and bench.read() == []


@pytest.mark.real
def test_the_users_of_launchers_are_reported(bench: Bench, tmp_path: Path) -> None:
    pid = bench.start("/usr/bin/outrider", "run", "train.py").pid
    (tmp_path / str(pid)).symlink_to(f"/proc/{pid}")
    section = CollectorsSection(proc_root=str(tmp_path))
    context = CollectorContext(node="n1", boot="b", state_dir="/", section=section)
    with contextlib.closing(Processes(context, CallTracker())) as collector:
        assert collector.read(0.0).launcher_users == [os.getuid()]


def test_a_launcher_under_srun_is_not_a_rank(bench: Bench) -> None:
    variables = {"SLURM_JOB_ID": "odjob9", "SLURM_PROCID": "0", **SLURM_JOB}
    launcher = bench.start("/usr/bin/outrider", "run", "train.py", **variables)
    found = bench.read()
    launcher.kill()
    launcher.wait()
    assert found + bench.read(0.1) == []

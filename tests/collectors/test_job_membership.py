"""Jobs without the SDK: members, world size, attempt and pod from the ranks' environment."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.launchers import SECONDS
from support.time_limits import patient

from collectors.processes import Processes, ProcessInfo, identify_rank
from collectors.runtime.process_tree import ProcessTree
from collectors.runtime.tenants import pod_uid
from collectors.runtime.types import CallTracker, CollectorContext, LocalRank, RankUpdate, Readings
from detectors.witness.intake.job_membership import JobAssembler
from drills.harness.ports import free_port
from outrider.base.rank_environment import (
    kubernetes_name,
    restarts_differ_by_node,
    torchrun_name,
    world_of,
)
from outrider.config.collectors import CollectorsSection
from outrider.signals import Signal

ELASTIC = {
    "RANK": "2",
    "LOCAL_RANK": "0",
    "WORLD_SIZE": "4",
    "LOCAL_WORLD_SIZE": "2",
    "GROUP_RANK": "1",
    "GROUP_WORLD_SIZE": "2",
    "TORCHELASTIC_RUN_ID": "run7",
    "TORCHELASTIC_RESTART_COUNT": "1",
    "MASTER_ADDR": "n1",
    "MASTER_PORT": "29500",
}
POD = {
    "KUBERNETES_SERVICE_HOST": "10.0.0.1",
    "JOB_COMPLETION_INDEX": "1",
    "HOSTNAME": "llm-1-abcde",
    "JOBSET_NAME": "llm",
}
CGROUP = (
    "0::/kubepods.slice/kubepods-pod1b4e28ba_2fa1_11d2_883f_0016d3cca427.slice/"
    "cri-containerd-77.scope\n"
)


class FakeProc:
    """A /proc with ranks."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "self").mkdir(parents=True)

    def add(
        self,
        pid: int,
        cgroup: str = "",
        command: str = "python",
        parent: int = 1,
        **environment: str,
    ) -> None:
        folder = self.root / str(pid)
        folder.mkdir()
        (folder / "stat").write_text(
            f"{pid} ({command}) S {parent} " + " ".join(["0"] * 17) + f" {100 + pid} 0\n"
        )
        (folder / "environ").write_text(
            "\0".join(f"{name}={value}" for name, value in environment.items())
        )
        (folder / "cgroup").write_text(cgroup)


def read_jobs(
    root: Path, monkeypatch: pytest.MonkeyPatch, update: RankUpdate | None = None
) -> tuple[Processes, list[Signal]]:
    monkeypatch.setattr(
        "collectors.processes.open_pidfd",
        lambda pid, start_ticks: os.open("/dev/null", os.O_RDONLY),
    )
    made = Processes(
        CollectorContext(
            node="n2", boot="b", state_dir="/", section=CollectorsSection(proc_root=str(root))
        ),
        CallTracker(),
    )
    monkeypatch.setattr(made, "_epoll", _NoEvents())
    made.on_update(update or RankUpdate())
    outcome = made.read(100.0)
    assert isinstance(outcome, Readings)
    return made, [signal for signal in outcome.signals if signal.kind == "job"]


class _NoEvents:
    def register(self, *_: Any) -> None: ...

    def poll(self, _: float) -> list[tuple[int, int]]:
        return []


def test_reports_local_members_and_world_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proc = FakeProc(tmp_path)
    proc.add(10, **ELASTIC)
    proc.add(11, **{**ELASTIC, "RANK": "3", "LOCAL_RANK": "1"})
    _, (job,) = read_jobs(tmp_path, monkeypatch)
    assert (job.job, job.value, job.data["base"]) == ("run7", 2, 1)
    assert (job.data["world"], job.data["members"], job.data["told_by"]) == (
        4,
        [(2, 0), (3, 1)],
        "torchrun",
    )
    assert job.data["synchronous"] is False and "slots" not in job.data


def test_a_slurm_job_is_reported_beside_another_users_with_its_name_and_its_id(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proc = FakeProc(tmp_path)

    def start(slurm_job: int, user: int, **launch: str) -> None:
        cgroup = f"0::/system.slice/slurmstepd.scope/job_{slurm_job}/step_0\n"
        proc.add(slurm_job, cgroup, OUTRIDER_JOB="j", RANK="0", WORLD_SIZE="1", **launch)
        (tmp_path / f"{slurm_job}/status").write_text(f"Name:\tpython\nUid:\t{user}\t{user}\n")

    start(40, 1001)
    start(41, 1001, OUTRIDER_LAUNCH="42")
    collector, jobs = read_jobs(tmp_path, monkeypatch)
    start(42, 1000, OUTRIDER_LAUNCH="42")
    monkeypatch.setattr(collector, "_is_ending", lambda _: False)
    monkeypatch.setattr(collector._epoll, "unregister", lambda _: None, raising=False)
    outcome = collector.read(120.0)
    jobs += [signal for signal in outcome.signals if signal.kind == "job"]
    reported = [(job.data["launch"], job.data["user"]) for job in jobs]
    assert reported == [("40", 1001), ("42", 1001), ("42", 1000)]
    assert [rank.job for rank in outcome.ranks] == [
        "j@40.user-1001",
        "j@42.user-1001",
        "j@42.user-1000",
    ]


def test_reports_all_slots_of_a_single_node_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proc = FakeProc(tmp_path)
    for rank in range(2):
        alone = {
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "WORLD_SIZE": "2",
            "GROUP_WORLD_SIZE": "1",
        }
        proc.add(10 + rank, **{**ELASTIC, **alone})
    _, (job,) = read_jobs(tmp_path, monkeypatch)
    assert job.data["slots"] == [("n2", 0), ("n2", 1)]


def test_ignores_jobs_that_use_the_sdk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    FakeProc(tmp_path).add(10, **ELASTIC)
    update = RankUpdate(ranks=[LocalRank(job="run7", rank=2, slot=0, attempt=1, pid=10)])
    assert read_jobs(tmp_path, monkeypatch, update)[1] == []


def test_exit_has_no_attempt_when_nodes_count_restarts_separately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    FakeProc(tmp_path).add(10, cgroup=CGROUP, **ELASTIC)
    collector, _ = read_jobs(tmp_path, monkeypatch)
    (found,) = collector._ranks.values()
    exit_ = collector._exit_signal(found, -9, 101.0)
    assert (
        "attempt" not in exit_.data and exit_.data["pod"] == "1b4e28ba-2fa1-11d2-883f-0016d3cca427"
    )


def test_selects_workers_and_not_torchrun_in_a_pod() -> None:
    workers = {"RANK": "1", "LOCAL_RANK": "0", "WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "none"}
    processes = [
        ProcessInfo(10, 1, 110, "torchrun", POD),
        ProcessInfo(11, 10, 111, "python", {**POD, **workers}),
    ]
    (found,) = ProcessTree(processes).ranks
    assert (found.pid, found.job, found.rank, found.launcher) == (11, "llm", 1, "torchrun")


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({"TORCHELASTIC_RUN_ID": "run7"}, "run7"),
        (
            {"TORCHELASTIC_RUN_ID": "none", "MASTER_ADDR": "n1", "MASTER_PORT": "29500"},
            "torchrun-n1-29500",
        ),
        ({"TORCHELASTIC_RUN_ID": "none"}, ""),
        ({"MASTER_ADDR": "n1", "MASTER_PORT": "29500"}, ""),
    ],
    ids=["named", "static rendezvous", "no place", "not torchrun"],
)
def test_names_torchrun_job_by_run_id_or_rendezvous(
    environment: dict[str, str], expected: str
) -> None:
    assert torchrun_name(environment) == expected


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({"HOSTNAME": "llm-train-6-abcde"}, "llm-train"),
        ({"HOSTNAME": "llm-workers-0-3", "JOBSET_NAME": "llm"}, "llm"),
        ({"HOSTNAME": "pod-0-x", "JOB_NAME": "bert"}, "bert"),
    ],
    ids=["indexed job", "JobSet", "named"],
)
def test_names_kubernetes_job(environment: dict[str, str], expected: str) -> None:
    assert kubernetes_name(environment) == expected


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({"WORLD_SIZE": "16"}, 16),
        ({"PET_NNODES": "2", "PET_NPROC_PER_NODE": "8"}, 16),
        ({"PET_NNODES": "1:4"}, None),
        ({}, None),
        ({"WORLD_SIZE": "0"}, None),
        ({"WORLD_SIZE": "9" * 9}, None),
        ({"WORLD_SIZE": "-1"}, None),
        ({"WORLD_SIZE": "x"}, None),
    ],
    ids=str,
)
def test_reads_world_size_from_environment(
    environment: dict[str, str], expected: int | None
) -> None:
    assert world_of(environment) == expected


def test_reads_environment_again_after_exec(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between fork and exec a rank has its launcher's environment, and both are called python."""
    proc = FakeProc(tmp_path)
    proc.add(10, OUTRIDER_AGENT="/run/n2/agent.sock")
    collector, jobs = read_jobs(tmp_path, monkeypatch)
    assert jobs == []
    (tmp_path / "10/environ").write_text(
        "\0".join(f"{name}={value}" for name, value in ELASTIC.items())
    )
    outcome = collector.read(110.0)
    assert isinstance(outcome, Readings) and [signal.job for signal in outcome.signals] == ["run7"]


def test_finds_the_pod_of_a_rank_without_a_cgroup_of_its_own(tmp_path, monkeypatch) -> None:
    uid = "2aa8c2d8-1e8f-4572-b5ed-f1055e6b069e"
    FakeProc(tmp_path).add(10, **ELASTIC, KUBERNETES_SERVICE_HOST="api", HOSTNAME="llm-a-0")
    (tmp_path / "10/cgroup").write_text("0::/54fc92bb\n")
    hosts = f"741 707 8:1 /var/lib/kubelet/pods/{uid}/etc-hosts /etc/hosts rw - ext4 /dev/sda1 rw\n"
    (tmp_path / "10/mountinfo").write_text("1 0 0:1 / /proc rw - proc proc rw\n" * 200 + hosts)
    collector, jobs = read_jobs(tmp_path, monkeypatch)
    assert (jobs, collector.read(110.0).pods) == ([], [uid])


def test_reads_pod_uid_from_cgroup() -> None:
    assert pod_uid(CGROUP) == "1b4e28ba-2fa1-11d2-883f-0016d3cca427"
    assert pod_uid("0::/user.slice\n") == pod_uid("") == ""
    assert (
        restarts_differ_by_node(ELASTIC)
        and not restarts_differ_by_node({"GROUP_WORLD_SIZE": "1"})
        and not restarts_differ_by_node({})
    )
    found = identify_rank(
        ProcessInfo(1, 1, 1, "python", {**POD, "JOBSET_RESTART_ATTEMPT": "3", "WORLD_SIZE": "2"})
    )
    assert found is not None and (found.attempt, found.rank, found.launcher) == (4, 1, "kubernetes")


WORKER = "import time\ntime.sleep(600)\n"


class Torchrun:
    """Two agents of torchrun on this machine, one for each of two emulated nodes."""

    def __init__(self, folder: Path) -> None:
        script = folder / "worker.py"
        script.write_text(WORKER)
        port = free_port()
        self.agents = []
        self.name = f"outrider-test-{port}"
        for node in ("n1", "n2"):
            command = [
                sys.executable,
                "-m",
                "torch.distributed.run",
                "--nnodes=2",
                "--nproc-per-node=2",
                "--max-restarts=2",
                "--rdzv-backend=c10d",
                f"--rdzv-endpoint=127.0.0.1:{port}",
                f"--rdzv-id={self.name}",
                str(script),
            ]
            variables = (
                os.environ
                | patient()
                | {
                    "OUTRIDER_AGENT": str(folder / node),
                    "OMP_NUM_THREADS": "1",
                }
            )
            with open(folder / f"{node}.log", "wb") as log:
                self.agents.append(
                    subprocess.Popen(
                        command, env=variables, stdout=log, stderr=log, start_new_session=True
                    )
                )

    def close(self) -> None:
        for agent in self.agents:
            agent.terminate()  # stops its workers too, unlike SIGKILL
        for agent in self.agents:
            agent.wait(SECONDS)


@pytest.fixture
def torchrun(tmp_path: Path) -> Iterator[Torchrun]:
    pytest.importorskip("torch")
    made = Torchrun(tmp_path)
    yield made
    made.close()


@pytest.mark.slow
@pytest.mark.real
def test_tracks_slots_and_restarts_of_a_real_torchrun_job(
    torchrun: Torchrun, tmp_path: Path
) -> None:
    roll = JobAssembler()
    now = 0.0
    collectors = [
        Processes(
            CollectorContext(
                node=node,
                boot="b",
                state_dir="/",
                section=CollectorsSection(ranks_of_socket=str(tmp_path / node)),
            ),
            CallTracker(),
        )
        for node in ("n1", "n2")
    ]
    exits: list[Signal] = []

    def look(until: float, wanted: int) -> Signal:
        nonlocal now
        while time.monotonic() < until:
            now += 10.0
            for collector in collectors:
                outcome = collector.read(now)
                assert isinstance(outcome, Readings)
                exits.extend(sent for sent in outcome.signals if sent.kind == "process_exit")
                for part in (
                    sent
                    for sent in outcome.signals
                    if sent.kind == "job" and sent.job == torchrun.name
                ):
                    whole = roll.add(part)
                    if whole is not None and isinstance(whole.value, int) and whole.value >= wanted:
                        return whole
            time.sleep(0.2)
        raise AssertionError(f"the job did not become whole; exits: {exits}")

    first = look(time.monotonic() + SECONDS, 0)
    assert sorted(map(tuple, first.data["slots"])) == [("n1", 0), ("n1", 1), ("n2", 0), ("n2", 1)]
    victim = next(found for found in collectors[0]._ranks.values() if found.job == torchrun.name)
    os.kill(victim.pid, signal.SIGKILL)
    again = look(time.monotonic() + SECONDS, int(first.value or 0) + 1)
    assert len(again.data["slots"]) == 4
    assert any(signal.rank == victim.rank and "attempt" not in signal.data for signal in exits)
    for collector in collectors:
        collector.close()


@pytest.mark.parametrize("snapshots", ["", "/data"])
def test_reports_a_folder_for_the_sdk_without_an_agent(tmp_path, monkeypatch, snapshots):
    proc = FakeProc(tmp_path)
    proc.add(10, **ELASTIC, OUTRIDER_SNAPSHOTS=snapshots)
    proc.add(11, **ELASTIC | {"RANK": "3", "LOCAL_RANK": "1"}, OUTRIDER_SNAPSHOTS=snapshots)
    _, (job,) = read_jobs(tmp_path, monkeypatch)
    assert job.data.get("lacks_agent", False) is bool(snapshots)

"""What an agent reads of a job without the SDK: its motion, and its stacks."""

import os
import subprocess
import sys
from math import inf

import pytest
from support.launchers import until

from collectors.agent.jobs import outside_stacks
from collectors.agent.jobs.job_motion import GpuPower, JobMotion
from collectors.agent.jobs.outside_view import read_counters
from collectors.agent.jobs.rank_work import read_trees
from collectors.runtime import py_spy
from collectors.runtime.process_tree import ProcessInfo, ProcessTree
from collectors.runtime.types import FoundRank
from outrider.parsers.dumps.stack_locations import activity_by_libraries
from outrider.parsers.dumps.stacks import Frame

SCRIPT = """
import multiprocessing, os, sys
def read_shard():
    secret = "hunter2"
    os.write(1, b"ready\\n") and os.read(pipe, 1)
def upload():
    multiprocessing.get_context("fork").Process(target=read_shard).start() or os.read(pipe, 1)
pipe = os.dup(0)
upload()
"""


def after(rates, readings=4):
    """Return a job whose sources grow at these rates a second, after a time in which all moved."""
    motion, counts = JobMotion(0.0), dict.fromkeys(rates, 0)
    for number in range(1, 5 + readings):
        for source, rate in rates.items():
            counts[source] += 10 * (10**7 if number < 5 else rate or 0)
            counters = None if rate is None and number >= 5 else {"a": counts[source]}
            motion.add_counters(source, counters, 10.0 * number)
    return motion.verdict(10.0 * number)


@pytest.mark.parametrize(
    ("rates", "verdict"),
    [
        ({"log": 0, "sockets": 500, "rdma": 50_000, "nvlink": 0}, "still"),
        ({"log": 1, "sockets": 0}, "moving"),
        ({"log": 0, "sockets": 5000}, "moving"),
        ({"log": 0, "nvlink": 10**9}, "moving"),
        ({"log": 0, "rdma": None}, "still"),
        ({"log": None, "rdma": None}, "unknown"),
    ],
)
def test_one_source_that_moves_is_enough(rates, verdict):
    assert after(rates) == verdict


@pytest.mark.parametrize(
    ("before", "now", "motion", "spins"),
    [
        (GpuPower(100, 620, 700), GpuPower(100, 590, 700), "moving", False),
        (GpuPower(100, 620, 700), GpuPower(100, 400, 700), "moving", False),
        (GpuPower(100, 620, 700), GpuPower(100, 125, 700), "still", True),
        (GpuPower(100, 620, 700), GpuPower(0, 110, 700), "still", False),
        (GpuPower(100, 150, 700), GpuPower(100, 140, 700), "unknown", False),
        (GpuPower(100, 300, inf), GpuPower(100, 90, inf), "still", True),
    ],
)
def test_power_is_judged_against_the_jobs_own_past(before, now, motion, spins):
    job = JobMotion(0.0)
    for t, reading in enumerate([before] * 5 + [now] * 100):
        job.add_power({"GPU-1": reading}, 10.0 * t)
    assert (job.sources["power"], bool(job.spinning)) == (motion, spins)


def test_a_job_whose_readings_have_ceased_is_unknown():
    job = JobMotion(0.0)
    for t in (0.0, 40.0):
        job.add_counters("log", {"1": 5}, t)
    assert (job.verdict(40.0), job.verdict(100.0)) == ("still", "unknown")


@pytest.mark.parametrize(
    ("function", "file", "activity"),
    [
        ("all_reduce", "/site-packages/torch/distributed/distributed_c10d.py", "collective"),
        ("_value", "/site-packages/jax/_src/array.py", "gpu"),
        ("recv_bytes", "/lib/python3.15/multiprocessing/connection.py", "unknown"),
        ("send_report", "/home/train.py", "unknown"),
        ("synchronize_files", "/home/train.py", "unknown"),
    ],
)
def test_only_a_library_shows_that_a_rank_waits(function, file, activity):
    assert activity_by_libraries([Frame(function, file), Frame("main", "/home/a.py")]) == activity


def test_only_the_busy_workers_of_ray_are_followed():
    names = ["ray", "raylet", "ray::IDLE", "ray::Worker.fit"]
    processes = [ProcessInfo(10 + at, min(9 + at, 11), 1, name) for at, name in enumerate(names)]
    tree = ProcessTree([*processes, ProcessInfo(20, 1, 1, "python")])
    assert tree.ray_workers({10, 20}) == {10: (13,)}


@pytest.fixture
def blocked(tmp_path, monkeypatch):
    for name in ("RANKS_SECONDS", "CHILDREN_SECONDS"):
        monkeypatch.setattr(outside_stacks, name, 120.0)
    (tmp_path / "job.py").write_text(SCRIPT)
    command = [sys.executable, tmp_path / "job.py"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        yield FoundRank("j@1", 3, process.pid, uid=os.getuid())


def stacks_of(rank):
    return outside_stacks.read_stacks([rank], read_trees([rank.program], 0.0))[0]


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="Yama may let only root read a process")
def test_names_the_line_of_a_rank_and_of_its_child_without_values(blocked):
    found = stacks_of(blocked)
    ((place,), (child,)) = found.places, found.children
    assert place.ranks == child.ranks == (3,)
    assert any(frame.startswith("upload (") and "job.py:7" in frame for frame in place.frames)
    assert child.frames[0].startswith("read_shard (") and len(child.frames) == 1
    assert "hunter2" not in str(found)
    assert read_counters([blocked.program], None)["log"].keys() == {str(blocked.program)}


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="Yama may let only root read a process")
def test_a_server_waits_for_requests(monkeypatch):
    monkeypatch.setattr(outside_stacks, "RANKS_SECONDS", 120.0)
    command = [sys.executable, "-m", "http.server", "0", "--bind", "127.0.0.1"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            rank = FoundRank("j@1", 0, server.pid, uid=0)
            until(lambda: stacks_of(rank).places[0].activity == "requests")
        finally:
            server.kill()


def test_a_process_that_ends_while_it_is_read_is_named_so():
    with subprocess.Popen(["true"]) as process:
        rank = FoundRank("j@1", 0, process.pid, uid=os.getuid())
    assert stacks_of(rank).places[0].frames == ("a process that has ended",)


@pytest.mark.real
def test_another_users_process_gets_only_what_the_kernel_shows(blocked):
    (place,) = stacks_of(FoundRank("j@1", 3, blocked.program, uid=blocked.uid + 1)).places
    assert "state" in place.frames[0] and "upload" not in str(place)


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives up rights")
@pytest.mark.parametrize("uid", [0, 65534])
def test_py_spy_has_the_rights_of_the_process_and_one_capability(uid):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, user=uid) as process:
        command = py_spy.dump_command("py-spy", process.pid, uid)
    command[command.index("py-spy") :] = ["cat", "/proc/self/status"]
    status = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert f"Uid:\t{uid}\t{uid}" in status and f"CapPrm:\t{1 << 19:016x}" in status

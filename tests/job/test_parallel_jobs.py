"""Jobs of each kind of parallelism train as without the SDK beside an agent that restarts."""

import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from outrider.snapshots.restore import newest_step

pytestmark = pytest.mark.real

PROGRAM = Path(__file__).with_name("parallel_jobs.py")


@pytest.fixture(scope="module")
def run():
    """Return a function that gives the result of each start of a job: {"codes", "losses"}."""
    with subprocess.Popen(
        [sys.executable, str(PROGRAM)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:

        def request(kind, starts, folder, agent):
            folder.mkdir(exist_ok=True)
            print(json.dumps([kind, starts, str(folder), agent]), file=parent.stdin, flush=True)
            return json.loads(parent.stdout.readline())

        yield request


@pytest.fixture
def restarting_agent(agent):
    """Restart the agent every quarter of a second."""
    ended = threading.Event()

    def restart():
        while not ended.wait(0.25):
            agent.stop()
            agent.start()

    thread = threading.Thread(target=restart)
    thread.start()
    yield agent
    ended.set()
    thread.join()


@pytest.mark.parametrize(
    ("kind", "starts"), [("fsdp2", 3), ("tensor", 2), ("pipeline", 2), ("files", 2)]
)
def test_a_job_is_saved_and_trains_as_without_outrider(
    run, restarting_agent, tmp_path, kind, starts
):
    undisturbed = run(kind, 1, tmp_path / "without", "none")
    assert undisturbed[0]["codes"] == [0, 0]
    folder = tmp_path / "with"
    assert run(kind, starts, folder, restarting_agent.socket) == undisturbed * starts
    saved = [newest_step(folder / f"snapshots-{start + 1}", "j") for start in range(starts)]
    assert saved == [39] * starts
    assert "watched, not saved" not in (folder / "rank-0.log").read_text()
    assert len(restarting_agent.hellos) > 2 * starts, (
        "the ranks met an agent that had been restarted"
    )


def test_a_job_that_cannot_be_saved_trains_as_without_outrider(run, restarting_agent, tmp_path):
    undisturbed = run("fsdp1", 1, tmp_path / "without", "none")
    assert undisturbed[0]["codes"] == [0, 0]
    assert run("fsdp1", 3, tmp_path / "with", restarting_agent.socket) == undisturbed * 3
    log = (tmp_path / "with/rank-0.log").read_text()
    assert log.count("watched, not saved") == 3 and "FullyShardedDataParallel (FSDP)" in log
    assert newest_step(tmp_path / "with/snapshots-3", "j") is None


def test_saves_a_data_parallel_job_beside_a_restarting_agent(run, restarting_agent, tmp_path):
    (first,) = run("ddp", 1, tmp_path, restarting_agent.socket)
    assert first["codes"] == [0, 0]
    assert newest_step(tmp_path / "snapshots-1", "j") == 39
    assert "watched, not saved" not in (tmp_path / "rank-0.log").read_text()

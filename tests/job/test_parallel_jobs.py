"""Jobs of each kind of parallelism train as without the SDK beside an agent that restarts."""

import json
import threading
from pathlib import Path

import pytest

from outrider.snapshots.restore import newest_step

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.xdist_group("stage")]

PROGRAM = Path(__file__).with_name("parallel_jobs.py")


def losses_of(stage, kind, folder, agent=""):
    folder.mkdir(exist_ok=True)
    codes = stage.wait(stage.start(folder, agent=agent, SCRIPT=PROGRAM, KIND=kind, WORLD_SIZE=2))
    assert codes == [0, 0], (folder / "log").read_text()
    return [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in (0, 1)]


@pytest.fixture
def restarting_agent(agent, tmp_path):
    """Restart the agent again and again. The ranks wait in a step until both have reconnected."""
    ended = threading.Event()

    def restart():
        known = 0
        while not ended.wait(0.1):
            slots = [hello["slot"] for hello in agent.hellos[known:]]
            if {0, 1} <= set(slots):
                if known:
                    (tmp_path / "reconnected").touch()
                known += len(slots)
                agent.stop()
                agent.start()

    thread = threading.Thread(target=restart)
    thread.start()
    yield agent
    ended.set()
    thread.join()


@pytest.mark.parametrize("kind", ["ddp", "files", "fsdp2", "tensor", "pipeline"])
def test_a_job_is_saved_and_trains_as_without_outrider(stage, restarting_agent, tmp_path, kind):
    undisturbed = losses_of(stage, kind, tmp_path / "without")
    assert losses_of(stage, kind, tmp_path, restarting_agent.socket) == undisturbed
    assert newest_step(tmp_path / "snapshots", "j") == 19
    assert "watched, not saved" not in (tmp_path / "log").read_text()


def test_a_job_that_cannot_be_saved_trains_as_without_outrider(stage, restarting_agent, tmp_path):
    undisturbed = losses_of(stage, "fsdp1", tmp_path / "without")
    assert losses_of(stage, "fsdp1", tmp_path, restarting_agent.socket) == undisturbed
    log = (tmp_path / "log").read_text()
    assert "watched, not saved" in log and "FullyShardedDataParallel (FSDP)" in log
    assert newest_step(tmp_path / "snapshots", "j") is None

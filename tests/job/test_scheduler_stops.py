"""SIGTERM as schedulers send it: to every process, twice, and with no order from the site."""

import os
import signal
from pathlib import Path

import pytest
from job_stage import state_of
from support.launchers import until

from outrider.snapshots.restore import newest_step

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("stage")]

SCRIPT = """
import os, pathlib, signal, time
import torch
import outrider
from outrider.sdk.save.step_copier import StepCopier
from outrider.sdk.settings import Limits, RunOptions

kind = os.environ["KIND"]
model = torch.nn.Linear(4, 1)

class Optimizer(torch.optim.SGD):
    def step(self):
        if kind == "in_optimizer" and run.next_step == 3:
            wait_for_sigterm()
        super().step()

def wait_for_sigterm():
    pathlib.Path("ready").touch()
    while not pathlib.Path("signalled").exists():
        time.sleep(0.01)

optimizer = Optimizer(model.parameters(), lr=0.1)
if kind == "own_handler":
    signal.signal(signal.SIGTERM, lambda *_: None)
if kind == "in_optimizer":
    # A rank that has a copy of step 2 saves it and ends, without waiting for its optimizer.
    StepCopier.step_ended = lambda self, step: None
# A rank that waited for an order would outlast the test.
plan = RunOptions(limits=Limits(grace_seconds=3600.0))
run = outrider.attach(model=model, optimizer=optimizer, plan=plan)
# Only a worker that is the rank's own child sends it SIGCHLD.
workers = {"num_workers": 1, "multiprocessing_context": "fork"} if kind == "in_optimizer" else {}
for batch in torch.utils.data.DataLoader(torch.randn(100, 4), **workers):
    with run.step():
        if kind in ("hangs", "own_handler") and run.next_step == 3:
            pathlib.Path("ready").touch()
            time.sleep(3600)
        model(batch).sum().backward()
        optimizer.step()
"""


@pytest.fixture
def start(stage, agent, tmp_path):
    def start(kind, **variables):
        (script := tmp_path / "train.py").write_text(SCRIPT)
        given = {"SCRIPT": script, "KIND": kind, "WORLD_SIZE": 1}
        (pid,) = stage.start(tmp_path, agent=agent.socket, **given, **variables)
        until(lambda: (tmp_path / "ready").exists() and agent.hellos)
        return pid

    return start


def test_a_rank_saves_at_once_although_an_agent_could_send_an_order(stage, start, tmp_path):
    pid = start("hangs")
    os.kill(pid, signal.SIGTERM)
    os.kill(pid, signal.SIGTERM)
    assert stage.wait([pid]) == [143]
    assert newest_step(tmp_path / "snapshots", "j") == 2


def test_a_stopped_rank_uploads_its_last_step(stage, start, tmp_path):
    pid = start("hangs", OUTRIDER_ARCHIVE=f"file://{tmp_path}/archive")
    os.kill(pid, signal.SIGTERM)
    assert stage.wait([pid]) == [143]
    assert newest_step(tmp_path / "archive", "j") == 2


@pytest.mark.slow
def test_a_script_with_its_own_handler_is_saved_and_not_ended(start, tmp_path):
    pid = start("own_handler")
    os.kill(pid, signal.SIGTERM)
    until(lambda: newest_step(tmp_path / "snapshots", "j") == 2)
    assert state_of(pid) != "Z"


def test_a_loaders_dead_worker_does_not_interrupt_the_optimizer(stage, start, tmp_path, agent):
    pid = start("in_optimizer")
    os.killpg(pid, signal.SIGTERM)
    workers = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    until(lambda: all(state_of(worker) == "Z" for worker in workers))
    (tmp_path / "signalled").touch()
    assert stage.wait([pid]) == [143]
    assert newest_step(tmp_path / "snapshots", "j") == 3
    assert not agent.events_of("rank_error")

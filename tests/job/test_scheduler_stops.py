"""SIGTERM as schedulers send it: to every process, twice, and with no order from the site."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from sdk_fakes import until

from outrider.snapshots.restore import newest_step
from tests.support.launchers import SECONDS, plain_environment

pytestmark = pytest.mark.real

SCRIPT = """
import os, pathlib, signal, sys, time
import torch
import outrider
from outrider.sdk.save.step_copier import StepCopier
from outrider.sdk.settings import Limits, RunOptions

kind = sys.argv[1]
model = torch.nn.Linear(4, 1)

class Optimizer(torch.optim.SGD):
    def step(self):
        if kind == "in_optimizer" and run.next_step == 3:
            wait_for_sigterm()
        super().step()

def wait_for_sigterm():
    print("ready", flush=True)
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
workers = int(kind == "in_optimizer")
for batch in torch.utils.data.DataLoader(torch.randn(100, 4), num_workers=workers):
    with run.step():
        if kind in ("hangs", "own_handler") and run.next_step == 3:
            print("ready", flush=True)
            time.sleep(3600)
        model(batch).sum().backward()
        optimizer.step()
"""


@pytest.fixture
def start(tmp_path: Path, agent):
    processes = []

    def start(kind: str, **more: str) -> subprocess.Popen[str]:
        (tmp_path / "train.py").write_text(SCRIPT)
        variables = {
            "OUTRIDER_JOB": "j",
            "OUTRIDER_SNAPSHOTS": str(tmp_path / "snapshots"),
            "OUTRIDER_AGENT": str(agent.socket),
        }
        process = subprocess.Popen(
            [sys.executable, "train.py", kind],
            cwd=tmp_path,
            env=plain_environment() | variables | more,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        processes.append(process)
        assert process.stdout.readline() == "ready\n"
        until(lambda: agent.hellos, SECONDS)
        return process

    yield start
    for process in processes:
        process.kill()
        process.communicate()


def test_a_rank_saves_at_once_although_an_agent_could_send_an_order(start, tmp_path):
    process = start("hangs")
    process.terminate()
    process.terminate()
    assert process.wait(SECONDS) == 143
    assert newest_step(tmp_path / "snapshots", "j") == 2


def test_a_stopped_rank_uploads_its_last_step(start, tmp_path):
    process = start("hangs", OUTRIDER_ARCHIVE=f"file://{tmp_path}/archive")
    process.terminate()
    assert process.wait(SECONDS) == 143
    assert newest_step(tmp_path / "archive", "j") == 2


def test_a_script_with_its_own_handler_is_saved_and_not_ended(start, tmp_path):
    process = start("own_handler")
    process.terminate()
    until(lambda: newest_step(tmp_path / "snapshots", "j") == 2, SECONDS)
    assert process.poll() is None


def test_a_loaders_dead_worker_does_not_interrupt_the_optimizer(start, tmp_path, agent):
    process = start("in_optimizer")
    os.killpg(process.pid, signal.SIGTERM)
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    workers = [Path(f"/proc/{pid}/stat") for pid in children.read_text().split()]
    until(lambda: all(") Z " in worker.read_text() for worker in workers), SECONDS)
    (tmp_path / "signalled").touch()
    assert process.wait(SECONDS) == 143
    assert newest_step(tmp_path / "snapshots", "j") == 3
    assert not agent.events_of("rank_error")

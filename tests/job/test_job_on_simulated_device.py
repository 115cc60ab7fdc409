"""The drill's job on the simulated accelerator, in four processes."""

import os
import signal
import subprocess
import sys

import pytest
from job_stage import WORLD
from support.launchers import FORKED_RANKS, until
from support.time_limits import patient

from drills.job.control import ScriptFault, order
from drills.job.parallel import KINDS
from outrider.snapshots import raise_fence

pytestmark = [pytest.mark.real, pytest.mark.slow, pytest.mark.xdist_group("stage")]

SMALL = {"DRILL_STEPS": 3}


def records_of(stage, folder, **given):
    folder.mkdir(exist_ok=True)
    stages = 2 if given.get("DRILL_PARALLEL") == "pp" else 1
    statuses = stage.wait(stage.start(folder, **SMALL | {"DRILL_LAYERS": stages} | given))
    log = (folder / "log").read_text()
    assert statuses == [0] * WORLD, log
    assert "error in monitoring" not in log, log
    return stage.records(folder)


@pytest.mark.sampled(count=1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_that_resumes_on_the_device_equals_that_of_the_cpu(stage, tmp_path, kind):
    expected = records_of(stage, tmp_path / "cpu", DRILL_PARALLEL=kind, DRILL_STEPS=4)
    assert len(expected) == WORLD * 5
    folder = tmp_path / "device"
    given = {"DRILL_PARALLEL": kind, "DRILL_DEVICE": "simulated", "DRILL_SAVE_EVERY": 2}
    records_of(stage, folder, DRILL_STEPS=2, DRILL_READ="after", **given)
    assert records_of(stage, folder, attempt=2, DRILL_STEPS=4, **given) == expected
    assert stage.steps(folder, 2) == [{2, 3}] * WORLD


@pytest.mark.sampled(count=1)
@pytest.mark.parametrize("read", ["before", "after", "one-rank"])
def test_survivors_save_the_last_step_while_their_devices_spin(stage, agent, tmp_path, read):
    """The host stops where the script reads its loss, or where its launch queue is full."""
    given = SMALL | {"DRILL_DEVICE": "simulated", "DRILL_STEPS": 10**6, "agent": agent.socket}
    given["DRILL_READ"] = read
    survivors = [0, 1, 3]
    pids = stage.start(tmp_path, DRILL_CONTROL=tmp_path, **given)
    until(lambda: len({hello["slot"] for hello in agent.hellos}) == WORLD)
    pages = [agent.page(slot) for slot in range(WORLD)]
    until(lambda: all((one := page.trainer()) and one.step >= 1 for page in pages))
    order(tmp_path, 2, ScriptFault(kind="stall", attempt=1, seconds=600))
    until((tmp_path / "rank-2.stalled").exists)
    last = int((tmp_path / "rank-2.stalled").read_text()) - 1  # its device may still be behind
    until(lambda: all((one := page.trainer()) and one.step == last for page in pages))
    until(lambda: (2, last) in stage.records(tmp_path))  # a thread writes it
    os.kill(pids[2], signal.SIGKILL)
    stage.wait([pids[2]])

    for slot in survivors:
        agent.command(slot, "publish", fence=7, incident="i", ranks=survivors)
    committed = until(lambda: agent.events_of("snapshot", state="committed", fence=7))
    assert committed[0]["value"] == last
    assert not agent.events_of("collective_error")
    for slot in survivors:
        os.kill(pids[slot], signal.SIGKILL)
    stage.wait([pids[slot] for slot in survivors])
    raise_fence(tmp_path / "snapshots", "j", 8)
    given["DRILL_STEPS"] = last + 3
    expected = records_of(stage, tmp_path / "cpu", DRILL_STEPS=last + 3)
    assert records_of(stage, tmp_path, attempt=2, fence=8, **given) == expected
    assert min(stage.steps(tmp_path, 2)[0]) == last + 1


def test_the_command_line_chooses_the_device(tmp_path):
    program = (
        "import runpy, torch\n"
        "try: runpy.run_module('drills.job', run_name='__main__')\n"
        "finally: print(torch.accelerator.current_stream().queue.finished > 100)"
    )
    env = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    done = subprocess.run(
        [sys.executable, "-c", program, "--device", "simulated"],
        env=env
        | patient()
        | {"DRILL_STEPS": "1", "DRILL_ADDRESS": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr


KILLED_IN_STEP_18 = """
import os, signal
import torch, torch.distributed as dist
import outrider
from drills.accelerator import BACKEND, DEVICE_TYPE, backend

backend.install()
dist.init_process_group(BACKEND)
model = torch.nn.Linear(1, 1, bias=False, device=DEVICE_TYPE)
model.weight.data.zero_()
optimizer = torch.optim.SGD(model.parameters(), lr=1)
run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=10)
restored = run.restore()
while restored is None:
    with run.step() as step:
        if step.number == 18:
            dist.barrier()
            if dist.get_rank() == 2:
                os.kill(os.getpid(), signal.SIGKILL)
        model.weight.grad = -torch.ones_like(model.weight)
        dist.all_reduce(model.weight.grad)
        optimizer.step()
        step.report(loss=model.weight.item())
print(f"restored {restored} with weight {model.weight.item()}")
dist.barrier()
run.close()
"""


def test_the_launcher_resumes_the_documented_loop_at_the_step_before_a_kill(tmp_path):
    (tmp_path / "train.py").write_text(KILLED_IN_STEP_18)
    words = ["run", "--standalone", "--nproc-per-node=3", "--max-restarts=1", "--preload=torch"]
    given = {"OUTRIDER_JOB": "j", "OUTRIDER_SNAPSHOTS": str(tmp_path), "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(
        [sys.executable, "-m", "outrider.cli.shell", *words, "train.py"],
        env=os.environ
        | patient(startup=FORKED_RANKS)
        | given
        | {"OUTRIDER_AGENT": "", "OUTRIDER_LOCAL_DIR": str(tmp_path)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("restored 17 with weight 54.0") == 3, done.stdout + done.stderr

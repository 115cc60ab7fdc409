"""Two jobs at once with `--watch`, each with a site of its own."""

import re
import subprocess
from pathlib import Path

import pytest
from support.launchers import RUN, Start, end, read_until, until
from support.time_limits import held_limits, site_limits

pytestmark = [pytest.mark.real, pytest.mark.slow]

HANGS = """
import os, time, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters())
for step in range(160):
    if step == 150 and torch.distributed.get_rank() == 1:
        open(os.environ["FAULTS_FOLDER"] + "/hang-1", "w").close()
        time.sleep(3600)
    time.sleep(0.05)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
"""
IS_KILLED = """
import os, signal
import torch
from outrider.sdk.attaching import runs
first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
parameter = torch.nn.Parameter(torch.zeros(1))
optimizer = torch.optim.SGD([parameter])
for step in range(20):
    parameter.grad = torch.ones(1)
    optimizer.step()
    runs[0]._side.agent_files()  # waits for the agent's answer
    if first and step == 15:
        os.kill(os.getpid(), signal.SIGKILL)
print(input())
"""


def patient_watch(faults: Path) -> dict[str, object]:
    """Return the arguments of `start` for a site that waits for all that is healthy."""
    limits = site_limits({"[detection]:hang_seconds_min": 10})
    return {"variables": held_limits(faults), "limits": limits}


def test_one_site_restarts_its_job_and_the_other_names_a_hung_rank(start: Start, tmp_path: Path):
    options = ("--watch", "--preload=torch")
    (tmp_path / "hangs.py").write_text(HANGS)
    two_ranks = ("--nproc-per-node=2", "--log-dir=logs", "hangs.py")
    hung = start("", *options, *two_ranks, **patient_watch(tmp_path / "hung"))
    # This file is as the socket file of a killed agent.
    killed = start(IS_KILLED, *options, agent=__file__, **patient_watch(tmp_path / "killed"))

    order = "restart ordered by the site: rank 0 ended with signal 9"
    read_until(killed, order, "the restart took")
    killed.stdin.write("done\n")
    status, output, errors = end(killed)
    assert (status, output) == (0, "done\n"), errors

    first = next(line for line in hung.stderr if "opened" in line)
    assert "(job.hang) opened" in first
    assert "the others wait for rank 1; stacks: rank 1: sleep (" in first
    hung.terminate()
    assert "the site's log: " in end(hung)[2]


HANGS_AT_ONCE = """
import os, time, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters())
model(torch.ones(2)).sum().backward()
if torch.distributed.get_rank() == 1:
    open(os.environ["FAULTS_FOLDER"] + "/hang-1", "w").close()
    time.sleep(3600)
torch.distributed.all_reduce(model.weight.grad)
"""


def test_a_site_names_a_hang_in_the_first_step_without_the_sdk(start: Start, tmp_path: Path):
    hung = start(HANGS_AT_ONCE, "--watch", "--nproc-per-node=2", **patient_watch(tmp_path / "f"))
    first = next(line for line in hung.stderr if "opened" in line)
    assert "(job.hang) opened" in first
    assert "the others wait for rank 1; stacks: rank 1: sleep (" in first
    hung.terminate()
    end(hung)


#: The agent allocates a restarted rank's area only when that rank has restored.
HELD_ALLOCATION = """
import os, sys, time
if any("agent" in word for word in sys.orig_argv[1:]):
    from collectors.agent.base import slots
    def reserve(slot, plain=slots.Slot.reserve):
        while slot.rank.attempt > 1 and not os.path.exists("{folder}/restored"):
            time.sleep(0.05)
        plain(slot)
        open(f"{folder}/reserved-{{slot.rank.attempt}}", "w").close()
    slots.Slot.reserve, slots.RESERVE_NOW_BYTES = reserve, 0
"""


def test_job_states_its_protection_and_restores_before_it_has_new_memory(start, tmp_path):
    script = """
        import os, time, torch, outrider
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters())
        run = outrider.attach(model=model, optimizer=optimizer)
        run.restore()
        if run.restored_from:
            open("restored", "w").close()
        with run.step():
            model(torch.ones(2)).sum().backward()
            optimizer.step()
        while run.copier.newest() is None:
            time.sleep(0.05)
        if not run.restored_from:
            input()
            os.kill(os.getpid(), 9)
        print(run.next_step, os.path.exists("reserved-2"), type(run.copier.area).__name__)
    """
    startup = HELD_ALLOCATION.format(folder=tmp_path)
    watch = patient_watch(tmp_path / "faults")
    process = start(script, "--watch", snapshots=tmp_path / "snapshots", startup=startup, **watch)
    log = read_until(process, "this job is saved", "a lost rank costs up to 1 step")
    status = [*RUN[:-1], "status", "--config", re.search(r"/\S+outrider.toml", log)[0]]
    until(lambda: b"saved; its copies need" in subprocess.run(status, capture_output=True).stdout)
    process.stdin.write("\n")
    code, output, errors = end(process)
    assert (code, output) == (0, "2 True CopyArea\n"), errors


HAS_WORKERS = """
import os, signal, torch
from outrider.sdk.attaching import runs

class Processes(torch.utils.data.Dataset):
    def __len__(self):
        return 20

    def __getitem__(self, _):
        return os.getpid(), os.getppid()

if __name__ == "__main__":
    parameter = torch.nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([parameter])
    helpers = set()
    for step, pids in enumerate(torch.utils.data.DataLoader(Processes(), None, num_workers=2)):
        helpers.update(pids)
        parameter.grad = torch.ones(1)
        optimizer.step()
        runs[0]._side.agent_files()  # waits for the agent's answer
        if step == 15:
            print(os.getpid(), *helpers)
            if input() == "die":
                os.kill(os.getpid(), signal.SIGKILL)
"""


def test_workers_from_a_fork_server_are_no_ranks_and_end_with_theirs(start: Start, tmp_path: Path):
    """Left alone they would stay for ever: they watch their parent, which waits for them."""
    process = start(HAS_WORKERS, "--watch", **patient_watch(tmp_path / "faults"))
    rank, *helpers = process.stdout.readline().split()
    assert len(helpers) == 3 and rank not in helpers
    log = read_until(process, "imported for the next start")
    process.stdin.write("die\n")
    process.stdin.flush()
    log += read_until(process, "restart ordered by the site: rank 0 ended with signal 9")
    assert len(process.stdout.readline().split()) == 4
    until(lambda: all(map(has_ended, helpers)))
    process.stdin.write("\n")
    status, _, errors = end(process)
    assert (status, (log + errors).count(" opened")) == (0, 1), log + errors


def has_ended(pid: str) -> bool:
    try:
        return ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return True

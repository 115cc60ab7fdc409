"""Work between two steps that a restart cuts short is done, or the status is not 0."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.launchers import Start, end, plain_environment
from support.time_limits import patient

from outrider.launcher.checkpoint_use import CheckpointEvidence
from outrider.launcher.messages import Checkpoints, Leaving, Ping, RestartOrder
from outrider.sdk.restore.dropped_work import DroppedWork
from outrider.sdk.watch.progress import RankProgress
from outrider.sdk.watch.skipped_code import calls_of, failed_work, is_skipped, only_waits
from tests.launcher.test_coordinator import SimulatedJob

pytestmark = pytest.mark.real

AT_ONCE = {"outrider.sdk.restore.dropped_work:WORK_SECONDS": 0}
#: It is killed in the upload after step 2, or in step 3, once its files are as they should be.
SCRIPT = """
import os, sys, time, torch, outrider
from pathlib import Path

def die_when(has_file):
    job = Path(os.environ["OUTRIDER_SNAPSHOTS"], "j")
    while (job / "between-steps/2.0").exists() != has_file:
        time.sleep(0.02)
    while not any(job.glob("step-00000002/MANIFEST.json")):
        time.sleep(0.02)
    if sys.argv[1] == ("upload" if has_file else "step"):
        os.kill(os.getpid(), 9)

model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters())
run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=3)
run.restore()
for step in range(run.next_step, 5):
    with run.step():
        if step == 3 and not run.restored_from:
            die_when(False)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    if step == 2:
        die_when(True)
run.close()
print("exported")
"""


@pytest.mark.parametrize(("where", "code"), [("upload", 1), ("step", 0)])
def test_the_launcher_ends_with_status_1(start: Start, tmp_path: Path, where, code):
    options = {"variables": {"OUTRIDER_JOB": "j"}, "limits": AT_ONCE, "arguments": (where,)}
    status, output, errors = end(start(SCRIPT, snapshots=tmp_path / "snapshots", **options))
    assert (status, output) == (code, "exported\n"), errors
    assert errors.count("restarting all ranks") == 1, errors
    assert ("cut short what came after step 2" in errors) == bool(code)


def test_without_a_launcher_each_start_ends_so_until_the_owner_removes_the_file(tmp_path: Path):
    (tmp_path / "train.py").write_text(SCRIPT)
    variables = plain_environment() | patient(AT_ONCE)
    variables |= {"OUTRIDER_JOB": "j", "OUTRIDER_SNAPSHOTS": str(tmp_path)}

    def run():
        command = [sys.executable, tmp_path / "train.py", "upload"]
        done = subprocess.run(command, env=variables, stdout=subprocess.PIPE, check=False)
        return done.returncode, done.stdout

    assert [run() for _ in range(3)] == [(-9, b""), (1, b"exported\n"), (1, b"exported\n")]
    assert "in die_when" in (tmp_path / "j/between-steps/2.0.dropped").read_text()
    shutil.rmtree(tmp_path / "j/between-steps")
    assert run() == (0, b"exported\n")


#: A script without the SDK. It fails once, at the place that its argument names.
PLAIN = """
import os, sys, time, torch

def fail(place):
    if sys.argv[1] == place and os.environ["OUTRIDER_ATTEMPT"] == "1":
        raise TimeoutError

def upload():
    fail("upload")
    if sys.argv[1] == "kill" and os.environ["OUTRIDER_ATTEMPT"] == "1":
        frame = sys._getframe()
        while not hasattr(frame.f_locals.get("self"), "_checkpoints"):
            frame = frame.f_back
        from outrider.launcher.checkpoint_use import read_work
        with open(frame.f_locals["self"]._start.evidence) as record:
            while not read_work(record.fileno()):
                time.sleep(0.05)
        os.kill(os.getpid(), 9)

optimizer = torch.optim.SGD([torch.zeros(1)])
first = torch.load("ckpt.pt") if os.path.exists("ckpt.pt") else 0
for step in range(first, 5):
    if step == 3:
        fail("step")
    optimizer.step()
    if step in (2, 4):
        torch.save(step + 1, "ckpt.pt")
        upload()
fail("export")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "code"), [("kill", 1), ("upload", 1), ("step", 0), ("export", 0)]
)
def test_work_after_a_scripts_own_checkpoint_counts_too(start: Start, where, code):
    status, _, errors = end(start(PLAIN, arguments=(where,)))
    assert status == code and errors.count("restarting all ranks") == 1, errors
    assert bool(re.search(r"status 1. It was at .*, line \d+ in <module>", errors)) == bool(code)


@pytest.mark.parametrize("has_ended", [False, True])
def test_the_work_of_a_node_counts_until_that_node_reports_its_end(has_ended: bool):
    job = SimulatedJob()
    job.send("n1", Ping(checkpoints=Checkpoints(CheckpointEvidence.LOOKS_UP, work="line 7")))
    job.send("n1" if has_ended else "n0", Ping(checkpoints=Checkpoints(CheckpointEvidence.WRITES)))
    job.send("n0", RestartOrder(attempt=1, fence=9))
    job.wait(1)
    assert job.coordinator.layout.dropped_work == ("" if has_ended else "line 7")


@pytest.mark.parametrize("work", ["", "line 7"])
def test_work_that_a_requeue_will_skip_is_named(work: str):
    job = SimulatedJob()
    job.send("n1", Ping(checkpoints=Checkpoints(CheckpointEvidence.LOOKS_UP, work=work)))
    for node in list(job.launchers):
        job.send(node, Leaving(reason="SIGTERM"))
    job.wait(2)
    assert job.coordinator.exit_code == 143
    assert ("does not repeat" in " ".join(job.coordinator.log)) == bool(work)


def dropped_work(folder: Path, progress: RankProgress) -> DroppedWork:
    loop = SimpleNamespace(is_after_step=lambda _: True)
    recorder = SimpleNamespace(add=lambda task: task(), may_write=True)
    return DroppedWork(folder, 0, progress, loop, recorder)


@pytest.mark.parametrize("has_own_handler", [False, True])
def test_what_a_script_does_on_sigterm_is_not_noted(tmp_path: Path, has_own_handler: bool):
    progress = RankProgress()
    progress.ending = not has_own_handler
    work = dropped_work(tmp_path, progress)
    for now in (1e9, 2e9):
        work.step_begins()
        work.check(now, has_sigterm=True)
    assert (tmp_path / "between-steps").exists() != has_own_handler


@pytest.mark.parametrize("how", ["exit", "exception"])
def test_work_of_any_length_is_noted_when_the_rank_sees_its_end(tmp_path: Path, how: str):
    work = dropped_work(tmp_path, RankProgress())
    for _ in range(1):
        work.step_begins()
        try:
            work.settle() if how == "exit" else int("no number")
        except ValueError as error:
            work.on_error(error)
    assert "in test_work_of_any" in next((tmp_path / "between-steps").iterdir()).read_text()


def here():
    return calls_of(sys._getframe())[-2:]  # pytest has loops of its own


def test_only_what_is_below_the_step_in_a_loop_is_skipped():
    with open(__file__):
        pass
    for _ in range(1):
        while True:
            rollout = here()
            step = here()
            upload = here()
            break
        with open(__file__):
            evaluation = here()
    export = here()
    places = (rollout, step, upload, evaluation, export)
    assert [is_skipped(place, step) for place in places] == [False, False, True, True, False]


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        (ConnectionAbortedError("the bucket is away"), True),
        (RuntimeError("[gloo] Connection closed by peer"), False),
        (type("AcceleratorError", (RuntimeError,), {})("CUDA error"), False),
        (KeyboardInterrupt(), False),
        (None, False),
    ],
)
def test_an_exception_counts_unless_it_only_shows_another_fault(error, counts: bool):
    def upload():
        raise error

    try:
        for _ in range(1):
            step = here()
            if error is None:
                raise ValueError("the loss is too high")
            if step:
                upload()
    except BaseException as caught:
        assert bool(failed_work(caught, step)) == counts


@pytest.mark.parametrize(
    ("file", "function", "waits"),
    [
        ("train.py", "item", True),
        ("torch/distributed/distributed_c10d.py", "barrier", True),
        ("torch/utils/data/dataloader.py", "_next_data", True),
        ("outrider/sdk/step_loop.py", "_save", True),
        ("train.py", "upload", False),
    ],
)
def test_a_wait_for_the_next_step_is_no_work(file, function, waits):
    assert only_waits(f'  File "/x/{file}", line 5 in {function}\n') == waits

"""The examples of `docs/frameworks.md`: a rank is killed, and the result is the same to the bit."""

import functools
import importlib
import os
import re
import runpy
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.forked_attempts import attempt, kill_after_copy, start
from support.launchers import only_framework
from support.time_limits import patient

from drills.harness.ports import free_port
from outrider.sdk import attaching

pytestmark = [
    pytest.mark.real,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.xdist_group("frameworks"),
]

EXAMPLES = Path(__file__).parents[2] / "docs/examples"
LAUNCHER = Path(sys.executable).with_name("outrider")
SECONDS = 500.0
#: For 32 steps in an epoch.
SAMPLES = {"transformers_train.py": 256, "lightning_train.py": 512}


def group_of(world):
    """Return the variables that all ranks of a new process group share."""
    sizes = dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(world))
    address = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    return (
        sizes
        | address
        | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    )


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("deepspeed", "--steps 6"),
        ("megatron", "--steps 6 --distributed-optimizer"),
        ("torchtitan", "--module support.jobs.torchtitan_on_cpu --config tiny --steps 6"),
    ],
    ids=["deepspeed", "megatron", "torchtitan"],
)
def test_example_of_a_sharding_framework_resumes_on_one_rank(tmp_path, name, arguments):
    """`test_killed_jobs.py` runs them on four nodes."""

    def train(setup, kill_after, record):
        def printed(line):
            record([line])
            if int(line.split()[1]) == kill_after:
                kill_after_copy(attaching.runs[-1])

        os.chdir(tmp_path)
        setup.prepare(printed)
        runpy.run_path(str(EXAMPLES / f"{name}_train.py"), {"print": printed}, "__main__")

    def three_attempts(record):
        setup = importlib.import_module(f"support.jobs.{name}_on_cpu")  # it changes torch for good
        for job, number, kill_after in (("whole", 1, None), ("killed", 1, 2), ("killed", 2, None)):
            (copies := tmp_path / f"{job}.copies").touch()
            script = functools.partial(train, setup, kill_after)
            rank = group_of(1) | {"RANK": "0", "LOCAL_RANK": "0"}
            record(attempt(tmp_path / job, script, number, copies, shlex.split(arguments), **rank))

    importlib.import_module("torch._inductor.compile_fx")  # or each framework would, in its fork
    status, attempts, lines = attempt(tmp_path, three_attempts)
    assert status == 0, lines
    statuses, (whole, before, after), lines = zip(*attempts, strict=True)
    assert statuses == (0, -signal.SIGKILL, 0), lines
    assert (len(whole), before + after) == (6, whole), lines
    assert not any("not saved" in line or "error in" in line for line in lines[2]), lines


def write_shortened(example: str, folder: Path, before: str = "") -> Path:
    """Write an example with fewer samples into a new folder."""
    text, count = re.subn(
        r"return \d+", f"return {SAMPLES[example]}", (EXAMPLES / example).read_text()
    )
    assert count == 1
    folder.mkdir()
    (folder / example).write_text(before + text)
    return folder / example


def run_in_forks(example: str, folder: Path) -> None:
    """Run an example with two ranks that are forked from this process, which has the frameworks."""
    from accelerate.state import AcceleratorState

    def train(_):
        AcceleratorState._reset_state(reset_partial_state=True)  # earlier tests had one process
        runpy.run_path(str(script), run_name="__main__")
        torch.distributed.barrier()

    script = write_shortened(example, folder)
    group = group_of(2)
    waits = [
        start(folder, train, arguments=[str(folder)], RANK=rank, LOCAL_RANK=rank, **group)
        for rank in "01"
    ]
    results = [wait() for wait in waits]
    assert not any(status for status, _, _ in results), results


#: Put before an example, it kills a rank once, between the first snapshot and the second.
KILLS_A_RANK = """
import glob, itertools, os, pathlib, signal, time
from torch.optim.optimizer import register_optimizer_step_pre_hook

def kill_once(*_, steps=itertools.count()):
    if next(steps) == 25 and os.environ["RANK"] == "1" and not os.path.exists("was-killed"):
        while not glob.glob("snapshots/**/MANIFEST.json", recursive=True):
            time.sleep(0.05)
        pathlib.Path("was-killed").write_text(pathlib.Path("/proc/self/cmdline").read_text())
        os.kill(os.getpid(), signal.SIGKILL)

register_optimizer_step_pre_hook(kill_once)
"""


def run_with_a_kill(example: str, folder: Path) -> int:
    """Run an example with two ranks; its output, snapshots and result go to `folder`."""
    script = write_shortened(example, folder, KILLS_A_RANK)
    variables = {"OUTRIDER_JOB": "j", "OUTRIDER_SNAPSHOTS": str(folder / "snapshots")}
    variables |= patient() | only_framework(example.removesuffix("_train.py"))
    with (
        (folder / "output").open("wb") as output,
        subprocess.Popen(
            [LAUNCHER, "run", "--nproc-per-node", "2", script, str(folder)],
            env=os.environ | variables | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""},
            cwd=folder,
            stdout=output,
            stderr=output,
        ) as job,
    ):
        try:
            return job.wait(SECONDS)
        finally:
            job.terminate()


def result(folder: Path) -> dict[str, torch.Tensor]:
    """Return the trained parameters."""
    if (folder / "model.ckpt").exists():
        return dict(torch.load(folder / "model.ckpt", weights_only=False)["state_dict"])
    from safetensors.torch import load_file

    return dict(load_file(folder / "model.safetensors"))


@pytest.mark.slow
@pytest.mark.sampled(count=1)
@pytest.mark.usefixtures("scripts")
@pytest.mark.parametrize("example", SAMPLES)
def test_example_survives_a_killed_rank(example: str, tmp_path: Path) -> None:
    undisturbed, killed = tmp_path / "undisturbed", tmp_path / "killed"
    run_in_forks(example, undisturbed)
    status = run_with_a_kill(example, killed)
    output = (killed / "output").read_text()
    assert status == 0, output
    assert "signal 9" in output and "train separately" not in output, output
    shown = (killed / "was-killed").read_text().rstrip("\0").replace("\0", " ")
    assert shown == f"python {killed / example} {killed}"
    torch.testing.assert_close(result(killed), result(undisturbed), rtol=0, atol=0)

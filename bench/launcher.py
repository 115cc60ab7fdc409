"""Compare launchers: the time from a killed rank to the next step, and their cost without a fault.

The same script with two ranks on the CPU and steps of 100 ms; rank 1 kills itself in the first
attempt. `outrider run --watch` has an agent and three witnesses, which order the restart, and
reports every step. NVIDIA's `ft_launcher` and `dlrover-run` take part if they are on the PATH.
`--slurm` runs each in an allocation of a real Slurm (as root).
"""

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import NamedTuple

from drills.harness.slurm import SlurmCluster

SCRIPT = """
import glob, os, signal, statistics, time
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

def note(name, *values):
    with open(name, "a") as file:
        print(*values, file=file)

def launcher_seconds():
    paths = [path for pid in parents for path in glob.glob(f"/proc/{pid}/task/*/schedstat")]
    return sum(int(open(path).read().split()[0]) for path in paths) / 1e9

parents = [os.getppid()]
if "OUTRIDER_LAUNCHER" in os.environ:  # the warm process, and the launcher above it
    parents.append(open(f"/proc/{parents[0]}/stat").read().rpartition(")")[2].split()[1])
first = not os.path.exists("killed")
torch.set_num_threads(1)
dist.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
ends = []
for batch in torch.utils.data.DataLoader(torch.randn(45 if first else 1, 64)):
    time.sleep(0.1)
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    ends.append(time.monotonic())
    if len(ends) == 5:
        before = launcher_seconds()
if not first:
    note("step", ends[0])
elif dist.get_rank() == 1:
    share = (launcher_seconds() - before) / (ends[-1] - ends[4])
    memory = [open(f"/proc/{pid}/smaps_rollup").read().split("Pss:")[1] for pid in parents]
    step = statistics.median(b - a for a, b in zip(ends[4:], ends[5:]))
    note("cost", 1000 * step, 100 * share, sum(int(text.split()[0]) for text in memory) / 1024)
    note("killed", time.monotonic())
    os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
dist.destroy_process_group()
"""
OURS = [sys.executable, "-m", "outrider.cli.shell", "run", "--max-restarts=1"]
#: All look at their ranks ten times a second, as torchrun does by default.
THEIRS = ["--standalone", "--max-restarts=1", "--monitor-interval=0.1"]
LAUNCHERS = {
    "outrider run --watch": [*OURS, "--watch"],
    "outrider run": OURS,
    "torchrun": [sys.executable, "-m", "torch.distributed.run", *THEIRS],
    "ft_launcher": ["ft_launcher", *THEIRS, "--ignore-missing-fault-tol-cfg"],
    "dlrover-run": ["dlrover-run", *THEIRS],
}


class Figures(NamedTuple):
    restart_seconds: float
    step_ms: float
    core_percent: float
    memory_mib: float


def measure(command: list[str], environment: dict[str, str]) -> Figures:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "train.py").write_text(SCRIPT)
        done = subprocess.run(
            [*command, "--nproc-per-node=2", "train.py"],
            cwd=folder,
            # Without it torchrun never recovers from a killed rank under gloo.
            env=environment | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"},
            capture_output=True,
            text=True,
            timeout=300,
        )
        if not (folder / "step").exists():
            raise SystemExit(f"{' '.join(command)} did not recover:\n{done.stderr[-2000:]}")
        killed, steps, cost = (
            [*map(float, (folder / file_name).read_text().split())]
            for file_name in ("killed", "step", "cost")
        )
        return Figures(min(steps) - killed[0], *cost)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--slurm", action="store_true")
    parser.add_argument("--only", action="append", choices=LAUNCHERS)
    options = parser.parse_args()
    names = options.only or [name for name, words in LAUNCHERS.items() if shutil.which(words[0])]
    found: dict[str, list[Figures]] = {name: [] for name in names}
    with contextlib.ExitStack() as stack:
        environment = dict(os.environ)
        if options.slurm:
            slurm = SlurmCluster(Path(stack.enter_context(tempfile.TemporaryDirectory())), 2)
            stack.callback(slurm.stop)
            slurm.start(rest=False)
            environment = slurm.env
        for _ in range(options.runs):
            for name in names:
                prefix = ["srun", "--ntasks=1"] if options.slurm else []
                found[name].append(measure([*prefix, *LAUNCHERS[name]], environment))
                print(name, *(f"{seconds:.2f}" for seconds in found[name][-1]), file=sys.stderr)
    medians = {name: Figures(*map(median, zip(*runs, strict=True))) for name, runs in found.items()}
    others = [median.restart_seconds for name, median in medians.items() if "outrider" not in name]
    print(
        f"{'median':22}{'restart s':>10}{'/ best other':>14}{'step ms':>9}{'% core':>8}{'MiB':>6}"
    )
    for name, result in medians.items():
        ratio = result.restart_seconds / min(others, default=float("nan"))
        print(
            f"{name:22}{result.restart_seconds:10.2f}{ratio:14.2f}{result.step_ms:9.2f}"
            f"{result.core_percent:8.2f}{result.memory_mib:6.0f}"
        )


if __name__ == "__main__":
    main()

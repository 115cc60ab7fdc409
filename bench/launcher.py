"""Compare launchers: the time from a killed rank to the next step, and their cost without a fault.

Both scripts have two ranks on the CPU. The realistic one sets a variable at its top, imports
transformers and datasets, compiles a Llama of one layer, and resumes with the SDK. It is killed
when the launchers are idle, as in a job that has trained for a while. Its CPU seconds are those of
the launchers and all their processes but the old ranks, divided by the ranks. For a spare, whose
compile caches are empty at first, the other node's launcher is killed.

`--small`, which `--only` and `--slurm` imply, measures a script that imports only torch, with
steps of 100 ms; rank 1 kills itself. `outrider run --watch` has an agent and three witnesses, which
order the restart, and reports every step. NVIDIA's `ft_launcher` and `dlrover-run` take part if
they are on the PATH. `--slurm` runs each in an allocation of a real Slurm (as root).
"""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import NamedTuple

from drills.harness.ports import free_port
from drills.harness.slurm import SlurmCluster

REALISTIC = """
import os
os.environ["TOKENIZERS_PARALLELISM"] = "false"
import time
import datasets
import torch
import torch.distributed as dist
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, Trainer
import outrider

dist.init_process_group("gloo")
torch.manual_seed(0)
sizes = dict(vocab_size=128, hidden_size=32, intermediate_size=64, num_attention_heads=2)
model = LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, use_cache=False, **sizes))
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
run = outrider.attach(model=model, optimizer=optimizer)
run.restore()
compiled = torch.compile(model)
for count in range(10_000):
    with run.step():
        tokens = torch.randint(128, (2, 16))
        compiled(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if count == 0:
        open(f"stepped-{os.getpid()}", "w").close()
    time.sleep(2)
"""
SCRIPT = """
import contextlib, glob, os, signal, statistics, time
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
if "OUTRIDER_LAUNCHER" in os.environ:  # the supervisor, and the launcher above it
    parents.append(open(f"/proc/{parents[0]}/stat").read().rpartition(")")[2].split()[1])

def standbys():
    found = []
    for path in glob.glob("/proc/[0-9]*/stat") if len(parents) > 1 else ():
        pid = path.split("/")[2]
        with contextlib.suppress(OSError):
            is_child = open(path).read().rpartition(")")[2].split()[1] == str(parents[0])
            if is_child and "launcher.standby" in open(f"/proc/{pid}/cmdline").read():
                found.append(pid)
    return found

first = not os.path.exists("killed")
torch.set_num_threads(1)
dist.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
ends = []
for batch in torch.utils.data.DataLoader(torch.randn(100 if first else 1, 64)):
    time.sleep(0.1)
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    ends.append(time.monotonic())
    if len(ends) == 1:
        start_cpu = 2 * time.process_time() + launcher_seconds()
    if len(ends) == 5:
        before = launcher_seconds()
if not first:
    note("step", ends[0])
elif dist.get_rank() == 1:
    share = (launcher_seconds() - before) / (ends[-1] - ends[4])
    parents += standbys()
    memory = [open(f"/proc/{pid}/smaps_rollup").read().split("Pss:")[1] for pid in parents]
    step = statistics.median(b - a for a, b in zip(ends[4:], ends[5:]))
    note("cost", 1000 * step, 100 * share, sum(int(text.split()[0]) for text in memory) / 1024)
    note("cost", start_cpu)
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
    first_start_cpu_seconds: float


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


class Restart(NamedTuple):
    cpu_seconds: float
    seconds: float


def cpu_seconds(roots: list[int]) -> dict[int, tuple[float, float]]:
    """Return for each process below these its own time, and that of its children that ended."""
    rows = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            rows[int(path.parent.name)] = path.read_text().rpartition(") ")[2].split()
    found = [pid for pid in roots if pid in rows]
    for parent in found:
        found += [pid for pid, row in rows.items() if int(row[1]) == parent]
    ticks = {pid: [int(n) / os.sysconf("SC_CLK_TCK") for n in rows[pid][11:15]] for pid in found}
    return {pid: (sum(times[:2]), sum(times[2:])) for pid, times in ticks.items()}


def cpu_seconds_since(before: dict[int, tuple[float, float]], roots: list[int]) -> float:
    return sum(
        own - before[pid][0] if pid in before else own + children
        for pid, (own, children) in cpu_seconds(roots).items()
    )


def wait_until(is_done: Callable[[], bool], log: Path) -> None:
    deadline = time.monotonic() + 600
    while not is_done():
        if time.monotonic() > deadline:
            raise SystemExit(f"the job does not train:\n{log.read_text()[-2000:]}")
        time.sleep(0.02)


def is_idle(roots: list[int]) -> bool:
    """Return whether processes use under a tenth of a core, for longer than a spare pauses."""
    before = cpu_seconds(roots)
    time.sleep(15)
    return cpu_seconds_since(before, roots) < 1.5


def measure_realistic(commands: list[list[str]], caches: Path) -> Restart:
    """Run one launcher and kill a rank, or run a spare and another launcher and kill that.

    Args:
        caches: temporary folder of the node that trains first; it keeps torch's compile caches.
    """
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        (folder / "train.py").write_text(REALISTIC)
        (folder / "spare").mkdir()
        log = folder / "log"
        variables = os.environ | {
            "OUTRIDER_JOB": "bench",
            "OUTRIDER_SNAPSHOTS": str(folder / "snapshots"),
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
        }
        variables.pop("TORCHINDUCTOR_CACHE_DIR", None)
        roots = []
        for command in commands:
            launcher = subprocess.Popen(
                [*command, "--nproc-per-node=2", "train.py"],
                cwd=folder,
                env=variables
                | {"TMPDIR": str(caches if command is commands[-1] else folder / "spare")},
                stdout=stack.enter_context(log.open("a")),
                stderr=subprocess.STDOUT,
            )
            stack.enter_context(launcher)
            stack.callback(launcher.terminate)
            roots.append(launcher.pid)
            time.sleep(3)  # the first coordinates

        def ranks() -> list[int]:
            return [int(path.name.partition("-")[2]) for path in folder.glob("stepped-*")]

        def has_standbys() -> bool:  # one that pauses looks idle
            return log.read_text().count("for the next start") >= sum(
                OURS[2] in c for c in commands
            )

        wait_until(lambda: len(ranks()) == 2 and has_standbys() and is_idle(roots), log)
        before = cpu_seconds(roots)
        began = time.monotonic()
        os.kill(roots[1] if len(roots) > 1 else max(ranks()), signal.SIGKILL)
        wait_until(lambda: len(ranks()) == 4, log)
        restart = Restart(cpu_seconds_since(before, roots) / 2, time.monotonic() - began)
        time.sleep(1)  # for the launcher's own account
        for line in log.read_text().splitlines():
            if any(words in line for words in ("restart took", "spare has", "import")):
                print(line, file=sys.stderr)
        return restart


def compare_realistic(runs: int) -> None:
    found: dict[str, list[Restart]] = {}
    with tempfile.TemporaryDirectory() as caches:
        for _ in range(runs):
            pair = [*OURS, "--nnodes=2", "--spares=1", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]
            for name, commands in {
                "torchrun": [LAUNCHERS["torchrun"]],
                "outrider run": [OURS],
                "on a spare": [[*pair, f"--node=n{n}", f"--node-rank={n}"] for n in (1, 0)],
            }.items():
                found.setdefault(name, []).append(measure_realistic(commands, Path(caches)))
                cpu, seconds = found[name][-1]
                load = os.getloadavg()[0]
                print(f"{name}: {cpu:.2f} CPU s, {seconds:.2f} s, load {load:.1f}", file=sys.stderr)
    medians = {name: Restart(*map(median, zip(*runs, strict=True))) for name, runs in found.items()}
    print(f"{'median':22}{'CPU s a rank':>14}{'/ row above':>13}{'seconds':>9}")
    above = 0.0
    for name, (cpu, seconds) in medians.items():
        ratio = f"{cpu / above:.2f}" if above else ""
        print(f"{name:22}{cpu:14.2f}{ratio:>13}{seconds:9.2f}")
        above = cpu


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--small", action="store_true")
    parser.add_argument("--slurm", action="store_true")
    parser.add_argument("--only", action="append", choices=LAUNCHERS)
    options = parser.parse_args()
    if not (options.small or options.slurm or options.only):
        compare_realistic(options.runs)
        return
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
        "  first start, CPU s"
    )
    for name, result in medians.items():
        ratio = result.restart_seconds / min(others, default=float("nan"))
        print(
            f"{name:22}{result.restart_seconds:10.2f}{ratio:14.2f}{result.step_ms:9.2f}"
            f"{result.core_percent:8.2f}{result.memory_mib:6.0f}"
            f"{result.first_start_cpu_seconds:20.2f}"
        )


if __name__ == "__main__":
    main()

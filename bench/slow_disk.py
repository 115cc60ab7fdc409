"""Kill a rank of a job with large states whose snapshots go to a slow disk; count the lost steps.

    python bench/slow_disk.py [--megabytes 1000] [--disk-megabytes-per-second 20] [--times N]

Two ranks with a state of their own each run under `outrider run --watch`, with a step of at least
`--step` seconds. One is killed within a step, while a periodic snapshot is being written. The disk
is ext4 on a loop device whose writes the kernel throttles, which needs root and the blkio
controller of cgroup v1; `--folder` takes a folder on a slow file system instead. Exit status 1 if
more than one step was lost, or if the restored state is wrong.
"""

import argparse
import contextlib
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from outrider.base.system.linux import unshare_mounts

KILLED_IN_STEP = 8
THROTTLE = Path("/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device")
SCRIPT = """
import os, signal, sys, time
import torch, torch.distributed as dist
import outrider

megabytes, pace, killed_in = int(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3])
dist.init_process_group("gloo")
rank = dist.get_rank()
# Two thirds of the state are moments. With a constant gradient, each step adds about 1.
model = torch.nn.ParameterList(torch.full((250_000,), 100.0 * rank) for _ in range(megabytes // 3))
optimizer = torch.optim.Adam(model.parameters(), lr=1)
gradient = torch.full((250_000,), -1.0)
run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=killed_in - 2)
restored = run.restore()
if os.path.exists("killed"):
    restored = -1 if restored is None else restored
    is_right = all((weight - (100 * rank + restored + 1)).abs().max() < 0.01 for weight in model)
    source = run.restored_from or "nothing"
    print(f"restored {restored} from {source} right {is_right} at {time.time()}")
    sys.stdout.flush()
    dist.barrier()
    os._exit(0)  # the last snapshot would take minutes
for _ in range(killed_in + 1):
    with run.step() as step:
        time.sleep(pace)
        if step.number == killed_in and rank == 1:
            open("killed", "w").close()
            print(f"killed at {time.time()}", flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()
        for parameter in model:
            parameter.grad = gradient
        optimizer.step()
"""


@contextlib.contextmanager
def slow_folder(scratch: Path, size_bytes: int, bytes_per_second: int) -> Iterator[Path]:
    """Mount a file system with a limit on the speed of its writes."""
    image = scratch / "disk.ext4"
    folder = scratch / "disk"
    folder.mkdir()
    with image.open("wb") as file:
        file.truncate(size_bytes)
    subprocess.run(["mkfs.ext4", "-q", "-F", image], check=True)
    unshare_mounts()
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    number = folder.stat().st_dev
    device = f"{os.major(number)}:{os.minor(number)}"
    try:
        THROTTLE.write_text(f"{device} {bytes_per_second}")
        yield folder
    finally:
        THROTTLE.write_text(f"{device} 0")
        subprocess.run(["umount", "--lazy", folder], check=False)


def trial(options: argparse.Namespace, snapshots: Path) -> bool:
    """Run the job once, print what came of it, and return whether that is within the goal."""
    with tempfile.TemporaryDirectory() as work, tempfile.TemporaryDirectory(dir=snapshots) as root:
        Path(work, "train.py").write_text(SCRIPT)
        words = ["run", "--watch", "--standalone", "--nproc-per-node=2", "--max-restarts=1"]
        arguments = map(str, (options.megabytes, options.step, KILLED_IN_STEP))
        done = subprocess.run(
            [Path(sys.executable).with_name("outrider"), *words, "train.py", *arguments],
            env=os.environ | {"OUTRIDER_SNAPSHOTS": root, "GLOO_SOCKET_IFNAME": "lo"},
            cwd=work,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
    killed = re.search(r"killed at ([\d.]+)", done.stdout)
    ranks = re.findall(r"restored (-?\d+) from (\w+) right True at ([\d.]+)", done.stdout)
    if killed is None or len(ranks) != 2 or done.returncode:
        print(f"the job did not resume rightly (status {done.returncode}):\n{done.stdout}")
        return False
    step, source, at = ranks[-1]
    lost = KILLED_IN_STEP - 1 - int(step)
    print(f"{lost} steps lost, restored from {source} {float(at) - float(killed[1]):.1f} s later")
    if lost > 1:
        print(done.stdout)
    return lost <= 1


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--megabytes", type=int, default=1000, help="of each rank's state")
    parser.add_argument("--disk-megabytes-per-second", type=int, default=20)
    parser.add_argument("--folder", type=Path, help="on a slow file system")
    parser.add_argument("--step", type=float, default=2.0)
    parser.add_argument("--times", type=int, default=1)
    options = parser.parse_args()
    if options.folder is None and not os.access(THROTTLE, os.W_OK):
        parser.error("no disk can be throttled here: give --folder")
    with contextlib.ExitStack() as stack:
        folder = options.folder
        if folder is None:
            scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            speed = options.disk_megabytes_per_second * 10**6
            size = (12 * options.megabytes + 100) * 10**6
            folder = stack.enter_context(slow_folder(scratch, size, speed))
        passed = [trial(options, folder) for _ in range(options.times)]
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())

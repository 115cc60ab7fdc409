"""Compare `outrider inspect` with `grep -c NVRM` on the same kernel log; time training logs.

Usage: python bench/inspect_speed.py [MEGABYTES]. Both programs run on one core; times are those of
the processor (user and system), so that other work on the machine counts little.
"""

import random
import resource
import subprocess
import sys
import tempfile
from itertools import islice
from pathlib import Path
from statistics import median

from train_log import mixed

#: Messages of an ordinary day, with placeholders for numbers, and one that the rules read.
MESSAGES = (
    'audit: type=1400 audit({a}.{b}:{c}): apparmor="DENIED" operation="open" pid={b}',
    "[UFW BLOCK] IN=eth0 OUT= MAC={a:x}:{b:x} SRC=10.0.{c}.7 DST=10.0.0.1 LEN=40 ID={a} PROTO=TCP",
    "perf: interrupt took too long ({a} > {b}), lowering kernel.perf_event_max_sample_rate",
    "docker0: port {c}(veth{a:x}) entered blocking state",
    "IPv6: ADDRCONF(NETDEV_CHANGE): veth{a:x}: link becomes ready",
    "NVRM: GPU0 _kgspProcessRpcEvent: received event {a}, seq {b}",
    "usb {c}-1: new high-speed USB device number {c} using xhci_hcd",
    "workqueue: ib_cache_event_task [ib_core] hogged CPU for >{b}us {c} times",
)
RELEVANT = "mlx5_core 0000:5d:00.0 ens3f0np0: Link up"
LAST = "NVRM: Xid (PCI:0000:3b:00): 79, pid=1, name=python, GPU has fallen off the bus."


def write_log(path: Path, size_bytes: int) -> None:
    """Write a kernel log that ends with a lost GPU; one line in 500 concerns the rules."""
    source = random.Random(1)
    lines = []
    for number in range(50_000):
        numbers = {name: source.randrange(1, 10**6) for name in "ab"} | {"c": source.randrange(99)}
        text = RELEVANT if number % 500 == 0 else source.choice(MESSAGES).format(**numbers)
        seconds = number * 0.01
        lines.append(
            f"Mar 12 07:{int(seconds) // 60:02}:{int(seconds) % 60:02} gn-7 kernel: {text}"
        )
    block = ("\n".join(lines) + "\n").encode()
    with path.open("wb") as file:
        while file.tell() < size_bytes:
            file.write(block)
        file.write(f"Mar 12 07:59:59 gn-7 kernel: {LAST}\n".encode())


def short_step(step: int) -> str:
    """Return about the shortest line that reports a step: the most work for each byte."""
    loss = 2 + random.Random(step).random() / 50
    return f"step {step} | loss {loss:.4f} | lr 3.0e-04 | grad_norm 0.850\n"


def run(*command: str | Path) -> tuple[float, bytes]:
    """Run a program; return its processor time in seconds, and its output."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    # A pipe: with /dev/null as its output, grep stops at the first match.
    output = subprocess.run(command, capture_output=True).stdout
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return seconds, output


def main() -> None:
    megabytes = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
    with tempfile.TemporaryDirectory() as folder:
        for size in (10, megabytes):
            path = Path(folder) / "kernel.log"
            write_log(path, size * 10**6)
            grep = min(run("grep", "-c", "NVRM", path)[0] for _ in range(3))
            ours, found = run(sys.executable, "-m", "outrider.cli.shell", "inspect", "--json", path)
            assert b"gpu.fallen_off_bus" in found
            print(f"{size} MB: inspect {ours:.2f} s, grep {grep:.3f} s: {ours / grep:.0f} times")
        for name, lines in (
            ("one step in 7 lines", mixed(83_000)),
            ("steps only", islice(mixed(225_000), 0, None, 7)),
            ("short steps only", map(short_step, range(180_000))),
        ):
            path.write_text("".join(lines))
            command = (sys.executable, "-m", "outrider.cli.shell", "inspect", path)
            ours = median(run(*command)[0] for _ in range(5))
            print(f"{path.stat().st_size / 1e6:.0f} MB of a job, {name}: {ours:.2f} s")


if __name__ == "__main__":
    main()

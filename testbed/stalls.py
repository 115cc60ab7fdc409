"""Run a command as on a machine that stalls: all its processes stop together, and time goes on.

    python -m testbed.stalls --seed 1 -- pytest tests/docs/test_tutorials.py

On average the command runs half of the time, so `--seconds 0.05` is a machine of half the speed.
With `--alone TEXT`, each stall stops only one process, which has TEXT in its command line.
It needs root, and control groups of version 2.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import click

from drills.harness.processes import command_line, send_signal
from testbed.pods.cgroups import read_hierarchies


@contextlib.contextmanager
def _stalled(group: Path, alone: str, chance: random.Random) -> Iterator[str]:
    """Stop a control group, or one of its processes that matches `alone`; yield what is stopped."""
    if not alone:
        (group / "cgroup.freeze").write_text("1")
        try:
            yield "all"
        finally:
            (group / "cgroup.freeze").write_text("0")
        return
    pids = sorted(map(int, (group / "cgroup.procs").read_text().split()))
    matching = [pid for pid in pids if alone in " ".join(command_line(pid))]
    chosen = chance.sample(matching, min(1, len(matching)))
    send_signal(chosen, signal.SIGSTOP)
    try:
        yield " ".join(word for pid in chosen for word in command_line(pid))
    finally:
        send_signal(chosen, signal.SIGCONT)


@click.command(help=__doc__)
@click.option("--seconds", default=20.0, show_default=True, help="The length of each stall.")
@click.option("--seed", default=1, show_default=True, help="Chooses the moments.")
@click.option("--alone", default="", metavar="TEXT", help="Stop one such process at a time.")
@click.argument("command", nargs=-1, required=True)
def main(seconds: float, seed: int, alone: str, command: tuple[str, ...]) -> None:
    """Stall the command in its own control group at seeded moments, and exit with its status."""
    mounts, groups = (Path("/proc/self", name).read_text() for name in ("mounts", "cgroup"))
    own = {tree.file_system: tree.own for tree in read_hierarchies(mounts, groups)}
    if "cgroup2" not in own or not os.access(own["cgroup2"], os.W_OK):
        raise click.ClickException("needs root, and control groups of version 2")
    group = own["cgroup2"] / f"outrider-stalls-{os.getpid()}"
    group.mkdir()
    chance = random.Random(seed)  # noqa: S311 - seeded so that a run can be repeated
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    joined = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"), *command]
    child = subprocess.Popen(joined)
    try:
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                sys.exit(child.wait(seconds * chance.uniform(0.25, 1.75)))
            with _stalled(group, alone, chance) as stopped:
                if stopped and seconds >= 1:
                    click.echo(f"stalled at {time.strftime('%T')}: {stopped}", err=True)
                time.sleep(seconds if stopped else 0)
    finally:
        child.send_signal(signal.SIGINT)
        child.wait()
        with contextlib.suppress(OSError):  # the command may have left a process behind
            group.rmdir()


if __name__ == "__main__":
    main()

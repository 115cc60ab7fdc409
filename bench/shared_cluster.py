"""One large job among other people's short jobs, against a real witness and ledger.

    python bench/shared_cluster.py [--nodes 1250] [--jobs 5000]

Time is simulated. A short job starts every 17 s (5,000 a day) and runs for ten minutes. They have
Slurm's default names, and every third fails. Then the large job loses GPUs, in turn with a twin
that has its cluster to itself. docs/measurements.md has the figures.
"""

import argparse
import asyncio
import contextlib
import gc
import itertools
import logging
import sqlite3
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median
from typing import Any, Final

from detectors.witness.logs import set_up_logs
from drills.harness.settings import node_settings
from outrider.config.ledger import LedgerSection
from outrider.signals import Signal
from testbed.stepped_witness import SteppedClock, SteppedWitness

GPUS: Final = 8
TURNS_A_JOB: Final = 4
TURN_SECONDS: Final = 86_400 / 5_000 / TURNS_A_JOB
RUNNING_JOBS: Final = 35
SMALL_NODES: Final = 64
NAMES: Final = ("sbatch", "wrap", "bash", "python")
#: Faults of the large job, and the short jobs that start between two: a quarter of an hour.
FAULTS: Final = 9
FAULT_GAP: Final = 52


class SharedCluster:
    """Reports the jobs to the witness. `delivered`: number of webhooks by type."""

    def __init__(self, folder: Path, nodes: int, clock: SteppedClock, rows_max: int) -> None:
        folder.mkdir()
        self._clock = clock
        self._nodes = [f"gpu{number}" for number in range(nodes)]
        self._spares = [f"spare{number}" for number in range(FAULTS)]
        names = [*self._nodes, *self._spares, *(f"small{n}" for n in range(SMALL_NODES))]
        fleet = "".join(
            node_settings(name, gpus=GPUS, rack=f"r{number // 8}")
            for number, name in enumerate(names)
        )
        self.witness = SteppedWitness(
            folder,
            f'[site]\nmode = "act"\n[fleet]\nspares = {self._spares}\n{fleet}',
            clock,
            rows_max,
        )
        self.delivered: Counter[str] = Counter()
        self._attempt = 0
        self._step = 0

    def _report(self, kind: str, value: int, **fields: Any) -> None:
        self.witness.hear(
            Signal(t=self.witness.clock.monotonic(), kind=kind, value=value, **fields)
        )

    def _report_large(self, kind: str, value: int, **data: Any) -> None:
        data |= {"launch": "1", "attempt": self._attempt, "user": 999}
        self._report(kind, value, job=NAMES[0], node=self._nodes[0], source="agent", data=data)

    def _report_short(
        self, number: int, kind: str, value: int, rank: int | None, **data: Any
    ) -> None:
        data |= {"launch": str(number + 2), "attempt": 1, "user": 1000 + number % 50}
        name = NAMES[number % len(NAMES)]
        node = f"small{number % SMALL_NODES}"
        self._report(kind, value, job=name, node=node, rank=rank, source="processes", data=data)

    def start_large(self) -> None:
        """Start the large job's next attempt."""
        self._attempt += 1
        slots = [[node, gpu] for node in self._nodes for gpu in range(GPUS)]
        self._report_large("job", self._attempt, slots=slots)

    def start_short(self, number: int) -> None:
        """Start a short job, and end the oldest."""
        self._report_short(number, "job", 1, None, slots=[[f"small{number % SMALL_NODES}", 0]])
        if (oldest := number - RUNNING_JOBS) >= 0:
            self._report_short(oldest, "process_exit", int(oldest % 3 == 0), 0)

    async def train(self) -> None:
        """Let the large job make a step."""
        self._step += 1
        self._report_large("step", self._step, step_s=TURN_SECONDS)
        self.delivered.update(row.type for row in await self.witness.turn())

    async def lose_gpu(self) -> float:
        """Return the CPU seconds from an Xid to the delivery of the large job's restart."""
        slot = len(self._nodes) * self._attempt // (FAULTS + 1)
        restarts = self.delivered["job.restart.requested"]
        began = time.process_time()
        self._report("xid", 79, node=self._nodes[slot], gpu=0, source="kmsg")
        for _ in range(100):
            self._clock.now += 0.01
            self.delivered.update(row.type for row in await self.witness.turn())
            if self.delivered["job.restart.requested"] > restarts:
                break
        else:
            sys.exit("the large job was not restarted")
        seconds = time.process_time() - began
        self._nodes[slot] = self._spares.pop(0)
        self.start_large()
        return seconds

    async def sizes(self) -> str:
        """Return what the witness and the ledger hold."""
        ledger = self.witness.ledger
        await self.witness.history.write()
        gc.collect()
        path = self.witness.config.get(LedgerSection).path
        with contextlib.closing(sqlite3.connect(path)) as database:
            (pages,) = database.execute("PRAGMA page_count").fetchone()
            (page_bytes,) = database.execute("PRAGMA page_size").fetchone()
            (rows,) = database.execute("SELECT COUNT(*) FROM history").fetchone()
        state = (await ledger.leader_state()).council or b""
        return (
            f"{len(self.witness.engine.jobs)} jobs known, {sys.getallocatedblocks()} allocations,"
            f" state {len(state) / 1e3:.0f} kB, {len(await ledger.controls())} job entries,"
            f" {rows} rows of history, ledger {pages * page_bytes / 1e6:.1f} MB"
        )


async def measure(folder: Path, options: argparse.Namespace) -> None:
    """Play the short jobs and then the faults, and print the figures."""
    clock = SteppedClock()
    shared, alone = (
        SharedCluster(folder / name, options.nodes, clock, options.rows_max)
        for name in ("shared", "alone")
    )
    numbers = itertools.count()

    async def play(jobs: int, *clusters: SharedCluster) -> None:
        for number in itertools.islice(numbers, jobs):
            shared.start_short(number)
            for _ in range(TURNS_A_JOB):
                clock.now += TURN_SECONDS
                for cluster in clusters:
                    await cluster.train()

    pairs = []
    async with shared.witness.leading():
        shared.start_large()
        for part in range(1, 6):
            await play(options.jobs // 5, shared)
            print(f"after {options.jobs // 5 * part} jobs: {await shared.sizes()}", flush=True)
        async with alone.witness.leading():
            alone.start_large()
            for _ in range(FAULTS):
                await play(FAULT_GAP, shared, alone)
                pairs.append((await shared.lose_gpu(), await alone.lose_gpu()))
    print("CPU seconds from an Xid to the restart")
    for name, times in zip(("shared", "alone"), zip(*pairs, strict=True), strict=True):
        print(f"{name}: median {median(times):.3f}, {min(times):.3f} to {max(times):.3f}")
    print(f"webhooks: {dict(shared.delivered)}")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=1250, help="of the large job; at least 100")
    parser.add_argument("--jobs", type=int, default=5000)
    parser.add_argument("--rows-max", type=int, default=50_000, help="as in [ledger]")
    options = parser.parse_args()
    set_up_logs(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(measure(Path(folder), options))


if __name__ == "__main__":
    main()

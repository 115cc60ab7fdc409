"""One job on each GPU of a cluster, against a real witness and ledger, in simulated time.

python bench/many_jobs.py [--jobs 10000]
"""

import argparse
import asyncio
import logging
import resource
import tempfile
import time
from pathlib import Path
from typing import Final

from detectors.witness.logs import set_up_logs
from drills.harness.settings import node_settings
from outrider.signals import Signal
from testbed.stepped_witness import SteppedClock, SteppedWitness

GPUS: Final = 8
TURNS: Final = 10


async def measure(folder: Path, jobs: int) -> None:
    """Start the jobs, let them run, fail a GPU under one, end many, and print the figures."""
    clock = SteppedClock()
    fleet = "".join(node_settings(f"n{node}", gpus=GPUS) for node in range(-(-jobs // GPUS)))
    site = '[site]\nmode = "act"\n'
    witness = SteppedWitness(folder, site + fleet, clock, 50_000)
    async with witness.leading():
        began = time.process_time()
        for number in range(jobs):
            node = f"n{number // GPUS}"
            data = {"launch": str(number), "attempt": 1, "slots": [[node, number % GPUS]]}
            job = f"slurm-{number}"
            witness.hear(
                Signal(
                    t=clock.now,
                    kind="job",
                    value=1,
                    job=job,
                    node=node,
                    source="processes",
                    data=data,
                )
            )
        while len(await witness.ledger.controls()) < len(witness.engine.jobs):
            await asyncio.sleep(1.0)
        await witness.turn()
        print(f"{len(witness.engine.jobs)} jobs start: {time.process_time() - began:.1f} CPU s")
        began = time.process_time()
        for _ in range(TURNS):
            clock.now += 1.0
            await witness.turn()
        print(f"a second of the leader: {(time.process_time() - began) / TURNS:.3f} CPU s")
        began = time.process_time()
        witness.hear(Signal(t=clock.now, kind="xid", value=79, node="n0", gpu=3, source="kmsg"))
        restarts = 0
        for _ in range(100):
            clock.now += 0.01
            if restarts := sum(row.action == "restart" for row in await witness.turn()):
                break
        print(f"from an Xid to {restarts} restart: {time.process_time() - began:.2f} CPU s")
        state = (await witness.ledger.leader_state()).council or b""
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3
        print(f"state {len(state) / 1e3:.0f} kB, peak memory {memory:.0f} MB")
        for code in (0, 1):
            numbers = range(GPUS + code, jobs, 5)
            seconds = await end_together(witness, clock, numbers, code)
            print(f"{len(numbers)} jobs exit with {code}, the longest turn: {seconds:.1f} CPU s")


async def end_together(
    witness: SteppedWitness, clock: SteppedClock, numbers: range, code: int
) -> float:
    """Let jobs exit at once, and return the CPU seconds of the longest turn of the next minute."""
    began = time.process_time()
    for number in numbers:
        witness.hear(
            Signal(
                t=clock.now,
                kind="process_exit",
                value=code,
                job=f"slurm-{number}",
                node=f"n{number // GPUS}",
                rank=0,
                source="processes",
                data={"launch": str(number), "attempt": 1},
            )
        )
    longest = 0.0
    for _ in range(20):
        clock.now += 3.0
        await witness.turn()
        longest = max(longest, time.process_time() - began)
        began = time.process_time()
    return longest


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=10_000)
    options = parser.parse_args()
    set_up_logs(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(measure(Path(folder), options.jobs))


if __name__ == "__main__":
    main()

"""A sweep whose jobs all fail, against a real witness and ledger, in simulated time.

python bench/many_jobs.py [--jobs 4000] [--restart]
"""

import argparse
import asyncio
import logging
import resource
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import mean
from typing import Any, Final

from detectors.witness.leading.leader import POLL_SECONDS
from detectors.witness.logs import set_up_logs
from drills.harness.settings import node_settings
from outrider.signals import Signal
from testbed.stepped_witness import SteppedClock, SteppedWitness

GPUS: Final = 8
FAILING_SECONDS: Final = 240
SELECTOR: Final = '[[policy.selected_jobs]]\nmode = "act"\nnames = ["slurm-*"]\n'


async def measure(folder: Path, jobs: int, *, restart: bool) -> None:
    """Start the jobs, let them exit with 1, and print the cost of the leader's turns."""
    clock = SteppedClock()
    fleet = "".join(node_settings(f"n{node}", gpus=GPUS) for node in range(-(-jobs // GPUS)))
    settings = '[site]\nmode = "act"\n' + (SELECTOR if restart else "") + fleet
    witness = SteppedWitness(folder, settings, clock, 50_000)
    webhooks: Counter[str] = Counter()

    def tell(number: int, kind: str, rank: int | None = None, **data: Any) -> None:
        signal = Signal(
            t=clock.now,
            kind=kind,
            value=1,
            job=f"slurm-{number}",
            node=f"n{number // GPUS}",
            rank=rank,
            source="processes",
            data={"launch": str(number), "attempt": 1, **data},
        )
        witness.hear(signal)

    async def turn() -> float:
        clock.now += POLL_SECONDS
        witness.engine.advance()
        await asyncio.sleep(0.002)
        await witness.controls.read()
        await witness.ledger.acquire("leader", witness.holder)
        began = time.process_time()
        await witness.leader._work()
        spent = time.process_time() - began
        for row in await witness.ledger.due(clock.now):
            webhooks[row.type] += 1
            await witness.ledger.mark_done(row.id)
        return spent

    def show(what: str, costs: list[float]) -> None:
        print(f"a turn {what}: {mean(costs):.3f} CPU s on average, {max(costs):.3f} at most")

    async with witness.leading():
        await witness.turn()
        for number in range(jobs):
            tell(number, "job", slots=[[f"n{number // GPUS}", number % GPUS]])
        show(f"as {jobs} jobs start", [await turn() for _ in range(jobs // 40)])
        costs = []
        for at in range(turns := int(FAILING_SECONDS / POLL_SECONDS)):
            for number in range(at * jobs // turns, (at + 1) * jobs // turns):
                tell(number, "process_exit", 0)
            costs.append(await turn())
        show("as they fail", costs)
        show("in the next minute", [await turn() for _ in range(int(60 / POLL_SECONDS))])
        state = (await witness.ledger.leader_state()).council or b""
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3
        print(f"state {len(state) / 1e6:.1f} MB, peak memory {memory:.0f} MB, {dict(webhooks)}")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=4_000)
    parser.add_argument("--restart", action="store_true", help="order restarts, which never come")
    options = parser.parse_args()
    set_up_logs(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(measure(Path(folder), options.jobs, restart=options.restart))


if __name__ == "__main__":
    main()

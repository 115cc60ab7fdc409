"""Which rank the witnesses name when a job stalls, and what they do to its nodes.

python bench/hang_culprits.py [--hangs 450] [--pauses 150] [--seed 1] [--timing] [--no-stacks]
python bench/hang_culprits.py --cost 10000

Jobs of 32 ranks on 8 nodes (`testbed/hangs/stalled_jobs.py`) answer the witnesses' requests with
dumps and stacks, which pass through the agent's code, three engines and a council in mode `act`.
1 % of the dumps are lost. RAS is not simulated. A third of the hangs each are of a host, a loader
and a device; a device stops in a kernel in 80 % of its cases, else in a collective, which its peers
still complete in half of those. `--timing`: TORCH_NCCL_ENABLE_TIMING is set. `--no-stacks`: the SDK
is that of the last release. `--cost`: one witness's processor time for a hang of so many ranks.
"""

import argparse
import random
import time
from collections import Counter, defaultdict

from testbed.hangs.model import ParallelLayout
from testbed.hangs.stalled_cluster import (
    HANGS,
    PAUSES,
    STYLES,
    Stall,
    draw_hang,
    draw_pause,
    play,
)
from testbed.hangs.stalled_jobs import StalledJob


def hangs(options: argparse.Namespace, rng: random.Random) -> None:
    rows: dict[str, Counter[str]] = defaultdict(Counter)
    for number in range(options.hangs):
        style, kind = STYLES[number % 3], HANGS[number // 3 % 3]
        stall = draw_hang(rng, style, kind)
        outcome = play(stall, rng, timing=options.timing, stacks=not options.no_stacks)
        for row in (rows[f"{style}, {stall.kind}"], rows["~all"]):
            row["hangs"] += 1
            row["named"] += outcome.rank == stall.victim
            row["wrong rank"] += outcome.rank not in (None, stall.victim)
            row["loader"] += outcome.fault == "job.dataloader_stall"
            row["early restart"] += outcome.restarted_early
            row["quarantined"] += stall.node in outcome.quarantined
            row["wrong node"] += bool(outcome.quarantined - {stall.node})
    show(rows)


def pauses(options: argparse.Namespace, rng: random.Random) -> None:
    rows: dict[str, Counter[str]] = defaultdict(Counter)
    for number in range(options.pauses):
        stall = draw_pause(rng, STYLES[number % 3], PAUSES[number // 3 % len(PAUSES)])
        outcome = play(stall, rng, timing=options.timing, stacks=not options.no_stacks)
        for row in (rows[stall.kind], rows["~all"]):
            row["pauses"] += 1
            row["paged"] += outcome.fault is not None
            row["wrong rank"] += outcome.rank not in (None, stall.victim)
            row["restarted"] += outcome.restarted_early
            row["quarantined"] += bool(outcome.quarantined)
    show(rows)


def cost(ranks: int, rng: random.Random) -> None:
    job = StalledJob("pipeline", ParallelLayout(8, 4, ranks // 32, 4), range(0), 1000)
    victim = rng.randrange(len(job.programs))
    stall = Stall("host", job, victim, len(job.programs[victim]) // 2, "sleep", gpus=8)
    began = time.process_time()
    outcome = play(stall, rng, lost=0.0, seconds=40.0)
    print(
        f"{len(job.programs)} ranks: named {outcome.rank == victim}; one request brings "
        f"{outcome.bytes_per_request / 1e6:.1f} MB; {outcome.requests} requests took one witness "
        f"{outcome.judging_seconds:.2f} s of processor time ({time.process_time() - began:.0f} s "
        "with the simulation)"
    )


def show(rows: dict[str, Counter[str]]) -> None:
    for name, row in sorted(rows.items()):
        print(f"{name.strip('~'):38}", "  ".join(f"{key} {count:3}" for key, count in row.items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hangs", type=int, default=450)
    parser.add_argument("--pauses", type=int, default=150)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--timing", action="store_true")
    parser.add_argument("--no-stacks", action="store_true")
    parser.add_argument("--cost", type=int, default=0, metavar="RANKS")
    options = parser.parse_args()
    rng = random.Random(options.seed)
    if options.cost:
        cost(options.cost, rng)
        return
    hangs(options, rng)
    pauses(options, rng)


if __name__ == "__main__":
    main()

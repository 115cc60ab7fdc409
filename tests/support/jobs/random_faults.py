"""Disturb real training jobs of every kind at random moments, and compare them to the bit."""

import argparse
import os
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path

from support.jobs.cluster import FAULTS, KINDS, WORLD, Cluster

#: An agent keeps the memory of ended jobs for ten minutes, and of 64 ranks of a user at most.
TRIALS_PER_AGENT = 20


def main() -> int:
    parser = argparse.ArgumentParser("killed_ranks.py", description=__doc__)
    parser.add_argument("--kinds", default="fsdp2", help=f"all, or of: {', '.join(KINDS)}")
    parser.add_argument("--faults", default="rank", help=", ".join(FAULTS))
    parser.add_argument("--times", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--pace", type=float, default=0.3, help="seconds added to each step")
    parser.add_argument("--export", action="store_true", help="load an export on 1, 2 and 3 ranks")
    options = parser.parse_args()
    saved = [kind for kind in KINDS if kind != "fsdp1"]
    kinds = saved if options.kinds == "all" else options.kinds.split(",")
    faults = options.faults.split(",")
    if unknown := (set(kinds) - KINDS.keys()) | (set(faults) - FAULTS.keys()):
        parser.error(f"unknown: {', '.join(unknown)}")
    folder = Path(tempfile.mkdtemp(prefix="killed-ranks-"))
    failed = False
    trials = 0
    worlds = (1, 2, 3) if options.export else ()
    print(f"{'job':25}{'fault':10}{'equal':>7}  {'steps lost: runs':22}ranks restored from")
    with Cluster(folder, kinds, pace=options.pace) as cluster:
        for kind in kinds:
            for fault in faults:
                found = []
                for seed in range(options.seed, options.seed + options.times):
                    found.append(trial := cluster.trial(kind, fault, seed, loaded_by=worlds))
                    if trial.problem or (trial.lost > 1 and fault not in ("corrupt", "site")):
                        failed = True
                        print(
                            f"  {trial.folder}: {trial.problem or f'{trial.lost} lost'}", flush=True
                        )
                    trials += 1
                    if trials % TRIALS_PER_AGENT == 0:
                        for node in range(WORLD):
                            cluster.kill_agent(node, with_memory=True)
                equal = f"{sum(not trial.problem for trial in found)}/{len(found)}"
                lost = counted(trial.lost for trial in found)
                sources = counted(source for trial in found for source in trial.sources)
                print(f"{kind:25}{fault:10}{equal:>7}  {lost:22}{sources}", flush=True)
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[1]:.1f}")
    if not failed:
        shutil.rmtree(folder)
    return int(failed)


def counted(values) -> str:
    return ", ".join(f"{value}: {count}" for value, count in sorted(Counter(values).items()))


if __name__ == "__main__":
    sys.exit(main())

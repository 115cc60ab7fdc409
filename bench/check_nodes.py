"""How often `outrider check-nodes` names the right nodes, and in how many rounds.

Real runs have 8 nodes in network namespaces, each with one simulated GPU, and the default
thresholds. They need root. The status is 1 if a run was wrong.
"""

import argparse
import json
import random
import subprocess
import sys
import time

from testbed.simulated_node_check import FAULTS, SimulatedNodes

REAL_FAULTS = [fault for fault in FAULTS if fault != "frozen"]


def simulated(seed):
    rng = random.Random(seed)
    nodes = [f"n{index}" for index in range(1250)]
    faults = {node: rng.choice(FAULTS) for node in rng.sample(nodes, 1 + seed % 10)}
    verdict = SimulatedNodes(nodes, faults, gpus=8, seed=seed).check()
    named = {node for finding in verdict.findings for node in finding.nodes}
    return named == set(verdict.excluded) == faults.keys(), verdict.rounds


def planted(seed):
    rng = random.Random(seed)
    kinds = [REAL_FAULTS[seed % len(REAL_FAULTS)], rng.choice(REAL_FAULTS)][: 1 + seed % 2]
    return real(
        {f"n{index}": kind for index, kind in zip(rng.sample(range(8), 2), kinds, strict=False)}
    )


def healthy(_seed):
    return real({})


def real(faults):
    command = [sys.executable, "-m", "drills.harness.checked_nodes"]
    command += [f"--fault={node}={fault}" for node, fault in faults.items()]
    command += ["--", "--gpus=1", "--timeout=15", "--json"]
    began = time.monotonic()
    done = subprocess.run(command, capture_output=True, text=True, timeout=180)
    if not done.stdout:
        print(f"{faults}: WRONG, no verdict: {done.stderr[-300:]}", flush=True)
        return False, 0
    result = json.loads(done.stdout)
    named = {(finding["culprit"], *finding["nodes"]) for finding in result["findings"]}
    is_right = named == {("node", node) for node in faults}
    answer = "right" if is_right else f"WRONG: {result['findings']}"
    print(f"{faults}: {time.monotonic() - began:.0f} s, {answer}", flush=True)
    return is_right, result["rounds"]


def main():
    series = {"simulated": simulated, "planted": planted, "healthy": healthy}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--series", choices=series, action="append")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--first-seed", type=int, default=0)
    given = parser.parse_args()
    missed = False
    for name in given.series or series:
        results = [series[name](given.first_seed + run) for run in range(given.runs)]
        right = sum(is_right for is_right, _ in results)
        rounds = max(rounds for _, rounds in results)
        print(f"{name}: {right} of {given.runs} right, at most {rounds} rounds", flush=True)
        missed |= right < given.runs
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())

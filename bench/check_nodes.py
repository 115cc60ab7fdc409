"""How often `outrider check-nodes` names the right nodes, and in how many rounds.

Real runs have 8 nodes in network namespaces, each with one simulated GPU, and the default
thresholds. They need root. The status is 1 if a run was wrong.
"""

import argparse
import json
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from functools import partial

from drills.harness.checked_nodes import run_nodes
from testbed.simulated_node_check import FAULTS, CollidingFabric, SimulatedNodes

REAL_FAULTS = [fault for fault in FAULTS if fault != "frozen"]


def simulated(seed):
    rng = random.Random(seed)
    nodes = [f"n{index}" for index in range(1250)]
    faults = {node: rng.choice(FAULTS) for node in rng.sample(nodes, 1 + seed % 10)}
    verdict = SimulatedNodes(nodes, faults, gpus=8, seed=seed).check()
    named = {node for finding in verdict.findings for node in finding.nodes}
    return named == set(verdict.excluded) == faults.keys(), verdict.rounds, outcome(verdict)


def collisions(seed, fault=None):
    """Count a run as right if it excludes no healthy node, and does not pass a bad one."""
    nodes = [f"n{index:03}" for index in range(128)]
    faults = {nodes[seed % 128]: fault} if fault else {}
    fabric = CollidingFabric.from_seed(nodes, seed)
    verdict = SimulatedNodes(nodes, faults, gpus=8, seed=seed, fabric=fabric).check()
    named = {node for finding in verdict.findings for node in finding.nodes}
    return set(verdict.excluded) <= faults.keys() <= named, verdict.rounds, outcome(verdict)


def outcome(verdict):
    if verdict.has_passed or verdict.excluded:
        return "passed" if verdict.has_passed else "excluded"
    return "cluster-wide" if any(found.cluster_wide for found in verdict.findings) else "undecided"


def planted(seed):
    rng = random.Random(seed)
    kinds = [REAL_FAULTS[seed % len(REAL_FAULTS)], rng.choice(REAL_FAULTS)][: 1 + seed % 2]
    return real(
        {f"n{index}": kind for index, kind in zip(rng.sample(range(8), 2), kinds, strict=False)}
    )


def healthy(_seed):
    return real({})


def real(faults):
    began = time.monotonic()
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        if (pid := os.fork()) == 0:  # torch is imported once for all runs
            os.dup2(output.fileno(), 1)
            os.dup2(errors.fileno(), 2)
            signal.alarm(300)
            try:
                run_nodes(8, faults, ["--gpus=1", "--timeout=15", "--json"])
            except Exception as error:
                print(error, file=sys.stderr)
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        output.seek(0)
        errors.seek(0)
        if not (text := output.read()):
            print(f"{faults}: WRONG, no verdict: {errors.read()[-300:]}", flush=True)
            return False, 0, "no verdict"
    result = json.loads(text)
    named = {(finding["culprit"], *finding["nodes"]) for finding in result["findings"]}
    is_right = named == {("node", node) for node in faults}
    answer = "right" if is_right else f"WRONG: {result['findings']} {result['speeds']}"
    seconds = time.monotonic() - began
    print(f"{faults}: {seconds:.0f} s, load {os.getloadavg()[0]:.1f}, {answer}", flush=True)
    return is_right, result["rounds"], "passed" if result["passed"] else "not passed"


def main():
    series = {
        "simulated": simulated,
        "collisions": collisions,
        "collisions-planted": partial(collisions, fault="narrow-pcie"),
        "planted": planted,
        "healthy": healthy,
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--series", choices=series, action="append")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--parallel", type=int, default=1, help="runs at the same time")
    given = parser.parse_args()
    missed = False
    for name in given.series or series:
        seeds = range(given.first_seed, given.first_seed + given.runs)
        with multiprocessing.get_context("fork").Pool(given.parallel) as pool:
            rights, rounds, outcomes = zip(*pool.imap(series[name], seeds), strict=True)
        right = sum(rights)
        print(
            f"{name}: {right} of {given.runs} right, at most {max(rounds)} rounds, "
            f"{dict(Counter(outcomes))}",
            flush=True,
        )
        missed |= right < given.runs
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())

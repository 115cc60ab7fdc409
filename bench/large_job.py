"""One job of N nodes against real witnesses, ledger, deliverer and coordinator, on loopback.

    python bench/large_job.py --nodes 1250 [--etcd] [--json]

The nodes are emulated (`testbed/large_job`), with eight ranks each. The job starts, trains, loses a
GPU, loses two more of which one during the restart, and loses a node; then all its ranks fail.
docs/measurements.md has the figures. With `--json` the last line is one JSON object.
"""

import argparse
import asyncio
import gc
import json
import math
import os
import sys
import tempfile
import time
from pathlib import Path

from drills.harness.processes import DrillError
from testbed.large_job.scenario import LargeJob
from testbed.large_job.site import LargeSite


async def measure(options: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Play all scenes, and return their metrics."""
    began = time.monotonic()
    site = LargeSite(
        folder,
        options.nodes,
        options.witnesses,
        options.hang,
        etcd=options.etcd,
        tls=not options.plain,
    )
    async with site.running():
        gc.freeze()  # a collection of all nodes would stop the emulation for long
        gc.set_threshold(50_000, 20, 10)
        job = LargeJob(site, options.step)
        async with job.running():
            scenes = {
                "start": job.start,
                "training": lambda: job.train(options.steps),
                "Xid": job.xid,
                "Xid during a restart": job.xid_during_restart,
                "silent node": job.silent_node,
                "all ranks fail": job.failed_ranks,
            }
            for name, scene in scenes.items():
                print(f"{time.monotonic() - began:4.0f} s: {name}", file=sys.stderr, flush=True)
                await scene()
            for incident in await job.finish():
                print(f"other incident: {incident}", file=sys.stderr)
        for warning in sorted(
            {text for status in await site.statuses() for text in status.warnings}
        ):
            print(f"warning: {warning}", file=sys.stderr)
    return job.figures | {"load": os.getloadavg()[0], "total_seconds": time.monotonic() - began}


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=125, help="at least 14")
    parser.add_argument("--witnesses", type=int, default=3)
    parser.add_argument("--etcd", action="store_true", help="start an etcd of one as the ledger")
    parser.add_argument("--plain", action="store_true", help="plain HTTP in place of TLS")
    parser.add_argument("--step", type=float, default=6.0, help="seconds of a step")
    parser.add_argument("--steps", type=int, default=10, help="steps of the scene without a fault")
    parser.add_argument("--hang", type=float, default=12.0, help="the job's hang_seconds")
    parser.add_argument("--keep", type=Path, help="a new folder in which logs and state stay")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.nodes < 14:
        parser.error("--nodes: at least 14, so that no fault is on the coordinator's node")
    for name in ("witnesses", "step", "steps", "hang"):
        if not 0 < getattr(options, name) < math.inf:
            parser.error(f"--{name}: must be more than 0")
    if options.keep is not None and options.keep.exists():
        parser.error(f"--keep: {options.keep} exists already")
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.keep or Path(temporary) / "site").resolve()
        folder.mkdir(parents=True)
        try:
            metrics = asyncio.run(measure(options, folder))
        except DrillError as error:
            print(f"large_job: {error}", file=sys.stderr)
            return 1
    rounded = {name: round(value, 3 if value < 1000 else None) for name, value in metrics.items()}
    if options.json:
        setup = {"nodes": options.nodes, "witnesses": options.witnesses, "etcd": options.etcd}
        print(json.dumps(setup | rounded))
    else:
        print("\n".join(f"{name:40} {value:>14,}" for name, value in rounded.items()))
    return 0


if __name__ == "__main__":
    sys.exit(main())

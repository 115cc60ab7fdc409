"""`outrider inspect --prometheus` on a month of a simulated site, in a real Prometheus.

    python bench/prometheus_history.py --nodes 1250 --step 60

A quarter of the nodes gets one fault or decoy, and Prometheus itself is down for three hours. The
storage is written directly (`testbed/prometheus_history`): series with equal samples share their
chunks, so Prometheus decodes every sample but reads little from its disk.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from detectors.witness.sources.prometheus_watch import PrometheusWatch
from outrider.base.system.clock import ManualClock
from outrider.config.prometheus import PrometheusSection
from outrider.model.fleet import Fleet, Node
from testbed.prometheus_history.site import HOUR, Site, prometheus

#: Run by a small process, because a child's peak of memory begins at the size of its parent.
MEASURED = """
import resource, subprocess, sys
status = subprocess.call(sys.argv[1:])
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(status, used.ru_utime + used.ru_stime, used.ru_maxrss / 1024)
"""


def server_figures(pid: int) -> tuple[float, float]:
    """Return the CPU seconds of a process, and its peak of memory in MiB."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    peak = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"), int(peak) / 1024


async def watch(site: Site, url: str, pid: int) -> None:
    """Print what a witness's first reading of all nodes costs, and each later one."""
    clock = ManualClock(site.end - HOUR)
    fleet = Fleet(nodes=tuple(Node(node=machine.name) for machine in site.machines))
    reader = PrometheusWatch(PrometheusSection(url=url), fleet, 0.85, clock, (), lambda _: None)
    for name, readings in (("first reading", 1), ("later reading", 5)):
        own, server = time.process_time(), server_figures(pid)[0]
        for _ in range(readings):
            await reader.read()
            clock.advance(30)
        own, server = time.process_time() - own, server_figures(pid)[0] - server
        print(f"a witness's {name}: {own / readings:.2f} CPU s, Prometheus {server / readings:.2f}")
    print(*reader.warnings(), sep="\n")
    await reader.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=125)
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--step", type=int, default=60, help="seconds between two scrapes")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    site = Site(options.nodes, options.days, options.step, time.time() // 60 * 60)
    middle = (site.start + site.end) / 2
    site.outages.append((middle, middle + 3 * HOUR))
    site.plant_at_random(options.nodes // 4, options.seed)
    with tempfile.TemporaryDirectory() as folder:
        began = time.monotonic()
        series, samples = site.write(Path(folder, "data"))
        size = sum(path.stat().st_size for path in Path(folder).rglob("*"))
        print(f"{options.nodes} nodes: {series:,} series, {samples:,} samples")
        print(f"{size / 2**20:.0f} MiB written in {time.monotonic() - began:.0f} s", flush=True)
        with prometheus(Path(folder)) as (url, pid):
            command = [sys.executable, "-m", "outrider.cli.shell", "inspect", "--json"]
            command += ["--prometheus", url, "--since", f"{options.days + 0.1}d"]
            began = time.monotonic()
            output = subprocess.check_output([sys.executable, "-c", MEASURED, *command], text=True)
            seconds = time.monotonic() - began
            server_seconds, server_mib = server_figures(pid)
            asyncio.run(watch(site, url, pid))
    *lines, metrics = output.splitlines()
    status, cpu_seconds, mib = map(float, metrics.split())
    *found, last = map(json.loads, lines)
    summary = last["summary"]
    missed, extra = site.compare(found)
    delays = [
        min(
            incident["t"] - fault.t
            for incident in found
            if incident["subject"]["node"] == fault.node and incident["t"] >= fault.t
        )
        for fault in site.planted
        if fault not in missed
    ]
    print(f"{seconds:.0f} s at a load of {os.getloadavg()[1]:.1f}, exit status {status:.0f}")
    print(f"outrider: {cpu_seconds:.0f} CPU s, {mib:.0f} MiB")
    print(f"{summary['samples_replayed']:,} samples were replayed")
    print(f"Prometheus: {server_seconds:.0f} CPU s, {server_mib:.0f} MiB")
    print(f"{len(site.planted)} faults: {len(missed)} missed, {len(extra)} invented or twice")
    print(f"dated at most {max(delays, default=0):.0f} s late")
    print(f"{len(summary['unread'])} pieces not read")
    for kind, count in Counter(fault.kind for fault in missed).items():
        print(f"missed: {count} of {kind}")
    for unexpected in extra:
        print("extra:", unexpected["subject"], unexpected["fault"], unexpected["explanation"])
    return int(bool(missed or extra or summary["unread"]))


if __name__ == "__main__":
    sys.exit(main())

"""Measure the cost of every dashboard query with 500,000 series on a real Prometheus.

Prometheus scrapes an endpoint for each node, served by one process and runs the shipped recording
rules. Each query runs five times, and the fastest run counts. Range queries have 360 points, as for
three hours at 30 s, squeezed into the available minutes, so that they read as many samples.

Arguments: nodes (default 1,500), seconds to scrape before the queries (default 150).
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Sequence
from multiprocessing import Process
from pathlib import Path

from alerts.rules.prometheus import rule_file
from alerts.rules.recording import RECORDING, SLOW_INTERVAL, SLOW_RECORDING
from alerts.rules.yaml import dump
from collectors.agent.base.metrics import MetricsExposition, metric_family
from dashboards.grafana.shipped import dashboards
from outrider.config.alerts import AlertsConfig
from outrider.metrics import AGENT_METRICS

PAGES, PROMETHEUS = 29470, 29471
POINTS = 360
#: Number of values of each label on a node: 8 GPUs, 8 ports with 8 lanes, 13 collectors.
LABEL_VALUES = {
    "gpu": 8,
    "nic": 8,
    "counter": 6,
    "collector": 13,
    "witness": 3,
    "reason": 2,
    "kind": 2,
    "where": 2,
    "xid": 2,
    "mount": 3,
    "state": 3,
    "phase": 3,
    "part": 4,
    "resource": 3,
    "event": 3,
    "cause": 2,
    "lane": 8,
}
#: Labels that depend on another one.
TOGETHER = {"uuid": "gpu", "port": "nic"}
FILLED = {
    "$cluster": ".*",
    "$node": "n0007",
    "$job": "j1",
    "$fault": ".*",
    "$switch": ".*",
    "$__rate_interval": "1m",
    "$__range_s": "120",
    "$__range": "2m",
    "$__interval_ms": "10000",
    "$__interval": "10s",
}


def page() -> bytes:
    """Return the scrape of the node NODE."""
    made = MetricsExposition(0.0)

    def families():
        for name, kind, labels, _ in AGENT_METRICS:
            samples = [{}]
            for label in labels:
                if label == "node":
                    samples = [{**sample, "node": "NODE"} for sample in samples]
                elif label in TOGETHER:
                    samples = [
                        {**sample, label: f"{label}-{sample[TOGETHER[label]]}-NODE"[:16]}
                        for sample in samples
                    ]
                elif label == "job":
                    samples = [{**sample, "job": "j1"} for sample in samples]
                else:
                    samples = [
                        {**sample, label: f"{label}{number}"}
                        for sample in samples
                        for number in range(LABEL_VALUES.get(label, 1))
                    ]
            yield metric_family(
                name, [(sample, float(len(name) % 7 + (kind == "counter"))) for sample in samples]
            )
        for name in ("outrider_collector_success", "outrider_collector_age_seconds"):
            yield metric_family(
                name,
                [
                    ({"node": "NODE", "collector": f"collector{number}"}, 1.0)
                    for number in range(13)
                ],
            )

    made.sources.append(families)
    return made.render()


def serve() -> None:
    """Answer /nXXXX with the scrape of that node."""
    text = page()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):  # Prometheus ends
            while line := await reader.readline():
                while (await reader.readline()).strip():
                    pass
                body = text.replace(b"NODE", line.split()[1][1:])
                writer.write(
                    b"HTTP/1.1 200 OK\r\nContent-Type: text/plain; "
                    b"version=0.0.4\r\nContent-Length: %d\r\n\r\n" % len(body) + body
                )
                await writer.drain()
        writer.close()

    async def main() -> None:
        server = await asyncio.start_server(answer, "127.0.0.1", PAGES)
        await server.serve_forever()

    asyncio.run(main())


def ask(path: str, **query: str) -> tuple[dict, float]:
    """Return the answer and its duration in seconds."""
    began = time.perf_counter()
    with urllib.request.urlopen(
        f"http://127.0.0.1:{PROMETHEUS}{path}?{urllib.parse.urlencode(query)}", timeout=120
    ) as response:
        body = response.read()
    return json.loads(body), time.perf_counter() - began


def timed(path: str, **query: str) -> float:
    """Return the duration of the fastest of five runs, which excludes waiting for a busy CPU."""
    return min(ask(path, **query)[1] for _ in range(5))


def processor_seconds(process: int) -> float:
    """Return the CPU time that a process has used."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def cost_of(process: int, rules: Sequence[tuple[str, str]]) -> float:
    """Return the CPU seconds for one evaluation of rules, without the cost of scraping."""
    before, began = processor_seconds(process), time.monotonic()
    time.sleep(10)
    idle = (processor_seconds(process) - before) / (time.monotonic() - began)
    before, began = processor_seconds(process), time.monotonic()
    for _ in range(3):
        for _, expr in rules:
            ask("/api/v1/query", query=expr)
    return max(0.0, processor_seconds(process) - before - idle * (time.monotonic() - began)) / 3


def configure(folder: Path, nodes: int) -> None:
    targets = [
        {
            "targets": [f"127.0.0.1:{PAGES}"],
            "labels": {
                "__metrics_path__": f"/n{n:04d}",
                "instance": f"n{n:04d}",
                "site": "s1",
                "rack": f"r{n // 16}",
                "switch": f"leaf{n // 32}",
            },
        }
        for n in range(nodes)
    ]
    (folder / "t.json").write_text(json.dumps(targets))
    (folder / "rules.yml").write_text(
        dump(rule_file("s1", AlertsConfig()), "bench").replace(
            f'interval: "{SLOW_INTERVAL}"', 'interval: "30s"'
        )
    )
    (folder / "p.yml").write_text(
        "global: {scrape_interval: 30s, scrape_timeout: 25s, evaluation_interval: "
        "30s}\nrule_files: [rules.yml]\nscrape_configs:\n"
        "  - {job_name: outrider-agents, honor_labels: true, file_sd_configs: [{files: "
        "[t.json]}]}\n"
    )


def measure(name: str, board: dict) -> tuple[float, int, float, str]:
    """Return total seconds, number of queries, and the slowest query with its seconds."""
    total, count, worst = 0.0, 0, (0.0, "")
    for panel in board["panels"]:
        for target in panel.get("targets", []):
            expr = target["expr"]
            for variable, value in FILLED.items():
                expr = expr.replace(variable, value)
            now, path, more = time.time(), "/api/v1/query", {}
            if target.get("range"):
                path, more = (
                    "/api/v1/query_range",
                    {"start": f"{now - 90}", "end": f"{now}", "step": f"{90 / POINTS}"},
                )
            seconds = timed(path, query=expr, **more)
            total, count, worst = (
                total + seconds,
                count + 1,
                max(worst, (seconds, f"{panel['title']}: {expr}")),
            )
    return total, count, *worst


def report(nodes: int, process: int) -> None:
    series = ask("/api/v1/status/tsdb")[0]["data"]["headStats"]["numSeries"]
    print(f"{nodes} nodes, {series:,} series")
    for words, group in (
        ("at each evaluation", RECORDING),
        (f"each {SLOW_INTERVAL}", SLOW_RECORDING),
    ):
        cost = cost_of(process, group)
        print(f"{len(group)} recording rules {words}: {cost:.2f} processor seconds an evaluation")
    for name, board in dashboards().items():
        total, count, seconds, what = measure(name, board)
        print(
            f"{name:28} {count:3} queries {total:6.2f} s in all; slowest {seconds * 1e3:5.0f} ms: "
            f"{what[:110]}"
        )


def main() -> None:
    nodes = int(sys.argv[1]) if len(sys.argv) > 1 else 1_500
    wait = float(sys.argv[2]) if len(sys.argv) > 2 else 150.0
    server_process = Process(target=serve, daemon=True)
    server_process.start()
    with tempfile.TemporaryDirectory() as directory, (Path(directory) / "log").open("w") as log:
        configure(Path(directory), nodes)
        server = subprocess.Popen(
            [
                "prometheus",
                "--config.file=p.yml",
                "--storage.tsdb.path=data",
                f"--web.listen-address=127.0.0.1:{PROMETHEUS}",
            ],
            cwd=directory,
            stdout=log,
            stderr=log,
        )
        try:
            time.sleep(wait)
            report(nodes, server.pid)
        finally:
            server.terminate()
            server.wait(60)
            server_process.terminate()


if __name__ == "__main__":
    main()

"""`outrider up --demo` under a real Prometheus: which panels have no data, and why."""

import asyncio
import json
import random
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from grafana_panels import expressions
from prometheus_site import configure, missing_tools, prometheus, targets_of, with_numbers

from dashboards.grafana.shipped import dashboards
from drills.demo import DemoFleet, prepare
from drills.demo_metrics import serving
from outrider.config.agent import AgentSection
from outrider.config.security import SecuritySection
from outrider.config.site import read_config

pytestmark = [
    pytest.mark.real,
    pytest.mark.site,
    pytest.mark.slow,
    pytest.mark.skipif(bool(missing_tools()), reason="Prometheus is not installed"),
]
SHIPPED = Path(__file__).parents[2] / "deploy" / "prometheus" / "prometheus.yml"
#: A few of the 200 nodes are scraped, to spare the machine.
NODES = {"gpu-000", "gpu-001", "gpu-025", "gpu-170", "gpu-199"}
#: Why some panels have no data in the demo -> their titles.
WITHOUT_DATA = {
    "it uses no TLS": ("Certificates",),
    "it replays no steps": ("Verdicts by replay",),
}
NEVER = {title for titles in WITHOUT_DATA.values() for title in titles}
#: A fault of the demo -> the panels that it feeds through the agents' pages.
FED_BY_FAULT = {
    "_corrupt_memory": ("Uncorrected ECC in an hour", "XID errors"),
    "_hang_mount": ("Mounts not answering",),
    "_lose_link": ("Carrier changes in an hour", "Link flaps", "Module alarms"),
    "_lose_witness": ("Agents without contact to a witness",),
    "_overheat_gpu": ("Throttled GPUs",),
}
#: These have data only during or after some of the demo's faults, or after `outrider pause`.
AFTER_SOME_FAULTS = {
    *(title for titles in FED_BY_FAULT.values() for title in titles),
    *("NCCL time-outs", "Network incidents", "Refused actions", "annotation Brakes"),
    *("Open incidents", "Open incidents by fault", "Nodes by open incidents"),
    *("Incidents of this job", "Findings about the training", "annotation Incidents"),
    *("Actions", "Actions in a day", "annotation Actions", "Attempts", "Delivery time"),
    *("Kernel events", "XIDs in an hour", "Rank exits", "Lost time by phase"),
    *("Detection", "Recovery"),
}


def test_the_demo_feeds_every_panel_but_these(tmp_path: Path) -> None:
    queries: dict[tuple[str, str], list[str]] = {}
    for expression in expressions(dashboards()):
        queries.setdefault((expression.board, expression.panel), []).append(expression.filled)
    assert {title for _, title in queries} >= NEVER | AFTER_SOME_FAULTS
    command = [sys.executable, "-m", "outrider.cli.shell", "up", "--demo"]
    log = tmp_path / "demo.log"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as demo:
        try:
            while not (found := re.search(r"--config[ =](\S+)", log.read_text())):
                assert demo.poll() is None, log.read_text()
                time.sleep(0.2)
            config = Path(found[1])
            targets = targets_of(config)
            agents = json.loads((targets / "agents.json").read_text())
            chosen = [agent for agent in agents if agent["labels"]["node"] in NODES]
            (targets / "agents.json").write_text(json.dumps(chosen))
            security = read_config(config).get(SecuritySection)
            while not Path(security.viewer_token_file).exists():
                assert demo.poll() is None, log.read_text()
                time.sleep(0.2)
            configure(tmp_path, SHIPPED, targets, security.viewer_tokens()[0])
            with prometheus(tmp_path, "outrider_witness_leader == 1") as store:
                empty = {panel for panel in queries if panel[1] not in AFTER_SOME_FAULTS}
                deadline = time.monotonic() + 150
                while {title for _, title in empty} - NEVER and time.monotonic() < deadline:
                    time.sleep(1)
                    empty = {
                        panel
                        for panel in empty
                        if not any(with_numbers(store.ask_range(x, 10)) for x in queries[panel])
                    }
        finally:
            demo.terminate()
    assert {title for _, title in empty} == NEVER


async def test_faults_of_the_demo_feed_the_panels_of_faults(tmp_path: Path) -> None:
    config = await asyncio.to_thread(prepare, tmp_path / "site")
    fleet = DemoFleet(read_config(config), random.Random(1))
    job = fleet.jobs["llm-70b"]
    node = job.nodes[2]
    targets = targets_of(config)
    agents = json.loads((targets / "agents.json").read_text())
    (targets / "agents.json").write_text(
        json.dumps([agent for agent in agents if agent["labels"]["node"] == node])
    )
    configure(tmp_path, SHIPPED, targets, "unused")
    titles = {title for titles in FED_BY_FAULT.values() for title in titles}
    queries = [query for query in expressions(dashboards()) if query.panel in titles]

    def panels_without_data() -> set[str]:
        with prometheus(tmp_path, "count_over_time(outrider_port_up[5m]) >= 2") as store:
            for fault in FED_BY_FAULT:
                loop.call_soon_threadsafe(getattr(fleet, fault), job, node, 0)
            empty = set(titles)
            deadline = time.monotonic() + 200
            while empty and time.monotonic() < deadline:
                time.sleep(1)
                empty -= {x.panel for x in queries if with_numbers(store.ask_range(x.filled, 10))}
            return empty

    loop = asyncio.get_running_loop()
    port = fleet.config.get(AgentSection).metrics_port
    async with serving([fleet.agents[node]], port, lambda _: False):
        assert await asyncio.to_thread(panels_without_data) == set()

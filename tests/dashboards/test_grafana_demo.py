"""`outrider up --demo` under a real Prometheus: which panels have no data, and why."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from grafana_panels import expressions
from prometheus_site import configure, missing_tools, prometheus, targets_of, with_numbers

from dashboards.grafana.shipped import dashboards
from outrider.config.security import SecuritySection
from outrider.config.site import read_config

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(bool(missing_tools()), reason="Prometheus is not installed"),
]
SHIPPED = Path(__file__).parents[2] / "deploy" / "prometheus" / "prometheus.yml"
#: A few of the 200 nodes are scraped, to spare the machine.
NODES = {"gpu-000", "gpu-001", "gpu-025", "gpu-170", "gpu-199"}
#: Why some panels have no data in the demo -> their titles.
WITHOUT_DATA = {
    "it uses no TLS": ("Certificates",),
    "it replays no steps": ("Verdicts by replay",),
    "its limits are off": ("Refused actions", "annotation Brakes"),
    "it does not emulate this fault": (
        *("Agents without contact to a witness", "Mounts not answering", "NCCL time-outs"),
        *("Carrier changes in an hour", "Link flaps", "Module alarms", "Network incidents"),
        *("Throttled GPUs", "Uncorrected ECC in an hour"),
    ),
    "its first NVLink error comes after half an hour": ("NVLink errors in an hour",),
}
NEVER = {title for titles in WITHOUT_DATA.values() for title in titles}
#: The demo's faults are random, so these have data only during or after some of them.
AFTER_SOME_FAULTS = {
    *("Open incidents", "Open incidents by fault", "Nodes by open incidents"),
    *("Incidents of this job", "Findings about the training", "annotation Incidents"),
    *("Actions", "Actions in a day", "annotation Actions", "Attempts", "Delivery time"),
    *("Kernel events", "XID errors", "XIDs in an hour", "Rank exits", "Lost time by phase"),
    *("Detection", "Recovery"),
}


def test_the_demo_feeds_every_panel_but_these(tmp_path: Path) -> None:
    queries: dict[tuple[str, str], list[str]] = {}
    for one in expressions(dashboards()):
        queries.setdefault((one.board, one.panel), []).append(one.filled)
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
                    time.sleep(3)
                    empty = {
                        panel
                        for panel in empty
                        if not any(with_numbers(store.ask_range(x, 10)) for x in queries[panel])
                    }
        finally:
            demo.terminate()
    assert {title for _, title in empty} == NEVER

"""The fleet of `outrider up --demo` under real witnesses and a real Prometheus."""

import asyncio
import json
import math
import random
import re
from pathlib import Path

import pytest
from grafana_panels import expressions
from prometheus_site import configure, missing_tools, prometheus, targets_of, with_numbers
from support.time_limits import PATIENT_DETECTION

from dashboards.grafana.shipped import dashboards
from drills import demo
from drills.harness.processes import OUTRIDER, ChildProcesses
from drills.harness.site_processes import SiteProcesses
from outrider.config.security import SecuritySection

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]
SHIPPED = Path(__file__).parents[2] / "deploy" / "prometheus" / "prometheus.yml"
#: Scraped besides the nodes with faults. Among them are a worn module and an unreadable one.
NODES = {"gpu-000", "gpu-001", "gpu-025", "gpu-170", "gpu-199"}
#: Panel -> why it has no data in the demo.
WITHOUT_DATA = {"Certificates": "it uses no TLS", "Verdicts by replay": "it replays no steps"}


def all_jobs_train(site):
    jobs = (site.ask("/v1/status") or {}).get("jobs", {})
    return {name for name, job in jobs.items() if job["lifecycle"] == "training"} == {*demo.JOBS}


def test_the_command_runs_a_fleet_whose_jobs_train(tmp_path):
    with ChildProcesses(tmp_path) as processes:
        processes.start("up", *OUTRIDER, "up", "--demo")
        log = processes.log("up")
        found = processes.until(lambda: re.search(r"--config[ =](\S+)", log.read_text()))
        site = SiteProcesses(Path(found[1]), tmp_path)
        processes.until(lambda: all_jobs_train(site), pause_seconds=0.5)


@pytest.mark.skipif(bool(missing_tools()), reason="Prometheus is not installed")
async def test_its_faults_feed_every_panel(tmp_path, monkeypatch):
    """The test causes the faults, in small jobs, and they last until the panels have shown them."""
    monkeypatch.setattr(demo, "JOBS", dict.fromkeys(demo.JOBS, (4, 1.0)))
    monkeypatch.setattr(demo, "FIRST_FAULT_SECONDS", math.inf)
    monkeypatch.setattr(demo, "POLICY", demo.POLICY + PATIENT_DETECTION)
    monkeypatch.setattr(demo, "PASSING_SECONDS", 3600.0)
    site = SiteProcesses(await asyncio.to_thread(demo.prepare, tmp_path / "site"), tmp_path)
    fleet = demo.DemoFleet(site.config, random.Random(1))
    victims = {name: job.nodes[2] for name, job in fleet.jobs.items()}
    targets = targets_of(site.config_path)
    scraped = {*victims.values(), *NODES}
    agents = json.loads((targets / "agents.json").read_text())
    (targets / "agents.json").write_text(
        json.dumps([agent for agent in agents if agent["labels"]["node"] in scraped])
    )
    queries = list(expressions(dashboards()))
    empty = {(query.board, query.panel) for query in queries}

    def cause(job, *faults):
        for fault in faults:
            loop.call_soon_threadsafe(fault, fleet.jobs[job], victims[job], 0)

    def wait_for_panels(store, titles):
        def have_data():
            for query in queries:
                is_awaited = query.panel in titles and (query.board, query.panel) in empty
                if is_awaited and with_numbers(store.ask_range(query.filled, 600)):
                    empty.remove((query.board, query.panel))
            print("without data:", missing := {title for _, title in empty} & titles)
            return missing <= WITHOUT_DATA.keys()

        site.until(have_data, pause_seconds=1.0)

    def play():
        site.until(lambda: all_jobs_train(site), pause_seconds=0.5)
        token = site.config.get(SecuritySection).viewer_tokens()[0]
        configure(tmp_path, SHIPPED, targets, token)
        # A counter's increase needs a scrape from before the fault.
        with prometheus(tmp_path, f"sum(up) == {len(scraped) + 4}") as store:
            cause("vision", fleet._lose_gpu)
            wait_for_panels(store, {"Recovery"})
            monkeypatch.setattr(demo, "START_SECONDS", 3600.0)
            cause("eval", fleet._kill_rank)
            wait_for_panels(store, {"Rank exits", "Lost time by phase"})
            assert site.ask("/v1/pause", body={"who": "ada", "reason": "test"})
            wait_for_panels(store, {"annotation Brakes"})
            cause("vision", fleet._corrupt_loss)
            cause("moe-8x22b", fleet._lose_link)
            cause("llm-70b", fleet._corrupt_memory, fleet._hang_mount, fleet._lose_witness)
            cause("eval", fleet._overheat_gpu)
            wait_for_panels(store, {query.panel for query in queries})

    loop = asyncio.get_running_loop()
    with site:
        site.start_up()
        site.wait_for_leader()
        async with asyncio.TaskGroup() as tasks:
            emulation = tasks.create_task(demo.DemoServices(site.config, fleet).run())
            await asyncio.to_thread(play)
            emulation.cancel()
    assert {title for _, title in empty} == WITHOUT_DATA.keys()

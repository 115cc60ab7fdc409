"""Witnesses watch nodes without agents through a real Prometheus."""

import asyncio
import itertools
import json
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import numpy as np
import pytest
from aiohttp import web

from detectors.ledger.incident_record import detection_seconds, updated_record
from detectors.replay.runner import Replay
from detectors.witness.service import Witness
from detectors.witness.sources.prometheus_watch import PrometheusWatch
from drills.harness.settings import free_members, make_secrets, watch_settings
from outrider.base.system.clock import ManualClock
from outrider.config.policy import Policy
from outrider.config.prometheus import PrometheusSection
from outrider.config.site import read_config
from outrider.incidents import Action, IncidentChange
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal
from testbed.prometheus_history.site import GAUGES, HOUR, Site, prometheus
from testbed.prometheus_history.stores import prometheus_with
from testbed.prometheus_history.tsdb_block import Block

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(not shutil.which("prometheus"), reason="Prometheus is not installed"),
]


@dataclass
class Watched:
    """One reader on a clock of the past, and a live engine and council behind it."""

    clock: ManualClock
    replay: Replay
    watch: PrometheusWatch = field(init=False)
    with_agent: set[str] = field(default_factory=set)
    decisions: list[IncidentChange | Action] = field(default_factory=list)

    def observe(self, signal: Signal) -> None:
        self.decisions += self.replay.feed(signal)

    async def read(self, times: int, every_seconds: float = 120) -> None:
        for _ in range(times):
            await self.watch.read()
            self.clock.advance(every_seconds)

    def confirmed(self) -> list[tuple[str | None, str]]:
        changes = [decision for decision in self.decisions if isinstance(decision, IncidentChange)]
        found = {change.incident: change for change in changes if change.event == "confirmed"}
        return [(change.subject.node, change.fault) for change in found.values()]

    def still_open(self) -> list[str]:
        return [incident.fault for incident in self.replay.council.open.values()]


@asynccontextmanager
async def watching(url: str, t: float, *nodes: str | Node) -> AsyncIterator[Watched]:
    known = (Node(node=node, gpus=4) if isinstance(node, str) else node for node in nodes)
    fleet = Fleet(nodes=tuple(known), witnesses=("w1",))
    site = Watched(ManualClock(t), Replay(fleet, Policy(mode="act")))
    section = PrometheusSection(url=url)
    site.watch = PrometheusWatch(section, fleet, 0.85, site.clock, site.with_agent, site.observe)
    try:
        yield site
    finally:
        await site.watch.close()


@pytest.fixture(autouse=True)
def as_a_large_fleet(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Read only the nodes that a screen marks."""
    if "store_url" in request.fixturenames:
        monkeypatch.setattr("detectors.witness.sources.prometheus_watch.SMALL_FLEET", 0)


@pytest.mark.slow(quick=["Xid 79-5", "port down-4"])
@pytest.mark.parametrize(
    ("kind", "readings"),
    [
        ("Xid 79", 5),
        ("double-bit error", 3),
        ("GPU gone without an Xid", 5),
        ("failed remap", 3),
        ("hot for 20 minutes", 6),
        ("slow clock", 7),
        ("corrected errors", 6),
        ("NVLink recoveries", 5),
        ("slow port", 3),
        ("port down", 4),
        ("port flaps", 7),
        ("symbol errors", 5),
        ("host memory", 3),
        ("full disk", 3),
    ],
)
async def test_a_fault_is_one_incident(
    past_site: Site, store_url: str, kind: str, readings: int
) -> None:
    fault = next(planted for planted in past_site.planted if planted.kind == kind)
    async with watching(store_url, fault.t - 100, fault.node, "gpu-0016", "gpu-0017") as site:
        await site.read(readings)
    assert site.confirmed() in [[(fault.node, name)] for name in fault.faults]


@pytest.mark.slow(quick=["hot for 20 minutes"])
@pytest.mark.sampled(count=1)
@pytest.mark.parametrize(
    "kind", ["Xid 79", "GPU gone without an Xid", "hot for 20 minutes", "port down"]
)
async def test_the_time_to_detect_starts_at_the_first_sample_of_the_fault(
    past_site: Site, store_url: str, kind: str
) -> None:
    fault = next(planted for planted in past_site.planted if planted.kind == kind)
    first_sample_t = min(t for t in past_site.times if t >= fault.t)
    async with watching(store_url, fault.t - 100, fault.node) as site:
        await site.read(6)
    changes = (decision for decision in site.decisions if isinstance(decision, IncidentChange))
    confirmed = next(change for change in changes if change.event == "confirmed")
    seconds = detection_seconds(updated_record(confirmed, 0.0, None), 1.0)
    assert seconds is not None
    assert seconds["total"] == pytest.approx(confirmed.t - first_sample_t, abs=1)


async def test_parts_of_the_fleet_that_are_gone_from_the_start_are_found(
    past_site: Site, store_url: str
) -> None:
    lost = past_site.planted[2]
    cabled = Node(node="gpu-0020", nics={"mlx5_1": "leaf-1"})
    async with watching(store_url, lost.t + HOUR, lost.node, cabled) as site:
        await site.read(3)
    assert sorted(site.confirmed()) == [(lost.node, "gpu.missing"), ("gpu-0020", "nic.down")]


async def test_an_xid_from_before_the_start_is_a_warning_while_it_is_shown(
    past_site: Site, store_url: str
) -> None:
    fault = past_site.planted[0]
    async with watching(store_url, fault.t + 3 * HOUR - 900, fault.node) as site:
        await site.read(1)
        assert "Xid 79 of unknown age, and so no incident" in site.watch.warnings()[1]
        assert not site.watch.agentless
        await site.read(5, 400)
        assert not any("Xid 79" in warning for warning in site.watch.warnings())


async def test_a_node_without_series_is_unknown_and_never_lost(
    past_site: Site, store_url: str
) -> None:
    silent_t = past_site.machines[19].gaps[0][0]
    async with watching(store_url, silent_t - 100, "gpu-0019", "gpu-0022") as site:
        assert "has not been read yet" in site.watch.warnings()[0]
        await site.read(4, 400)
        seen, unknown, others = site.watch.warnings()
    assert site.decisions == []
    assert list(site.watch.agentless) == ["gpu-0022"]
    assert "1 node (gpu-0022); not seen there: lost nodes, boots, kernel messages, jobs" in seen
    assert unknown == "state unknown, no agent and no recent series: 1 node (gpu-0019)"
    assert "not in [fleet] and not watched: 20 nodes" in others


async def test_a_store_without_new_samples_is_blindness_and_heals_nothing(
    past_site: Site, store_url: str
) -> None:
    start, end = past_site.outages[0]
    async with watching(store_url, start - 100, "gpu-0003", "gpu-0022") as site:
        await site.read(8, 200)
        assert site.confirmed() == [("gpu-0003", "gpu.row_remap_failed"), (None, "monitor.blind")]
        assert "2 nodes without an agent cannot be watched" in site.watch.warnings()[0]
        assert not site.watch.agentless
        assert not site.replay.council.state.recovery.guard.blind, (
            "the agents' nodes are still seen"
        )
        site.clock.advance(end + 300 - site.clock.wall())
        await site.read(2)
    assert site.still_open() == ["gpu.row_remap_failed"]


@pytest.mark.usefixtures("store_url")
async def test_a_frozen_exporter_and_two_machines_of_one_name_are_blind_spots(
    tmp_path: Path,
) -> None:
    site = Site(4, days=0.1, step=60, end=1_772_582_400, gpus=2)
    frozen, first, second, _ = site.machines
    second.name = first.name
    for gauge, gpu in itertools.product(GAUGES, range(2)):
        frozen.set(gauge, gpu, site.start + HOUR, site.end, 0 if "REASONS" in gauge else 70)
    rows = [
        (labels | {"cluster": "b" if machine is second else "a"}, values)
        for machine in site.machines
        for labels, values in site.courses(machine)
    ]
    names = (frozen.name, first.name, "gpu-0003")
    with prometheus_with(tmp_path, site.times, rows) as url:
        async with watching(url, site.start + HOUR, *(Node(node=x) for x in names)) as watched:
            await watched.read(8)
            blind = [[x.reason for x in watched.watch.gaps(name) if x.is_blind] for name in names]
    assert "frozen" in blind[0][0]
    assert "differ in the label cluster (a, b)" in blind[1][0]
    assert (blind[2], list(watched.watch.agentless), watched.decisions) == ([], ["gpu-0003"], [])


async def test_lost_redundancy_in_ipmi_exporter_pages_until_it_is_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("detectors.witness.sources.prometheus_watch.SMALL_FLEET", 0)
    start = 1_772_582_400
    times = np.arange(start, start + 2 * HOUR, 60)
    block = Block(times)
    lost = block.add_course(2.0 * ((times >= start + 1200) & (times < start + 2400)))
    steady = block.add_course(np.full(len(times), 40.0))
    gpu = {"__name__": "outrider_gpu_temperature_celsius", "gpu": "0", "instance": "n1:9470"}
    bmc = {"__name__": "ipmi_sensor_state", "instance": "bmc", "type": "Power Supply", "id": "7"}
    block.write(tmp_path / "data", [(gpu | {"node": "n1"}, steady), (bmc | {"node": "n1"}, lost)])
    with prometheus(tmp_path) as (url, _):
        async with watching(url, start + 900, Node(node="n1", gpus=1)) as site:
            await site.read(12)
            assert site.still_open() == ["node.power_supply"]
            await site.read(4)
    assert site.confirmed() == [("n1", "node.power_supply")] and site.still_open() == []
    assert [item.action for item in site.decisions if isinstance(item, Action)] == ["page"]


async def test_a_node_with_an_agent_is_left_to_it(past_site: Site, store_url: str) -> None:
    fault = past_site.planted[0]
    async with watching(store_url, fault.t - 100, fault.node, "gpu-0022") as site:
        await site.read(2)
        assert site.confirmed() == [(fault.node, "gpu.fallen_off_bus")]
        site.with_agent.add(fault.node)
        t = site.clock.wall()
        site.observe(Signal(t=t, kind="xid", node=fault.node, pci="0000:28:00", value=79))
        samples = site.watch._nodes[fault.node].signals.samples
        await site.read(3, HOUR / 12)
        assert site.watch._nodes[fault.node].signals.samples == samples
        assert "without an agent: 1 node (gpu-0022)" in site.watch.warnings()[0]
    assert site.confirmed() == [(fault.node, "gpu.fallen_off_bus")]


async def test_the_incident_of_a_store_ends_also_if_the_witnesses_were_restarted() -> None:
    fleet = Fleet(nodes=(Node(node="n1"),), witnesses=("w1",))
    replay = Replay(fleet, Policy())
    replay.feed(Signal(t=0.0, kind="metrics_store", server="prometheus", value="failed"))
    replay.finish(after_seconds=2000)
    assert [incident.fault for incident in replay.council.open.values()] == ["monitor.blind"]
    replay.engines["w1"].suspicions.by_key.clear()
    replay.finish(after_seconds=3000)
    assert not replay.council.open


@pytest.mark.slow
async def test_three_witnesses_confirm_a_scraped_xid_and_then_their_blindness(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("detectors.witness.sources.prometheus_watch.START_SECONDS", 0.0)
    labels = 'gpu="0",UUID="GPU-1",pci_bus_id="00000000:3B:00.0",hostname="n1"'
    page = [f"DCGM_FI_DEV_GPU_TEMP{{{labels}}} 60\n"]

    async def metrics(_: web.Request) -> web.Response:
        return web.Response(text="".join(page))

    exporter = web.Application()
    exporter.router.add_get("/metrics", metrics)
    runner = web.AppRunner(exporter, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    target = f"127.0.0.1:{runner.addresses[0][1]}"
    scraping = (
        "scrape_configs:\n- job_name: dcgm\n  scrape_interval: 1s\n"
        f"  static_configs: [{{targets: ['{target}']}}]\n"
    )

    async def until(is_true: Callable[[], object]) -> None:
        deadline = time.monotonic() + 300
        while not is_true():
            assert time.monotonic() < deadline, witnesses[0].warnings()
            await asyncio.sleep(0.1)
            views = json.loads(msgspec.json.encode((await witnesses[0].status()).open))
            faults[:] = sorted(view["fault"] for view in views if view["state"] == "confirmed")

    faults: list[str] = []
    with ExitStack() as server:
        url, _ = server.enter_context(prometheus(tmp_path, config=scraping))
        make_secrets(tmp_path)
        (tmp_path / "site.toml").write_text(
            f'[prometheus]\nurl = "{url}"\ninterval_seconds = 1\n[[fleet.nodes]]\nnode = "n1"\n'
            + watch_settings(tmp_path, free_members(3))
        )
        witnesses = [Witness(read_config(tmp_path / "site.toml"), f"w{n}") for n in (1, 2, 3)]
        running = []
        try:
            for witness in witnesses:
                ready = asyncio.Event()
                running.append(asyncio.create_task(witness.run(ready.set)))
                await ready.wait()
            seen = "without an agent: 1 node (n1)"
            await until(lambda: all(seen in str(witness.warnings()) for witness in witnesses))
            page.append(f'DCGM_FI_DEV_XID_ERRORS{{{labels},err_code="79"}} 79\n')
            await until(lambda: "gpu.fallen_off_bus" in faults and "monitor.blind" not in faults)
            server.close()
            await until(lambda: "monitor.blind" in faults)
            await until(lambda: "cannot be watched" in str(witnesses[0].warnings()))
            status = await witnesses[0].status()
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
            await runner.cleanup()
    assert [name for name in faults if not name.startswith("monitor.")] == ["gpu.fallen_off_bus"]
    assert "1 node without an agent cannot be watched" in str(status.warnings)
    assert sum(witness.engine.errors for witness in witnesses) == 0


async def test_an_exporter_without_values_is_a_blind_spot_until_they_are_back(
    tmp_path: Path,
) -> None:
    site = Site(2, days=0.1, step=60, end=1_772_582_400, gpus=2)
    blank, other = site.machines
    start = site.start + HOUR
    for gauge, gpu in itertools.product(GAUGES, range(2)):
        blank.set(gauge, gpu, start, start + 600, 2147483634)
    rows = [row for machine in site.machines for row in site.courses(machine)]
    with prometheus_with(tmp_path, site.times, rows) as url:
        async with watching(url, start, Node(node=blank.name), Node(node=other.name)) as watched:
            await watched.read(5)
            (gap,) = (gap for gap in watched.watch.gaps(blank.name) if gap.is_blind)
            assert "NaN or blank" in gap.reason
            assert list(watched.watch.agentless) == [other.name]
            await watched.read(3)
            assert sorted(watched.watch.agentless) == [blank.name, other.name]
    assert watched.decisions == []

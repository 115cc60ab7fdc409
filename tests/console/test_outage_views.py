"""Each of the demo's faults has one cause and one length in all views, in virtual time."""

import asyncio
import json
import random
import time
from collections import Counter

import pytest
from aiohttp.test_utils import make_mocked_request
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from alerts.page_text import incident_page
from alerts.redact import Redactor
from alerts.webhook_schema import read_message
from detectors.ledger.protocol import CommandOrigin
from detectors.ledger.views import IncidentView, read_view
from detectors.witness.operator_input import put_command
from drills import demo
from drills.chaos.virtual_site import VirtualLoop, VirtualSite, collecting_errors
from drills.harness.settings import make_secrets
from outrider.base.units import duration_text
from outrider.catalogue import FAULTS
from outrider.cli.operators.terminal_output import print_incident
from outrider.config.alerts import AlertsConfig
from outrider.config.security import SecuritySection
from outrider.config.site import read_config

JOB = "llm"
NODE = "gpu-002"


class DemoSite(VirtualSite):
    """The demo's fleet with one small job, and real services. `orders`: how many of each type."""

    def __init__(self, config, loop, seed):
        super().__init__(config, loop, seed)
        self.fleet = demo.DemoFleet(config, random.Random(seed))
        self.job = self.fleet.jobs[JOB]
        self.orders = Counter()
        self._tasks = []

    def receive(self, _id, body):
        message = read_message(body.encode())
        self.orders[message.type] += 1
        self._tasks.append(asyncio.create_task(self.fleet.carry_out(message.type, message.data)))
        return 200

    async def emulate(self, seconds):
        fleet = self.fleet
        for _ in range(seconds):
            for node in fleet.agents.keys() - fleet.silent:
                for witness in fleet.agents[node].witnesses():
                    self.send_heartbeat(witness, node, "demo", int(time.monotonic()))
            fleet.answer_probes()
            fleet.follow_passing_faults(time.monotonic())
            fleet.read_gpus(sorted(fleet.agents)[int(time.monotonic()) % 10 :: 10])
            for _ in range(4):
                fleet.train(time.monotonic())
                batch = [replace(signal, id=None) for signal in fleet.pending]
                fleet.pending.clear()
                posts = [self.send_signals(name, None, batch) for name in self._witnesses if batch]
                await asyncio.gather(asyncio.sleep(0.25), *posts)

    async def restart(self, who):
        async with self.reading() as ledger:
            await put_command(ledger, "restart", JOB, CommandOrigin(who=who))
        await self.emulate(15)

    async def ask(self, path):
        """Return the leader's answer."""
        name = (await self._ledgers["w1"].holder("leader")).rpartition("-")[0]
        witness = self._witnesses[name]
        if not hasattr(witness, "application"):
            witness.application = witness._application()
        token = self.config.get(SecuritySection).operator_tokens()[0]
        request = make_mocked_request("GET", path, {"Authorization": f"Bearer {token}"})
        request._match_info = match = await witness.application.router.resolve(request)
        response = await self._processes[name].spawn(match.handler(request))
        assert response.status == 200, response.body
        return response.body.decode() if path == "/metrics" else json.loads(response.body)


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Return a function that runs a story once the job trains."""
    for name, value in {"NODES": 8, "SPARES": 2, "JOBS": {JOB: (6, 2.9)}, "ROWS_MAX": 2}.items():
        monkeypatch.setattr(demo, name, value)
    monkeypatch.setattr(demo, "write_past", lambda *_: asyncio.sleep(0))
    path = demo.prepare(tmp_path)
    cheap = "[witness]\njournal_bytes_max = 0\ntick_seconds = 0.5\nstall_seconds = 1.0\n"
    text = path.read_text().replace("[witness]\n", cheap)
    make_secrets(tmp_path, ["gpu-000"])

    def run(story, mode="act"):
        path.write_text(text.replace('mode = "act"', f'mode = "{mode}"'))
        loop = VirtualLoop()
        site = DemoSite(read_config(path), loop, 3)

        async def whole():
            async with site.running(site.receive):
                await asyncio.sleep(2.0)
                site.fleet.describe(site.job)
                await site.emulate(15)
                return await story(site)

        with collecting_errors(site.errors):
            found = loop.run(whole())
        assert site.errors == []
        return found

    return run


async def told_by_all_views(site, capsys):
    """Return the job's one outage, after checking that each view prints it."""
    [outage] = (await site.ask(f"/console/api/intervals?name={JOB}"))["outages"]
    fault, seconds = outage["fault"], outage["seconds"]
    assert sum(outage["phases"].values()) == pytest.approx(seconds, abs=0.01)

    listed = await site.ask("/v1/incidents")
    assert [found for incident in listed for found in incident.get("outages", ())] == [outage]
    incident = read_view(IncidentView, await site.ask(f"/v1/incidents/{outage['incident']}"))
    assert incident.fault == fault
    print_incident(incident)
    page = incident_page(incident, site.config.get(AlertsConfig), "demo", Redactor()).body
    for text in (" ".join(capsys.readouterr().out.split()), page):
        assert f"made no steps for {duration_text(seconds)}" in text and f"Cause: {fault}" in text

    report = await site.ask("/v1/report")
    assert report["job_outages"] == [outage]
    [cause] = (cause for cause in report["causes"] if cause["cause"] in FAULTS)
    assert (cause["cause"], cause["times"]) == (fault, 1)
    assert cause["gpu_hours"] == pytest.approx(outage["gpu_hours"], abs=1e-5)
    assert report["total"]["interruptions"] == outage["is_failure"]

    families = text_string_to_metric_families(await site.ask("/metrics"))
    [gauge] = next(f.samples for f in families if f.name == "outrider_training_outage_seconds")
    labels = (gauge.labels["fault"], gauge.labels["node"])
    assert (labels, gauge.value) == ((fault, outage["node"]), seconds)
    return outage


@pytest.mark.parametrize(
    ("inject", "fault"),
    [
        ("_lose_link", "nic.down"),
        pytest.param("_lose_gpu", "gpu.fallen_off_bus", marks=pytest.mark.slow),
        pytest.param("_kill_rank", "job.rank_exit", marks=pytest.mark.slow),
        pytest.param("_lose_node", "node.lost", marks=pytest.mark.slow),
        pytest.param("_corrupt_memory", "gpu.ecc_uncontained", marks=pytest.mark.slow),
    ],
)
def test_a_fault_has_one_cause_one_length_and_one_restart(play, capsys, inject, fault):
    async def story(site):
        site.job.step_seconds = 1.3  # a hang is then found by its shortest limit, like a dead port
        await site.emulate(15)
        getattr(site.fleet, inject)(site.job, NODE, 3)
        await site.emulate(40 if fault == "nic.down" else 15)
        outage = await told_by_all_views(site, capsys)
        assert (outage["fault"], outage["node"]) == (fault, NODE)
        assert (outage["restarted_by"], outage["steps_lost"]) == ("outrider", 0)
        assert outage["is_failure"] and "restoring" in outage["phases"]
        audit = await site.ask("/v1/audit")
        assert [entry.get("action") for entry in audit].count("restart") == 1
        assert site.orders["incident.confirmed"] == 1 and site.job.attempt == 2

    play(story)


@pytest.mark.slow
def test_faults_that_stop_no_job_have_no_outage_and_an_operators_restart_is_no_failure(
    play, capsys
):
    async def story(site):
        harmless = (
            "_remap_memory",
            "_overheat_gpu",
            "_hang_mount",
            "_lose_witness",
            "_corrupt_loss",
        )
        for node, inject in zip(site.job.nodes, harmless, strict=False):
            getattr(site.fleet, inject)(site.job, node, 3)
        await site.emulate(25)
        assert (await site.ask(f"/console/api/intervals?name={JOB}"))["outages"] == []
        problems = (await site.ask("/v1/status"))["health"]["problems"]
        assert "coverage" not in [problem["check"] for problem in problems]
        await site.restart("ada")
        outage = await told_by_all_views(site, capsys)
        assert (outage["restarted_by"], outage["operator"]) == ("operator", "ada")
        assert (outage["fault"], outage["is_failure"]) == ("job.planned_stop", False)

    play(story)


@pytest.mark.slow
def test_a_fault_stays_the_cause_if_an_operator_restarts_its_job(play, capsys):
    async def story(site):
        site.fleet._kill_rank(site.job, NODE, 3)
        await site.emulate(10)
        await site.restart("ada")
        outage = await told_by_all_views(site, capsys)
        assert (outage["fault"], outage["operator"]) == ("job.rank_exit", "ada")

    play(story, mode="advise")


@pytest.mark.slow
def test_a_mount_that_hung_before_a_job_waited_for_it_stays_the_cause(play, capsys):
    async def story(site):
        site.fleet._hang_mount(site.job, NODE, 3)
        await site.emulate(40)
        site.job.is_stalled = True
        await site.emulate(62)
        site.job.is_stalled = False
        await site.emulate(15)
        assert (await told_by_all_views(site, capsys))["fault"] == "storage.hang"

    play(story)

"""Which alerts a real witness derives: their number, severity, identity and end."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace
from witness_doubles import record

from alerts.page_text import incident_pages
from alerts.redact import Redactor
from detectors.ledger.protocol import CommandOrigin
from detectors.witness.api.operators import _window
from detectors.witness.operator_input import accept_part, put_command
from detectors.witness.status.alert_states import next_alerts
from drills.harness.settings import node_settings
from outrider.config.alerts import AlertsConfig
from outrider.incidents.alerts import IncidentAlert
from outrider.protocol.wire import STOPPING_LAG, Heartbeat
from outrider.signals import Signal
from testbed.stepped_witness import SteppedClock, SteppedWitness

PAGER = '[[alerts.alertmanagers]]\nname = "am"\nurls = ["http://127.0.0.1:9"]\n'


class Site:
    """Nodes with agents, and one job. `silent`: node -> its answer to probes."""

    def __init__(self, folder, size, mode, more):
        self.nodes = [f"n{number}" for number in range(size)]
        fleet = "".join(
            node_settings(name, gpus=1, rack=f"r{at // 8}") for at, name in enumerate(self.nodes)
        )
        self.clock = SteppedClock()
        self.witness = SteppedWitness(
            folder,
            f'[site]\nmode = "{mode}"\n{more}\n{fleet}',
            self.clock,
            10_000,
        )
        self.silent, self.boots, self.probed = {}, {}, set()
        self.witness.engine.on_unprobed = self.probed.add
        self.rows, self.slots = [], []
        self.seq = self.attempt = 0
        self.trains = False
        self.has_deliverer = True
        #: Labels of each alert -> its states so far, as a pager has seen them.
        self.seen = {}

    def report(self, kind, value, node, data=(), **more):
        self.witness.hear(
            Signal(
                t=self.clock.now,
                kind=kind,
                value=value,
                node=node,
                source="agent",
                data=dict(data),
                **more,
            )
        )

    def of_job(self, kind, value, rank=0, **data):
        self.report(
            kind, value, self.slots[rank], {"attempt": self.attempt, **data}, job="llm", rank=rank
        )

    def start_job(self, *nodes):
        self.attempt += 1
        self.slots, self.trains = nodes, True
        self.of_job("job", self.attempt, slots=[[node, 0] for node in nodes])

    def beat(self, nodes, lag=0.0):
        self.seq += 1
        self.witness._on_heartbeats(
            [Heartbeat(1, node, self.boots.get(node, "a"), 1, self.seq, 0.0, lag) for node in nodes]
        )

    def stop_agents(self, nodes, answer="refused"):
        self.beat(nodes, STOPPING_LAG)
        self.silent |= dict.fromkeys(nodes, answer)

    def lose_gpu(self):
        self.trains = False
        self.report("xid", 79, "n0", gpu=0)
        self.of_job("process_exit", 1)

    async def maintain(self, node, seconds, **body):
        window = _window(body, node, CommandOrigin(what="node"), seconds, self.clock.wall())
        await self.witness.ledger.put_control(window)

    async def wait(self, seconds):
        witness = self.witness
        for _ in range(seconds):
            self.clock.now += 1.0
            self.beat([node for node in self.nodes if node not in self.silent])
            for rank, node in enumerate(self.slots):
                if self.trains and node not in self.silent:
                    self.of_job("step", self.seq, rank, step_s=1.0)
            for node in sorted(self.probed & self.silent.keys()):
                self.probed.remove(node)
                witness.probes.report(node, self.silent[node])
            if self.has_deliverer:
                await witness.ledger.acquire("deliverer", "test")
            witness.engine.advance()
            await asyncio.sleep(0)
            await witness.engine.stored()
            for row in await witness.turn(delivers=self.has_deliverer):
                self.rows.append(row)
                if row.type.startswith("incident."):
                    await self._page(row.incident)
            await witness.health.read_services()

    async def _page(self, incident):
        view = (await self.witness.ledger.incident(incident)).view()
        for self.page in incident_pages(view, AlertsConfig(), "site", Redactor(())):
            states = self.seen.setdefault(tuple(self.page.labels.items()), [])
            if states[-1:] != [state := "over" if self.page.over else "firing"]:
                states.append(state)

    @property
    def alerts(self):
        return [
            " ".join([dict(key)["fault"], dict(key)["severity"], *states])
            for key, states in self.seen.items()
        ]

    @property
    def orders(self):
        return {row.action for row in self.rows} & {"quarantine", "drain", "restart"}

    def metric(self, name):
        return {
            labels: value
            for found, labels, value in self.witness._readings()
            if found == name and value
        }


@pytest.fixture
def running(tmp_path):
    @contextlib.asynccontextmanager
    async def run(size=3, mode="act", more="", job=("n0",)):
        site = Site(tmp_path, size, mode, more)
        async with site.witness.leading():
            if job:
                site.start_job(*job)
            await site.wait(15)
            yield site

    return run


async def test_a_recovered_fault_is_one_warning_that_lasts_until_the_release(running):
    async with running() as site:
        site.lose_gpu()
        await site.wait(10)
        site.start_job("n1")
        await site.wait(70)
        assert site.alerts == ["gpu.fallen_off_bus warning firing"]
        assert "`outrider release n0`" in site.page.body and "save" not in site.page.body
        await put_command(site.witness.ledger, "release", "n0", CommandOrigin())
        await site.wait(3)
        assert site.alerts == ["gpu.fallen_off_bus warning firing over"]
        assert "Next:" not in site.page.body


async def test_the_health_says_that_a_broken_node_does_not_reach_a_lone_pager(running):
    oncall = '[[alerts.receivers]]\nname = "a"\nseverities = ["critical"]\nemail = "a@example.org"'
    async with running(more=PAGER + oncall, job=()) as site:
        site.report("xid", 79, "n0", gpu=0)
        await site.wait(5)
        assert site.alerts == ["gpu.fallen_off_bus warning firing"]
        assert site.metric("outrider_site_health") == {("incidents",): 1, ("pager",): 1}


def test_a_broken_node_keeps_an_open_alert_if_the_stored_one_was_that_of_an_outage():
    broken = record(state="resolved", fault="node.lost", out_of_service=("n1",))
    posted = IncidentAlert(
        incident=broken.incident, fault=broken.fault, severity="critical", standing="no_node"
    )
    broken = replace(broken, alerts=(posted,))
    own, ended = next_alerts(broken, {}, 9.0, is_ongoing=False)
    assert (own.severity, own.is_over, ended) == ("warning", False, replace(posted, is_over=True))


async def test_a_job_that_stays_down_is_critical_until_it_trains_whatever_the_reason_becomes(
    running,
):
    async with running(mode="advise", more="[policy]\napproval_seconds = 80.0") as site:
        site.lose_gpu()
        await site.wait(50)
        assert site.alerts == ["gpu.fallen_off_bus warning firing"]
        await site.wait(50)
        assert site.alerts[1:] == ["gpu.fallen_off_bus critical firing"]
        assert site.metric("outrider_site_health")["jobs",] == 2
        site.start_job("n1")
        await site.wait(5)
        assert site.alerts == [
            "gpu.fallen_off_bus warning firing",
            "gpu.fallen_off_bus critical firing over",
        ]
        assert site.metric("outrider_site_health") == {}


@pytest.mark.parametrize("cause", ["desync", "gpu"])
async def test_a_better_diagnosis_of_a_hang_resolves_nothing(running, cause):
    async with running(job=("n0", "n1")) as site:
        site.trains = False
        await site.wait(40)
        assert site.alerts == ["job.hang warning firing"]
        if cause == "gpu":
            site.report("xid", 79, "n0", gpu=0)
        else:
            for rank, op in enumerate(("all_reduce", "all_gather")):
                site.of_job(
                    "flight_record", None, rank, dp={"enqueued": 9, "completed": 8, "op": op}
                )
        await site.wait(10)
        ticket = ["gpu.fallen_off_bus warning firing"] * (cause == "gpu")
        assert site.alerts == ["job.hang warning firing", *ticket]
        assert "job.hang" not in site.page.body
        site.start_job("n2", "n1")
        await site.wait(15)
        assert site.alerts == ["job.hang warning firing over", *ticket]


@pytest.mark.parametrize("notifies", [True, False])
async def test_mode_observe_touches_nothing_and_alerts_by_one_path(running, notifies):
    async with running(mode="observe", more="notify = false\n" * (not notifies) + PAGER) as site:
        site.lose_gpu()
        await site.wait(70)
        by_rules = site.metric("outrider_alert_undelivered")
        assert (len(site.alerts), len(by_rules)) == ((2, 0) if notifies else (0, 2))
        assert not site.orders


async def test_the_rules_take_over_from_a_deliverer_that_stays_down(running):
    async with running(more=PAGER, job=()) as site:
        site.report("xid", 79, "n0", gpu=0)
        site.has_deliverer = False
        await site.wait(20)
        assert site.metric("outrider_site_health")["deliverer",] == 2
        assert not site.metric("outrider_alert_undelivered")
        await site.wait(25)
        [labels] = site.metric("outrider_alert_undelivered")
        assert labels[:4] == ("gpu.fallen_off_bus", "warning", "", "n0")


@pytest.mark.parametrize("comes_back", [True, False])
async def test_a_restart_that_waits_for_the_deliverer_is_no_second_page(running, comes_back):
    async with running(more=PAGER) as site:
        site.has_deliverer = False
        site.lose_gpu()
        await site.wait(150)
        assert site.metric("outrider_site_health")["jobs",] == 2
        assert [labels[1] for labels in site.metric("outrider_alert_undelivered")] == ["warning"]
        site.has_deliverer = True
        await site.wait(90)
        assert "restart" in site.orders and site.page.body.count("  restart llm") == 1
        if comes_back:
            site.start_job("n1")
        await site.wait(95)
        assert site.alerts[1:] == ["gpu.fallen_off_bus critical firing"] * (not comes_back)


async def test_a_deliverer_that_is_never_away_for_long_holds_back_no_page(running):
    async with running(more=PAGER) as site:
        site.lose_gpu()
        for site.has_deliverer, seconds in [(False, 50), (True, 3)] * 5:
            await site.wait(seconds)
        assert "gpu.fallen_off_bus critical firing" in site.alerts


async def test_a_loss_that_differs_a_little_after_a_resume_hides_no_larger_difference(running):
    async with running() as site:
        for reason, alerts in (
            ("near_loss", []),
            ("loss", ["job.resume_mismatch critical firing"]),
        ):
            site.of_job("snapshot", 9, state="mismatch", reason=reason)
            await site.wait(5)
            assert site.alerts == alerts and await site.witness.ledger.incidents(1)


@pytest.mark.parametrize("reports", ["event", "event Nonfatal", "Nonfatal event", "event Fatal"])
async def test_the_kernels_line_decides_whether_an_nvlink_event_is_a_fault(running, reports):
    async with running(job=()) as site:
        for report in reports.split():
            data = {"by": "event"} if report == "event" else {"severity": report.lower()}
            site.report("xid", 145, "n0", data, gpu=0)
            await site.wait(2)
        await site.wait(65)
        assert site.alerts == ["gpu.nvlink warning firing"] * ("Nonfatal" not in reports)


@pytest.mark.slow(quick=["3"])
@pytest.mark.parametrize("size", [1, 3, 16])
async def test_stopped_agents_cost_no_node_and_no_job(running, size):
    async with running(size, more="[policy.jobs.llm]\nhang_seconds = 40.0") as site:
        for nodes in (site.nodes[:8], site.nodes):
            site.stop_agents(nodes)
            await site.wait(25)
            site.silent.clear()
            await site.wait(10)
        assert site.alerts == []
        site.stop_agents(site.nodes)
        await site.wait(150)
        assert (await site.witness.status()).jobs["llm"].lifecycle == "unknown"
        site.silent.clear()
        await site.wait(20)
        each = ["agent.lost warning firing over"] * size
        assert site.alerts == (each if size < 16 else ["monitor.blind critical firing over"])
        assert not site.orders


@pytest.mark.parametrize(
    ("answer", "fault"),
    [("none", "node.lost"), ("refused", "agent.lost"), ("unsent", "agent.lost")],
)
async def test_the_only_node_is_lost_if_a_probe_was_sent_and_not_answered(running, answer, fault):
    async with running(1) as site:
        site.silent["n0"] = answer
        await site.wait(37)
        assert site.alerts == [f"{fault} warning firing"]
        assert ("quarantine" in site.orders) == (answer == "none")


@pytest.mark.parametrize("size", [1, 3, 16])
async def test_a_rolling_reboot_in_a_planned_window_alerts_no_one(running, size):
    async with running(size, job=()) as site:
        for node in site.nodes:
            await site.maintain(node, 120, start=site.clock.wall() + 5)
        await site.wait(2)
        assert not (await site.witness.status()).maintenance
        await site.wait(5)
        for nodes in (site.nodes[::2], site.nodes[1::2]):
            site.stop_agents(nodes, "none")
            await site.wait(50)
            site.boots |= dict.fromkeys(nodes, "b")
            site.silent.clear()
        await site.wait(40)
        assert not (site.alerts or site.orders or (await site.witness.status()).maintenance)


@pytest.mark.parametrize("seconds", [10, 80])
async def test_a_node_that_is_lost_soon_after_its_reboot_is_reported(running, seconds):
    async with running(1, job=()) as site:
        site.boots["n0"] = "b"
        await site.wait(seconds)
        site.silent["n0"] = "none"
        await site.wait(37)
        assert (site.alerts, site.orders) == (["node.lost warning firing"], {"drain"})


async def test_a_maintenance_hides_no_xid_and_no_fault_that_outlasts_it(running):
    async with running(job=()) as site:
        await site.maintain("n0", 20)
        await site.maintain("n1", 20)
        await site.wait(2)
        site.report("xid", 79, "n0", gpu=0)
        site.silent["n1"] = "none"
        await site.wait(10)
        assert site.alerts == ["gpu.fallen_off_bus warning firing"] and not site.orders
        await site.wait(50)
        assert site.alerts[1:] == ["node.lost warning firing"] and site.orders


async def test_a_silence_ends_one_alert_for_its_time(running):
    async with running(job=()) as site:
        site.silent["n0"] = "refused"
        await site.wait(15)
        await site.maintain("n0", 20, fault="agent.lost")
        await site.wait(3)
        assert site.page.title.startswith("Silenced")
        site.silent["n1"] = "refused"
        await site.wait(30)
        assert site.alerts == ["agent.lost warning firing over firing", "agent.lost warning firing"]


async def test_a_programs_failure_goes_to_its_user_and_leaves_the_site_healthy(running):
    async with running(job=()) as site:
        site.attempt, site.slots = 1, ["n0"]
        site.of_job("job", 1, slots=[["n0", 0]], synchronous=False, owner={"user": "ada"})
        site.of_job("process_exit", 1)
        for _ in range(6):
            await site.wait(3)
            assert not site.metric("outrider_site_health").keys() & {("incidents",), ("jobs",)}
        assert site.page.labels.get("user") == "ada"


async def test_a_false_alarm_accepts_a_changed_port(running):
    async with running(job=()) as site:
        for rate in (400, 0):
            site.report("inventory", "ports", "n1", {"parts": {"mlx5_2/1": rate}})
        await site.wait(35)
        ledger = site.witness.ledger
        await accept_part(ledger, (await ledger.incident(site.page.labels["incident"])).view())
        await site.wait(3)
        assert site.alerts == ["nic.down warning firing over"]

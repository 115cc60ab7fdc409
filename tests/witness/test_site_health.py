"""The verdict on the site, the services' own reports, and the witness's probes."""

import asyncio
import socket

import pytest

from detectors.ledger.views import JobStatus
from detectors.witness.sources.node_probes import NodeProbes
from detectors.witness.status.health import ServiceFacts, judge_health
from detectors.witness.status.service_reports import DELIVERER, ServiceReport, ServiceReporter
from drills.harness.settings import node_settings
from outrider.base.errors import InputError
from outrider.base.system.clock import SystemClock
from outrider.cli.operators.node_lists import chosen_nodes
from outrider.config.agent import AgentSection
from outrider.config.fleet import FleetSection
from outrider.config.site import read_config
from outrider.model.coverage import summarize

UP = {"w1": True, "w2": True, "w3": True}


@pytest.mark.parametrize(
    ("facts", "state", "checks"),
    [
        ({}, "healthy", []),
        ({"witnesses": UP | {"w3": False}}, "degraded", ["quorum"]),
        ({"witnesses": UP | {"w2": False, "w3": False}}, "failing", ["quorum"]),
        ({"has_leader": False}, "failing", ["quorum"]),
        ({"unwritten": {"w3": "full"}}, "degraded", ["ledger"]),
        ({"unwritten": {"w2": "full", "w3": "full"}}, "failing", ["ledger"]),
        ({"set_aside": "too large"}, "degraded", ["ledger"]),
        (
            {"witnesses": UP | {"w3": False}, "has_deliverer": False},
            "failing",
            ["deliverer", "quorum"],
        ),
        ({"reports": {DELIVERER: ServiceReport(pagers={"am": "503"})}}, "failing", ["pager"]),
        (
            {"reports": {"witness w2": ServiceReport(changed=("site",))}},
            "degraded",
            ["configuration"],
        ),
        ({"reports": {"witness retired": ServiceReport(changed=("site",))}}, "healthy", []),
    ],
)
def test_the_worst_check_is_the_verdict(facts, state, checks):
    health = judge_health(
        ServiceFacts(**{"witnesses": UP} | facts), summarize([("n1", ())]), [], 0, []
    )
    assert (health.state, [found.check for found in health.problems]) == (state, checks)


def test_a_stalled_job_is_not_healthy():
    jobs = [JobStatus(state="running", lifecycle="stalled")]
    assert judge_health(ServiceFacts(), summarize([("n1", ())]), jobs, 0, []).state == "degraded"


@pytest.fixture
def config(tmp_path):
    nodes = node_settings("n1", rack="a", address="127.0.0.1") + node_settings("n2", rack="a")
    (tmp_path / "site.toml").write_text(nodes + node_settings("n3", rack="b"))
    return read_config(tmp_path / "site.toml")


@pytest.mark.parametrize(
    ("added", "changed", "is_invalid"),
    [
        ("# a comment", (), False),
        (node_settings("n4"), (), False),
        ('[site]\nmode = "act"', ("site",), False),
        ("[site", (), True),
    ],
)
def test_only_settings_that_need_a_restart_count_as_changed(config, added, changed, is_invalid):
    reporter = ServiceReporter("witness w1", config, config.sections.keys() - {"fleet"}, None)
    config.path.write_text(config.path.read_text() + added)
    report = reporter._compare_file()
    assert (report.changed, bool(report.file_error)) == (changed, is_invalid)


def test_commands_take_host_lists_and_racks(config):
    assert chosen_nodes(config, "n[1,3],n1", is_rack=False) == ["n1", "n3"]
    assert chosen_nodes(config, "a", is_rack=True) == ["n1", "n2"]
    for given, is_rack in (("n[1-4]", False), ("n[1-", False), ("c", True), ("", True)):
        with pytest.raises(InputError):
            chosen_nodes(config, given, is_rack=is_rack)


@pytest.mark.parametrize(("node", "answer"), [("n1", "refused"), ("n2", "unsent")])
async def test_a_witness_probes_a_node_that_has_an_address(config, node, answer):
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.2", 0))
        agent = AgentSection(udp_port=taken.getsockname()[1])
        signals = asyncio.Queue()
        probes = NodeProbes(
            agent, config.get(FleetSection).fleet(("w1",)), SystemClock(), signals.put_nowait
        )
        probes.ask(node)
        assert (await signals.get()).data["answer"] == answer
        await probes.close()

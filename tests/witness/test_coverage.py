"""Coverage: from an agent's collectors and its heartbeats to what operators see."""

import json
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from collectors.agent.collector_reports import REPEAT_SECONDS, CollectorReports
from collectors.agent.supervisor import CollectorState
from detectors.ledger.views import CouncilView, SiteStatus, read_leader_state
from detectors.witness.api import client as api_client
from detectors.witness.status.fleet_coverage import FleetCoverage
from detectors.witness.status.metrics import coverage_readings
from detectors.witness.status.recent_state import RecentState
from outrider.base.system.clock import ManualClock
from outrider.cli.operators import commands
from outrider.model.coverage import (
    COLLECTOR_REPORT,
    GAPS_MAX,
    NAMES_CHARS_MAX,
    NAMES_MAX,
    CollectorCondition,
    CollectorStatus,
    Coverage,
    Gap,
    collector_gaps,
    host_list,
    summarize,
)
from outrider.model.fleet import Fleet, Node
from outrider.model.site_health import HealthCheck, HealthProblem, SiteHealth
from outrider.signals import Signal

NAMES = ("kmsg", "nvml", "ports", "disks", "processes")


class Site:
    """Two nodes whose agents report to one witness."""

    def __init__(self) -> None:
        self.clock = ManualClock(1000.0)
        self.recent = RecentState(Fleet(nodes=(Node(node="n1"), Node(node="n2"))), self.clock)
        self.coverage = FleetCoverage(self.recent, self.clock)
        self.states = {
            node: {name: CollectorState(None, supported=True, success=True) for name in NAMES}
            for node in ("n1", "n2")
        }
        self.sent: list[Signal] = []
        self.agents = {
            node: CollectorReports(node, states, self.sent.append, users={0})
            for node, states in self.states.items()
        }

    def run(self, *nodes: str, seconds: float = 1.0) -> Coverage:
        self.clock.advance(seconds)
        known = len(self.sent)
        for node in nodes:
            self.recent.on_heartbeat(node)
            self.agents[node].check(self.clock.monotonic())
        for signal in self.sent[known:]:
            self.coverage.on_report(signal)
        return self.coverage.summary(CouncilView())


def test_a_fleet_without_agents_is_blind_since_the_witness_started() -> None:
    site = Site()
    began = site.clock.wall()
    coverage = site.run(seconds=45)
    assert not coverage.is_complete
    assert coverage.headline() == "0 of 2 nodes watched, 2 with blind spots"
    assert [(gap.nodes, gap.since) for gap in coverage.gaps] == [("n[1-2]", round(began))]


def test_a_broken_collector_is_blind_from_its_first_report_until_it_reads_again() -> None:
    site = Site()
    assert site.run("n1", "n2").is_complete
    kmsg = site.states["n2"]["kmsg"]
    kmsg.success = False
    kmsg.reason = "no entries"
    (first,) = site.run("n1", "n2").gaps
    assert (first.kinds, first.nodes) == (("kernel_log",), "n2")
    assert first.reason == "collector kmsg: no entries"
    later = site.run("n1", "n2", seconds=2 * REPEAT_SECONDS)
    assert later.gaps == (first,)
    assert ("outrider_coverage_nodes", ("kernel_log", "blind"), 1.0) in coverage_readings(later)
    kmsg.success = True
    assert site.run("n1", "n2").is_complete


def test_jobs_are_blind_while_a_launcher_of_a_user_without_access_runs() -> None:
    site = Site()
    site.states["n2"]["processes"].launcher_users = [0, 1000]
    (gap,) = site.run("n1", "n2").gaps
    assert (gap.kinds, gap.nodes, gap.is_blind) == (("jobs",), "n2", True)
    assert "user 1000" in gap.reason and "[agent] users" in gap.reason
    site.states["n2"]["processes"].launcher_users = [0]
    assert site.run("n1", "n2").is_complete


def test_an_agent_reports_only_changes_and_not_before_its_first_readings() -> None:
    site = Site()
    site.states["n1"]["nvml"] = site.agents["n1"]._states["nvml"] = CollectorState(None)
    site.run("n1")
    assert site.sent == []
    site.states["n1"]["nvml"].supported = False
    for _ in range(5):
        site.run("n1")
    assert len(site.sent) == 1
    site.agents["n1"].send_again()
    site.run("n1")
    assert len(site.sent) == 2


def test_a_silent_node_is_blind_unless_it_is_out_of_service() -> None:
    site = Site()
    site.run("n1", "n2")
    assert site.run("n1", seconds=30).blind_nodes == 1
    council = read_leader_state(b'{"recovery": {"quarantined": {"n2": "incident"}}}')
    coverage = site.coverage.summary(council)
    assert (coverage.is_complete, coverage.watched_nodes) == (True, 1)


@pytest.mark.parametrize(("lasts", "blind_nodes"), [(True, 0), (False, 1)])
def test_a_maintenance_excuses_a_silent_node_only_while_it_lasts(lasts, blind_nodes):
    site = Site()
    site.run("n1", "n2")
    site.run("n1", seconds=30)
    state = {"recovery": {"guard": {"maintenance": {"n2": lasts}}}}
    council = read_leader_state(json.dumps(state).encode())
    assert site.coverage.summary(council).blind_nodes == blind_nodes


@pytest.mark.parametrize(("seconds", "blind_nodes"), [(5.0, 0), (5.5, 1)])
def test_a_node_is_blind_after_five_seconds_of_silence(seconds, blind_nodes):
    site = Site()
    site.run("n1", "n2")
    assert site.run("n1", seconds=seconds).blind_nodes == blind_nodes
    assert site.coverage.summary(CouncilView(), "n1").blind_nodes == 0


def test_a_node_that_most_witnesses_hear_is_not_blind():
    site = Site()
    site.run("n1", "n2")
    site.coverage.is_heard_by_majority = {"n2"}.__contains__
    assert site.run("n1", seconds=30).is_complete


def test_an_older_agent_or_a_malformed_report_leaves_the_collectors_unknown() -> None:
    site = Site()
    site.recent.on_heartbeat("n1")
    site.coverage.on_report(Signal(t=0, kind=COLLECTOR_REPORT, node="n1", data={"states": 3}))
    coverage = site.coverage.summary(CouncilView(), "n1")
    assert coverage.is_complete
    assert coverage.headline() == "1 of 1 node watched (heartbeats)"


@pytest.mark.parametrize(
    ("name", "state", "has_gpus", "is_blind"),
    [
        ("kmsg", "absent", False, True),
        ("kmsg", "off", False, False),
        ("nvml", "absent", True, True),
        ("nvml", "absent", False, False),
        ("nvml", "off", True, False),
        ("nvml", "stuck", False, True),
        ("ports", "absent", False, False),
        ("ports", "broken", False, True),
    ],
)
def test_only_a_source_that_should_be_there_is_a_blind_spot(
    name: str, state: CollectorCondition, has_gpus: bool, is_blind: bool
) -> None:
    collectors = dict.fromkeys(NAMES, CollectorStatus("reads"))
    collectors |= {"dcgm": CollectorStatus("absent"), name: CollectorStatus(state)}
    assert [gap.is_blind for gap in collector_gaps(collectors, has_gpus=has_gpus)] == [is_blind]


def test_collectors_that_are_not_listed_are_one_gap_and_hide_no_broken_one():
    collectors = {"dcgm": CollectorStatus("stuck"), "disks": CollectorStatus("reads")}
    assert collector_gaps(collectors, has_gpus=True) == (
        Gap(kinds=("gpus",), reason="collector dcgm: stuck"),
        Gap(
            kinds=("kernel_log", "network", "jobs"),
            reason="switched off in [agent]",
            is_blind=False,
        ),
    )


def test_a_blind_spot_is_dated_from_its_first_report_or_from_the_last_heartbeat():
    site = Site()
    site.states["n1"]["kmsg"].success = False
    site.states["n1"]["disks"].supported = False
    site.run("n1", "n2", seconds=10)
    began = round(site.clock.wall())
    gaps = site.run("n1", seconds=2 * REPEAT_SECONDS).gaps
    assert [(gap.nodes, gap.is_blind, gap.since) for gap in gaps] == [
        ("n1", True, began),
        ("n2", True, began),
        ("n1", False, None),
    ]
    assert gaps[1].reason == "its heartbeats stopped"


@pytest.mark.parametrize(("gpus", "blind_nodes"), [(0, 0), (1, 1)])
def test_a_missing_driver_is_blind_only_where_the_fleet_has_gpus(gpus, blind_nodes):
    site = Site()
    site.recent.fleet = Fleet(nodes=(Node(node="n1", gpus=gpus),))
    site.coverage.follow_fleet()
    site.states["n1"]["nvml"].supported = False
    site.states["n1"]["dcgm"] = site.agents["n1"]._states["dcgm"] = CollectorState(
        None, supported=False
    )
    coverage = site.run("n1", "n2")  # the report of a node outside the fleet is ignored
    assert (coverage.nodes, coverage.blind_nodes) == (1, blind_nodes)


def test_a_change_of_the_fleet_keeps_the_reports_of_the_nodes_that_stay():
    site = Site()
    site.states["n1"]["kmsg"].success = False
    site.run("n1", "n2")
    site.recent.fleet = Fleet(nodes=(Node(node="n1"),))
    site.coverage.follow_fleet()
    assert site.coverage.summary(CouncilView()).blind["kernel_log"] == 1


def test_the_store_stands_in_for_a_missing_agent_and_sensors_count_on_nodes_in_service():
    site = Site()
    site.coverage.store_gaps = {"n2": (Gap(kinds=("disks",), reason="no series"),)}.__getitem__
    site.coverage.sensor_gaps = {"n1": (Gap(kinds=("sensors",), reason="no answer"),), "n2": ()}.get
    coverage = site.run("n1")
    assert [line for _, line in coverage.gap_lines()] == [
        "blind: sensors on 1 node (n1): no answer",
        "blind: disks on 1 node (n2): no series",
    ]
    council = read_leader_state(b'{"recovery": {"quarantined": {"n1": "incident"}}}')
    assert [gap.nodes for gap in site.coverage.summary(council).gaps] == ["n2"]


def test_blind_gaps_come_first_and_then_those_of_more_nodes():
    unwatched = Gap(kinds=("kernel_log", "gpus"), reason="off", is_blind=False)
    rare, common = (Gap(kinds=("disks",), reason=reason) for reason in ("rare", "common"))
    nodes = {
        "n1": (unwatched, rare),
        "n2": (unwatched, common),
        "n3": (unwatched, common),
        "n4": (),
    }
    coverage = summarize(nodes.items())
    assert list(coverage.gap_lines()) == [
        (True, "blind: disks on 2 nodes (n[2-3]): common"),
        (True, "blind: disks on 1 node (n1): rare"),
        (False, "not watched: kernel log, GPUs on 3 nodes (n[1-3]): off"),
    ]
    assert coverage.headline() == (
        "4 of 4 nodes watched (heartbeats, kernel log on 1, GPUs on 1, network ports, disks on 1,"
        " jobs), 3 with blind spots"
    )


@pytest.mark.parametrize(
    ("until", "watched", "when"),
    [
        (240.0, 2, "from 1970-01-01 00:01:00 to 1970-01-01 00:04:00 UTC"),
        (None, 1, "since 1970-01-01 00:01:00 UTC"),
    ],
)
def test_a_shared_gap_lasts_from_its_earliest_start_until_it_has_ended_everywhere(
    until, watched, when
):
    first = Gap(kinds=("gpus",), reason="no series", since=60.0, until=180.0)
    second = Gap(kinds=("gpus",), reason="no series", since=120.0, until=until)
    coverage = summarize([("n1", (first,)), ("n2", (second,))])
    assert (coverage.watched["gpus"], coverage.blind["gpus"]) == (watched, 2)
    assert coverage.gaps[0].text() == f"blind: GPUs {when}: no series"


def test_coverage_is_not_complete_if_nothing_is_watched():
    site = Site()
    council = read_leader_state(b'{"recovery": {"quarantined": {"n1": "a", "n2": "b"}}}')
    coverage = site.coverage.summary(council)
    assert (coverage.blind_nodes, coverage.is_complete) == (0, False)


def test_a_host_list_shows_that_it_is_shortened():
    names = [f"n{number}" for number in range(NAMES_MAX + 1)]
    assert host_list(names[:-1]) == f"n[0-{NAMES_MAX - 1}]"
    assert host_list(names) == f"n[0-{NAMES_MAX - 1}] .."
    longest = "n" * NAMES_CHARS_MAX
    assert (host_list([longest]), host_list([longest + "n"])) == (longest, f"{longest} ..")


def test_the_summary_of_a_large_fleet_is_small() -> None:
    coverage = summarize(
        (f"node-{n}", (Gap(kinds=("gpus",), reason=f"reason {n % 50}", since=n),))
        for n in range(12_500)
    )
    assert (coverage.blind_nodes, coverage.more_gaps) == (12_500, 50 - GAPS_MAX)
    assert len(msgspec.json.encode(coverage)) < 10_000
    assert list(coverage.gap_lines())[-1] == (True, f"{50 - GAPS_MAX} more gaps not listed")


@pytest.mark.parametrize(
    ("heard", "options", "status", "text"),
    [
        (("n1", "n2"), [], 0, "coverage: 2 of 2 nodes watched"),
        (("n1",), [], 1, "blind: all signals on 1 node (n2)"),
        ((), ["--wait", "5"], 0, "coverage: 0 of 2 nodes watched"),
    ],
)
def test_the_exit_status_of_status_needs_coverage(
    monkeypatch: pytest.MonkeyPatch,
    heard: tuple[str, ...],
    options: list[str],
    status: int,
    text: str,
) -> None:
    site = SiteStatus(mode="act", leader="w1", deliverer=True, coverage=Site().run(*heard))

    class Client:
        def get(self, _path: str) -> object:
            return json.loads(msgspec.json.encode(site))

        def silent_witnesses(self) -> list[str]:
            return []

    monkeypatch.setattr(commands, "_client", lambda _config: Client())
    done = CliRunner().invoke(commands.status, options, standalone_mode=False)
    assert done.return_value == status
    assert text in done.output


@pytest.mark.parametrize("options", [[], ["--json"]])
@pytest.mark.parametrize(
    ("lacking", "text"),
    [
        ({"leader": None}, "no witness leads"),
        ({"deliverer": False}, "the deliverer is down"),
        ({"witnesses": {"w1": {"up": True}, "w2": {"up": False}}}, "witness w2 is down"),
    ],
)
def test_status_fails_when_its_wait_runs_out(monkeypatch, lacking, text, options):
    ready = {"leader": "w1", "deliverer": True, "witnesses": {"w1": {"up": True}}}
    slept = []
    clock = SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append)
    client = SimpleNamespace(get=lambda _path: ready if sum(slept) >= 8 else ready | lacking)
    client.silent_witnesses = list
    monkeypatch.setattr(commands, "time", clock)
    monkeypatch.setattr(commands, "_client", lambda _config: client)
    arguments = ["--wait", "5", *options]
    done = CliRunner().invoke(commands.status, arguments, standalone_mode=False)
    assert (done.return_value, done.stderr) == (1, f"outrider: not ready after 5 s: {text}\n")
    done = CliRunner().invoke(commands.status, arguments, standalone_mode=False)
    assert (done.return_value, done.stderr, sum(slept)) == (0, "", 8)


def test_status_waits_until_the_leaders_verdict_has_all_services(monkeypatch):
    ready = {"leader": "w1", "deliverer": True, "witnesses": {"w1": {"up": True}}}
    verdict = SiteHealth(
        "failing", (HealthProblem(HealthCheck.QUORUM, "failing", "down", "start"),)
    )
    lagging = ready | {"health": msgspec.to_builtins(verdict)}
    slept = []
    client = SimpleNamespace(get=lambda _path: ready if sum(slept) >= 2 else lagging)
    client.silent_witnesses = list
    clock = SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append)
    monkeypatch.setattr(commands, "time", clock)
    monkeypatch.setattr(commands, "_client", lambda _config: client)
    done = CliRunner().invoke(commands.status, ["--wait", "5"], standalone_mode=False)
    assert (done.return_value, sum(slept), "failing" in done.output) == (0, 2, False)


def test_status_waits_for_a_witness_that_its_peers_still_take_for_up(monkeypatch, tmp_path):
    site = {
        "leader": "w1",
        "deliverer": True,
        "witnesses": {"w1": {"up": True}, "w2": {"up": True}},
    }
    (tmp_path / "token").write_text("a" * 40)
    (tmp_path / "token").chmod(0o600)
    (tmp_path / "site.toml").write_text(
        '[security]\nviewer_token_file = "token"\n'
        + "".join(
            f'[[witness.members]]\nname = "w{n}"\naddress = "host{n}"\n'
            "http_port = 9481\nheartbeat_port = 9491\n"
            for n in (1, 2, 3)
        )
    )
    slept = []

    def connection(member, *_):
        def connect():
            if member.address == "host2" and sum(slept) < 8:
                raise ConnectionRefusedError

        answer = (200, json.dumps(site).encode())
        return SimpleNamespace(connect=connect, exchange=lambda *_: answer, close=lambda: None)

    clock = SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append)
    monkeypatch.setattr(commands, "time", clock)
    monkeypatch.setattr(api_client, "WitnessConnection", connection)
    arguments = ["--wait", "5", "--json", f"--config={tmp_path}/site.toml"]
    done = CliRunner().invoke(
        commands.status, arguments, standalone_mode=False, catch_exceptions=False
    )
    assert (done.return_value, json.loads(done.stdout)["witnesses"]["w2"]) == (1, {"up": False})
    done = CliRunner().invoke(commands.status, arguments, standalone_mode=False)
    assert (done.return_value, sum(slept)) == (0, 8)

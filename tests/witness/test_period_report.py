"""The report of a period, from the ledger and the history to the terminal and the page."""

import asyncio
import json
import time
from dataclasses import replace

import msgspec
import pytest
from aiohttp.test_utils import TestServer
from click.testing import CliRunner
from witness_doubles import FLEET, action, change

from dashboards.report.command import report
from detectors.ledger.protocol import Commit
from detectors.witness.api import operators, reports
from detectors.witness.api.server import Access, HttpRoutes
from detectors.witness.control_follower import OUTAGE_REFRESH_SECONDS
from detectors.witness.history.coverage_log import CoverageSpan, period_coverage
from detectors.witness.history.job_time import UsageInterval
from detectors.witness.history.node_log import NodeLogEntry
from detectors.witness.history.outages import find_outages
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.history.report import Period, site_report
from detectors.witness.leading.ended_outages import EndedOutages
from detectors.witness.leading.ledger_writes import LedgerWrites
from detectors.witness.status.metrics import Histograms, Metrics
from detectors.witness.status.recent_state import RecentState
from outrider.base.errors import OutriderError
from outrider.cli.operators import commands
from outrider.config.policy import Policy
from outrider.config.security import SecuritySection, write_secret
from outrider.config.site import read_config
from outrider.incidents import OperatorEvent
from outrider.model.coverage import Gap, summarize

HOUR = 3600.0
MARKUP = "vision-<b>[red]"


class Site:
    """A witness's routes over a ledger and a history. Times are hours ago."""

    def __init__(self, ledger, folder):
        self.ledger, self.folder = ledger, folder
        self.now = time.time()
        self.records = {}
        recent = RecentState(FLEET, ledger.clock)
        self.history = HistoryRecorder(recent, ledger.clock, folder / "h", days=30)
        for name in ("viewer", "operator", "team", "agent"):
            write_secret(folder / name)

    def configure(self, port, viewer="viewer"):
        (self.folder / "site.toml").write_text(f"""
[[witness.members]]
name = "w1"
http_port = {port}
heartbeat_port = 2
[security]
viewer_token_file = "{viewer}"
operator_token_file = "operator"
agent_token_file = "agent"
heartbeat_key_file = "agent"
[[security.teams]]
name = "vision"
jobs = ["vision-*"]
viewer_token_file = "team"
""")
        return read_config(self.folder / "site.toml")

    def spend(self, job, gpus, *parts, **whose):
        """Add spells from hours ago and uses in turn, ending with hours ago."""
        walls = [self.now - ago * HOUR for ago in parts[::2]]
        for at, use in enumerate(parts[1::2]):
            spell = UsageInterval(
                job=job, begin=walls[at], end=walls[at + 1], gpus=gpus, use=use, **whose
            )
            self.history.time.closed.append(spell)

    async def decide(self, ago, *events):
        state = await self.ledger.leader_state()
        writes = LedgerWrites(state, self.records, {}, -ago * HOUR, self.now - ago * HOUR, 1.0)
        for event in events:
            if isinstance(event, OperatorEvent):
                writes.add_command(event)
            elif isinstance(event, msgspec.Struct):
                details = msgspec.structs.replace(event.details, since=writes.now - 2, jobs=["j1"])
                writes.add_decision(msgspec.structs.replace(event, t=writes.now, details=details))
            else:
                writes.add_decision(replace(event, t=writes.now))
        self.records = writes.records
        term = (await self.ledger.acquire("leader", "w1-1")).term
        written = {"incidents": tuple(writes.incidents), "audit": tuple(writes.audit)}
        await self.ledger.commit(Commit(term=term, fence_before=0, fence=0, **written), "w1-1")

    async def lose_node(self, name, ago, hours):
        orders = [action(kind, kind + name, incident=name) for kind in ("quarantine", "restart")]
        await self.decide(ago, change("confirmed", name), *orders)
        await self.decide(ago - hours, change("resolved", name))

    async def run(self, command, *options):
        arguments = ["--config", str(self.folder / "site.toml"), *options]
        done = await asyncio.to_thread(
            CliRunner().invoke, command, arguments, catch_exceptions=False
        )
        return done.output


@pytest.fixture
async def site(ledger, tmp_path):
    """Return a site where n2 was lost twice under j1, and was repaired after the first time."""
    made = Site(ledger, tmp_path)
    made.spend("j1", 16, 100, "train", 50, "restart", 49, "redo", 48.5, "train", 10)
    made.spend("j1", 16, 10, "restart", 9.5, "train", 5, "pause", 4, "train", 0)
    made.spend(MARKUP, 8, 20, "start", 19, "train", 0)
    made.spend("silent", 8, 3, "unknown", 0)
    await made.lose_node("first", 49.99, 1)
    await made.decide(30, OperatorEvent(kind="release", target="n2", who="ada"))
    await made.lose_node("second", 9.99, 0.5)
    await made.decide(2, change("confirmed", "wrong"))
    await made.decide(1, OperatorEvent(kind="false_alarm", target="wrong", who="ada"))
    await made.decide(1, change("resolved", "wrong"))
    config = made.configure(1)
    access = Access.from_section(config.get(SecuritySection), None)
    pages = HttpRoutes(access, config, ledger, None, RecentState(FLEET, ledger.clock), made.history)
    operators.add_routes(pages, Metrics(list, Histograms()), lambda: FLEET, Policy())
    reports.add_routes(pages)
    async with TestServer(pages.application(10_000)) as server:
        made.port = server.port
        made.configure(server.port)
        yield made


async def test_sums_up_a_week(site):
    found = json.loads(await site.run(report, "--json"))
    assert [
        (cause["cause"][:9], round(cause["gpu_hours"]), cause["times"]) for cause in found["causes"]
    ] == [
        ("node.lost", 32, 2),
        ("no steps:", 16, 1),
        ("start, be", 8, 1),
    ]
    total = found["total"]
    assert total["goodput"] == pytest.approx(1 - 56 / 1760)
    assert (total["mtbf_hours"], total["unknown_gpu_hours"]) == pytest.approx((61.5, 24))
    assert sum(column["lost_gpu_hours"] for column in found["columns"]) == pytest.approx(56)
    assert [(team["name"], round(team["goodput"], 3)) for team in found["teams"]] == [
        ("vision", 0.95)
    ]
    assert found["jobs"][-1]["goodput"] is None
    assert (found["incidents"], [alarm["incident"] for alarm in found["false_alarms"]]) == (
        3,
        ["wrong"],
    )
    assert found["detection"] == {"incidents": 2, "median_seconds": 2.0, "longest_seconds": 2.0}
    assert found["recovery"]["longest_seconds"] == pytest.approx(HOUR)
    assert [(offender["node"], offender["faults"]) for offender in found["offenders"]] == [
        ("n2", {"node.lost": 2})
    ]
    assert [entry["incident"] for entry in found["waiting"]] == ["second"]
    repaired = found["outages"][0]
    assert repaired["end"] - repaired["begin"] == pytest.approx(19.99 * HOUR)


async def test_a_node_that_its_scheduler_has_returned_waits_for_no_repair(site):
    await site.decide(0.5, action("release", "back", incident="second", node="n2"))
    assert json.loads(await site.run(report, "--json"))["waiting"] == []


@pytest.mark.parametrize(("keys", "hit"), [(["j1@2"], {"b/j1"}), (None, {"a/j1", "b/j1"})])
async def test_a_fault_counts_for_the_one_of_two_jobs_of_a_name_that_it_has_hit(site, keys, hit):
    site.history.time.closed.clear()
    for owner, launch in (("a", "1"), ("b", "2")):
        site.spend("j1", 16, 10, "restart", 9.5, "train", 0, owner=owner, run=launch, id=launch)
    record = site.records["second"]
    details = msgspec.structs.replace(record.details, job_keys=keys)
    records = [msgspec.structs.replace(record, details=details)]
    period = Period(site="s", nodes=2, since=0, until=site.now, records=records)
    found = site_report(period, await site.history.intervals(0), lambda _: None)
    assert {job.name for job in found.jobs if job.interruptions} == hit


async def test_a_period_cuts_spells_and_selects_incidents_and_audit(site):
    period = ("--since", "49.5h", "--until", "40h", "--json")
    found = json.loads(await site.run(report, *period))
    assert (found["total"]["gpu_hours"], found["total"]["lost_gpu_hours"]) == pytest.approx(
        (152, 16), abs=0.5
    )
    assert [cause["cause"] for cause in found["causes"]] == ["node.lost"]
    lines = (await site.run(commands.incidents, *period)).splitlines()
    assert [json.loads(line)["incident"] for line in lines] == ["first"]
    lines = (
        await site.run(commands.audit, "--since", "40h", "--until", "20h", "--json")
    ).splitlines()
    assert [json.loads(line)["what"] for line in lines] == ["release"]


async def test_says_that_the_list_of_a_period_is_cut(site):
    for command in (commands.incidents, commands.audit):
        assert "raise --limit" in await site.run(command, "--since", "7d", "--limit", "2")
        assert "raise --limit" not in await site.run(command, "--since", "7d")


async def test_names_stay_text_in_the_terminal_and_the_page(site, tmp_path):
    text = await site.run(report)
    assert "96.8 %" in text and MARKUP in text and "24 GPU-hours of jobs that report no" in text
    await site.run(report, "--html", str(tmp_path / "week.html"))
    page = (tmp_path / "week.html").read_text()
    assert page.count("<svg") == 2 and "vision-&lt;b&gt;" in page
    assert not any(part in page for part in ("<b>", "<script", "http", "src="))


async def test_a_period_without_records_is_not_healthy(site):
    text = await site.run(report, "--since", "30d", "--until", "20d")
    assert "Goodput          unknown" in text and "no job's time is recorded" in text


async def test_a_team_gets_its_own_jobs_only(site):
    site.configure(site.port, viewer="team")
    found = json.loads(await site.run(report, "--json"))
    assert ([job["name"] for job in found["jobs"]], found["incidents"], found["waiting"]) == (
        [MARKUP],
        0,
        [],
    )
    with pytest.raises(OutriderError, match="refuses"):
        await site.run(report, "--node", "n2")


async def test_a_nodes_evidence_has_its_serial_number_however_old(site):
    entries = [
        NodeLogEntry(
            node="n2", wall=site.now - 500 * HOUR, kind="gpu", values={"serial": "1650001"}
        ),
        NodeLogEntry(node="n2", wall=site.now - 400 * HOUR, kind="xid", values={"code": "13"}),
        NodeLogEntry(node="n2", wall=site.now - 10 * HOUR, kind="xid", values={"code": "79"}),
    ]
    site.history.files.write([], entries, b"[]")
    text = await site.run(report, "--node", "n2")
    assert "1650001" in text and "code 79" in text and "code 13" not in text and "second" in text
    assert "not known" not in text


async def test_a_nodes_evidence_has_each_gpu_that_lacks_a_uuid(site):
    entries = [
        NodeLogEntry(
            node="n2", wall=site.now - HOUR, kind="gpu", values={"gpu": gpu, "serial": serial}
        )
        for gpu, serial in (("0", "1650001"), ("1", "1650002"), ("1", "1650002"))
    ]
    site.history.files.write([], entries, b"[]")
    text = await site.run(report, "--node", "n2")
    assert (text.count("1650001"), text.count("1650002")) == (1, 1)


async def test_a_node_that_reports_nothing_is_not_called_clean(site):
    text = " ".join((await site.run(report, "--node", "n2")).split())
    assert "No remapping was reported. It is not known whether" in text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--node", "n12"), "unknown node 'n12'"),
        (("--since", "1h", "--until", "2h"), "1h is not before 2h"),
        (("--since", "last week"), "is not a time"),
        (("--html", "/nowhere/week.html"), "cannot be written"),
    ],
)
async def test_names_what_is_wrong(site, options, message):
    with pytest.raises(OutriderError, match=message):
        await site.run(report, *options)


def record_coverage(site, first_ago, last_ago, *blind_nodes):
    """Sample the coverage of two nodes every 20 s, between two times in hours ago."""
    gap = Gap(kinds=("kernel_log",), reason="/dev/kmsg cannot be read")
    coverage = summarize((node, (gap,) * (node in blind_nodes)) for node in ("n1", "n2"))
    for seconds in range(round(-first_ago * HOUR), round(-last_ago * HOUR) + 1, 20):
        site.history.coverage.add(coverage, site.now + seconds)


async def test_reports_the_blind_spots_and_the_unrecorded_time_of_its_period(site):
    record_coverage(site, 400, 399, "n1")  # before the period
    record_coverage(site, 30, 29)
    record_coverage(site, 29 - 20 / HOUR, 28, "n1", "n2")
    await site.history.write()
    assert site.history.coverage.closed == []
    record_coverage(site, 3, 2, "n2")
    record_coverage(site, 2 - 20 / HOUR, 1)
    found = json.loads(await site.run(report, "--json"))["period_coverage"]
    assert found["recorded_seconds"] == pytest.approx(4 * HOUR)
    assert found["complete_seconds"] == pytest.approx(2 * HOUR)
    text = " ".join((await site.run(report)).split())
    assert "complete for 50.0 % of 4" in text
    assert "for 3.00 node-hours blind: kernel log on up to 2 nodes (n[1-2]) from " in text
    assert "coverage is unknown for 164.00 of 168.00 hours" in text


def test_spans_that_were_written_twice_count_once():
    span = CoverageSpan(begin=0, end=600, is_complete=True)
    assert period_coverage([span, span], 100, 1000).recorded_seconds == 500


async def test_a_witness_samples_its_coverage_as_it_follows_the_ledger(witness, clock):
    witness.controls._clock = clock
    began = clock.wall()
    await witness.ledger.open()
    try:
        for _ in range(3):
            await witness.controls.read()
            clock.advance(OUTAGE_REFRESH_SECONDS + 1)
    finally:
        await witness.ledger.close()
    watched = await witness.history.period_coverage(began, clock.wall())
    assert watched.recorded_seconds == pytest.approx(2 * (OUTAGE_REFRESH_SECONDS + 1))
    assert watched.complete_seconds == 0, "it watches no node"


async def test_an_operators_restart_is_no_failure(site):
    records = [
        msgspec.structs.replace(record, fault="job.planned_stop") if name == "second" else record
        for name, record in site.records.items()
    ]
    period = Period(site="a", nodes=2, since=0.0, until=site.now, records=records)
    found = site_report(period, site.history.time.closed, lambda _: None)
    assert found.total.interruptions == 1
    assert [cause.cause for cause in found.causes if cause.is_fault] == ["node.lost"]


async def test_a_cause_that_is_confirmed_late_takes_the_outage_from_its_symptom(site):
    stop = site.history.time.closed[1:3]
    symptom = msgspec.structs.replace(site.records["first"], fault="job.hang")
    ended = EndedOutages()
    ended.source = [[], [stop]].pop
    ended.follow({"first": symptom}, 0.0)
    [before] = ended.pop_all()
    details = msgspec.structs.replace(symptom.details, merged_into="second")
    records = site.records | {"first": msgspec.structs.replace(symptom, details=details)}
    ended.have_incidents_changed = True
    ended.follow(records, 1.0)
    [after] = ended.pop_all()
    assert (before.fault, after.fault, after.incident) == ("job.hang", "node.lost", "second")
    assert before.seconds == after.seconds == HOUR

    stored = msgspec.structs.replace(records["second"], outages=(after,))
    seen_later = [msgspec.structs.replace(stop[0], begin=stop[0].begin + 1), stop[1]]
    assert find_outages(seen_later, (records | {"second": stored}).values()) == [after]

"""The emulated fleet of `outrider up --demo`: its signals are judged as those of a real one."""

import random
import time
from fnmatch import fnmatch
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from alerts.webhook_schema import Data
from detectors.core.witness.engine import Engine
from detectors.ledger import make_ledger
from detectors.ledger.incident_record import read_records
from detectors.witness.history.files import HistoryFiles
from detectors.witness.history.job_time import JobNow, JobTime
from detectors.witness.history.node_log import NodeLog
from detectors.witness.history.report import Period, site_report
from detectors.witness.status.chart_data import ErrorSeries
from drills import demo
from drills.demo import JOBS, NODES, DemoFleet, prepare
from outrider.config.fleet import FleetSection
from outrider.config.ledger import LedgerSection
from outrider.config.policy import Policy
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.config.witness import WitnessSection
from outrider.incidents import Replace
from outrider.signals import Signal, validate

EXPECTED = {
    "_lose_gpu": "gpu.fallen_off_bus",
    "_kill_rank": "job.rank_exit",
    "_remap_memory": "gpu.row_remap_pending",
    "_corrupt_loss": "job.loss_nan",
    "_corrupt_memory": "gpu.ecc_uncontained",
    "_lose_link": "nic.down",
    "_overheat_gpu": "gpu.thermal",
    "_hang_mount": "storage.hang",
}


@pytest.fixture
def fleet(tmp_path: Path) -> DemoFleet:
    return DemoFleet(read_config(prepare(tmp_path)), random.Random(7))


def test_configuration_has_all_nodes_and_room_for_all_jobs(fleet: DemoFleet) -> None:
    section = fleet.config.get(FleetSection)
    assert len(section.nodes) == NODES
    used = {node for job in fleet.jobs.values() for node in job.nodes}
    assert len(used) == sum(count for count, _ in JOBS.values())
    assert not used & set(section.spares)
    teams = fleet.config.get(SecuritySection).teams
    assert all(
        any(fnmatch(job, pattern) for team in teams for pattern in team.jobs) for job in JOBS
    )


async def test_the_past_gives_the_report_something_to_show(fleet: DemoFleet) -> None:
    ledger = make_ledger(fleet.config.get(LedgerSection))
    await ledger.open()
    try:
        records = list(read_records(await ledger.incidents(1000)).values())
        assert await ledger.holder("leader") is None and not await ledger.list_rows()
    finally:
        await ledger.close()
    folder = Path(fleet.config.get(WitnessSection).state_dir) / "w1" / "history"
    spells = sorted(HistoryFiles(folder).intervals(0), key=lambda interval: interval.begin)
    end = max(interval.end for interval in spells)
    period = Period(site="demo", nodes=NODES, since=0, until=time.time(), records=records)
    report = site_report(period, spells, lambda job: None)
    assert {job.name for job in report.jobs} == set(JOBS) and report.offenders
    assert {record.state for record in records} == {"resolved"}
    assert report.total.interruptions == report.incidents > 20
    (span,) = HistoryFiles(folder).coverage_spans(0)
    assert span.is_complete and (span.begin, span.end) == (spells[0].begin, end)


def test_the_first_live_steps_continue_the_past_without_a_gap(fleet: DemoFleet) -> None:
    files = HistoryFiles(Path(fleet.config.get(WitnessSection).state_dir) / "w1" / "history")
    end = max(interval.end for interval in files.intervals(0))
    job_time = JobTime(files.read_accounts())
    for job in fleet.jobs.values():
        now = JobNow(attempt=job.attempt, gpus=len(job.nodes) * demo.GPUS)
        for steps in (1, 2, 3):
            wall = end + 30 + steps * job.step_seconds
            job_time.add_step(job.name, now, wall, job.step + steps, job.step_seconds)
    live = [*job_time.closed, *job_time.open_intervals()]
    assert [(part.job, part.begin, part.use) for part in live] == [
        (job, end, "train") for job in JOBS
    ]


@pytest.mark.slow
@pytest.mark.parametrize("fault", EXPECTED)
def test_faults_are_found_by_the_real_rules(fleet: DemoFleet, fault: str) -> None:
    section = fleet.config.get(FleetSection)
    engine = Engine(section.fleet(("w1",)), Policy(), "w1", ("w1",))
    for job in fleet.jobs.values():
        fleet.describe(job)
    job = fleet.jobs["vision"]
    now = 0.0
    began = time.monotonic()
    found = set()

    def observe(signals: list[Signal]) -> None:
        for signal in signals:
            assert validate(signal)[2] == 0, "nothing of it is malformed"
            found.update(str(out) for out in engine.observe(signal, now))
        signals.clear()

    observe(fleet.pending)
    for turn in range(60):
        now += 1.0
        if turn == 30:
            getattr(fleet, fault)(job, job.nodes[3], 2)
        fleet.train(now)
        fleet.read_gpus([job.nodes[3]])
        fleet.follow_passing_faults(began + turn)
        fleet.pending[:] = [msgspec.structs.replace(signal, t=now) for signal in fleet.pending]
        observe(fleet.pending)
        found.update(str(out) for out in engine.advance(now))
    assert any(EXPECTED[fault] in text for text in found), found


def test_readings_fill_the_charts_and_the_vendors_report_and_are_no_fault(fleet: DemoFleet) -> None:
    engine = Engine(fleet.config.get(FleetSection).fleet(("w1",)), Policy(), "w1", ("w1",))
    charts, log = ErrorSeries(), NodeLog(frozenset({"gpu-077"}))
    for minute in range(200):
        fleet.read_counts(["gpu-077"], minute)
        fleet.identify_gpus(["gpu-077"])
        for signal in fleet.pending:
            assert validate(signal)[2] == 0
            engine.observe(msgspec.structs.replace(signal, t=60.0 * minute), 60.0 * minute)
            charts.add(60.0 * minute, signal)
            log.add(signal, 60.0 * minute)
        fleet.pending.clear()
        assert not engine.suspicions.by_key
    assert charts.charts().keys() == {"ecc_corrected", "nvlink", "rdma"}
    assert sum("serial" in entry.values for entry in log.new) == demo.GPUS


async def test_a_restart_without_a_spare_gets_a_repaired_node(
    fleet: DemoFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo, "START_SECONDS", 0.0)
    job = fleet.jobs["eval"]
    lost = job.nodes[0]
    moves = tuple(Replace(slot=slot, from_=lost) for slot in range(demo.GPUS))
    order = SimpleNamespace(dry_run=False, job="eval", attempt=1, replace=moves)
    await fleet.carry_out("job.restart.requested", cast(Data, order))
    nodes = [node for job in fleet.jobs.values() for node in job.nodes]
    assert lost not in nodes and len(set(nodes)) == len(nodes) and not job.is_stalled


def test_each_fault_comes_once_in_a_round_and_passing_ones_end(fleet: DemoFleet) -> None:
    fleet.break_something()
    assert any(agent.lost_gpus for agent in fleet.agents.values())
    while fleet.next_faults:
        for job in fleet.jobs.values():
            job.is_stalled = False
        fleet.break_something()
    passing = sorted(fault for agent in fleet.agents.values() for fault in agent.passing)
    assert passing == ["hot_gpu", "hung_mount", "lost_witness"]
    fleet.follow_passing_faults(time.monotonic() + demo.PASSING_SECONDS)
    assert not any(agent.passing for agent in fleet.agents.values())
    assert [signal.data["ok"] for signal in fleet.pending if signal.kind == "storage"] == [True]

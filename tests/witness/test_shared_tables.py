"""Names that one node invents, however slowly, take no room that other nodes need."""

from typing import Any

import pytest
from witness_doubles import FLEET

from detectors.core.witness.engine import Engine
from detectors.witness.leading.leader import RECENT_MAX, RecentSignals
from detectors.witness.service import Witness
from outrider.config.policy import Policy
from outrider.signals import Signal


def job(node: str, name: str, source: str, **data: Any) -> Signal:
    return Signal(t=1.0, kind="job", node=node, job=name, value=1, source=source, data=data)


def test_jobs_of_one_node_displace_only_its_own(witness: Witness) -> None:
    runner: Any = witness.engine
    runner.observe(job("n2", "whole", "launcher", slots=[["n2", 0]]))
    runner.observe(job("n2", "half", "agent", members=[[0, 1]], world=2))
    for number in range(1100):
        runner.observe(job("n1", f"fake{number}", "launcher", members=[[0, 0]], world=1))
    runner.observe(job("n3", "half", "agent", members=[[1, 0]], world=2))
    runner.observe(job("n2", "whole", "agent", slots=[["n2", 7]]))
    for jobs in (runner.jobs, runner._engine.cluster.jobs, witness.recent_state.jobs):
        assert jobs["whole"].slots == (("n2", 0),)
        assert jobs["half"].slots == (("n2", 1), ("n3", 0))


def test_a_job_whose_history_had_no_room_is_not_gone(witness, monkeypatch) -> None:
    monkeypatch.setattr("detectors.witness.status.recent_state.JOBS_MAX", 50)
    for number in range(60):
        witness.engine.observe(job(f"n{number}", f"j{number}", "agent", slots=[[f"n{number}", 0]]))
    assert not witness.recent_state.is_gone("j0")
    witness.engine.observe(Signal(t=1.0, kind="step", job="j0", value=1))
    assert not witness.recent_state.is_gone("j0")


def test_the_next_leader_gets_the_snapshots_of_other_nodes() -> None:
    recent = RecentSignals()
    for fence, node in enumerate(["n2", *["n1"] * RECENT_MAX]):
        data = {"state": "committed", "fence": fence}
        recent.add(Signal(t=1.0, kind="snapshot", node=node, job=node, data=data))
    assert recent.all()[0].node == "n2"


@pytest.mark.parametrize(
    "limit", ["rules.suspicions.SUSPICIONS_MAX", "rules.hosts.storage.MOUNTS_MAX"]
)
def test_invented_disks_hide_no_fault_of_another_node(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(f"detectors.core.{limit}", 200)
    engine = Engine(FLEET, Policy(), "w1", ("w1",))
    for number, node in enumerate([*["n1"] * 300, "n2"]):
        full = {"ok": False, "error": "ENOSPC"}
        engine.observe(Signal(t=1.0, kind="storage", node="n1", mount=f"/{number}", data=full), 1.0)
        data = {"disk": f"nvme{number}", "ok": False, "gone": True}
        votes = engine.observe(Signal(t=1.0, kind="storage", node=node, data=data), 1.0)
    assert votes

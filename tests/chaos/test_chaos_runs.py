"""Chaos runs: seeds that once failed hold, runs repeat exactly, and planted bugs are caught."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.time_limits import held_limits

from alerts.deliverer import Deliverer
from alerts.sender import Attempt
from detectors.core.leader.council import Council
from detectors.core.leader.council_state import CouncilState
from detectors.core.leader.incidents import incident_store
from detectors.core.leader.jobs.job_controller import JobController
from detectors.core.leader.jobs.restart_needs import RestartNeeds
from detectors.core.leader.orders.requests import OrderRequest, WantedOrder
from detectors.ledger import statements
from detectors.ledger.protocol import Lease
from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.leading import leader
from detectors.witness.leading.ledger_writes import LedgerWrites
from detectors.witness.local_state.acknowledged import AcknowledgedStore
from drills.chaos import run
from drills.chaos.plan import make_plan
from drills.chaos.run import play_virtual
from drills.chaos.story import Obstacle
from outrider.incidents import NodeTarget

Patch = pytest.MonkeyPatch
#: Seed -> the bug that it has found.
FOUND = {
    8: "after the ledger was lost, an old Xid restarted a job that had left the node",
    16: "jobs were unknown after the ledger was lost",
    29: "deliveries were missing in the audit",
    71: "an acknowledged exit was forgotten",
    77: "witnesses did not believe a job that had moved to spares as a whole",
    271: "deliverers did not notice that the ledger was replaced while it was down",
    3436: "an unreachable ledger counted as a bug of the target",
    8750: "a lost node's recovery was given up when the witnesses went blind",
}


def simulate(*options: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "outrider.cli.shell", "simulate", "--chaos", *options]
    env = os.environ | variables
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=500)


@pytest.mark.slow(quick=["8", "16", "71", "271"])
@pytest.mark.parametrize("seed", sorted({*range(1, 21), *FOUND}))
def test_every_invariant_holds(tmp_path: Path, seed: int) -> None:
    result = play_virtual(make_plan(seed), tmp_path)
    assert result.violations == [], "\n".join([FOUND.get(seed, ""), *result.timeline])
    assert result.restarts >= 1


@pytest.mark.slow
def test_another_process_replays_a_seed_to_the_millisecond(tmp_path: Path) -> None:
    done = simulate("--runs", "1", "--seed", "77")
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("\n".join(play_virtual(make_plan(77), tmp_path).timeline))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("hangs", [True, False])
@pytest.mark.parametrize("obstacle", Obstacle)
def test_a_job_stands_with_an_incident_behind_every_obstacle(
    tmp_path: Path, obstacle: Obstacle, hangs: bool
) -> None:
    plan = next(
        plan
        for plan in map(make_plan, range(1, 1000))
        if plan.outage and (plan.outage.obstacle, plan.outage.hangs) == (obstacle, hangs)
    )
    result = play_virtual(plan, tmp_path)
    assert result.violations == [], "\n".join(result.timeline)
    assert any("operator: outrider restart" in line for line in result.timeline)


def overlook_jobs_that_stand(patch: Patch) -> None:
    patch.setattr(JobController, "observe", lambda *_: [])


def page_once_for_each_incident(patch: Patch) -> None:
    patch.setattr(LedgerWrites, "_outage", lambda *_: None)


def forget_what_was_acknowledged(patch: Patch) -> None:
    patch.setattr(AcknowledgedStore, "recall", lambda _: [])


def take_failed_deliveries_for_done(patch: Patch) -> None:
    record = Deliverer._record
    done = Attempt(outcome="accepted", reason="", reason_code="done")
    patch.setattr(Deliverer, "_record", lambda self, row, route, _: record(self, row, route, done))


def start_each_leader_without_state(patch: Patch) -> None:
    patch.setattr("detectors.witness.leading.leader.decode_state", lambda _: CouncilState())


def believe_old_votes(patch: Patch) -> None:
    patch.setattr(incident_store, "_has_left", lambda *_: False)
    patch.setattr(RestartNeeds, "_may_have_left", lambda *_: False)
    # As when votes outlast their signals, which a restarted witness would judge again.
    patch.setattr(AcknowledgedStore, "kept_signals", lambda _: [])


def grant_the_lease_to_all(patch: Patch) -> None:
    acquire = SqliteLedger.acquire

    async def grant(self: SqliteLedger, name: str, holder: str) -> Lease:
        return await acquire(self, name, holder) or Lease(term=1, seconds_left=3.0)

    patch.setattr(SqliteLedger, "acquire", grant)
    patch.setattr(statements, "check_lease", lambda *_: None)


def count_fences_from_the_ledger_alone(patch: Patch) -> None:
    patch.setattr(leader, "FENCE_EPOCH", 2**40)


def write_the_audit_after_the_mark(patch: Patch) -> None:
    mark = SqliteLedger._mark

    async def apart(self: SqliteLedger, write: Any, audit: Any) -> None:
        await mark(self, write, ())
        await self.put_audit(list(audit))

    patch.setattr(SqliteLedger, "_mark", apart)


def act_on_a_suspicion(patch: Patch) -> None:
    count = Council.observe_votes

    def hasty(self: Any, votes: Any, now: float) -> Any:
        decisions = count(self, votes, now)
        for incident in self.open.values():
            if (
                incident.state == "suspected"
                and not incident.actions
                and (node := incident.subject.node)
            ):
                request = OrderRequest(
                    action="quarantine", incident=incident.id, fault=incident.fault, about=node
                )
                decisions += self.gate.submit(
                    [WantedOrder(request, NodeTarget(node=node), "")], now
                )
        return decisions

    patch.setattr(Council, "observe_votes", hasty)


def fail_on_results(patch: Patch) -> None:
    patch.setattr(Council, "_result", lambda *_: 1 / 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "invariant", "likely_seed"),
    [
        (forget_what_was_acknowledged, "recovered", 16),
        (take_failed_deliveries_for_done, "no action lost", 15),
        (start_each_leader_without_state, "no action doubled", 2),
        (believe_old_votes, "nothing healthy touched", 8),
        (grant_the_lease_to_all, "one acting leader", 2),
        (count_fences_from_the_ledger_alone, "fences grow", 8),
        (write_the_audit_after_the_mark, "audit complete", 201),
        (act_on_a_suspicion, "no action if refuted", 1),
        (overlook_jobs_that_stand, "a job that is down has an incident", 4),
        (page_once_for_each_incident, "a job that is down is paged", 4),
        (fail_on_results, "no internal error", 1),
    ],
)
def test_each_invariant_catches_a_planted_bug(
    tmp_path: Path,
    monkeypatch: Patch,
    plant: Callable[[Patch], None],
    invariant: str,
    likely_seed: int,
) -> None:
    plant(monkeypatch)
    monkeypatch.setattr(run, "RECOVERY_SECONDS", 40.0)
    results = (play_virtual(make_plan(seed), tmp_path) for seed in (likely_seed, *range(1, 201)))
    caught = (
        result
        for result in results
        if invariant in {found.invariant for found in result.violations}
    )
    first = next(caught, None)
    assert first is not None
    print(f"{plant.__name__}: caught by seed {first.story.seed}")


@pytest.mark.slow
@pytest.mark.site
@pytest.mark.real
@pytest.mark.parametrize("ledger", ["sqlite", "etcd"])
def test_real_processes_recover_from_kills_and_a_deleted_ledger(
    ledger: str, tmp_path: Path
) -> None:
    if ledger == "etcd" and shutil.which("etcd") is None:
        pytest.skip("needs etcd")
    limits = held_limits(tmp_path)  # this seed loses no node, and no job hangs
    done = simulate("--real", ledger, "--runs", "1", "--seed", "71", "--json", **limits)
    assert done.returncode == 0, done.stderr
    totals = json.loads(done.stdout)
    assert totals["failures"]["ledger_deleted"] and totals["restarts"] >= 2

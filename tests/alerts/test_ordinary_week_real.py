"""A site's routine with real Slurm and the shipped batch script: the job stays protected.

All tests share one site, as the days of a week do. Each ends with a killed rank.
"""

import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.slurm_site import SlurmSite

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]
#: A week's faults within minutes would reach the limits on actions.
POLICY = """
job_restarts_max = 0
cluster_actions_per_hour = 0
rack_actions_per_hour = 0
switch_actions_per_hour = 0
lemon_count = 0
node_failure_seconds = 0
brake_nodes = 100
[policy.jobs.impatient]
hang_seconds = 10
"""
#: No job compiles, and a hang may come in its first steps. Only real faults reach these limits.
SETTINGS = """
[detection]
compile_seconds = 10
hard_limit_seconds = 15
[alerts]
node_reports_seconds = 2
"""


@pytest.fixture(scope="module")
def week() -> Iterator[SlurmSite]:
    folder = Path(tempfile.mkdtemp(prefix="outrider-week-"))
    made = SlurmSite(folder / "site", 7, SETTINGS, POLICY)
    try:
        made.start()
        yield made
    finally:
        made.stop()
        shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def site(week: SlurmSite) -> Iterator[SlurmSite]:
    week.since_t = time.monotonic()
    yield week
    week.cancel_all()


def train(site: SlurmSite, name: str = "llm", nodes: int = 3, *options: str) -> int:
    """Submit a job, wait for its steps, and return its number."""
    number = site.submit(name, nodes, *options)
    site.wait_for_steps(number)
    return number


def assert_protected(site: SlurmSite, number: int, attempt: int = 1, job: str = "llm") -> None:
    """Kill a rank; its exit must be confirmed, with its job and node."""
    site.wait_for_steps(number, attempt)
    pid, node = site.ranks(number, attempt)[1]
    site.since_t = time.monotonic()
    os.kill(pid, signal.SIGKILL)
    found = site.wait_for("job.rank_exit")
    assert (found.subject.job, found.subject.rank, found.subject.node) == (job, 1, node)
    assert found.response == "restart"


def test_a_rank_that_ends_during_the_restart_is_a_fault_at_once(site: SlurmSite) -> None:
    number = train(site)
    (site.out / "die-at-start.2").touch()
    assert_protected(site, number)
    site.until(lambda: len(site.ranks(number, 2)) == 3)
    site.until(lambda: all(site.is_watched(*rank) for rank in site.ranks(number, 2).values()))
    (site.out / "die-at-start.2").unlink()
    site.wait_for_steps(number, 3)
    site.until(lambda: all(incident.state == "resolved" for incident in site.confirmed()))
    assert sorted(incident.subject.rank for incident in site.confirmed()) == [1, 2]
    assert site.restarts(number) == 2
    assert_protected(site, number, 3)
    assert "error in monitoring" not in (site.folder / "log" / f"llm-{number}.out").read_text()


def a_nan_loss_is_an_incident_that_hides_no_other(site: SlurmSite) -> None:
    number = train(site)
    (site.out / f"nan.{number}").touch()
    site.wait_for("job.loss_nan")
    assert_protected(site, number)


def a_job_is_cancelled_while_it_recovers_and_its_name_is_used_again(site: SlurmSite) -> None:
    first = train(site)
    assert_protected(site, first)
    site.cancel_all()
    site.until(lambda: all(incident.state == "resolved" for incident in site.confirmed()))
    assert_protected(site, train(site, "llm", 2))  # on fewer nodes


def an_exit_from_before_a_restart_of_the_witnesses_hides_no_new_one(site: SlurmSite) -> None:
    first = train(site, "llm", 3, "--no-requeue")  # so its incident stays open
    assert_protected(site, first)
    site.cancel_all()
    site.restart_witnesses()
    assert_protected(site, train(site))


def a_person_requeues_the_job(site: SlurmSite) -> None:
    number = train(site)
    site.requeue(number)
    site.wait_for_steps(number, 2)
    assert site.confirmed() == []
    assert_protected(site, number, 2)


def a_second_job_of_the_same_name_follows_the_first(site: SlurmSite) -> None:
    first = train(site)
    second = site.submit()
    site.cancel(first)
    assert_protected(site, second)


def of_two_running_jobs_of_one_name_only_the_one_that_fails_is_restarted(
    site: SlurmSite,
) -> None:
    first = train(site, "llm", 2, "--nodelist=gpu[0-1]")
    second = site.submit("llm", 2, "--nodelist=gpu[2-3]")
    site.slurm.scontrol("update", f"JobId={second}", "Dependency=")
    site.wait_for_steps(second)
    site.until(lambda: {str(first), str(second)} <= {job.id for job in site.status().jobs.values()})
    assert_protected(site, second)
    site.wait_for_steps(second, 2)
    assert (len(site.confirmed()), site.restarts(first), site.restarts(second)) == (1, 0, 1)


def the_tasks_of_an_array_share_nodes_and_fail_alone(site: SlurmSite) -> None:
    last = train(site, "sweep", 2, "--array=0-1", "--nodelist=gpu[0-1]", "--mem=100")
    other = last + 1  # the last task keeps the array's number
    site.wait_for_steps(other)
    assert_protected(site, last, job="sweep-1")
    site.wait_for_steps(last, 2)
    assert site.restarts(other) == 0
    assert_protected(site, other, job="sweep-0")


def an_administrator_drains_a_node_and_gives_it_back(site: SlurmSite) -> None:
    number = train(site)
    node = site.ranks(number)[1][1]
    site.slurm.scontrol("update", f"NodeName={node}", "State=DRAIN", "Reason=firmware")
    try:
        site.until(lambda: node in site.status().node_states)
        assert_protected(site, number)
        site.wait_for_steps(number, 2)
        assert site.ranks(number, 2)[1][1] != node
    finally:
        site.slurm.scontrol("update", f"NodeName={node}", "State=RESUME")
    site.cancel_all()
    site.until(lambda: node not in site.status().node_states)
    site.release(site.nodes[-1])  # it has replaced the node
    assert_protected(site, train(site, "llm", 3, f"--nodelist={node}"))


@pytest.mark.sampled(count=2)
@pytest.mark.parametrize(
    "routine",
    [
        a_nan_loss_is_an_incident_that_hides_no_other,
        a_job_is_cancelled_while_it_recovers_and_its_name_is_used_again,
        an_exit_from_before_a_restart_of_the_witnesses_hides_no_new_one,
        a_person_requeues_the_job,
        a_second_job_of_the_same_name_follows_the_first,
        of_two_running_jobs_of_one_name_only_the_one_that_fails_is_restarted,
        the_tasks_of_an_array_share_nodes_and_fail_alone,
        an_administrator_drains_a_node_and_gives_it_back,
    ],
)
def test_the_job_stays_protected(site: SlurmSite, routine: Callable[[SlurmSite], None]) -> None:
    """The rules for each routine also have tests without processes."""
    routine(site)


@pytest.mark.sampled(count=1)
@pytest.mark.parametrize("fault", ["job.dataloader_stall", "job.hang"])
def test_a_hang_names_its_rank_and_its_restart_is_no_new_fault(site: SlurmSite, fault: str) -> None:
    number = train(site, "impatient")
    if fault == "job.hang":
        os.kill(site.ranks(number)[2][0], signal.SIGSTOP)
    else:
        (site.out / "load-hangs.2").touch()
    with site.hanging(1):
        site.wait_for_steps(number, 2)
    assert [(incident.fault, incident.subject.rank) for incident in site.confirmed()] == [
        (fault, 2)
    ]
    assert_protected(site, number, 2, "impatient")


def test_a_lost_node_costs_one_restart_and_the_job_can_be_submitted_again(site: SlurmSite) -> None:
    number = train(site, "impatient")  # its limit for hangs is below that for silent nodes
    node = site.ranks(number)[2][1]
    site.until(lambda: site.nodes[-1] in site.status().spares)
    with site.outage(node):
        site.wait_for_steps(number, 2)
        found = site.confirmed()
        assert [incident.fault for incident in found] == ["node.lost"], [
            incident.explanation for incident in found
        ]
        moved = (site.restarts(number), site.ranks(number, 2)[2][1])
        assert moved == (1, site.nodes[-1]), site.story()
        assert site.status().out_of_service[node].fault == "node.lost"
        site.cancel_all()
        assert_protected(site, train(site, "impatient"), job="impatient")


def test_an_outage_hides_no_lost_node_and_ends_although_witnesses_restart(site: SlurmSite) -> None:
    number = train(site, "llm", 2, "--nodelist=gpu[0-1]")
    with site.outage(*site.nodes[3:]):
        site.wait_for("domain.lost")
        for name in site.status().witnesses:
            site.restart_witnesses(name)
        site.lose("gpu2")
        assert site.wait_for("node.lost").subject.node == "gpu2"
        assert site.wait_for("domain.lost").state != "resolved"
        site.restart_witnesses()
    site.until(lambda: all(incident.state == "resolved" for incident in site.confirmed()))
    assert_protected(site, number)


def test_agents_with_the_same_pids_share_a_mount(site: SlurmSite) -> None:
    number = train(site, "llm", 2, "--nodelist=gpu[0-1]")
    for node in site.nodes[-2:]:
        site.processes.end(f"agent-{node}")
        site.start_agent(node, "unshare", "--pid", "--kill-child", "--mount-proc")
    site.until(lambda: site.steps(number) > 45)
    assert not [incident for incident in site.confirmed() if incident.fault.startswith("storage.")]
    assert_protected(site, number)


def test_the_state_of_the_witnesses_is_wiped_while_a_job_runs(site: SlurmSite) -> None:
    number = train(site, "llm", 2, "--nodelist=gpu[0-1]")
    site.processes.end("up")
    shutil.rmtree(site.folder / "witness")
    site.start_witnesses()
    site.until(lambda: "llm" in site.status().jobs)
    assert_protected(site, number)

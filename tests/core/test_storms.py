"""What all nodes of a job report at once costs in proportion to the job. Counts, never times."""

import sys

import pytest

from testbed.large_job.storms import STORMS, StormSite


def cost(name, nodes):
    """Return the lines of Python that a storm takes, and the bytes of its votes."""
    site = StormSite(nodes)
    lines = 0

    def count(*_):
        nonlocal lines
        lines += 1
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        site.play(STORMS[name])
    finally:
        sys.settrace(before)
    return lines, site.vote_bytes


@pytest.mark.slow
@pytest.mark.sampled(count=6)
@pytest.mark.parametrize("name", STORMS)
def test_ten_times_the_nodes_cost_about_ten_times_as_much(name):
    for small, large in zip(cost(name, 10), cost(name, 100), strict=True):
        assert large <= 12 * small


def test_a_healthy_job_under_load_is_not_suspected():
    assert StormSite(40).faults == set()


def test_a_programs_error_on_all_gpus_is_shown_for_a_few_and_for_the_job():
    site = StormSite(40)
    site.play(STORMS["a kernel has a bug"][:3])
    assert (site.faults, site.open_incidents) == ({"job.app_error"}, 17)


def test_a_file_server_that_hangs_for_all_nodes_is_one_incident_until_it_answers():
    site = StormSite(40)
    hangs, *_, answers = STORMS["the file server hangs"]
    site.play([hangs])
    assert (site.faults, site.open_incidents) == ({"storage.hang"}, 1)
    site.play([answers])
    assert site.open_incidents == 0


@pytest.mark.slow
def test_a_fault_of_every_node_orders_few_snapshots_and_one_before_each_restart():
    site = StormSite(100)
    site.play(STORMS["NVLinks fail"])
    ordered = [action for action in site.actions if action.refused is None]
    snapshots = {action.decision_id for action in ordered if action.action == "snapshot"}
    restarts = [action for action in ordered if action.action == "restart"]
    assert restarts and all(snapshots.intersection(action.after) for action in restarts)
    assert len(snapshots) <= 8 + len(restarts) < 20


def test_the_snapshot_after_one_nodes_xid_is_asked_of_no_rank_that_has_ended():
    site = StormSite(40)
    exits, xids = STORMS["Xids follow the exits"]
    site.play([lambda node, number, t: exits(node, number, t) if number < 20 else ()])
    site.actions.clear()
    site.play([lambda node, number, t: xids(node, number, t) if number == 0 else ()])
    asked = {action.target.ranks for action in site.actions if action.action == "snapshot"}
    assert asked == {tuple(range(160, 320))}


def test_nothing_stays_open_when_all_silent_nodes_return():
    site = StormSite(100)
    *silence, back = STORMS["nodes fall silent and return"]
    site.play(silence)
    assert site.open_incidents
    site.play([back])
    assert (site.open_incidents, {action.action for action in site.actions}) == (0, {"page"})

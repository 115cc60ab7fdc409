"""A job's own `hang_seconds` also limits how long it waits for a silent node."""

import msgspec
import pytest

from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.config.policy import Policy, ScopeRule
from outrider.model.fleet import Job

LIMITED = Policy(mode="act", jobs={"j1": ScopeRule(hang_seconds=12.0)})


def frozen(policy, answer, *, step_s=0.5, fleet=None, after=20.0):
    cluster = Cluster(fleet, policy, step_s)
    cluster.run(after)
    cluster.stepping = False
    cluster.silence("n2")
    if answer:
        cluster.answers["n2"] = answer
    return cluster


def restarts(cluster):
    return [action for action in cluster.actions() if action.action == "restart"]


@pytest.mark.parametrize("step_s", [0.5, 5.0])
@pytest.mark.parametrize("answer", ["none", "mute", None])
def test_a_silent_node_is_replaced_within_the_limit(answer, step_s):
    cluster = frozen(LIMITED, answer, step_s=step_s, after=40.0)
    cluster.run(12.1)
    (restart,) = restarts(cluster)
    assert [(item.from_, item.to) for item in restart.replace] == [("n2", "n5")]


@pytest.mark.parametrize("answer", ["none", "mute"])
@pytest.mark.parametrize("after", [20.0, 20.2, 20.4, 20.6, 20.8])
def test_a_shorter_freeze_costs_no_restart(answer, after):
    cluster = frozen(LIMITED, answer, step_s=0.1, after=after)
    cluster.run(11.7)
    cluster.stepping = True
    cluster.beat_to["n2"] = set(WITNESSES)
    cluster.signal("heartbeat", node="n2", data={"seq": round(cluster.now * 20), "boot": "b"})
    cluster.run(40)
    assert not cluster.actions()


def test_without_the_setting_the_hard_limit_stays():
    cluster = frozen(Policy(mode="act"), "none")
    cluster.run(33)
    assert not restarts(cluster)
    cluster.run(3)
    assert restarts(cluster)


def test_a_node_whose_job_goes_on_is_not_replaced():
    cluster = frozen(LIMITED, "none")
    cluster.stepping = True
    cluster.run(60)
    assert not restarts(cluster)


def test_a_checkpoint_and_another_job_on_the_node_keep_the_hard_limit():
    saving = frozen(LIMITED, "none")
    saving.signal("phase", job="j1", value="checkpoint")
    fleet = small_fleet()
    other = Job(job="j2", slots=(("n2", 1),))
    shared = frozen(
        LIMITED, "none", fleet=msgspec.structs.replace(fleet, jobs=(*fleet.jobs, other))
    )
    for cluster in (saving, shared):
        cluster.run(30)
        assert not restarts(cluster)

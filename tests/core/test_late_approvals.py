"""A job starts again on a faulty GPU while its move to a spare waits for an approval."""

import pytest

from drills.harness.core_cluster import Cluster
from outrider.config.policy import Policy
from outrider.incidents import OperatorEvent


def restarted_in_place(default: str) -> Cluster:
    policy = Policy(mode="advise", approval_seconds=20.0, approval_default=default)
    cluster = Cluster(policy=policy)
    cluster.submit("7")
    cluster.run(5.0)
    cluster.signal("xid", node="n2", gpu=0, value=95)
    cluster.kill(1)
    cluster.run(2.0)
    cluster.submit("7", attempt=2)
    cluster.stepping = True
    cluster.run(10.0)
    assert [incident.fault for incident in cluster.council.open.values()] == ["gpu.ecc_uncontained"]
    return cluster


@pytest.mark.parametrize("by_operator", [True, False])
def test_approval_moves_the_new_attempt(by_operator: bool) -> None:
    cluster = restarted_in_place("act")
    if by_operator:
        event = OperatorEvent(kind="approve", target=next(iter(cluster.council.open)))
        cluster._deliver(cluster.council.observe(event, cluster.now))
    cluster.run(1.0 if by_operator else 10.0)
    done = {action.action: action for action in cluster.actions() if action.is_carried_out}
    assert done["quarantine"].node == "n2"
    assert done["restart"].target.attempt == 2


def test_waiting_incident_hides_no_exit_and_ends_without_an_answer() -> None:
    cluster = restarted_in_place(Policy().approval_default)
    cluster.kill(3)
    cluster.run(1.0)
    assert cluster.confirmed()[-1] == "job.rank_exit"
    cluster.submit("7", attempt=3)
    cluster.stepping = True
    cluster.run(12.0)
    assert not cluster.council.open

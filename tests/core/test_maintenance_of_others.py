"""An empty node that someone else has drained in its scheduler may reboot."""

import msgspec
import pytest

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.config.policy import Policy
from outrider.signals import BY_WITNESS


def started(fleet=None):
    cluster = Cluster(fleet, Policy(mode="act"))
    drain(cluster)
    cluster.run(10)
    return cluster


def drain(cluster, *nodes):
    cluster.signal("drained_nodes", data={"nodes": nodes})


def shut_down(cluster, *nodes):
    for node in nodes:
        cluster.signal("probe", node=node, data={"by": BY_WITNESS, "answer": "stopping"})
        cluster.silence(node)
        cluster.answers[node] = "none"


def boot(cluster, *nodes):
    for seq in range(5):
        for node in nodes:
            cluster.signal("heartbeat", node=node, data={"seq": seq, "boot": "next", "start": 1})
        cluster.run(1)


def alerts(cluster):
    return [change.fault for change in cluster.changes("confirmed") if change.response != "watch"]


@pytest.mark.parametrize("known_after", [0, 20])
@pytest.mark.parametrize("nodes", [["n5"], ["n1", "n2", "n3", "n4"]])
def test_a_reboot_is_no_fault_but_what_the_node_shows_afterwards_is(nodes, known_after):
    cluster = started(msgspec.structs.replace(small_fleet(), jobs=()))
    shut_down(cluster, *nodes)
    cluster.run(known_after)
    drain(cluster, *nodes)
    cluster.signal("gpu_count", node=nodes[0], value=0)
    cluster.signal("link", node=nodes[0], nic="mlx5_0", data={"state": "down"})
    cluster.run(60)
    boot(cluster, *nodes)
    assert (alerts(cluster), cluster.actions(), cluster.council.open) == ([], [], {})
    cluster.signal("xid", node=nodes[0], gpu=0, value=79)
    assert alerts(cluster) == ["gpu.fallen_off_bus"]


def test_an_idle_rack_that_is_shut_down_without_a_drain_is_one_incident():
    fleet = small_fleet(12, rack=lambda index: f"r{index // 4}")
    cluster = started(msgspec.structs.replace(fleet, jobs=()))
    shut_down(cluster, "n1", "n2", "n3", "n4")
    cluster.run(45)
    assert alerts(cluster) == ["domain.lost"]


def test_a_node_that_is_resumed_and_stays_silent_is_lost():
    cluster = started()
    drain(cluster, "n5")
    shut_down(cluster, "n5")
    cluster.run(60)
    drain(cluster)
    cluster.run(20)
    assert alerts(cluster) == []
    cluster.run(20)
    assert alerts(cluster) == ["node.lost"]


@pytest.mark.parametrize(("node", "seconds"), [("n2", 0), ("n2", 10), ("n5", 40)])
def test_a_drain_does_not_excuse_a_node_that_had_ranks_or_had_failed(node, seconds):
    cluster = started()
    cluster.stepping = node == "n5"
    shut_down(cluster, node)
    cluster.run(seconds)
    drain(cluster, node)
    cluster.run(40)
    assert "node.lost" in [incident.fault for incident in cluster.council.open.values()]


def test_a_node_may_reboot_while_the_job_that_was_evicted_waits():
    cluster = started()
    cluster.kill(1, -15, reason="cancelled")
    drain(cluster, "n2")
    shut_down(cluster, "n2")
    cluster.run(40)
    boot(cluster, "n2")
    assert not any(fault.startswith("node.") for fault in alerts(cluster))


def test_an_agent_that_restarts_with_the_witnesses_has_time_until_the_hard_limit():
    cluster = started()
    cluster.silence("n2")
    cluster.answers["n2"] = "refused"
    cluster.restart("w1", "w2", "w3")
    cluster.run(20)
    assert alerts(cluster) == []
    cluster.run(20)
    assert alerts(cluster) == ["agent.lost"]

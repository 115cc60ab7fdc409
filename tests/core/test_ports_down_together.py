"""Ports that go down together are explained by the smallest part that they share."""

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.model.fleet import Fleet, Node


def cluster(leaf_of: dict[str, str]) -> Cluster:
    """Return a cluster with two rails; `leaf_of`: node -> leaf of its first rail."""
    fleet = small_fleet(nodes=6)
    nics = {
        node.node: {"a": leaf_of.get(node.node, f"own-{node.node}"), "b": "other"}
        for node in fleet.nodes
    }
    nodes = tuple(
        Node(node=node.node, rack=node.rack, gpus=1, address=node.address, nics=nics[node.node])
        for node in fleet.nodes
    )
    made = Cluster(
        fleet=Fleet(nodes=nodes, jobs=fleet.jobs, witnesses=fleet.witnesses, spares=fleet.spares)
    )
    made.run(12)
    return made


def go_dark(made: Cluster, *nodes: str, apart: float = 0.3) -> None:
    made.stepping = False
    for node in nodes:
        made.signal("link", node=node, nic="a", port=1, data={"state": "down"})
        made.run(apart)


def paged(made: Cluster) -> list[tuple[str, dict[str, int | str]]]:
    return [
        (change.fault, change.subject.names())
        for change in made.changes("confirmed")
        if change.fault != "job.hang" and change.response != "watch"
    ]


def test_both_ports_of_a_leaf_with_two_are_explained_by_the_leaf() -> None:
    made = cluster({"n1": "leaf", "n2": "leaf"})
    go_dark(made, "n1", "n2")
    made.run(90)
    assert paged(made) == [("switch.down", {"switch": "leaf"})]
    assert "quarantine" not in {action.action for action in made.actions()}


def test_one_of_two_ports_fails_by_itself() -> None:
    made = cluster({"n1": "leaf", "n2": "leaf"})
    go_dark(made, "n1")
    made.run(90)
    assert [fault for fault, _ in paged(made)] == ["nic.down"]


def test_two_of_three_ports_are_not_explained_by_the_leaf() -> None:
    made = cluster({"n1": "leaf", "n2": "leaf", "n3": "leaf"})
    go_dark(made, "n1", "n2")
    made.run(90)
    assert {fault for fault, _ in paged(made)} == {"nic.down"}


def test_two_ports_that_fail_one_after_the_other_are_two_incidents() -> None:
    made = cluster({"n1": "leaf", "n2": "leaf"})
    go_dark(made, "n1", "n2", apart=20.0)
    made.run(90)
    assert {fault for fault, _ in paged(made)} == {"nic.down"}


def test_incident_of_a_leaf_ends_when_its_ports_are_up() -> None:
    made = cluster({"n1": "leaf", "n2": "leaf"})
    go_dark(made, "n1", "n2")
    made.run(20)
    for node in ("n1", "n2"):
        made.signal("link", node=node, nic="a", port=1, data={"state": "up"})
    made.run(5)
    assert [change.event for change in made.changes() if change.fault == "switch.down"][
        -1
    ] == "resolved"

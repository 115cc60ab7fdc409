"""Nodes join and leave the fleet of running engines and of a running council."""

import pytest
from msgspec.structs import replace

from drills.harness.core_cluster import WITNESSES, Cluster, small_fleet
from outrider.model.fleet import Fleet, Node
from outrider.model.fleet_change import FleetChange


def site(known: Fleet, real: Fleet | None = None) -> Cluster:
    """Return a cluster whose witnesses know one fleet, while the nodes of another beat."""
    cluster = Cluster(real or known)
    change(cluster, FleetChange.between(cluster.fleet, known))
    cluster.run(10)
    return cluster


def change(cluster: Cluster, made: FleetChange, *witnesses: str) -> None:
    """Change the fleet of these witnesses, or of all; w1 leads."""
    for name in witnesses or WITNESSES:
        engine = cluster.engines[name]
        fleet = engine.cluster.split_change(made)[0].applied_to(engine.cluster.fleet)
        if name == "w1":
            cluster.council.set_fleet(fleet)
        cluster._deliver(engine.set_fleet(fleet, cluster.now))


def with_idle_nodes(count: int, rack: str = "") -> Fleet:
    """Return the small fleet with nodes x0.. in its first rows, so that other rows move."""
    idle = (Node(node=f"x{index}", rack=rack or f"x{index}") for index in range(count))
    return replace(small_fleet(), nodes=(*idle, *small_fleet().nodes))


def lose(cluster: Cluster, *nodes: str) -> None:
    for node in nodes:
        cluster.silence(node)
        cluster.answers[node] = "none"


def confirmed(cluster: Cluster) -> list[tuple[str, str | None]]:
    return [(change.fault, change.subject.node) for change in cluster.changes("confirmed")]


@pytest.mark.parametrize("witnesses", [WITNESSES, ("w1", "w2"), ("w2", "w3")])
def test_a_node_that_joins_is_watched_once_most_witnesses_know_it(
    witnesses: tuple[str, ...],
) -> None:
    cluster = site(small_fleet(), with_idle_nodes(1))
    change(cluster, FleetChange(nodes=(Node(node="x0"),)), *witnesses)
    cluster.run(10)
    assert cluster.changes() == []
    lose(cluster, "x0")
    cluster.run(45)
    assert confirmed(cluster) == [("node.lost", "x0")]


def test_a_node_that_joins_before_its_agent_runs_is_not_lost() -> None:
    cluster = site(small_fleet())
    change(cluster, FleetChange(nodes=(Node(node="x0"),)))
    cluster.run(45)
    assert cluster.changes() == []


@pytest.mark.parametrize("count", [1, 8])
def test_removed_nodes_are_not_lost_though_one_witness_learns_of_it_late(count: int) -> None:
    cluster = site(with_idle_nodes(count))
    gone = FleetChange(removed=tuple(f"x{index}" for index in range(count)))
    change(cluster, gone, "w1", "w2")
    lose(cluster, *gone.removed)
    cluster.run(8)
    change(cluster, gone, "w3")
    cluster.run(45)
    assert confirmed(cluster) == []
    assert not cluster.council.open


@pytest.mark.parametrize(("count", "fault"), [(1, "node.lost"), (4, "domain.lost")])
def test_the_incident_of_silent_nodes_ends_with_their_removal(count: int, fault: str) -> None:
    cluster = site(with_idle_nodes(count, rack="x"))
    gone = FleetChange(removed=tuple(f"x{index}" for index in range(count)))
    lose(cluster, *gone.removed)
    cluster.run(45)
    assert cluster.confirmed() == [fault]
    quarantined = dict(cluster.council.state.recovery.quarantined)
    change(cluster, gone)
    cluster.run(15)
    assert not cluster.council.open
    assert cluster.council.state.recovery.quarantined == quarantined


def test_a_removed_node_with_ranks_is_lost() -> None:
    cluster = site(small_fleet())
    change(cluster, FleetChange(removed=("n2",)))
    lose(cluster, "n2")
    cluster.stepping = False
    cluster.run(45)
    assert ("node.lost", "n2") in confirmed(cluster)


@pytest.mark.parametrize("few", [100, 7, 1], ids=["rows", "from arrays to rows", "arrays"])
def test_changes_do_not_delay_or_alter_the_verdict_on_another_node(
    few: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("detectors.core.cluster.window.FEW", few)

    def decisions(*, changes: bool) -> list[tuple[float, str, str | None]]:
        cluster = site(with_idle_nodes(3))
        lose(cluster, "n2")
        cluster.stepping = False
        for index, seconds in enumerate((1, 10, 20)):
            cluster.run(seconds)
            if changes:
                change(cluster, FleetChange(removed=(f"x{index}",)))
        cluster.run(10)
        return [(action.t, action.action, action.refused) for action in cluster.actions()]

    expected = decisions(changes=False)
    assert "restart" in [action for _, action, _ in expected]
    assert decisions(changes=True) == expected


def test_a_restart_takes_a_spare_that_has_joined_and_none_that_has_left() -> None:
    cluster = site(small_fleet(), with_idle_nodes(1))
    cluster.council.state.recovery.refilled["n5"] = "n0"
    change(cluster, FleetChange(nodes=(Node(node="x0"),), removed=("n5",), spares=("x0",)))
    cluster.run(10)
    lose(cluster, "n2")
    cluster.stepping = False
    cluster.run(45)
    assert [item.to for action in cluster.actions() for item in action.replace] == ["x0"]
    assert cluster.council.nodes.table.free_spares(set()) == []


def test_a_rack_that_has_joined_is_a_common_cause() -> None:
    real = with_idle_nodes(4, rack="x")
    cluster = site(small_fleet(), real)
    change(cluster, FleetChange(nodes=real.nodes[:4]))
    cluster.run(10)
    lose(cluster, "x0", "x1", "x2", "x3")
    cluster.run(45)
    assert cluster.confirmed() == ["domain.lost"]


def test_only_gpus_of_the_present_fleet_have_faults() -> None:
    cluster = site(with_idle_nodes(1))
    change(cluster, FleetChange(nodes=(Node(node="y", gpus=1),), removed=("x0",)))
    for node in ("x0", "y"):
        cluster.signal("xid", node=node, gpu=0, value=79)
    cluster.run(10)
    assert confirmed(cluster) == [("gpu.fallen_off_bus", "y")]

"""Alarms of optical modules, and uncorrectable blocks: operators are paged, jobs go on."""

from itertools import permutations

import pytest

from drills.harness.core_cluster import WITNESSES, Cluster
from outrider.model.fleet import Fleet, Node


def test_module_alarm_degrades_the_nic_until_it_is_cleared() -> None:
    cluster = Cluster()
    cluster.run(5.0)
    cluster.signal(
        "port_counters",
        node="n2",
        nic="mlx5_1",
        port="1",
        data={"module_alarms": ["temperature_high_alarm"]},
        text="module of mlx5_1: temperature high alarm",
    )
    cluster.run(5.0)
    (change,) = cluster.changes("confirmed")
    assert (change.fault, change.subject.node, change.subject.nic, change.response) == (
        "nic.degraded",
        "n2",
        "mlx5_1",
        "page",
    )
    assert any("temperature high alarm" in piece.text for piece in change.evidence)
    assert "the module of mlx5_1 port 1 of n2 reports: temperature high alarm" in change.explanation
    assert {action.action for action in cluster.actions()} <= {"page"}
    cluster.signal("port_counters", node="n2", nic="mlx5_1", port="1", data={"module_alarms": []})
    cluster.run(60.0)
    assert [change.fault for change in cluster.changes("resolved")] == ["nic.degraded"]


def _hot(cluster: Cluster, *alarms: str) -> None:
    cluster.signal(
        "port_counters", node="n2", nic="mlx5_1", port="1", data={"module_alarms": list(alarms)}
    )
    cluster.run(5.0)


def _rate(cluster: Cluster, rate: float) -> None:
    data = {"state": "up", "rate_gbps": rate, "rate_max_gbps": 400.0}
    cluster.signal("link", node="n2", nic="mlx5_1", port="1", data=data)
    cluster.run(5.0)


@pytest.mark.parametrize("first", ["module", "speed"])
def test_one_healthy_property_does_not_clear_another_alarm(first: str) -> None:
    """Agents repeat both: the report of full speed must not end an alarm that lasts."""
    cluster = Cluster()
    cluster.run(5.0)
    _hot(cluster, "temperature_high_alarm") if first == "module" else _rate(cluster, 200.0)
    for _ in range(3):
        _rate(cluster, 400.0) if first == "module" else _hot(cluster)
    assert [change.fault for change in cluster.changes("confirmed")] == ["nic.degraded"]
    assert cluster.changes("resolved") == []
    _hot(cluster) if first == "module" else _rate(cluster, 400.0)
    cluster.run(60.0)
    assert [change.fault for change in cluster.changes("resolved")] == ["nic.degraded"]


def test_module_alarm_does_not_count_as_a_reading_of_counters() -> None:
    """Both are one kind of signal; a rate needs two readings of the counters themselves."""
    cluster = Cluster()
    for reading in range(4):
        cluster.run(10.0)
        cluster.signal(
            "port_counters", node="n2", nic="mlx5_1", port="1", data={"module_alarms": []}
        )
        cluster.run(0.05)
        cluster.signal(
            "port_counters", node="n2", nic="mlx5_1", port="1", data={"symbol_error": 20 * reading}
        )
    cluster.run(5.0)
    assert cluster.confirmed() == []


def test_uncorrectable_blocks_are_link_errors() -> None:
    cluster = Cluster()
    for reading in range(4):
        cluster.run(10.0)
        cluster.signal(
            "port_counters",
            node="n2",
            nic="mlx5_1",
            port="1",
            data={"fec_uncorrectable_blocks": 500 * reading},
        )
    cluster.run(5.0)
    (change,) = cluster.changes("confirmed")
    assert change.fault == "link.errors"
    assert (
        "mlx5_1 port 1 of n2 has 50.0 blocks beyond correction (lost packets) a second"
        in change.explanation
    )


@pytest.mark.parametrize("name", ["rx_fec_uncorrectable_blocks", "fec_uncorrectable_cw_lane_0"])
def test_knows_the_names_of_uncorrectable_blocks_of_other_drivers(name: str) -> None:
    cluster = Cluster()
    for reading in range(4):
        cluster.run(10.0)
        data = {name: 500 * reading, "fec_corrected_blocks": 10**9 * reading}
        cluster.signal("port_counters", node="n2", nic="mlx5_1", port="1", data=data)
    cluster.run(5.0)
    assert [change.fault for change in cluster.changes("confirmed")] == ["link.errors"]


LIGHT = ["receive_power_low_alarm", "transmit_power_low_alarm", "bias_low_alarm"]


@pytest.mark.parametrize(
    ("up", "alarms", "faults"),
    [
        (False, LIGHT, []),
        (True, LIGHT, ["nic.degraded"]),
        (None, LIGHT, ["nic.degraded"]),
        (False, [*LIGHT, "temperature_high_alarm"], ["nic.degraded"]),
        (False, ["supply_low_alarm"], ["nic.degraded"]),
    ],
)
def test_missing_light_of_an_empty_socket_is_ignored(
    up: bool | None, alarms: list[str], faults: list[str]
) -> None:
    cluster = Cluster()
    cluster.run(5.0)
    cluster.signal(
        "port_counters", node="n2", nic="mlx5_1", port="1", data={"module_alarms": alarms, "up": up}
    )
    cluster.run(60.0)
    assert [change.fault for change in cluster.changes("confirmed")] == faults


def test_port_that_is_down_shows_the_alarms_of_its_module() -> None:
    cluster = Cluster()
    cluster.run(5.0)
    cluster.signal("link", node="n2", nic="mlx5_1", port="1", data={"state": "down"})
    cluster.run(2.0)
    text = "module of mlx5_1 (NVIDIA MMS4X00, serial MT1): receive power low alarm"
    data = {"module_alarms": ["receive_power_low_alarm"], "up": False}
    cluster.signal("port_counters", node="n2", nic="mlx5_1", port="1", data=data, text=text)
    cluster.run(120.0)
    changes = cluster.changes("confirmed")
    assert {change.fault for change in changes} == {"nic.down"}
    assert all(text in [piece.text for piece in change.evidence] for change in changes)


def test_ignores_malformed_alarms() -> None:
    cluster = Cluster()
    cluster.run(5.0)
    for strange in ("hot", 7, {"a": 1}, None):
        cluster.signal(
            "port_counters", node="n2", nic="mlx5_1", port="1", data={"module_alarms": strange}
        )
    cluster.run(5.0)
    assert cluster.confirmed() == []


@pytest.mark.parametrize("names", list(permutations(("n1", "n2", "n3"))))
def test_incidents_of_ports_give_way_to_their_leaf_in_a_fixed_order(names: tuple[str, ...]) -> None:
    """A replay must not depend on the hash seed of the process that runs it."""
    nodes = tuple(Node(node=name, nics={"mlx5_0": "leaf-0"}) for name in names)
    cluster = Cluster(Fleet(nodes=nodes, witnesses=WITNESSES))
    cluster.stepping = False
    for reading in range(3):
        cluster.run(10.0)
        for name in names:
            data = {"link_error_recovery": 5 * reading}
            cluster.signal("port_counters", node=name, nic="mlx5_0", port="1", data=data)
    assert [change.subject.node for change in cluster.changes("resolved")] == list(names[:2])

"""The exit of a rank confirms a fault that is suspected already: one cause, one restart."""

from typing import Any

import pytest
from msgspec.structs import replace

from drills.harness.core_cluster import Cluster, small_fleet
from outrider.incidents import NodeTarget
from outrider.model.fleet import Fleet, Node
from outrider.parsers.kernel.kernel_log import KernelLog

RESTARTS = {"quarantine", "restart"}


def cluster_with_ports() -> Cluster:
    fleet = small_fleet(nodes=5)
    nodes = tuple(
        Node(
            node=node.node,
            rack=node.rack,
            gpus=1,
            address=node.address,
            nics={"mlx5_0": f"leaf{i}", "mlx5_1": f"leaf{i + 9}"},
        )
        for i, node in enumerate(fleet.nodes)
    )
    cluster = Cluster(
        fleet=Fleet(nodes=nodes, jobs=fleet.jobs, witnesses=fleet.witnesses, spares=fleet.spares)
    )
    cluster.run(12)
    return cluster


def port(cluster: Cluster, state: str, node: str = "n3") -> None:
    cluster.signal("link", node=node, nic="mlx5_0", port=1, data={"state": state})


def end(cluster: Cluster, code: int = 1, rank: int = 2) -> None:
    cluster.signal(
        "process_exit", job="j1", rank=rank, node=f"n{rank + 1}", value=code, data={"attempt": 1}
    )


def reported(cluster: Cluster) -> list[tuple[str, str]]:
    """Return fault and response of every incident with more than the response `watch`."""
    return [
        (change.fault, change.response)
        for change in cluster.changes("confirmed")
        if change.response != "watch"
    ]


def orders(cluster: Cluster, name: str) -> list[Any]:
    return [
        action.target
        for action in cluster.actions()
        if action.action == name and action.refused is None
    ]


@pytest.mark.parametrize("code", [1, 134, -6])
@pytest.mark.parametrize("after", [0.5, 3.0, 9.0])
def test_exit_confirms_a_port_that_is_down(code: int, after: float) -> None:
    cluster = cluster_with_ports()
    port(cluster, "down")
    cluster.stepping = False
    cluster.run(after)
    end(cluster, code)
    cluster.run(max(2.5 - after, 0.3) if code == 1 or after > 2 else 12.0)
    assert reported(cluster) == [("nic.down", "restart")]
    cluster.run(40)
    assert reported(cluster) == [("nic.down", "restart")] and len(orders(cluster, "restart")) == 1
    assert orders(cluster, "quarantine") == [NodeTarget(node="n3")]
    assert [item.from_ for item in orders(cluster, "restart")[0].replace] == ["n3"]


def test_exit_is_not_explained_by_a_port_that_is_up_again() -> None:
    cluster = cluster_with_ports()
    port(cluster, "down")
    cluster.run(0.5)
    cluster.stepping = False
    end(cluster)
    cluster.run(0.5)
    port(cluster, "up")
    cluster.run(3)
    assert (
        reported(cluster) == [("job.rank_exit", "restart")] and orders(cluster, "quarantine") == []
    )


@pytest.mark.parametrize("steps_for", [6.0, 200.0])
def test_exit_is_not_explained_by_a_port_that_the_job_does_not_need(steps_for: float) -> None:
    cluster = cluster_with_ports()
    port(cluster, "down")
    cluster.run(steps_for)
    cluster.stepping = False
    end(cluster)
    cluster.run(3)
    assert (
        reported(cluster)[-1] == ("job.rank_exit", "restart")
        and orders(cluster, "quarantine") == []
    )


def test_exit_is_not_explained_by_a_port_of_another_node() -> None:
    cluster = cluster_with_ports()
    port(cluster, "down", node="n1")
    cluster.stepping = False
    cluster.run(4)
    end(cluster)
    cluster.run(1)
    assert reported(cluster) == [("job.rank_exit", "restart")]


def test_transport_errors_of_two_ranks_confirm_a_port_at_once() -> None:
    cluster = cluster_with_ports()
    port(cluster, "down")
    cluster.stepping = False
    cluster.run(5)
    for rank in (0, 1):
        cluster.signal(
            "collective_error",
            job="j1",
            rank=rank,
            data={"attempt": 1, "status": 12, "peer_node": "n3"},
        )
        assert reported(cluster) == []
        cluster.run(0.5)
    assert reported(cluster) == [("nic.down", "restart")]


def test_exit_confirms_a_driver_call_that_hangs() -> None:
    cluster = cluster_with_ports()
    cluster.stepping = False
    cluster.signal(
        "driver_call", node="n3", gpu=0, value=12.0, data={"call": "nvmlDeviceGetTemperature"}
    )
    assert reported(cluster) == []
    end(cluster)
    cluster.run(1)
    assert reported(cluster) == [("gpu.driver_hang", "restart")] and orders(
        cluster, "quarantine"
    ) == [NodeTarget(node="n3")]


@pytest.mark.parametrize("code", [1, -6])
def test_exit_confirms_a_contained_error_of_its_gpu_at_once(code: int) -> None:
    cluster = cluster_with_ports()
    cluster.stepping = False
    cluster.signal(
        "xid",
        node="n3",
        gpu=0,
        value=94,
        text="NVRM: Xid (PCI:0000:10:00): 94, Contained: SM (0x1).",
        data={},
    )
    cluster.run(0.7)
    assert reported(cluster) == [("gpu.ecc_contained", "drain")]
    end(cluster, code)
    cluster.run(0.3)
    assert reported(cluster)[1:] == [("gpu.ecc_contained", "restart")]
    cluster.run(30)
    assert len(orders(cluster, "restart")) == 1


def test_abort_waits_for_its_cause_if_only_another_gpu_has_a_contained_error() -> None:
    cluster = cluster_with_ports()
    cluster.stepping = False
    cluster.signal(
        "xid",
        node="n3",
        gpu=0,
        value=94,
        text="NVRM: Xid (PCI:0000:10:00): 94, Contained: SM (0x1).",
        data={},
    )
    cluster.run(0.5)
    end(cluster, -6, rank=1)
    cluster.run(5)
    assert reported(cluster) == [("gpu.ecc_contained", "drain")]


def test_incident_that_only_pages_does_not_hide_one_that_needs_a_restart() -> None:
    """An ECC error of one GPU is a page; another GPU that falls off the bus needs a restart."""
    cluster = cluster_with_ports()
    for count in (0, 1):
        data = {"corrected": 0, "uncorrected": count, "scope": "volatile", "where": "dram"}
        cluster.signal("ecc", node="n3", gpu=1, pci="0000:1b:00", data=data)
    assert reported(cluster) == [("gpu.ecc_contained", "page")]
    cluster.signal("xid", node="n3", gpu=2, pci="0000:2b:00", value=79, data={})
    cluster.run(1)
    assert (
        reported(cluster)[-1] == ("gpu.fallen_off_bus", "restart")
        and len(orders(cluster, "restart")) == 1
    )


def test_exit_restarts_the_job_although_a_thermal_incident_only_pages() -> None:
    cluster = cluster_with_ports()
    for _ in range(4):
        data = {
            "sm_mhz": 900,
            "sm_mhz_max": 1980,
            "temp_c": 91,
            "throttle": ["hw_thermal_slowdown"],
        }
        cluster.signal("gpu_state", node="n3", gpu=0, data=data)
    assert reported(cluster) == [("gpu.thermal", "page")]
    cluster.stepping = False
    end(cluster)
    cluster.run(1)
    assert reported(cluster)[-1] == ("job.rank_exit", "restart")


def test_hang_that_joined_a_page_requests_its_restart_after_the_limit() -> None:
    cluster = cluster_with_ports()
    cluster.stepping = False
    cluster.run(25)
    for _ in range(4):
        data = {
            "sm_mhz": 900,
            "sm_mhz_max": 1980,
            "temp_c": 91,
            "throttle": ["hw_thermal_slowdown"],
        }
        cluster.signal("gpu_state", node="n3", gpu=0, data=data)
    cluster.run(20)
    assert reported(cluster) == [("gpu.thermal", "page")], "the hang is its consequence"
    cluster.signal("stacks", job="j1", node="n1", data={"hang_s": 600})
    cluster.run(600)
    assert reported(cluster)[-1] == ("job.hang", "restart") and len(orders(cluster, "restart")) == 1


def test_new_gpu_error_and_an_exit_are_two_layers_of_evidence() -> None:
    cluster = cluster_with_ports()
    for count in (0, 1):
        data = {"corrected": 0, "uncorrected": count, "scope": "volatile", "where": "dram"}
        cluster.signal("ecc", node="n3", gpu=0, data=data)
    cluster.stepping = False
    end(cluster, -9)
    cluster.run(1)
    assert reported(cluster)[-1] == ("gpu.ecc_contained", "restart") and orders(
        cluster, "quarantine"
    ) == [NodeTarget(node="n3")]


def test_an_error_that_is_only_watched_explains_no_exit() -> None:
    cluster = Cluster()
    cluster.run(12)
    text = "NVRM: Xid (PCI:0000:3b:00): 63, Row Remapper: New row marked for remapping"
    cluster.signal("xid", node="n3", gpu=0, pci="0000:3b:00", value=63, text=text)
    cluster.run(3)
    end(cluster, -9)
    cluster.run(1)
    assert reported(cluster) == [("job.rank_exit", "restart")]


@pytest.mark.parametrize("maintained", [True, False])
@pytest.mark.parametrize(
    "log",
    [
        "INFO: task python:7 blocked for more than 120 seconds.\nCall Trace:\n"
        " os_acquire_rwlock_write+0x32/0x50 [nvidia]",
        "EDAC MC0: 1 UE memory read error on CPU_SrcID#0_MC#0_Chan#0_DIMM#0 (channel:0 slot:0)",
        "NVRM: Xid (PCI:0000:3b:00): 94, pid=7, name=python, Contained: SM (0x1). RST: No",
    ],
    ids=["driver", "memory", "xid"],
)
def test_fault_whose_incident_is_over_hides_no_later_exit(log: str, maintained: bool) -> None:
    cluster = Cluster()
    cluster.run(10)
    lines = (f"[900.0] {line}" for line in log.splitlines())
    for signal in filter(None, map(KernelLog().feed, lines)):
        cluster.deliver(replace(signal, t=cluster.now, node="n3"))
    cluster.kill(2)
    cluster.run(1)
    assert orders(cluster, "quarantine") == [NodeTarget(node="n3")]
    for attempt, third in ((2, 5), (3, 3)):  # on the spare, then back on the released node
        slots = [[f"n{number}", 0] for number in (1, 2, third, 4)]
        cluster.signal("job", job="j1", value=attempt, data={"slots": slots})
        cluster.attempt = attempt
        cluster.stepping = True
        cluster.run(3)
        cluster.release("n3")
        if maintained:
            cluster.signal("maintenance", node="n3", value="off")
    cluster.kill(2)
    cluster.run(1)
    assert [order.attempt for order in orders(cluster, "restart")] == [1, 3]

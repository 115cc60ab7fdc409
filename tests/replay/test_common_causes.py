"""A fault of a shared part is one incident that names the part; no node is drained."""

from typing import Any

import pytest
from traces import actions, final, header, run

NODES = 24


def site(**more: Any) -> dict[str, Any]:
    """Return 24 nodes in 6 racks, with one leaf per device and 8 nodes, and a job on all nodes."""
    head = header(nodes=NODES, spares=2, until=200, rack=lambda index: f"r{index // 4}")
    for index, node in enumerate(head["nodes"]):
        node["nics"] = {f"mlx5_{k}": f"leaf-{index // 8}-{k}" for k in range(4)}
        node["power"] = f"feed-{index // 12}"
    return head | more


def dark(t: float, node: int, nic: int, state: str = "down") -> dict[str, Any]:
    return {
        "t": t,
        "kind": "link",
        "node": f"n{node}",
        "nic": f"mlx5_{nic}",
        "port": 1,
        "data": {"state": state},
    }


def storage(
    t: float, node: int, ok: bool, mount: str = "/ckpt", server: str | None = None
) -> dict[str, Any]:
    data = {"operation": "write", "seconds": 0.1 if ok else 45.0, "ok": ok} | (
        {} if ok else {"error": "hang"}
    )
    return {
        "t": t,
        "kind": "storage",
        "node": f"n{node}",
        "mount": mount,
        "server": server,
        "data": data,
    }


def harmless(lines: list[dict[str, Any]]) -> bool:
    return not {"drain", "quarantine", "restart"} & set(actions(lines))


SHARED: dict[str, tuple[list[dict[str, Any]], str, dict[str, str]]] = {
    "a rail across its leaves": (
        [dark(40 + n / 50, n, 2) for n in range(1, NODES + 1)],
        "domain.lost",
        {"rail": "mlx5_2"},
    ),
    "a rail that is mostly down": (
        [dark(40 + n / 50, n, 2) for n in range(1, 22)],
        "domain.lost",
        {"rail": "mlx5_2"},
    ),
    "a leaf": (
        [dark(40 + n / 50, n, 1) for n in range(9, 17)],
        "switch.down",
        {"switch": "leaf-1-1"},
    ),
    "a leaf and a port elsewhere": (
        [dark(40 + n / 50, n, 1) for n in (*range(9, 17), 3)],
        "switch.down",
        {"switch": "leaf-1-1"},
    ),
    "a rack over all its leaves": (
        [dark(40 + n / 50 + k / 500, n, k) for n in range(5, 9) for k in range(4)],
        "domain.lost",
        {"rack": "r1"},
    ),
}


@pytest.mark.parametrize("case", SHARED)
def test_ports_that_go_down_together_name_their_common_part(case: str) -> None:
    signals, fault, subject = SHARED[case]
    lines = run(site(), *signals)
    many = [line for line in final(lines) if line["fault"] in ("switch.down", "domain.lost")]
    assert [(line["fault"], line["subject"]) for line in many] == [(fault, subject)]
    others = [line for line in final(lines) if line not in many]
    is_elsewhere = "elsewhere" in case
    assert len(others) <= is_elsewhere
    assert [name for name in actions(lines) if name not in ("page", "snapshot")] == [
        "drain"
    ] * is_elsewhere


def test_rail_that_fails_leaf_by_leaf_is_one_incident() -> None:
    signals = [dark(40 + 6 * ((n - 1) // 8) + n / 50, n, 2) for n in range(1, NODES + 1)]
    signals += [dark(120 + n / 50, n, 2, "up") for n in range(1, NODES + 1)]
    lines = run(site(), *signals)
    [incident] = [line for line in final(lines) if line["response"] == "page"]
    assert (incident["subject"], incident["event"]) == (
        {"rail": "mlx5_2"},
        "resolved",
    ) and harmless(lines)


@pytest.mark.parametrize("server", [None, "nfs1"])
def test_mount_that_hangs_on_many_nodes_is_one_incident(
    server: str | None,
) -> None:
    good = [storage(20 + n / 50, n, True, server=server) for n in range(1, NODES + 1)]
    hung = [storage(60 + n / 3, n, False, server=server) for n in range(1, NODES + 1)]
    lines = run(site(), *good, *hung)
    [incident] = final(lines)
    assert (
        incident["fault"] == "storage.hang"
        and incident["culprit"] == "storage"
        and incident["subject"]["mount"] == "/ckpt"
    )
    assert "node" not in incident["subject"] and harmless(lines)


def test_mount_that_hangs_in_one_rack_blames_the_rack() -> None:
    hung = [
        storage(60 + n / 10 + 15 * k, n, n not in range(5, 9))
        for k in range(3)
        for n in range(1, NODES + 1)
    ]
    lines = run(site(), *[storage(20 + n / 50, n, True) for n in range(1, NODES + 1)], *hung)
    [incident] = final(lines)
    assert (
        incident["fault"] == "storage.hang"
        and incident["subject"] == {"rack": "r1", "mount": "/ckpt"}
        and harmless(lines)
    )

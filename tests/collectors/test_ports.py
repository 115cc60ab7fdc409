"""Network ports: states and counters from a folder like /sys, and the kernel's link messages."""

import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launchers import until

from collectors.ports import Ports, _is_of_link, parse_ib_state, parse_links
from collectors.runtime.ethtool import read_statistics
from collectors.runtime.files import CounterFolders
from collectors.runtime.types import CallTracker, CollectorContext, NotSupported, Outcome, Readings
from detectors.core.witness.engine import Engine
from outrider.config.collectors import CollectorsSection
from outrider.config.policy import Policy
from outrider.model.fleet import Fleet, Node


class Tree:
    """A /sys with RDMA ports and one card without RDMA."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for number in range(2):
            port = self.port(f"mlx5_{number}")
            for folder in (
                port / "counters",
                port / "hw_counters",
                root / f"class/infiniband/mlx5_{number}/device/net/ib{number}",
            ):
                folder.mkdir(parents=True)
            self.set(
                f"mlx5_{number}",
                state="4: ACTIVE",
                phys_state="5: LinkUp",
                rate="400 Gb/sec (4X NDR)",
            )
            self.count(
                f"mlx5_{number}", "counters", link_downed=0, symbol_error=3, port_xmit_data=1000
            )
            self.count(f"mlx5_{number}", "hw_counters", local_ack_timeout_err=0, lifespan=10)
        net = root / "class/net/eth0"
        (net / "device").mkdir(parents=True)
        (net / "statistics").mkdir()
        for name, text in {
            "operstate": "up",
            "carrier": "1",
            "speed": "100000",
            "carrier_changes": "2",
        }.items():
            (net / name).write_text(text + "\n")
        (net / "statistics/rx_crc_errors").write_text("0\n")
        (root / "class/net/lo").mkdir()

    def port(self, nic: str) -> Path:
        return self.root / f"class/infiniband/{nic}/ports/1"

    def set(self, nic: str, **texts: str) -> None:
        for name, text in texts.items():
            (self.port(nic) / name).write_text(text + "\n")

    def count(self, nic: str, folder: str, **values: object) -> None:
        for name, value in values.items():
            (self.port(nic) / folder / name).write_text(f"{value}\n")


@pytest.fixture
def tree(tmp_path: Path) -> Tree:
    return Tree(tmp_path / "sys")


@pytest.fixture
def ports(tree: Tree) -> Ports:
    section = CollectorsSection(sysfs_root=str(tree.root))
    made = Ports(
        CollectorContext(
            node="n1", boot="b", state_dir="/nowhere", section=section, nics={"mlx5_0": "leaf1"}
        ),
        CallTracker(),
    )
    assert made.supported() is None
    return made


def links(outcome: Outcome) -> list[tuple[object, ...]]:
    assert isinstance(outcome, Readings)
    return [
        (s.nic, s.data["state"], s.data.get("rate_gbps"), s.data.get("rate_max_gbps"))
        for s in outcome.signals
        if s.kind == "link"
    ]


def counters(outcome: Outcome) -> dict[object, dict[str, object]]:
    assert isinstance(outcome, Readings)
    return {s.nic: s.data for s in outcome.signals if s.kind == "port_counters"}


def test_reports_ports_once_and_then_changes(tree: Tree, ports: Ports) -> None:
    assert links(ports.read(0.0)) == [
        ("mlx5_0", "up", 400.0, 400.0),
        ("mlx5_1", "up", 400.0, 400.0),
        ("eth0", "up", 100.0, 100.0),
    ]
    assert links(ports.read(1.0)) == []
    tree.set("mlx5_1", state="1: DOWN", phys_state="2: Polling")
    assert links(ports.read(2.0)) == [("mlx5_1", "down", None, None)]
    tree.set("mlx5_1", state="4: ACTIVE", phys_state="5: LinkUp", rate="200 Gb/sec (4X HDR)")
    assert links(ports.read(3.0)) == [("mlx5_1", "up", 200.0, 400.0)]


def test_removed_device_is_down(tree: Tree, ports: Ports) -> None:
    ports.read(0.0)
    shutil.rmtree(tree.root / "class/infiniband/mlx5_0")
    assert links(ports.read(1.0)) == [("mlx5_0", "down", None, None)]
    assert links(ports.read(2.0)) == []


def test_unused_port_is_reported_only_if_in_the_fleet(tmp_path: Path) -> None:
    tree = Tree(tmp_path)
    for nic in ("mlx5_0", "mlx5_1"):
        tree.set(nic, state="1: DOWN", phys_state="3: Disabled")
    section = CollectorsSection(sysfs_root=str(tmp_path))
    made = Ports(
        CollectorContext(
            node="n1", boot="b", state_dir="/", section=section, nics={"mlx5_0": "leaf1"}
        ),
        CallTracker(),
    )
    assert [link[:2] for link in links(made.read(0.0))] == [("mlx5_0", "down"), ("eth0", "up")]


def test_sends_error_counters_while_they_grow_and_once_after(tree: Tree, ports: Ports) -> None:
    first = counters(ports.read(0.0))
    assert first["mlx5_0"] == {"link_downed": 0, "symbol_error": 3, "local_ack_timeout_err": 0}
    assert set(counters(ports.read(10.0))) == set()
    tree.count("mlx5_0", "counters", symbol_error=50, port_xmit_data=9999)
    assert counters(ports.read(20.0))["mlx5_0"]["symbol_error"] == 50
    assert set(counters(ports.read(30.0))) == {"mlx5_0"}
    assert set(counters(ports.read(40.0))) == set()


def test_traffic_counters_are_metrics_only(tree: Tree, ports: Ports) -> None:
    outcome = ports.read(0.0)
    assert isinstance(outcome, Readings)
    page = {(s.name, *s.labels.values()): s.value for s in outcome.samples or []}
    assert page["outrider_port_events_total", "mlx5_0", "1", "port_xmit_data"] == 1000.0
    assert page["outrider_port_up", "mlx5_0", "1"] == 1.0
    assert page["outrider_port_rate_bytes_per_second", "mlx5_0", "1"] == 5e10
    assert page["outrider_port_carrier_changes_total", "eth0"] == 2.0
    tree.count("mlx5_0", "counters", port_xmit_data=5)
    again = ports.read(10.0)
    assert isinstance(again, Readings)
    assert (
        next(s.value for s in again.samples or [] if s.name == "outrider_port_resets_total") == 1.0
    )


@pytest.mark.parametrize("junk", ["", "banana", "\x00\x01", "-", "9" * 4000, "4 ACTIVE"])
def test_invalid_file_does_not_affect_other_ports(tree: Tree, ports: Ports, junk: str) -> None:
    ports.read(0.0)
    tree.set("mlx5_0", state=junk, rate=junk)
    tree.count("mlx5_0", "counters", symbol_error=junk)
    tree.set("mlx5_1", state="1: DOWN")
    found = links(ports.read(10.0))
    assert ("mlx5_1", "down", None, None) in found


@pytest.mark.parametrize(
    ("state", "up", "rate"),
    [
        ("4: ACTIVE", True, 400.0),
        ("2: INIT", False, 400.0),
        ("3: ARMED", False, 400.0),
        ("1: DOWN", False, 400.0),
    ],
)
def test_only_the_active_state_is_up(state: str, up: bool, rate: float) -> None:
    parsed = parse_ib_state(state, "5: LinkUp", "400 Gb/sec (4X NDR)")
    assert parsed is not None and (parsed.up, parsed.rate_gbps) == (up, rate)


def test_not_supported_without_ports(tmp_path: Path) -> None:
    section = CollectorsSection(sysfs_root=str(tmp_path))
    absent = Ports(
        CollectorContext(node="n1", boot="b", state_dir="/", section=section), CallTracker()
    ).supported()
    assert isinstance(absent, NotSupported) and "no RDMA device" in absent.reason


def link_message(name: bytes, flags: int, operstate: int, carrier: int, kind: int = 16) -> bytes:
    def attribute(number: int, value: bytes) -> bytes:
        return struct.pack("=HH", 4 + len(value), number) + value + bytes(-len(value) % 4)

    body = struct.pack("=BxHiII", 0, 1, 7, flags, 0)
    body += (
        attribute(3, name + b"\0")
        + attribute(16, bytes([operstate]))
        + attribute(33, bytes([carrier]))
    )
    return struct.pack("=IHHII", 16 + len(body), kind, 0, 0, 0) + body


def test_parses_link_messages() -> None:
    datagram = (
        link_message(b"eth0", 0x10001, 6, 1)
        + link_message(b"eth1", 0x1, 2, 0)
        + link_message(b"eth2", 0, 6, 1, 17)
    )
    assert parse_links(datagram) == [
        ("eth0", True, False),
        ("eth1", False, False),
        ("eth2", False, True),
    ]


@pytest.mark.parametrize("cut", [0, 5, 15, 16, 20, 33, 40, 47])
def test_skips_truncated_link_messages(cut: int) -> None:
    assert parse_links(link_message(b"eth0", 1, 2, 0)[:cut]) == []


@pytest.fixture
def pair() -> Iterator[str]:
    """Create a virtual interface, and its peer with the suffix `p`."""
    if shutil.which("ip") is None:
        pytest.skip("ip is not installed")
    name = f"odt{os.getpid()}"
    command = ["ip", "link", "add", name, "type", "veth", "peer", "name", f"{name}p"]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("no right to make network interfaces")
    for end in (name, f"{name}p"):
        subprocess.run(["ip", "link", "set", end, "up"], check=True)
    yield name
    subprocess.run(["ip", "link", "del", name], check=False)


@pytest.mark.real
def test_reports_real_link_down_at_once(pair: str, request) -> None:
    ports = Ports(
        CollectorContext(
            node="n1", boot="b", state_dir="/", section=CollectorsSection(interfaces=(pair,))
        ),
        CallTracker(),
    )
    request.addfinalizer(ports.close)
    assert ports.supported() is None
    until(lambda: (pair, "up") in [link[:2] for link in links(ports.read(1.0))])
    assert "peer_ifindex" in read_statistics(pair)
    subprocess.run(["ip", "link", "set", f"{pair}p", "down"], check=True)
    # The kernel passes the loss of the carrier on in a worker of its own (net/core/link_watch.c).
    until(lambda: b"state UP" not in subprocess.check_output(["ip", "link", "show", pair]))
    assert (pair, "down", None, None) in links(ports.read(1.0))


def test_counters_that_stay_open_follow_their_files(tmp_path: Path) -> None:
    folders = CounterFolders()
    for value in (1, 2):
        (tmp_path / "errors").write_text(f"{value}\n")
        os.utime(tmp_path, (1, 1))
        assert folders.read(str(tmp_path)) == {"errors": value}
    (tmp_path / "new").write_text("3\n")
    (tmp_path / "new").replace(tmp_path / "errors")
    assert folders.read(str(tmp_path)) == {"errors": 3}
    before = folders.read("/sys/class/net/lo/statistics")["tx_packets"]
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.bind(("127.0.0.1", 0))
        sender.sendto(b"", sender.getsockname())
    assert folders.read("/sys/class/net/lo/statistics")["tx_packets"] > before
    folders.close()


def with_card(tree: Tree, folder: str) -> Path:
    """Make a device's `device` a link to a card with a driver, as the kernel has it."""
    card = tree.root / "devices/pci0000:00/0000:00:01.0"
    card.parent.mkdir(parents=True)
    (tree.root / folder / "device").rename(card)
    (tree.root / folder / "device").symlink_to(card)
    (card / "driver").mkdir()
    return card


def collector(tree: Tree) -> Ports:
    section = CollectorsSection(sysfs_root=str(tree.root))
    return Ports(
        CollectorContext(node="n1", boot="b", state_dir="/", section=section), CallTracker()
    )


@pytest.mark.parametrize(
    ("folder", "shares_rdma", "has_driver", "state"),
    [
        ("class/net/eth0", "Y", True, "moved"),
        ("class/net/eth0", "Y", False, "down"),
        ("class/infiniband/mlx5_0", "N", True, "moved"),
        ("class/infiniband/mlx5_0", "Y", True, "down"),
    ],
)
def test_a_card_that_moves_into_a_pod_is_not_down(
    tmp_path: Path, folder: str, shares_rdma: str, has_driver: bool, state: str
) -> None:
    tree = Tree(tmp_path)
    card = with_card(tree, folder)
    (parameters := tmp_path / "module/ib_core/parameters").mkdir(parents=True)
    (parameters / "netns_mode").write_text(shares_rdma)
    made = collector(tree)
    made.read(0.0)
    shutil.rmtree(tmp_path / folder)
    if not has_driver:
        (card / "driver").rmdir()
    assert [link[1] for link in links(made.read(2.0))] == [state]
    made.close()


def test_a_virtual_function_is_not_watched(tmp_path: Path) -> None:
    tree = Tree(tmp_path)
    (with_card(tree, "class/net/eth0") / "physfn").mkdir()
    made = collector(tree)
    assert {link[0] for link in links(made.read(0.0))} == {"mlx5_0", "mlx5_1"}
    made.close()


@pytest.mark.parametrize(
    "name",
    [
        *("local_ack_timeout_err", "packet_seq_err", "rnr_nak_retry_err", "req_cqe_error"),
        *("roce_adp_retrans", "rx_drops", "retrans_timeout_events", "unresponsive_remote_events"),
        *("impaired_remote_conn_events", "rdma_write_wr_err", "max_retry_exceeded"),
        *("to_retransmits", "rx_roce_errors", "rx_roce_discards"),
    ],
)
def test_a_transport_counter_that_keeps_growing_pages(tree: Tree, ports: Ports, name: str) -> None:
    assert responses(tree, ports, name, ["mlx5_1"], readings=9) == {("mlx5_1", "page")}


def responses(tree: Tree, ports: Ports, name: str, nics: list[str], readings: int) -> set[tuple]:
    engine = Engine(Fleet(nodes=(Node(node="n1"),)), Policy(), "w", ("w",))
    for turn in range(readings):
        for nic in nics:
            tree.count(nic, "hw_counters", **{name: 5000 * turn})
        for signal in ports.read(10.0 * turn).signals:
            engine.observe(signal, 10.0 * turn)
    return {
        (suspicion.subject.nic, suspicion.response)
        for suspicion in engine.suspicions.by_key.values()
    }


def test_the_retries_after_a_peers_death_do_not_page(tree: Tree, ports: Ports) -> None:
    found = responses(tree, ports, "local_ack_timeout_err", ["mlx5_1"], readings=5)
    assert found == {("mlx5_1", "watch")}


def test_packets_out_of_order_are_no_fault(tree: Tree, ports: Ports) -> None:
    assert responses(tree, ports, "out_of_sequence", ["mlx5_1"], readings=9) == set()


def test_counters_of_queues_do_not_push_out_those_that_rules_use(tree: Tree, ports: Ports) -> None:
    assert not _is_of_link("rx0_ecn_mark") and _is_of_link("rx_ecn_mark")
    tree.count("mlx5_0", "counters", **{f"other_{number}": 0 for number in range(100)})
    shown = {
        sample.labels.get("counter")
        for sample in ports.read(0.0).samples
        if sample.labels.get("nic") == "mlx5_0"
    }
    assert "local_ack_timeout_err" in shown

"""Each fault class of machines, network and storage is raised live by one signal sequence.

Kernel lines pass through the parser that the collector `kmsg` uses. The same lines as a finished
log must name the same fault.
"""

from pathlib import Path
from typing import Any

import pytest

from detectors.inspect.context import make_context
from detectors.inspect.signal_replay import Recording
from detectors.replay.runner import Replay
from outrider.catalogue import FAULTS
from outrider.config.policy import Policy
from outrider.incidents import IncidentChange
from outrider.model.fleet import Auto, Fleet, Job, Node
from outrider.parsers.kernel.kernel_log import KernelLog
from outrider.parsers.training.scanner import parse_line, to_signal
from outrider.signals import Signal

FAMILIES = ("node.", "nic.", "link.", "switch.", "storage.", "domain.", "path.", "agent.")
NODES = ("n1", "n2", "n3", "n4", "n5")
#: Faults that only missing heartbeats show: file and start of the name of a test that raises them.
ELSEWHERE = {
    "node.lost": ("test_first_faults.py", "test_a_lost_node_is_confirmed"),
    "node.unstable": ("test_unstable_nodes.py", "test_"),
    "node.repeated_failures": ("test_job_controller.py", "test_a_node_that_keeps_its_failure"),
    "agent.lost": ("test_first_faults.py", "test_"),
    "path.broken": ("test_domain_lost.py", "test_"),
    "domain.lost": ("test_domain_lost.py", "test_"),
}

NIC = "mlx5_core 0000:5d:00.0"
BLOCKED = "INFO: task python3:4411 blocked for more than 241 seconds."

#: What the kernel of n2 prints from second 60 on -> (fault, response of a live witness). Seconds
#: are relative.
KERNEL: dict[str, tuple[list[tuple[float, str]], str, str]] = {
    "panic": (
        [(0, "Kernel panic - not syncing: Fatal exception")],
        "node.panic",
        "restart",
    ),
    "an error of the kernel itself": ([(0, "Oops: 0000 [#1] SMP")], "node.panic", "page"),
    "panic because of memory": (
        [
            (0, "mce: [Hardware Error]: CPU 12: Machine Check Exception: 5 Bank 7: be00"),
            (0.1, "Kernel panic - not syncing: Fatal machine check"),
        ],
        "node.memory",
        "restart",
    ),
    "a flood of corrected memory errors": (
        [(n, "EDAC MC0: 30 CE memory read error on DIMM#0 (channel:0)") for n in range(5)],
        "node.memory",
        "page",
    ),
    "a CPU that stays stuck": (
        [
            (24 * n, f"watchdog: BUG: soft lockup - CPU#12 stuck for {22 + 24 * n}s! [python3:4]")
            for n in range(4)
        ],
        "node.hung",
        "page",
    ),
    "a CPU that answers no interrupts": (
        [(0, "NMI watchdog: Watchdog detected hard LOCKUP on cpu 3")],
        "node.hung",
        "page",
    ),
    "a task that waits for something unknown": (
        [(0, BLOCKED), (0, " __schedule+0x1/0x2")],
        "node.hung",
        "page",
    ),
    "a task that waits for a remote file system": (
        [(0, BLOCKED), (0, " io_schedule+0x1/0x2"), (0, " nfs_wait_bit+0x1/0x2 [nfs]")],
        "storage.hang",
        "page",
    ),
    "a task that waits for a local disk": (
        [(0, BLOCKED), (0, " io_schedule+0x1/0x2"), (0, " jbd2_log_wait+0x1/0x2 [jbd2]")],
        "storage.hang",
        "page",
    ),
    "a file server that does not answer": (
        [(0, "nfs: server fs01 not responding, still trying")],
        "storage.hang",
        "page",
    ),
    "a disk that reports errors": (
        [(0, "blk_update_request: I/O error, dev nvme0n1, sector 123")],
        "storage.errors",
        "page",
    ),
    "a disk that is lost": (
        [(0, "nvme nvme0: Removing after probe failure status: -19")],
        "storage.errors",
        "drain",
    ),
    "processes killed for want of memory": (
        [(0, "Out of memory: Killed process 4411 (python3) total-vm:1234kB")],
        "job.oom",
        "page",
    ),
    "a link that stays down": ([(0, f"{NIC} ens3f0np0: Link down")], "nic.down", "drain"),
    "a network device whose firmware failed": (
        [(0, f"{NIC}: poll_health:835:(pid 0): device's health compromised - reached miss count")],
        "nic.down",
        "drain",
    ),
    "a hot optical module": (
        [(0, f"{NIC}: Port module event[error]: module 0, Cable error, High Temperature")],
        "nic.degraded",
        "page",
    ),
    "half the PCIe lanes": (
        [
            (
                0,
                f"{NIC}: 63.008 Gb/s available PCIe bandwidth, limited by 8.0 GT/s PCIe x8 link "
                "at 0000:5c:01.0 (capable of 252.048 Gb/s with 16.0 GT/s PCIe x16 link)",
            )
        ],
        "nic.degraded",
        "page",
    ),
    "a fatal PCIe error": (
        [
            (
                0,
                "pcieport 0000:5c:01.0: AER: Uncorrectable (Fatal) error message received from "
                "0000:5d:00.0",
            )
        ],
        "nic.degraded",
        "page",
    ),
    "a port of the bus above an unknown device": (
        [(0, "pcieport 0000:16:02.0: AER: Uncorrected (Fatal) error received: 0000:16:02.0")],
        "node.pcie",
        "page",
    ),
    "half an update of the driver": (
        [(0, "NVRM: API mismatch: the client has the version 570.124.06, but")],
        "node.driver_mismatch",
        "page",
    ),
    "a full table of connections": (
        [(0, "nf_conntrack: nf_conntrack: table full, dropping packet")],
        "node.limit",
        "page",
    ),
    "a link that flaps": (
        [(20 * n, f"{NIC} ens3f0np0: Link {('down', 'up')[n % 2]}") for n in range(6)],
        "link.flapping",
        "page",
    ),
}


def fleet(until: float) -> Fleet:
    """Five nodes with one port on each of two leaves; a job on all but the last."""
    nodes = tuple(
        Node(node=name, rack=f"r{n}", gpus=1, nics={"mlx5_0": "leaf-0", "mlx5_1": "leaf-1"})
        for n, name in enumerate(NODES)
    )
    job = Job(job="j1", slots=tuple((name, 0) for name in NODES[:-1]))
    auto = Auto(heartbeat_s=1.0, step_s={"j1": 4.0})
    return Fleet(nodes=nodes, jobs=(job,), auto=auto, until=until)


def live(signals: list[Signal], until: float = 300.0) -> list[IncidentChange]:
    """Return the last state of each incident that three live witnesses confirm."""
    replay = Replay(fleet(until), Policy(mode="observe"))
    decisions = [
        decision for signal in signals for decision in replay.feed(signal)
    ] + replay.finish()
    newest: dict[str, IncidentChange] = {}
    for decided in decisions:
        if isinstance(decided, IncidentChange) and decided.event == "confirmed":
            newest[decided.incident] = decided
    merged = {
        decision.incident
        for decision in decisions
        if isinstance(decision, IncidentChange) and decision.details.merged_into
    }
    return [change for name, change in newest.items() if name not in merged]


def kernel_signals(lines: list[tuple[float, str]]) -> list[Signal]:
    """Return what the collector sends of lines that the kernel of n2 prints from second 60 on."""
    log = KernelLog()
    found = [log.feed(f"[{60 + t:12.6f}] {text}") for t, text in lines]
    return [
        Signal(
            **{name: getattr(signal, name) for name in Signal.__struct_fields__} | {"node": "n2"}
        )
        for signal in found
        if signal is not None
    ]


@pytest.mark.parametrize("name", KERNEL)
def test_kernel_lines_raise_their_fault_live(name: str) -> None:
    lines, fault, response = KERNEL[name]
    loud = [change for change in live(kernel_signals(lines)) if change.response != "watch"]
    assert [(change.fault, change.response) for change in loud] == [(fault, response)]
    assert loud[0].subject.node == "n2"


@pytest.mark.parametrize("name", KERNEL)
def test_a_finished_log_names_the_same_fault(name: str) -> None:
    lines, fault, _ = KERNEL[name]
    recording = Recording(["n2"], make_context({"node": "n2"}))
    for signal in kernel_signals(lines):
        recording.add(signal)
    loud = [finding for finding in recording.findings() if finding.response != "watch"]
    assert [finding.fault for finding in loud] == [fault]


def signal(t: float, kind: str, node: str = "n2", **fields: Any) -> Signal:
    return Signal(t=t, kind=kind, node=node, **fields)


def counters(node: str, seconds: range, **rates: float) -> list[Signal]:
    """Return readings of a port whose counters grow by `rates` a second."""
    return [
        signal(
            60.0 + t,
            "port_counters",
            node,
            nic="mlx5_0",
            port=1,
            data={name: int(rate * t) for name, rate in rates.items()},
        )
        for t in seconds
    ]


def printed(line: str) -> list[Signal]:
    """Return what the collector of log files sends of a line that a program printed on n2."""
    record = parse_line(line)
    assert record is not None
    found = to_signal(record, 60.0, node="n2")
    assert found is not None
    return [found]


READINGS = range(0, 121, 30)

#: What other collectors send -> (fault, response, part of the subject).
OTHERS: dict[str, tuple[list[Signal], str, str, dict[str, Any]]] = {
    "a program that waits for the NVLink fabric": (
        printed("RuntimeError: CUDA error: system not yet initialized"),
        "node.fabric",
        "page",
        {"node": "n2"},
    ),
    "a check of the scheduler": (
        printed("error: Prolog or job env setup failure on node n2, draining the node"),
        "node.check_failed",
        "page",
        {"node": "n2"},
    ),
    "a fan that has stopped": (
        [signal(60, "sensor", value="failed", data={"part": "fan", "name": "Fan3"})],
        "node.fan",
        "page",
        {"node": "n2"},
    ),
    "power supplies without redundancy": (
        [signal(60, "sensor", value="failed", data={"part": "power_supply", "name": "redundancy"})],
        "node.power_supply",
        "page",
        {"node": "n2"},
    ),
    "a report of another tool": (
        [signal(60, "node_report", value="failed", text="condition KernelDeadlock")],
        "node.reported",
        "page",
        {"node": "n2"},
    ),
    "a notice of the provider": (
        [signal(60, "reclaim", value=120)],
        "node.reclaim",
        "drain",
        {"node": "n2"},
    ),
    "a new boot id": (
        [signal(60, "heartbeat", data={"seq": 1, "boot": "b2"})],
        "node.reboot",
        "restart",
        {"node": "n2"},
    ),
    "a full file system": (
        [signal(60, "storage", mount="/scratch", data={"ok": False, "error": "ENOSPC"})],
        "storage.full",
        "page",
        {"node": "n2", "mount": "/scratch"},
    ),
    "one bad cable": (
        [
            signal
            for reading in zip(
                counters("n1", READINGS, symbol_error=0.0),
                counters("n2", READINGS, symbol_error=40.0),
                counters("n3", READINGS, symbol_error=0.0),
                strict=True,
            )
            for signal in reading
        ],
        "link.errors",
        "page",
        {"node": "n2", "nic": "mlx5_0"},
    ),
    "errors of several machines at one leaf": (
        [
            signal
            for reading in zip(
                *(counters(node, READINGS, symbol_error=40.0) for node in ("n1", "n2", "n3")),
                *(
                    counters(node, READINGS, port_rcv_remote_physical_errors=1.0)
                    for node in ("n4", "n5")
                ),
                strict=True,
            )
            for signal in reading
        ],
        "link.errors",
        "page",
        {},
    ),
    "a host that takes packets too slowly": (
        counters("n2", READINGS, rx_discards_phy=50.0),
        "nic.congestion",
        "page",
        {"node": "n2"},
    ),
    "a brake in the fabric": (
        [
            signal
            for reading in zip(
                *(counters(node, READINGS, rx_prio3_pause=5000.0) for node in ("n1", "n2", "n3")),
                strict=True,
            )
            for signal in reading
        ],
        "nic.congestion",
        "page",
        {"switch": "leaf-0"},
    ),
    "all ports of a leaf": (
        [
            signal(60 + n / 50, "link", node, nic="mlx5_0", port=1, data={"state": "down"})
            for n, node in enumerate(NODES)
        ],
        "switch.down",
        "page",
        {"switch": "leaf-0"},
    ),
}


@pytest.mark.parametrize("name", OTHERS)
def test_other_collectors_signals_raise_their_fault_live(name: str) -> None:
    signals, fault, response, subject = OTHERS[name]
    loud = [change for change in live(signals) if change.response != "watch"]
    assert {(change.fault, change.response) for change in loud} == {(fault, response)}
    assert {key: loud[0].subject.names().get(key) for key in subject} == subject


@pytest.mark.parametrize("kernel_first", [True, False])
def test_one_port_under_two_names_is_one_incident(kernel_first: bool) -> None:
    """The kernel log names the network interface, the collector of ports the RDMA device."""
    [kernel] = kernel_signals([(0.0 if kernel_first else 2.0, f"{NIC} ens3f0np0: Link down")])
    data = {"state": "down", "interface": "ens3f0np0"}
    port = signal(61, "link", nic="mlx5_0", port=1, data=data)
    reported = [kernel, port] if kernel_first else [port, kernel]
    (change,) = [change for change in live(reported) if change.response != "watch"]
    assert (change.fault, change.subject.nic) == ("nic.down", "mlx5_0")


def test_covers_every_class_of_these_families() -> None:
    raised = {fault for _, fault, _ in KERNEL.values()} | {case[1] for case in OTHERS.values()}
    for fault, (file, name) in ELSEWHERE.items():
        text = (Path(__file__).parent / file).read_text(encoding="utf-8")
        assert f"def {name}" in text and f'"{fault}"' in text, fault
    wanted = {fault for fault in FAULTS if fault.startswith(FAMILIES)}
    assert wanted <= raised | ELSEWHERE.keys(), wanted - raised - ELSEWHERE.keys()


def test_restarts_a_stalled_job_with_a_stuck_cpu() -> None:
    lines, _, _ = KERNEL["a CPU that answers no interrupts"]
    cluster = Replay(
        Fleet(
            nodes=fleet(0).nodes,
            jobs=(
                Job(job="j1", slots=tuple((n, 0) for n in NODES[:-1]), limits={"train_s": 60.0}),
            ),
            auto=Auto(heartbeat_s=1.0),
            until=400.0,
        ),
        Policy(mode="observe"),
    )
    steps = [
        Signal(t=4.0 * n, kind="step", job="j1", value=n, data={"step_s": 4.0})
        for n in range(1, 15)
    ]
    decisions = [
        decision
        for reported in steps + kernel_signals(lines)
        for decision in cluster.feed(reported)
    ]
    decisions += cluster.finish()
    confirmed = [
        (decision.fault, decision.response)
        for decision in decisions
        if isinstance(decision, IncidentChange) and decision.event == "confirmed"
    ]
    assert ("node.hung", "restart") in confirmed

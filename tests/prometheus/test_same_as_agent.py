"""One history of hardware gives the same incidents through the agent and through node_exporter."""

import errno
import os
import select
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import pytest

from collectors.ports import Ports
from collectors.runtime.types import CallTracker, CollectorContext, Readings
from collectors.storage import Storage
from detectors.prometheus.answers import ResultSeries
from detectors.prometheus.node_signals import NodeSignals
from detectors.replay.runner import Replay
from outrider.config.collectors import CollectorsSection, MountEntry
from outrider.config.policy import Policy
from outrider.incidents import IncidentChange
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal

#: Scrapes and readings. A device has its first state before `FAULT`, and its third from `OVER` on.
TIMES, FAULT, OVER = range(60, 660, 60), 180, 480
CARD, FUNCTION = "MT4129", "MT4126"
Sample = tuple[str, dict[str, str], float]


@dataclass
class Hardware:
    """The states of a machine's parts.

    Attributes:
        rdma: device -> its model, and the numbers of its states.
        interfaces: name -> `operstate` and carrier; None: it is switched off.
        mount: errors of the file system.
    """

    rdma: dict[str, tuple[str, tuple[int, ...]]] = field(default_factory=dict)
    interfaces: dict[str, tuple[tuple[str, int | None], ...]] = field(default_factory=dict)
    mount: tuple[str, ...] = ()
    named: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        self.rdma = self.rdma or {"mlx5_0": (CARD, (4,))}


def at(t: int, states: tuple):
    return states[min((t >= FAULT) + (t >= OVER), len(states) - 1)]


def write(folder: Path, **texts: object) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (folder / name).write_text("" if text is None else f"{text}\n")


def write_sysfs(root: Path, hardware: Hardware, t: int) -> None:
    has_card = any(model == CARD for model, _ in hardware.rdma.values())
    for name, (model, states) in hardware.rdma.items():
        device = root / "class/infiniband" / name
        write(device / "ports/1", state=f"{at(t, states)}: X", rate="400 Gb/sec (4X NDR)")
        write(device / ("device/physfn" if model == FUNCTION and has_card else "device"))
    for name, states in hardware.interfaces.items():
        operstate, carrier = at(t, states)
        write(root / "class/net" / name, operstate=operstate, carrier=carrier)
        if name.startswith("en"):
            write(root / "class/net" / name / ("device/physfn" if "v" in name else "device"))


def scrape(hardware: Hardware, t: int) -> Iterator[Sample]:
    yield "node_boot_time_seconds", {}, -1e6
    for name, (model, states) in hardware.rdma.items():
        yield "node_infiniband_info", {"device": name, "hca_type": model}, 1
        yield "node_infiniband_state_id", {"device": name, "port": "1"}, at(t, states)
    for name, states in hardware.interfaces.items():
        operstate, carrier = at(t, states)
        yield "node_network_up", {"device": name}, operstate == "up"
        if carrier is not None:
            yield "node_network_carrier", {"device": name}, carrier
    if hardware.mount:
        error = at(t, hardware.mount)
        text = "mountpoint timeout" if error == "hang" else ""
        text = os.strerror(getattr(errno, error)).lower() if error[:1] == "E" else text
        mount = {"mountpoint": "/ckpt", "fstype": "nfs4"}
        if error in ("", "ENOSPC"):
            yield "node_filesystem_device_error", mount, 0
            yield "node_filesystem_size_bytes", mount, 1e12
            yield "node_filesystem_avail_bytes", mount, 0 if error else 1e11
        else:
            yield "node_filesystem_device_error", mount | {"device_error": text}, 1


def through_exporter(hardware: Hardware, node: Node) -> Iterator[Signal]:
    converter = NodeSignals("n1", node)
    for t in TIMES:
        piece = [
            ResultSeries({"__name__": name, **labels}, [(t, str(float(value)))])
            for name, labels, value in scrape(hardware, t)
        ]
        yield from (reading.signal for reading in converter.read(piece))


def through_agent(hardware: Hardware, folder: Path) -> Iterator[Signal]:
    mounts = (MountEntry(path=str(folder), deadline_seconds=600),) * bool(hardware.mount)
    section = CollectorsSection(sysfs_root=str(folder), mounts=mounts)
    context = CollectorContext(
        node="n1", boot="b", section=section, state_dir=str(folder), nics=hardware.named
    )
    ports, storage = Ports(context, CallTracker()), Storage(context, CallTracker())
    for t in TIMES:
        write_sysfs(folder, hardware, t)
        with pytest.MonkeyPatch.context() as patch:
            fail_probes(patch, at(t, hardware.mount or ("",)))
            outcomes = ports.read(t), storage.read(t)
        for outcome in outcomes:
            assert isinstance(outcome, Readings)
            for signal in outcome.signals:
                yield msgspec.structs.replace(signal, t=t, mount=signal.mount and "/ckpt")
    ports.close()
    storage.close()


def fail_probes(patch: pytest.MonkeyPatch, error: str) -> None:
    def fsync(_: int) -> None:
        if error[:1] == "E":
            raise OSError(getattr(errno, error), error)

    def wait(pipes: list[int], *_: object) -> tuple[list[int], list[int], list[int]]:
        return ([] if error == "hang" else pipes), [], []

    patch.setattr(os, "fsync", fsync)
    patch.setattr(select, "select", wait)


def incidents(node: Node, signals: Iterator[Signal]) -> list[tuple[str, ...]]:
    replay = Replay(Fleet(nodes=(node,), witnesses=("w1",)), Policy())
    history = list(signals)
    decisions = [decision for signal in history for decision in replay.feed(signal)]
    # The exporter's signals end with the last change, and the agent's with its last reading.
    last_t = max((signal.t for signal in history), default=TIMES[-1])
    decisions += replay.finish(after_seconds=TIMES[-1] - last_t + 20)
    return [
        (change.event, change.fault, change.subject.nic or change.subject.mount, change.response)
        for change in decisions
        if isinstance(change, IncidentChange) and change.event in ("confirmed", "resolved")
    ]


def ports(*states: int, model: str = CARD, first: str = CARD, **more) -> Hardware:
    return Hardware(rdma={"mlx5_0": (first, (4,)), "mlx5_1": (model, states)}, **more)


UP, UNPLUGGED = ("up", 1), ("down", 0)
HISTORIES = {
    "a port goes down": (ports(4, 1), "nic.down"),
    "a port is stuck in init": (ports(4, 2), "nic.down"),
    "a port is armed for a while": (ports(4, 3, 4), "nic.down"),
    "a port defers errors": (ports(4, 5), None),
    "a port has no cable": (ports(1), None),
    "a port of the fleet has no cable": (ports(1, named=("mlx5_1",)), "nic.down"),
    "a pod releases a virtual function": (ports(4, 1, model=FUNCTION), None),
    "the fleet lists a virtual function": (
        ports(4, 1, model=FUNCTION, named=("mlx5_1",)),
        "nic.down",
    ),
    "a virtual machine loses a port": (ports(4, 1, model=FUNCTION, first=FUNCTION), "nic.down"),
    "all ports go down": (
        Hardware(rdma=dict.fromkeys(("mlx5_0", "mlx5_1"), (CARD, (4, 1)))),
        "nic.down",
    ),
    "a cable is pulled": (Hardware(interfaces={"ens1f0": (UP, UNPLUGGED)}), "nic.down"),
    "an interface is switched off": (
        Hardware(interfaces={"ens1f0": (UP, ("down", None))}),
        "nic.down",
    ),
    "a driver reports only the carrier": (
        Hardware(interfaces={"ens1f0": (("unknown", 1), ("unknown", 0))}),
        "nic.down",
    ),
    "a pod releases an interface": (Hardware(interfaces={"ens1f0v3": (UP, UNPLUGGED)}), None),
    "a bridge loses its carrier": (Hardware(interfaces={"podman0": (UP, UNPLUGGED)}), None),
    "a mount hangs for a while": (Hardware(mount=("", "hang", "")), "storage.hang"),
    "a mount has always hung": (Hardware(mount=("hang",)), "storage.hang"),
    "a mount goes stale": (Hardware(mount=("", "ESTALE")), "storage.hang"),
    "a mount is full for a while": (Hardware(mount=("", "ENOSPC", "")), "storage.full"),
}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.forks] * bool(hardware.mount))
        for name, (hardware, _) in HISTORIES.items()
    ],
)
def test_both_find_the_same_incidents(name: str, tmp_path: Path) -> None:
    hardware, fault = HISTORIES[name]
    node = Node(node="n1", nics=dict.fromkeys(hardware.named, "leaf"))
    by_agent = incidents(node, through_agent(hardware, tmp_path))
    assert incidents(node, through_exporter(hardware, node)) == by_agent
    assert (by_agent[0][1] if by_agent else None) == fault

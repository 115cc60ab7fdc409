"""A simulated site's past in a real Prometheus: dcgm-exporter and node_exporter on each node.

Names and labels are those of the exporters. `FAULTS` plants faults, and `DECOYS` what only looks
like one. Nodes have one of a few courses of load, which their GPUs follow with some noise.
"""

import random
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from outrider.protocol.wire import JsonObject
from testbed.prometheus_history.tsdb_block import Block, Samples

HOUR = 3600
GONE = float("nan")
LOADS = 4
GAUGES = ("GPU_TEMP", "POWER_USAGE", "GPU_UTIL", "SM_CLOCK", "CLOCKS_EVENT_REASONS")
GPU_COUNTERS = (
    *("ECC_SBE_VOL_TOTAL", "ECC_DBE_VOL_TOTAL", "UNCORRECTABLE_REMAPPED_ROWS"),
    *("ROW_REMAP_PENDING", "ROW_REMAP_FAILURE", "PCIE_REPLAY_COUNTER"),
    "NVLINK_RECOVERY_ERROR_COUNT_TOTAL",
)
PORT_SERIES = {
    "state_id": 4,
    "rate_bytes_per_second": 5e10,
    "link_downed_total": 0,
    "symbol_error_total": 0,
}
HOST_SERIES: dict[str, tuple[float, dict[str, str]]] = {
    "node_boot_time_seconds": (1.7e9, {}),
    "node_edac_uncorrectable_errors_total": (0, {"controller": "0"}),
    "node_filesystem_avail_bytes": (4e11, {"mountpoint": "/scratch", "fstype": "xfs"}),
    "node_filesystem_size_bytes": (1e12, {"mountpoint": "/scratch", "fstype": "xfs"}),
}
VOLATILE = ("_VOL_", "PCIE_REPLAY", "NVLINK", "link_downed", "symbol_error", "edac", "PENDING")
#: How, from when, until when, and a value. `set` replaces samples, `add` raises them evenly until
#: the second time and for good, `reset` lets a counter begin at 0.
Edit = tuple[str, float, float, float]
#: A course before any edit: its metric, the load that it follows, and its variant of noise.
Base = tuple[str, int, int]


@dataclass(frozen=True)
class Planted:
    """A fault that must be found once: one of `faults`, at `t`."""

    kind: str
    faults: tuple[str, ...]
    node: str
    t: float


@dataclass
class Machine:
    """What happens on one node. Series are named (metric, number of the GPU or port)."""

    name: str
    number: int
    edits: dict[tuple[str, int], list[Edit]] = field(default_factory=dict)
    #: GPU, code, and from when until when the gauge shows it.
    xids: list[tuple[int, int, float, float]] = field(default_factory=list)
    gaps: list[tuple[float, float]] = field(default_factory=list)
    boots: list[float] = field(default_factory=list)
    #: From then on its GPUs have the label of another pod.
    new_pod_t: float | None = None

    def set(self, metric: str, part: int, start: float, end: float, value: float) -> None:
        self.edits.setdefault((metric, part), []).append(("set", start, end, value))

    def add(self, metric: str, part: int, start: float, end: float, value: float) -> None:
        self.edits.setdefault((metric, part), []).append(("add", start, end, value))

    def boot(self, t: float) -> None:
        """Let it be silent for ten minutes before `t`; its first port is late after the boot."""
        self.gaps.append((t - 600, t))
        self.boots.append(t)
        self.set("node_boot_time_seconds", 0, t, np.inf, t - 60)
        self.set("state_id", 0, t, t + 120, 1)

    def lose_gpu(self, gpu: int, start: float, end: float) -> None:
        for metric in (*GAUGES, *GPU_COUNTERS):
            self.set(metric, gpu, start, end, GONE)

    def work(self, start: float, end: float, gpus: int) -> None:
        for gpu in range(gpus):
            self.set("GPU_UTIL", gpu, start, end, 99)
            self.set("SM_CLOCK", gpu, start, end, 1980)
            self.set("CLOCKS_EVENT_REASONS", gpu, start, end, 0)


def _xid_79(node: Machine, t: float, part: int, gpus: int) -> None:
    node.xids.append((part, 79, t, t + 3 * HOUR))
    node.lose_gpu(part, t, t + 3 * HOUR)
    node.boot(t + 3 * HOUR)


def _double_bit(node: Machine, t: float, part: int, gpus: int) -> None:
    node.xids.append((part, 48, t, t + 2 * HOUR))
    for metric in ("ECC_DBE_VOL_TOTAL", "UNCORRECTABLE_REMAPPED_ROWS", "ROW_REMAP_PENDING"):
        node.add(metric, part, t, t, 1)
    node.boot(t + 2 * HOUR)


def _missing(node: Machine, t: float, part: int, gpus: int) -> None:
    node.lose_gpu(part, t, t + 5 * HOUR)
    node.boot(t + 5 * HOUR)


def _hot(hours: float) -> Callable[[Machine, float, int, int], None]:
    def plant(node: Machine, t: float, part: int, gpus: int) -> None:
        node.work(t, t + hours * HOUR, gpus)
        for metric, value in (("GPU_TEMP", 91), ("SM_CLOCK", 1100), ("CLOCKS_EVENT_REASONS", 0x48)):
            node.set(metric, part, t, t + hours * HOUR, value)

    return plant


def _slow(node: Machine, t: float, part: int, gpus: int) -> None:
    node.work(t, t + 2 * HOUR, gpus)
    node.set("SM_CLOCK", part, t, t + 2 * HOUR, 1200)


def _port_down(node: Machine, t: float, part: int, gpus: int) -> None:
    node.set("state_id", part, t, t + 4 * HOUR, 1)
    node.add("link_downed_total", part, t, t, 1)


def _grows(metric: str, seconds: float, by: float) -> Callable[[Machine, float, int, int], None]:
    return lambda node, t, part, _: node.add(
        metric, 0 if metric in HOST_SERIES else part, t, t + seconds, by
    )


#: Kind -> how it is planted, and the classes that are right for it.
FAULTS: dict[str, tuple[Callable[[Machine, float, int, int], None], tuple[str, ...]]] = {
    "Xid 79": (_xid_79, ("gpu.fallen_off_bus",)),
    "double-bit error": (_double_bit, ("gpu.ecc_uncontained", "gpu.ecc_contained")),
    "GPU gone without an Xid": (_missing, ("gpu.missing",)),
    "failed remap": (_grows("ROW_REMAP_FAILURE", 0, 1), ("gpu.row_remap_failed",)),
    "hot for 20 minutes": (_hot(1 / 3), ("gpu.thermal",)),
    "hot for 30 hours": (_hot(30), ("gpu.thermal",)),
    "slow clock": (_slow, ("gpu.slow",)),
    "corrected errors": (_grows("ECC_SBE_VOL_TOTAL", 2 * HOUR, 1e6), ("gpu.ecc_corrected",)),
    "NVLink recoveries": (_grows("NVLINK_RECOVERY_ERROR_COUNT_TOTAL", 600, 12), ("gpu.nvlink",)),
    "port down": (_port_down, ("nic.down",)),
    "port flaps": (_grows("link_downed_total", 1200, 6), ("link.flapping",)),
    "symbol errors": (_grows("symbol_error_total", 3 * HOUR, 1e6), ("link.errors",)),
    "slow port": (
        lambda node, t, part, _: node.set("rate_bytes_per_second", part, t, np.inf, 2.5e10),
        ("nic.degraded",),
    ),
    "host memory": (_grows("node_edac_uncorrectable_errors_total", 0, 1), ("node.memory",)),
    "full disk": (
        lambda node, t, _, __: node.set("node_filesystem_avail_bytes", 0, t, t + 6 * HOUR, 1e6),
        ("storage.full",),
    ),
    "boot": (lambda node, t, _, __: node.boot(t), ("node.reboot",)),
}


def _exporter_restart(node: Machine, t: float, part: int, gpus: int) -> None:
    """Hide an old Xid and an old error for some minutes."""
    node.xids += [(part, 94, -np.inf, t), (part, 94, t + 300, np.inf)]
    node.set("ECC_DBE_VOL_TOTAL", part, -np.inf, np.inf, 2)
    node.set("ECC_DBE_VOL_TOTAL", part, t, t + 300, 0)


def _sticky(node: Machine, t: float, part: int, gpus: int) -> None:
    """Let an Xid from before the record outlast a gap and a change of labels."""
    node.xids.append((part, 79, -np.inf, np.inf))
    node.gaps.append((t, t + 2.5 * HOUR))
    node.new_pod_t = t + 4 * HOUR


def _counter_reset(node: Machine, t: float, part: int, gpus: int) -> None:
    for metric in ("link_downed_total", "symbol_error_total"):
        node.set(metric, part, -np.inf, t, 200)


DECOYS: dict[str, Callable[[Machine, float, int, int], None]] = {
    "exporter restart": _exporter_restart,
    "sticky Xid": _sticky,
    "counter reset": _counter_reset,
    "silent node": lambda node, t, _, __: node.gaps.append((t, t + 5 * HOUR)),
    "port without a cable": lambda node, _, part, __: node.set(
        "state_id", part, -np.inf, np.inf, 1
    ),
    "DCGM's blank": lambda node, t, part, _: node.set(
        "ECC_DBE_VOL_TOTAL", part, t, t + 900, 9223372036854775794
    ),
}


class Site:
    """Nodes with `gpus` GPUs and as many ports, scraped every `step` seconds until `end`."""

    def __init__(self, nodes: int, days: float, step: int, end: float, gpus: int = 8) -> None:
        self.gpus = gpus
        self.end = end
        self.start = end - days * 24 * HOUR
        self.times = np.arange(self.start + 7, end, step)
        self.machines = [Machine(f"gpu-{number:04}", number) for number in range(nodes)]
        self.planted: list[Planted] = []
        #: When Prometheus itself was down.
        self.outages: list[tuple[float, float]] = []
        self._bases: dict[Base, Samples] = {}

    def plant(self, kind: str, node: int, t: float, part: int = 1) -> None:
        machine = self.machines[node]
        if kind in DECOYS:
            DECOYS[kind](machine, t, part, self.gpus)
            return
        plant, faults = FAULTS[kind]
        plant(machine, t, part, self.gpus)
        self.planted.append(Planted(kind, faults, machine.name, t))

    def plant_at_random(self, count: int, seed: int) -> None:
        """Plant faults and decoys on a node each; every second Xid 79 returns two days later."""
        chance = random.Random(seed)  # noqa: S311 - faults, not secrets
        kinds = [*FAULTS, *DECOYS]
        for number, node in enumerate(chance.sample(range(len(self.machines)), count)):
            kind = kinds[number % len(kinds)]
            again = kind == "Xid 79" and number // len(kinds) % 2 == 0
            while True:
                t = chance.uniform(self.start + 2 * HOUR, self.end - 54 * HOUR)
                times = (t, t + 48 * HOUR) if again else (t,)
                if not any(a - 32 * HOUR < x < b + HOUR for a, b in self.outages for x in times):
                    break
            part = chance.randrange(1, self.gpus)
            for when in times:
                self.plant(kind, node, when, part)

    def compare(
        self, found: list[JsonObject], slack_seconds: float = 900
    ) -> tuple[list[Planted], list[JsonObject]]:
        """Return the faults that were missed, and the findings that are none or a second one."""
        missed = []
        extra = list(found)
        for fault in self.planted:
            fitting = (
                incident
                for incident in extra
                if incident["subject"]["node"] == fault.node
                and incident["fault"] in fault.faults
                and 0 <= incident["t"] - fault.t <= slack_seconds
            )
            if (match := next(fitting, None)) is None:
                missed.append(fault)
            else:
                extra.remove(match)
        return missed, extra

    def write(self, folder: Path) -> tuple[int, int]:
        """Write Prometheus's storage; return the numbers of series and of samples."""
        block = Block(self.times)
        courses: dict[object, int] = {}
        rows = []
        for machine in self.machines:
            for labels, base, edits in self.series(machine):
                key = (base, repr(edits))
                if key not in courses:
                    courses[key] = block.add_course(self._values(base, edits))
                rows.append((labels, courses[key]))
        return len(rows), block.write(folder, rows)

    def series(self, node: Machine) -> Iterator[tuple[dict[str, str], Base, list[Edit]]]:
        """Yield the labels of each series of a node, its course, and what happens to that."""
        address = f"10.0.{node.number // 250}.{node.number % 250 + 1}"
        silent = [("set", start, end, GONE) for start, end in (*node.gaps, *self.outages)]

        def edits(metric: str, part: int) -> list[Edit]:
            resets = node.boots if any(word in metric for word in VOLATILE) else ()
            own = node.edits.get((metric, part), [])
            # In order of time, and what hides samples last.
            changes = [*own, *(("reset", t, t, 0) for t in resets)]
            changes.sort(key=lambda change: (np.isnan(change[3]), change[1]))
            return [*changes, *silent]

        pods: list[tuple[dict[str, str], list[Edit]]] = [({"pod": "train-a"}, [])]
        if node.new_pod_t is not None:
            pods = [
                ({"pod": "train-a"}, [("set", node.new_pod_t, np.inf, GONE)]),
                ({"pod": "train-b"}, [("set", -np.inf, node.new_pod_t, GONE)]),
            ]
        for gpu in range(self.gpus):
            for pod, hidden in pods:
                labels = pod | {
                    "job": "dcgm-exporter",
                    "instance": f"{address}:9400",
                    "Hostname": node.name,
                    "gpu": str(gpu),
                    "UUID": f"GPU-{node.number:08x}-{gpu:04x}",
                    "pci_bus_id": f"00000000:{0x18 + 16 * gpu:02X}:00.0",
                    "device": f"nvidia{gpu}",
                    "modelName": "NVIDIA H100 80GB HBM3",
                }
                for metric in (*GAUGES, *GPU_COUNTERS):
                    base = (metric, node.number % LOADS * (metric in GAUGES), gpu % 2)
                    name = {"__name__": f"DCGM_FI_DEV_{metric}"}
                    yield labels | name, base, edits(metric, gpu) + hidden
                for code in {code for xid_gpu, code, _, _ in node.xids if xid_gpu == gpu}:
                    shown = [
                        ("set", a, b, code)
                        for xid_gpu, c, a, b in node.xids
                        if (xid_gpu, c) == (gpu, code)
                    ]
                    name = {"__name__": "DCGM_FI_DEV_XID_ERRORS", "err_code": str(code)}
                    yield labels | name, ("none", 0, 0), shown + silent + hidden
        labels = {"job": "node", "instance": f"{address}:9100"}
        for port in range(self.gpus):
            for metric in PORT_SERIES:
                own = {
                    "__name__": f"node_infiniband_{metric}",
                    "device": f"mlx5_{port}",
                    "port": "1",
                }
                yield labels | own, (metric, 0, 0), edits(metric, port)
        for metric, (_, own) in HOST_SERIES.items():
            yield labels | own | {"__name__": metric}, (metric, 0, 0), edits(metric, 0)
        uname = {"__name__": "node_uname_info", "nodename": node.name}
        yield labels | uname, ("one", 0, 0), silent

    def courses(self, node: Machine) -> Iterator[tuple[dict[str, str], Samples]]:
        """Yield the labels of each series of a node, and its value at each time; NaN: none."""
        for labels, base, edits in self.series(node):
            yield labels, self._values(base, edits)

    def _values(self, base: Base, edits: list[Edit]) -> Samples:
        if base not in self._bases:
            self._bases[base] = np.broadcast_to(self._base(*base), self.times.shape).astype(float)
        values = self._bases[base].copy()
        for how, start, end, value in edits:
            first, stop = np.searchsorted(self.times, (start, end))
            if how == "set":
                values[first:stop] = value
            elif how == "reset":
                values[first:] -= values[first]
            else:
                share = (self.times[first:] - start) / max(end - start, 1e-9)
                values[first:] += np.ceil(value * np.minimum(share, 1))
        return values

    def _base(self, metric: str, load: int, variant: int) -> Samples | float:
        noise = np.random.default_rng([load, variant, len(metric)]).random(len(self.times))
        # Jobs run for hours, with idle times between them.
        busy = np.sin((self.times - self.times[0]) / HOUR / (2 + load) + load) > -0.8
        match metric:
            case "GPU_TEMP":
                return np.asarray(np.where(busy, 62, 31) + np.round(6 * noise), np.float64)
            case "POWER_USAGE":
                watts = np.where(busy, 560 + 130 * noise, 70 + 5 * noise)
                return np.asarray(np.round(watts, 3), np.float64)
            case "GPU_UTIL":
                return np.where(busy, 100 - np.round(6 * noise), 0)
            case "SM_CLOCK":
                return np.where(busy, 1980 - 15 * np.round(8 * noise), 345)
            case "CLOCKS_EVENT_REASONS":
                return np.where(busy, 4 * (noise > 0.7), 1)  # power cap, idle
            case "ECC_SBE_VOL_TOTAL" | "PCIE_REPLAY_COUNTER":
                return np.cumsum(noise < 3 * (self.times[1] - self.times[0]) / (24 * HOUR))
        constants = PORT_SERIES | {name: series[0] for name, series in HOST_SERIES.items()}
        return (constants | {"one": 1, "none": GONE}).get(metric, 0)


@contextmanager
def prometheus(folder: Path, *flags: str, config: str = "") -> Iterator[tuple[str, int]]:
    """Run Prometheus on the storage in `folder`/data; yield its address and process id."""
    (folder / "prometheus.yml").write_text(config)
    log = folder / "prometheus.log"
    command = [
        "prometheus",
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/data",
        "--storage.tsdb.retention.time=10y",
        "--web.listen-address=127.0.0.1:0",
        *flags,
    ]
    with log.open("w") as output, subprocess.Popen(command, stderr=output) as server:
        try:
            while "Server is ready" not in (text := log.read_text()) or not (
                address := re.search(r'msg="Listening on" address=(\S+)', text)
            ):
                assert server.poll() is None, text
                time.sleep(0.05)
            yield f"http://{address[1]}", server.pid
        finally:
            server.kill()

"""The metrics of the demo's emulated agents, so that Prometheus and Grafana have data to show.

Each node has a loopback address of its own, and an endpoint with the metrics that the dashboards
use. Job metrics come from the agent's own code; the hardware's values are invented here.
"""

import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, Literal

from aiohttp import web

from collectors.agent.base.metrics import MetricFamily, MetricsExposition, metric_family
from collectors.agent.jobs.job_metrics import JobMetrics
from outrider import __version__
from outrider.model.coverage import COLLECTORS
from outrider.parsers.scrapes.dcgm import field_names

#: The name of a metric without `outrider_`, its labels, and its value.
Sample = tuple[str, dict[str, str], float]
#: A fault that ends by itself.
PassingFault = Literal["hot_gpu", "hung_mount", "lost_witness"]

GPUS: Final = 8
MOUNT: Final = "/shared"
WITNESSES: Final = ("w1", "w2", "w3")
#: The readings of the GPU that overheats, which is a node's first.
HOT_CELSIUS: Final = 91
HOT_MHZ: Final = 1110
NIC: Final = {"nic": "mlx5_0", "port": "1"}
#: Every node with a multiple of this number has a worn cable and memory, far below any limit.
WORN_EVERY: Final = 25
#: So many nodes also show the series of dcgm-exporter and node_exporter.
WITH_EXPORTERS: Final = 8
_GIB: Final = 1 << 30
#: Fields of DCGM that are 0 on every GPU.
_RESTING_FIELDS: Final = (
    *("ECC_SBE_VOL_TOTAL", "PCIE_REPLAY_COUNTER"),
    *("ROW_REMAP_PENDING", "ROW_REMAP_FAILURE", "UNCORRECTABLE_REMAPPED_ROWS"),
    "NVLINK_RECOVERY_ERROR_COUNT_TOTAL",
)
#: Counters of a port -> their growth a second on a worn cable.
_PORT_EVENTS: Final = {
    "symbol_error": 0.01,
    "link_downed": 0.0,
    "local_ack_timeout_err": 0.02,
    "port_xmit_wait": 900.0,
    "fec_corrected_blocks": 40.0,
    "fec_uncorrectable_blocks": 0.0,
}


@dataclass
class EmulatedAgent:
    """What the scrape of one node shows.

    Attributes:
        is_busy: returns whether a job computes on the node.
        xids: (bus address, code) -> how often it was logged.
        lost_gpus: those that have fallen off the bus.
        uncorrected: GPU -> its uncorrected memory errors.
        passing: when each passing fault ends, on the monotonic clock.
    """

    node: str
    number: int
    is_busy: Callable[[], bool]
    xids: Counter[tuple[str, int]] = field(default_factory=Counter)
    lost_gpus: set[int] = field(default_factory=set)
    uncorrected: Counter[int] = field(default_factory=Counter)
    is_port_down: bool = False
    passing: dict[PassingFault, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.jobs = JobMetrics(self.node, time.monotonic)
        self._began = time.monotonic()
        self._metrics = MetricsExposition(0.0)
        self._metrics.sources += [self._families]

    def repair(self) -> None:
        """Let the node come back from its repair, with a new agent."""
        self.xids.clear()
        self.lost_gpus.clear()
        self.uncorrected.clear()
        self.is_port_down = False
        self.jobs = JobMetrics(self.node, time.monotonic)

    def witnesses(self) -> tuple[str, ...]:
        """Return the witnesses that it reaches."""
        return WITNESSES[:-1] if "lost_witness" in self.passing else WITNESSES

    def is_hot(self, gpu: int) -> bool:
        """Return whether a GPU overheats."""
        return gpu == 0 and "hot_gpu" in self.passing

    def render(self) -> bytes:
        """Return the scrape as it is now."""
        lines = self._exporter_lines() if self.number < WITH_EXPORTERS else ()
        return self._metrics.render() + "".join(lines).encode()

    @property
    def _wear(self) -> float:
        """Seconds for which its counters of small errors have grown."""
        return (time.monotonic() - self._began) * (self.number % WORN_EVERY == 0)

    def _load(self, gpu: int) -> float:
        return (0.96 + 0.04 * math.sin(time.monotonic() / 7 + gpu + self.number)) * self.is_busy()

    def _families(self) -> Iterator[MetricFamily]:
        found: dict[str, list[tuple[dict[str, str], float]]] = defaultdict(list)
        for part in (self._agent, self._host, self._gpus, self._port):
            for name, labels, value in part():
                found[f"outrider_{name}"].append(({"node": self.node, **labels}, float(value)))
        found["outrider_build_info"] = [({"version": __version__, "component": "agent"}, 1.0)]
        yield from (metric_family(name, samples) for name, samples in found.items())
        yield from self.jobs.families()

    def _agent(self) -> Iterator[Sample]:
        yield "agent_lag_seconds", {}, 0.001
        for name in ("signals_dropped", "failures", "child_restarts"):
            yield f"agent_{name}_total", {}, 0
        for witness in WITNESSES:
            yield "agent_witness_up", {"witness": witness}, witness in self.witnesses()
        values = {"supported": 1, "success": 1, "errors_total": 0, "age_seconds": 2}
        for collector, *_ in COLLECTORS.values():
            for name, value in {**values, "duration_seconds": 0.004}.items():
                yield f"collector_{name}", {"collector": collector}, value

    def _host(self) -> Iterator[Sample]:
        load = self._load(0)
        yield "host_load", {}, 1 + 40 * load
        yield "host_clock_error_seconds", {}, 0.002
        yield "host_boot_seconds", {}, 30 * 86_400 + time.monotonic() - self._began
        yield "host_pressure_seconds_total", {"resource": "io", "kind": "some"}, self._wear / 100
        yield "host_memory_bytes", {"kind": "total"}, 2048 * _GIB
        yield "host_memory_bytes", {"kind": "available"}, (2000 - 900 * load) * _GIB
        yield "host_edac_errors_total", {"controller": "0", "kind": "corrected"}, self._wear // 600
        yield "host_disk_free_ratio", {"mount": "/scratch"}, 0.6
        yield "storage_probe_ok", {"mount": MOUNT}, "hung_mount" not in self.passing
        yield "storage_probe_seconds", {"mount": MOUNT}, 0.003 + 0.004 * load
        yield "rank_processes", {"state": "running"}, GPUS * self.is_busy()
        yield "kernel_events_total", {"event": "xid"}, self.xids.total()
        for (pci, code), count in self.xids.items():
            yield "gpu_xid_errors_total", {"pci": pci, "xid": str(code)}, count

    def _gpus(self) -> Iterator[Sample]:
        yield "gpus", {}, GPUS - len(self.lost_gpus)
        yield "gpus_expected", {}, GPUS
        for gpu in sorted({*range(GPUS)} - self.lost_gpus):
            own = {"gpu": str(gpu), "uuid": f"GPU-{self.node}-{gpu}"}
            load, wear = self._load(gpu), self._wear * (gpu == 0)
            values = {
                "temperature_celsius": round(32 + gpu + 33 * load),
                "power_watts": round(75 + 580 * load),
                "utilization_ratio": round(load, 2),
                "memory_used_bytes": 71 * _GIB * self.is_busy(),
                "memory_bytes": 80 * _GIB,
                "sm_clock_hertz": 1.98e9 if load else 3.45e8,
                "sm_clock_max_hertz": 1.98e9,
                "nvlinks_down": 0,
                "pcie_replays_total": wear // 900,
                "pcie_width": 16,
                "pcie_width_max": 16,
            }
            if self.is_hot(gpu):
                values |= {"temperature_celsius": HOT_CELSIUS, "sm_clock_hertz": HOT_MHZ * 1e6}
            yield from ((f"gpu_{name}", own, value) for name, value in values.items())
            yield "gpu_throttled", own | {"reason": "sw_power_cap"}, load > 0.99
            yield "gpu_throttled", own | {"reason": "hw_thermal"}, self.is_hot(gpu)
            yield "gpu_nvlink_errors_total", own | {"kind": "replay"}, wear // 30
            for kind, count in (("corrected", wear // 20), ("uncorrected", self.uncorrected[gpu])):
                yield "gpu_ecc_errors_total", own | {"kind": kind, "where": "dram"}, count
            is_pending = gpu == 0 and any(code == 63 for _, code in self.xids)
            for kind, count in (("pending", is_pending), ("failed", 0)):
                yield "gpu_remapped_rows", own | {"kind": kind}, count

    def _port(self) -> Iterator[Sample]:
        lane, is_worn = NIC | {"lane": "0"}, self._wear > 0
        yield "port_up", NIC, not self.is_port_down
        yield "port_rate_bytes_per_second", NIC, 5e10
        yield "port_carrier_changes_total", {"nic": NIC["nic"]}, self.is_port_down
        yield "port_fec_mode", NIC | {"mode": "rs"}, 1
        yield "port_fec_events_total", lane | {"kind": "corrected_blocks"}, 40 * self._wear
        for counter, rate in _PORT_EVENTS.items():
            yield "port_events_total", NIC | {"counter": counter}, rate * self._wear
        yield "nic_temperature_celsius", {"nic": NIC["nic"], "sensor": "asic"}, 58
        if self.number % WORN_EVERY == 1:  # a copper cable
            yield "module_supported", NIC, 0
            return
        if is_worn:
            yield "module_flag", NIC | {"flag": "receive_power_low_warning"}, 1
        if self.is_port_down:
            yield "module_flag", NIC | {"flag": "receive_power_low_alarm"}, 1
        module = {"kind": "OSFP", "vendor": "demo", "part": "emulated", "serial": self.node}
        yield "module_info", NIC | module, 1
        yield "module_supported", NIC, 1
        yield "module_temperature_celsius", NIC, 61 if is_worn else 49
        yield "module_supply_volts", NIC, 3.3
        yield "module_laser_bias_amperes", lane, 0.008
        yield "module_transmit_power_watts", lane, 0.0012
        yield "module_receive_power_watts", lane, 0.0004 if is_worn else 0.001

    def _exporter_lines(self) -> Iterator[str]:
        last_xid = next((code for _, code in reversed(self.xids)), 0)
        for gpu in sorted({*range(GPUS)} - self.lost_gpus):
            load = self._load(gpu)
            fields = dict.fromkeys(_RESTING_FIELDS, 0) | {
                "GPU_TEMP": round(32 + gpu + 33 * load),
                "POWER_USAGE": round(75 + 580 * load),
                "GPU_UTIL": round(100 * load),
                "SM_CLOCK": 1980 if load else 345,
                "XID_ERRORS": last_xid * (gpu == 0),
                "ECC_DBE_VOL_TOTAL": self.uncorrected[gpu],
            }
            if self.is_hot(gpu):
                fields |= {"GPU_TEMP": HOT_CELSIUS, "SM_CLOCK": HOT_MHZ}
            labels = f'gpu="{gpu}",UUID="GPU-{self.node}-{gpu}",Hostname="{self.node}"'
            yield from (f"{field_names(name)[0]}{{{labels}}} {x}\n" for name, x in fields.items())
        port, disk = 'device="mlx5_0",port="1"', 'mountpoint="/scratch",fstype="xfs"'
        yield f'node_uname_info{{nodename="{self.node}"}} 1\n'
        yield f"node_infiniband_state_id{{{port}}} {1 if self.is_port_down else 4}\n"
        yield f"node_infiniband_link_downed_total{{{port}}} {self.is_port_down:d}\n"
        yield f"node_infiniband_symbol_error_total{{{port}}} {self._wear // 100}\n"
        yield 'node_edac_uncorrectable_errors_total{controller="0"} 0\n'
        yield f"node_filesystem_avail_bytes{{{disk}}} 6e12\n"
        yield f"node_filesystem_size_bytes{{{disk}}} 1e13\n"


def node_address(number: int) -> str:
    """Return the loopback address of an emulated node."""
    return f"127.1.{number // 250}.{number % 250 + 1}"


@contextlib.asynccontextmanager
async def serving(
    agents: list[EmulatedAgent], port: int, is_silent: Callable[[str], bool]
) -> AsyncIterator[None]:
    """Serve the metrics of each agent at its node's address. A silent node's scrape fails."""
    by_address = {node_address(agent.number): agent for agent in agents}

    async def page(request: web.Request) -> web.Response:
        assert request.transport is not None
        agent = by_address[request.transport.get_extra_info("sockname")[0]]
        if is_silent(agent.node):
            return web.Response(status=503)
        return web.Response(body=agent.render(), content_type="text/plain")

    application = web.Application()
    application.router.add_get("/metrics", page)
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    try:
        for address in by_address:
            await web.TCPSite(runner, address, port).start()
        yield
    finally:
        await runner.cleanup()

"""The dashboard "Node and GPU": all readings of one node."""

from typing import Final

from alerts.rules.recording import event_increase
from dashboards.grafana.boards.shared import open_incidents
from dashboards.grafana.layout import cluster, node, store
from dashboards.grafana.panels import (
    AMBER,
    GREEN,
    RED,
    SITE,
    ZERO_EXPECTED,
    Board,
    Chart,
    Number,
    state_timeline,
)

_NODE: Final = f'{SITE},node="$node"'
_STEP: Final = "$__rate_interval"


def _of(metric: str) -> str:
    return f"outrider_{metric}{{{_NODE}}}"


def _more(metric: str) -> str:
    return f"increase({_of(metric)}[{_STEP}])"


def _per_gpu(expr: str) -> dict[str, str]:
    return {"gpu {{gpu}}": f"max by (gpu) ({expr})"}


_XIDS: Final = event_increase(_of("gpu_xid_errors_total"), _STEP)
_GPU_AT: Final = f"topk by (pci) (1, {_of('gpu_info')})"
_NUMBERS: Final = (
    Number("GPUs", "GPUs that the driver lists.", f"sum({_of('gpus')})"),
    Number(
        "GPUs missing",
        "Expected GPUs that the driver does not list.",
        f"sum({_of('gpus_expected')} - {_of('gpus')})",
        ZERO_EXPECTED,
    ),
    Number(
        "Hottest GPU",
        "GPUs throttle above their limit, about 87 to 90 °C.",
        f"max({_of('gpu_temperature_celsius')})",
        ((None, GREEN), (80, AMBER), (87, RED)),
        "celsius",
    ),
    Number(
        "Rows not remapped",
        "Memory rows that could not be remapped: replace the card.",
        f'sum(outrider_gpu_remapped_rows{{{_NODE},kind="failed"}})',
        ZERO_EXPECTED,
    ),
    Number(
        "Rows pending reset",
        "Memory rows that are remapped at the next GPU reset.",
        f'sum(outrider_gpu_remapped_rows{{{_NODE},kind="pending"}})',
        ((None, GREEN), (1, AMBER)),
    ),
    Number(
        "NVLinks down",
        "Inactive links between GPUs.",
        f"sum({_of('gpu_nvlinks_down')})",
        ZERO_EXPECTED,
    ),
    Number(
        "Uptime",
        "Time since the node booted.",
        f"max({_of('host_boot_seconds')})",
        unit="s",
    ),
    Number(
        "Failing collectors",
        "Collectors whose last reading failed. The state of the components that they monitor is "
        "unknown.",
        f"count({_of('collector_success')} == 0) or vector(0)",
        ZERO_EXPECTED,
    ),
)
_ERRORS: Final = (
    Chart(
        "XID errors",
        "Errors reported by the driver, by code. Meaning: `outrider explain xid N`.",
        {
            "gpu {{gpu}} {{pci}} xid {{xid}}": (
                f"sum by (pci, xid) ({_XIDS}) * on (pci) group_left (gpu) {_GPU_AT} "
                f"or on (pci, xid) sum by (pci, xid) ({_XIDS})"
            )
        },
        points=True,
    ),
    Chart(
        "ECC errors",
        "Since the driver was loaded. A single uncorrected error is a fault.",
        {
            "gpu {{gpu}} {{kind}} {{where}}": (
                f"sum by (gpu, kind, where) ({_of('gpu_ecc_errors_total')})"
            )
        },
    ),
    Chart(
        "Remapped rows",
        "Pending rows need a GPU reset, failed ones a new card.",
        {"gpu {{gpu}} {{kind}}": f"sum by (gpu, kind) ({_of('gpu_remapped_rows')})"},
    ),
    Chart(
        "NVLink errors",
        "Replays are harmless. A growing number of recoveries or CRC errors indicates a faulty "
        "link.",
        {"gpu {{gpu}} {{kind}}": f"sum by (gpu, kind) ({_more('gpu_nvlink_errors_total')})"},
    ),
    Chart(
        "PCIe replays",
        "Retransmitted packets. Steady growth indicates a faulty slot, riser or card.",
        {"gpu {{gpu}}": f"sum by (gpu) ({_more('gpu_pcie_replays_total')})"},
    ),
    Chart(
        "PCIe lanes missing",
        "Maximum minus active lanes. An idle GPU may use a lower PCIe generation, but not fewer "
        "lanes.",
        _per_gpu(f"{_of('gpu_pcie_width_max')} - {_of('gpu_pcie_width')}"),
    ),
)
_CLOCKS: Final = (
    Chart(
        "SM clock",
        "Share of the maximum clock.",
        _per_gpu(f"{_of('gpu_sm_clock_hertz')} / {_of('gpu_sm_clock_max_hertz')}"),
        "percentunit",
        maximum=1.0,
    ),
    Chart("Temperature", "GPU temperature.", _per_gpu(_of("gpu_temperature_celsius")), "celsius"),
    Chart(
        "Power",
        "GPU power. A low clock is often due to the power limit.",
        _per_gpu(_of("gpu_power_watts")),
        "watt",
    ),
    Chart(
        "Utilisation",
        "Share of time in which the GPU runs a kernel. A hung collective shows 100 % at low power.",
        _per_gpu(_of("gpu_utilization_ratio")),
        "percentunit",
        maximum=1.0,
    ),
    Chart(
        "GPU memory",
        "Share of the GPU memory in use.",
        _per_gpu(f"{_of('gpu_memory_used_bytes')} / {_of('gpu_memory_bytes')}"),
        "percentunit",
        maximum=1.0,
    ),
)
_HOST: Final = (
    Chart(
        "Pressure stall",
        "Share of time in which tasks waited for CPU, memory or disk.",
        {
            "{{resource}} {{kind}}": (
                f"sum by (resource, kind) (rate({_of('host_pressure_seconds_total')}[{_STEP}]))"
            )
        },
        "percentunit",
    ),
    Chart(
        "Memory",
        "Host memory.",
        {"{{kind}}": f"max by (kind) ({_of('host_memory_bytes')})"},
        "bytes",
    ),
    Chart(
        "Memory errors",
        "Host memory errors, as counted by the memory controller.",
        {
            "controller {{controller}} {{kind}}": (
                f"sum by (controller, kind) ({_more('host_edac_errors_total')})"
            )
        },
    ),
    Chart(
        "Storage probes",
        "Duration of the last successful probe of each mount. A hanging probe has no new value.",
        {"{{mount}}": f"max by (mount) ({_of('storage_probe_seconds')})"},
        "s",
    ),
    Chart(
        "Disk free",
        "Free share of each local file system.",
        {"{{mount}}": f"min by (mount) ({_of('host_disk_free_ratio')})"},
        "percentunit",
    ),
    Chart(
        "Rank processes",
        "Local ranks by process state. A process that stays in the state `disk` indicates hung "
        "storage or a hung driver.",
        {"{{state}}": f"sum by (state) ({_of('rank_processes')})"},
    ),
    Chart(
        "Clock error",
        "Maximum error of the wall clock, as the kernel estimates it.",
        {"error": f"max({_of('host_clock_error_seconds')})"},
        "s",
    ),
    Chart(
        "Load",
        "Running and waiting processes, one-minute average.",
        {"load": f"max({_of('host_load')})"},
    ),
    Chart(
        "Agent delay",
        "Delay of the agent's event loop.",
        {"lag": f"max({_of('agent_lag_seconds')})"},
        "s",
    ),
)


def board() -> Board:
    dashboard = Board(
        uid="outrider-node",
        title="Outrider / Node and GPU",
        description=(
            "GPU errors, memory, links, clocks and throttling; host, storage, processes and agent."
        ),
        variables=(store(), cluster(), node(several=False)),
        own_incidents=_of("incident_open"),
    )
    dashboard.row("Now")
    dashboard.numbers(3, *_NUMBERS)
    dashboard.add(open_incidents("Open incidents", ',node="$node"'), 24, 6)
    dashboard.row("GPU errors")
    dashboard.charts(8, 8, *_ERRORS)
    dashboard.row("Clocks, temperature, power")
    dashboard.charts(8, 8, *_CLOCKS)
    reasons = f"max by (gpu, reason) ({_of('gpu_throttled')}) > 0"
    about = "Reasons by GPU. Heat and a power brake are faults, idle is not."
    dashboard.add(
        state_timeline(
            "Throttling",
            about,
            "gpu {{gpu}} {{reason}}",
            reasons,
            {"1": ("throttled", AMBER)},
        ),
        8,
        8,
    )
    dashboard.row("Host, storage, processes")
    dashboard.charts(8, 8, *_HOST)
    about = "Age of the node's newest heartbeat at the leading witness."
    age = {"age": f"min({_of('heartbeat_age_seconds')})"}
    dashboard.charts(24, 6, Chart("Heartbeat age", about, age, "s"))
    return dashboard

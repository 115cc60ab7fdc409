"""The dashboard "Exporters": the series of dcgm-exporter and node_exporter, without agents.

These series have no label `site`, and no label that names the node at every site. So they are
selected by their scrape target, and by the label `cluster` where the store has one.
"""

from typing import Any, Final

from dashboards.grafana.boards.shared import KEEP, open_incidents
from dashboards.grafana.layout import choice, cluster, store
from dashboards.grafana.panels import (
    AMBER,
    GREEN,
    RED,
    SITE,
    ZERO_EXPECTED,
    Board,
    Chart,
    Number,
    TableColumn,
    table_panel,
)
from outrider.parsers.scrapes.dcgm import field_names

_STEP: Final = "$__rate_interval"
_KEEP: Final = "&${scope:queryparam}" + KEEP
_SCOPE: Final = 'cluster=~"$scope"'
_HERE: Final = "/d/outrider-exporters?var-"
_TO_GPUS: Final = ("Its GPUs", _HERE + "dcgm=${__data.fields.instance}&${host:queryparam}" + _KEEP)
_TO_HOST: Final = ("Its host", _HERE + "host=${__data.fields.instance}&${dcgm:queryparam}" + _KEEP)
#: A default field that DCGM has not renamed.
_ANY_GPU: Final = "DCGM_FI_DEV_SM_CLOCK"
#: dcgm-exporter calls its machine `Hostname`, newer versions `hostname`.
_BY_GPU_NODE: Final = "by (cluster, instance, Hostname, hostname)"


def _nodes(state: str) -> str:
    return f'sum(max by (site, state) (outrider_nodes{{{SITE},state=~"{state}"}}))'


def _gpu(field: str, where: str = f'{_SCOPE},instance="$dcgm"') -> str:
    """Return the series of a DCGM field under its earlier name and that of DCGM 4.6."""
    return f"({' or '.join(f'{name}{{{where}}}' for name in field_names(field))})"


def _host(metric: str, more: str = "") -> str:
    return f'node_{metric}{{{_SCOPE},instance="$host"{more}}}'


def _per_gpu(expr: str, what: str = "") -> dict[str, str]:
    return {f"gpu {{{{gpu}}}} {what}".strip(): f"max by (gpu) ({expr})"}


def _per_port(expr: str, what: str = "") -> dict[str, str]:
    return {f"{{{{device}}}}/{{{{port}}}} {what}".strip(): f"max by (device, port) ({expr})"}


def _gpu_growth(field: str) -> str:
    where = f'{_SCOPE},instance="$dcgm"'
    return " or ".join(_more(f"{name}{{{where}}}") for name in field_names(field))


def _more(selector: str) -> str:
    return f"increase({selector}[{_STEP}])"


_NUMBERS: Final = (
    Number(
        "Without an agent, no fault seen",
        "Nodes that are monitored only through their exporters. Exporters do not reveal node "
        "loss, kernel messages or jobs, so these nodes do not count as healthy.",
        _nodes("agentless"),
    ),
    Number(
        "Not seen",
        "Nodes without an agent whose exporter metrics are missing, or cannot be read or "
        "evaluated.",
        _nodes("unknown"),
        ((None, GREEN), (1, AMBER)),
    ),
    Number(
        "With a fault",
        "Nodes with a confirmed fault, with or without an agent, and those in quarantine.",
        _nodes("lost|fault|quarantined"),
        ZERO_EXPECTED,
    ),
)
_GPUS: Final = (
    Chart(
        "Last Xid",
        "The last Xid code is shown until the exporter restarts. There may be no series before "
        "the first Xid. To look up a code, run `outrider explain xid N`.",
        _per_gpu(_gpu("XID_ERRORS")),
        "none",
    ),
    Chart(
        "ECC errors",
        "Since the driver was loaded. A single uncorrected error is a fault.",
        _per_gpu(_gpu("ECC_DBE_VOL_TOTAL"), "uncorrected")
        | _per_gpu(_gpu("ECC_SBE_VOL_TOTAL"), "corrected"),
    ),
    Chart(
        "Remapped rows",
        "Pending rows need a GPU reset, failed ones a new card.",
        _per_gpu(_gpu("ROW_REMAP_PENDING"), "pending")
        | _per_gpu(_gpu("ROW_REMAP_FAILURE"), "failed")
        | _per_gpu(_gpu("UNCORRECTABLE_REMAPPED_ROWS"), "uncorrected"),
    ),
    Chart(
        "NVLink and PCIe errors",
        "Growing NVLink recoveries show a faulty link, and steady PCIe replays a faulty slot.",
        _per_gpu(_gpu_growth("NVLINK_RECOVERY_ERROR_COUNT_TOTAL"), "NVLink")
        | _per_gpu(_gpu_growth("PCIE_REPLAY_COUNTER"), "PCIe"),
    ),
    Chart("Temperature", "GPU temperature.", _per_gpu(_gpu("GPU_TEMP")), "celsius"),
    Chart(
        "SM clock",
        "A GPU that works at a lower clock than its peers slows the job.",
        _per_gpu(f"{_gpu('SM_CLOCK')} * 1e6"),
        "hertz",
    ),
    Chart("Power", "GPU power.", _per_gpu(_gpu("POWER_USAGE")), "watt"),
    Chart(
        "Utilisation",
        "Share of time in which the GPU runs a kernel. A hung collective shows 100 % at low power.",
        _per_gpu(_gpu("GPU_UTIL")),
        "percent",
        maximum=100,
    ),
)
_DISKS: Final = ',fstype!~"tmpfs|overlay|squashfs|ramfs"'
_HOST: Final = (
    Chart(
        "Port state",
        "State of each RDMA port: 1 is down, 4 is active.",
        _per_port(_host("infiniband_state_id")),
        low=True,
    ),
    Chart(
        "Port errors",
        "Times that a link went down, and symbol errors.",
        _per_port(_more(_host("infiniband_link_downed_total")), "down")
        | _per_port(_more(_host("infiniband_symbol_error_total")), "symbol"),
    ),
    Chart(
        "Uncorrected memory errors",
        "Host memory errors since the boot, as counted by the memory controller.",
        {
            "controller {{controller}}": (
                f"max by (controller) ({_host('edac_uncorrectable_errors_total')})"
            )
        },
    ),
    Chart(
        "Disk free",
        "Free share of each file system.",
        {
            "{{mountpoint}}": (
                f"min by (mountpoint) ({_host('filesystem_avail_bytes', _DISKS)}"
                f" / {_host('filesystem_size_bytes', _DISKS)})"
            )
        },
        "percentunit",
        low=True,
        maximum=1,
    ),
)


def board() -> Board:
    dashboard = Board(
        uid="outrider-exporters",
        title="Outrider / Exporters",
        description="Nodes without an agent, by the series of dcgm-exporter and node_exporter.",
        variables=(
            store(),
            cluster(),
            choice("scope", "Label cluster", f"label_values({_ANY_GPU}, cluster)"),
            _target("dcgm", "dcgm-exporter", _ANY_GPU),
            _target("host", "node_exporter", "node_uname_info"),
        ),
    )
    dashboard.row("Now")
    dashboard.numbers(8, *_NUMBERS)
    dashboard.add(open_incidents("Open incidents", ""), 24, 6)
    dashboard.row("All exporters of the store")
    dashboard.add(_gpu_nodes(), 14, 9)
    dashboard.add(_hosts(), 10, 9)
    dashboard.row("GPUs of the selected dcgm-exporter")
    dashboard.charts(6, 8, *_GPUS)
    dashboard.row("Ports and host of the selected node_exporter")
    dashboard.charts(6, 8, *_HOST)
    return dashboard


def _target(name: str, label: str, metric: str) -> Any:
    query = f"label_values({metric}{{{_SCOPE}}}, instance)"
    return choice(name, label, query, several=False, everything=False)


def _gpu_nodes() -> Any:
    temperature = _gpu("GPU_TEMP", _SCOPE)
    per_gpu = f"max by (cluster, instance, Hostname, hostname, gpu) {temperature}"
    queries = (
        f"count {_BY_GPU_NODE} ({per_gpu})",
        f"max {_BY_GPU_NODE} {temperature}",
        f"max {_BY_GPU_NODE} {_gpu('XID_ERRORS', _SCOPE)}",
        f"sum {_BY_GPU_NODE} {_gpu('ECC_DBE_VOL_TOTAL', _SCOPE)}",
    )
    columns = (
        TableColumn("cluster", "cluster"),
        TableColumn("instance", "instance", link=_TO_GPUS),
        TableColumn("Hostname", "Hostname"),
        TableColumn("hostname", "hostname"),
        TableColumn("Value #A", "GPUs"),
        TableColumn(
            "Value #B", "hottest", "celsius", steps=((None, GREEN), (80, AMBER), (87, RED))
        ),
        TableColumn("Value #C", "highest Xid shown", "none"),
        TableColumn("Value #D", "uncorrected ECC", steps=ZERO_EXPECTED),
    )
    about = "An empty cell is unknown: the exporter has no such series."
    return table_panel("dcgm-exporters", about, queries, columns)


def _hosts() -> Any:
    names = f"max by (cluster, instance, nodename) (node_uname_info{{{_SCOPE}}})"
    states = f"max by (cluster, instance, device, port) (node_infiniband_state_id{{{_SCOPE}}})"
    # The names are the side with many series: an address may have several, and no join fails.
    named = f"* on (cluster, instance) group_right () {names}"
    queries = (
        names,
        f"count by (cluster, instance) ({states}) {named}",
        f"sum by (cluster, instance) ({states} >= bool 4) {named}",
    )
    columns = (
        TableColumn("cluster", "cluster"),
        TableColumn("instance", "instance", link=_TO_HOST),
        TableColumn("nodename", "node"),
        TableColumn("Value #B", "RDMA ports"),
        TableColumn("Value #C", "active"),
    )
    about = "A port without a cable is not active either. An empty cell is unknown."
    return table_panel("node_exporters", about, queries, columns)

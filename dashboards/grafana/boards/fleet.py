"""The dashboard "Fleet": health by rack and switch, incidents, worst nodes, coverage."""

from typing import Final

from dashboards.grafana.boards.shared import (
    FULL_SHARE,
    NOT_ZERO,
    SWITCH,
    open_incidents,
    top_nodes,
)
from dashboards.grafana.layout import cluster, store
from dashboards.grafana.panels import (
    AMBER,
    GREEN,
    RED,
    SITE,
    ZERO_EXPECTED,
    Board,
    Chart,
    Number,
    Steps,
    TableColumn,
    bar_gauge,
    table_panel,
)


def _nodes(state: str) -> str:
    return f'sum(max by (site) (outrider_nodes{{{SITE},state="{state}"}}))'


def _gpus(state: str) -> str:
    return f'sum(max by (site) (outrider_training_gpus{{{SITE},state="{state}"}}))'


_TRAINING: Final = (
    Number(
        "GPUs in running jobs",
        "GPUs of running jobs, as shown by `outrider status`.",
        _gpus("running"),
        ((None, GREEN),),
    ),
    Number("GPUs idle", "GPUs of jobs that are down or restarting.", _gpus("idle"), ZERO_EXPECTED),
    Number(
        "Nodes without an agent",
        "Their exporters show no fault, and nothing else is known. See the dashboard Exporters.",
        _nodes("agentless"),
    ),
)
_HEARTBEATS: Final = Chart(
    "Oldest heartbeats",
    "Time since the leading witness last received a heartbeat, for the five nodes where it is "
    "longest.",
    {"{{node}}": f"topk(5, min by (node) (outrider_heartbeat_age_seconds{{{SITE}}}))"},
    "s",
)
_NUMBERS: Final = (
    Number(
        "Nodes healthy",
        "Nodes without a suspicion or an incident.",
        _nodes("healthy"),
        ((None, GREEN),),
    ),
    Number(
        "Nodes suspect",
        "Suspected by at least one witness, not confirmed.",
        _nodes("suspect"),
        ((None, GREEN), (1, AMBER)),
    ),
    Number(
        "Nodes lost",
        "Nodes that cannot run jobs because of a confirmed fault, as shown in the console.",
        _nodes("lost"),
        ZERO_EXPECTED,
    ),
    Number(
        "Spares free",
        "Spare nodes that are unused, healthy and sending heartbeats. If there are none, a job "
        "that loses a node has to wait.",
        f"sum(max by (site) (outrider_spares_free{{{SITE}}}))",
        NOT_ZERO,
    ),
    Number(
        "Open incidents",
        "Confirmed incidents that have not ended.",
        f"sum(fault:outrider_incident_open:sum{{{SITE}}}) or vector(0)",
        ZERO_EXPECTED,
    ),
    Number(
        "Brake",
        "1 while all actions are on hold (mass failure, too little data, paused by an operator).",
        f"max(outrider_brake{{{SITE}}})",
        ZERO_EXPECTED,
    ),
    Number(
        "GPUs missing",
        "Expected GPUs that the driver does not list.",
        f"sum(site:outrider_gpus_missing:sum{{{SITE}}})",
        ZERO_EXPECTED,
    ),
    Number(
        "Nodes reporting",
        "Share of agents that Prometheus can scrape.",
        f"sum(rack:up:sum{{{SITE}}}) / sum(rack:up:count{{{SITE}}})",
        FULL_SHARE,
        "percentunit",
    ),
)
#: Throttling reasons that are faults; a software power limit is not.
_HEAT: Final = 'reason=~".*(thermal|brake|hw_slowdown).*"'
#: Title, description, expression, heading of the value.
_OFFENDERS: Final[tuple[tuple[str, str, str, str], ...]] = (
    (
        "Nodes by open incidents",
        "Nodes with the most open incidents.",
        f"node:outrider_incident_open:sum{{{SITE}}}",
        "incidents",
    ),
    (
        "XIDs in an hour",
        "Nodes whose GPU driver reported the most errors in an hour.",
        f"sum by (node) (node:outrider_gpu_xid_errors:increase1h{{{SITE}}})",
        "XIDs",
    ),
    (
        "Uncorrected ECC in an hour",
        "Nodes with uncorrected GPU memory errors in an hour.",
        f"node:outrider_gpu_ecc_uncorrected:increase1h{{{SITE}}}",
        "errors",
    ),
    (
        "Carrier changes in an hour",
        "Nodes whose ports changed between up and down most often.",
        f"node:outrider_port_carrier_changes:increase1h{{{SITE}}}",
        "changes",
    ),
    (
        "NVLink errors in an hour",
        "Nodes with the most NVLink errors in an hour.",
        f"node:outrider_gpu_nvlink_errors:increase1h{{{SITE}}}",
        "errors",
    ),
    (
        "Throttled GPUs",
        "Nodes by GPUs throttled by heat or a power brake. A software power limit is not a fault.",
        f"sum by (node) (node:outrider_gpu_throttled:sum{{{SITE},{_HEAT}}})",
        "GPUs",
    ),
)
_WORKING: Final = f"sum by (collector) (collector:outrider_collector_success:sum{{{SITE}}})"
_SUPPORTED: Final = f"sum by (collector) (collector:outrider_collector_supported:sum{{{SITE}}})"


def board() -> Board:
    dashboard = Board(
        uid="outrider-fleet",
        title="Outrider / Fleet",
        description="Health by rack and switch, open incidents, worst nodes, monitoring coverage.",
        variables=(store(), cluster()),
    )
    _now(dashboard)
    _places(dashboard)
    _offenders(dashboard)
    _coverage(dashboard)
    return dashboard


def _now(dashboard: Board) -> None:
    dashboard.row("Now")
    dashboard.numbers(4, *_TRAINING)
    dashboard.charts(12, 4, _HEARTBEATS)
    dashboard.numbers(3, *_NUMBERS)
    dashboard.add(open_incidents("Open incidents", ""), 14, 9)
    nodes = f"sum by (state) (max by (site, state) (outrider_nodes{{{SITE}}}))"
    dashboard.charts(
        10,
        9,
        Chart(
            "Nodes by state",
            "As the leading witness reports them.",
            {"{{state}}": nodes},
            stacked=True,
        ),
    )


def _places(dashboard: Board) -> None:
    dashboard.row("By rack and switch")
    reports = f"bottomk(20, rack:up:sum{{{SITE}}} / rack:up:count{{{SITE}}})"
    about = (
        "Racks with the smallest share of reachable agents. If a whole rack is down, check its "
        "power."
    )
    dashboard.add(
        bar_gauge(
            "Nodes reporting, by rack",
            about,
            "{{rack}}",
            reports,
            "percentunit",
            FULL_SHARE,
            1,
        ),
        8,
        9,
    )
    switches = (
        f"switch:up:sum{{{SITE}}} / switch:up:count{{{SITE}}}",
        f"switch:outrider_incident_open:sum{{{SITE}}}",
        f"switch:outrider_port_up:sum{{{SITE}}} / switch:outrider_port_up:count{{{SITE}}}",
    )
    columns = (
        SWITCH,
        TableColumn("Value #A", "nodes reporting", "percentunit", steps=FULL_SHARE),
        TableColumn("Value #B", "incidents", steps=ZERO_EXPECTED),
        TableColumn("Value #C", "ports up", "percentunit", steps=FULL_SHARE),
    )
    about = "Leaf switches: share of their nodes that report, open incidents, ports that are up."
    dashboard.add(table_panel("Switches", about, switches, columns), 8, 9)
    faults = f"sum by (fault) (fault:outrider_incident_open:sum{{{SITE}}})"
    about = "Open incidents by fault class."
    dashboard.charts(
        8, 9, Chart("Open incidents by fault", about, {"{{fault}}": faults}, stacked=True)
    )


def _offenders(dashboard: Board) -> None:
    dashboard.row("Top offenders")
    for title, about, expr, heading in _OFFENDERS:
        dashboard.add(top_nodes(title, about, expr, heading), 8, 8)
    hottest = f"node:outrider_gpu_temperature_celsius:max{{{SITE}}}"
    heat: Steps = ((None, GREEN), (80, AMBER), (87, RED))
    dashboard.add(
        top_nodes(
            "Hottest GPUs", "Nodes by their hottest GPU.", hottest, "hottest", "celsius", heat
        ),
        8,
        8,
    )
    day = f"sum by (event) (fault_event:outrider_incidents:increase1d{{{SITE}}})"
    about = "State changes of incidents in a day. False alarms should be near zero."
    dashboard.charts(8, 8, Chart("Incidents in a day", about, {"{{event}}": day}))
    tested = f"sum by (result) (max by (site, result) (outrider_checked_nodes{{{SITE}}}))"
    dashboard.charts(
        8,
        8,
        Chart(
            "Tests of idle nodes",
            "Nodes by the state of their latest test. All values are 0 unless `[policy] "
            "node_check_seconds` is set.",
            {"{{result}}": tested},
            stacked=True,
        ),
        Chart(
            "GPU utilisation",
            "Mean share of time in which a GPU runs a kernel. A hung collective also shows 100 %.",
            {"{{site}}": f"site:outrider_gpu_utilization_ratio:avg{{{SITE}}}"},
            "percentunit",
            maximum=1,
        ),
        Chart(
            "GPU power",
            "Power of all GPUs. It is the first metric to drop when a job hangs.",
            {"{{site}}": f"site:outrider_gpu_power_watts:sum{{{SITE}}}"},
            "watt",
        ),
    )


def _coverage(dashboard: Board) -> None:
    dashboard.row("Coverage")
    columns = (
        TableColumn("collector", "collector"),
        TableColumn("Value #A", "nodes with the source"),
        TableColumn("Value #B", "nodes where it works"),
        TableColumn(
            "Value #C", "oldest reading", "s", steps=((None, GREEN), (120, AMBER), (600, RED))
        ),
    )
    oldest = f"max by (collector) (collector:outrider_collector_age_seconds:max{{{SITE}}})"
    about = (
        "For each collector: the nodes that have its data source, the nodes where it works, and "
        "its oldest reading. Without readings, the state is unknown, not healthy."
    )
    dashboard.add(table_panel("Collectors", about, (_SUPPORTED, _WORKING, oldest), columns), 12, 10)
    share = {"{{collector}}": f"{_WORKING} / {_SUPPORTED}"}
    about = "Nodes where the collector works, as a share of the nodes that have its data source."
    dashboard.charts(
        12,
        10,
        Chart("Share of nodes where a collector works", about, share, "percentunit", maximum=1),
    )

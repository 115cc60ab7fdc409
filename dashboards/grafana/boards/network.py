"""The dashboard "Network": ports, errors, congestion and modules, by leaf switch and node."""

from typing import Any, Final

from alerts.rules.recording import PORT_ERRORS, PORT_RETRIES, PORT_WAITS
from dashboards.grafana.boards.shared import FULL_SHARE, NODE, SWITCH, open_incidents, top_nodes
from dashboards.grafana.layout import choice, cluster, node, store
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

_PORT: Final = "{{node}} {{nic}} {{port}}"
_LANE: Final = f"{_PORT} lane {{{{lane}}}}"
_JOINED: Final = "site, node, nic, port"
#: The lowest power that a module can report (SFF-8636, CMIS), -40 dBm. Dark lanes are drawn there.
_DARK_WATTS: Final = "1e-7"
_LEAF: Final = f'{SITE},switch=~"$switch"'
_NODE: Final = f'{_LEAF},node=~"$node"'
_PORTS: Final = f"sum(switch:outrider_port_up:count{{{_LEAF}}})"
_UP: Final = f"sum(switch:outrider_port_up:sum{{{_LEAF}}})"
_READ: Final = f"sum(switch:outrider_module_supported:sum{{{_LEAF}}})"
_ALARMS: Final = f"node:outrider_module_alarms:count{{{_LEAF}}}"
_LOST: Final = (
    f'switch_counter:outrider_port_events:rate5m{{{_LEAF},counter="fec_uncorrectable_blocks"}}'
)
_ANSWER: Final = f"switch:up:sum{{{_LEAF}}} / switch:up:count{{{_LEAF}}}"
_NUMBERS: Final = (
    Number(
        "Ports up",
        "Share of ports that are active.",
        f"{_UP} / {_PORTS}",
        FULL_SHARE,
        "percentunit",
    ),
    Number("Ports down", "Ports that are not active.", f"{_PORTS} - {_UP}", ZERO_EXPECTED),
    Number(
        "Nodes reporting",
        "Share of reachable agents below the selected leaves.",
        f"sum(switch:up:sum{{{_LEAF}}}) / sum(switch:up:count{{{_LEAF}}})",
        FULL_SHARE,
        "percentunit",
    ),
    Number(
        "Uncorrectable blocks",
        "Lost packets of all ports; a healthy link has none for hours.",
        f"sum({_LOST})",
        ((None, GREEN), (0.1, AMBER), (10, RED)),
        "cps",
    ),
    Number(
        "Modules with an alarm",
        "Cables, optics or cards with an active alarm; unknown if none can be read.",
        f"sum({_ALARMS}) or {_READ} * 0",
        ZERO_EXPECTED,
    ),
    Number(
        "Readable modules",
        "Share of ports whose module can be read; the state of the others is unknown.",
        f"{_READ} / sum(switch:outrider_module_supported:count{{{_LEAF}}})",
        unit="percentunit",
    ),
)
_LOST_BLOCKS_CHART: Final = Chart(
    "Uncorrectable blocks by leaf",
    "Blocks that error correction could not repair: lost packets. A healthy link has none for "
    "hours.",
    {"{{switch}}": f"topk(20, sum by (switch) ({_LOST}))"},
    "cps",
)


def _of(metric: str, more: str = "") -> str:
    return f"outrider_{metric}{{{_NODE}{more}}}"


def _dbm(metric: str) -> str:
    return f"10 * log10(1000 * clamp_min({_of(metric)}, {_DARK_WATTS}))"


def _blocks(kind: str) -> str:
    counter = _of("port_events_total", f',counter="fec_{kind}_blocks"')
    return f"topk(20, sum by (node, nic, port) (rate({counter}[$__rate_interval])))"


_BY_LANE: Final = _of("port_fec_events_total", ',kind="corrected_blocks"')
_MODULE_CHARTS: Final = (
    Chart(
        "Uncorrectable blocks",
        "Each is a lost packet; the 20 worst ports. A healthy link has none for hours.",
        {_PORT: _blocks("uncorrectable")},
        "cps",
        ((None, "transparent"), (10, RED)),
    ),
    Chart(
        "Light received",
        "The 20 weakest lanes; -40 dBm means no light. If one lane is weak, suspect a fibre or "
        "the remote laser. If all lanes are weak, suspect the cable.",
        {_LANE: f"bottomk(20, {_dbm('module_receive_power_watts')})"},
        "dBm",
        low=True,
        minimum=None,
    ),
    Chart(
        "Light sent",
        "The 20 weakest lanes; -40 dBm means no light.",
        {_LANE: f"bottomk(20, {_dbm('module_transmit_power_watts')})"},
        "dBm",
        low=True,
        minimum=None,
    ),
    Chart(
        "Laser bias",
        "The 20 lanes with the highest current. If the current rises but the light output does "
        "not, the laser is wearing out.",
        {_LANE: f"topk(20, {_of('module_laser_bias_amperes')})"},
        "amp",
    ),
    Chart(
        "Temperature",
        "The 20 hottest modules and cards. Optics are specified for up to about 70 °C.",
        {
            _PORT: f"topk(20, {_of('module_temperature_celsius')})",
            "{{node}} {{nic}} {{sensor}}": f"topk(20, {_of('nic_temperature_celsius')})",
        },
        "celsius",
    ),
    Chart(
        "Supply voltage",
        "The 20 modules with the lowest voltage; nominal is 3.3 V.",
        {_PORT: f"bottomk(20, {_of('module_supply_volts')})"},
        "volt",
        low=True,
        minimum=None,
    ),
    Chart(
        "Corrected blocks",
        "The 20 ports with the most corrected blocks. Corrections are normal on fast links; check "
        "a port that has far more than its peers.",
        {_PORT: _blocks("corrected")},
        "cps",
    ),
    Chart(
        "Corrected blocks by lane",
        "The 20 lanes with the most corrected blocks, if the driver reports them. If one lane is "
        "high, suspect its laser or fibre. If all lanes are high, suspect the cable.",
        {_LANE: f"topk(20, sum by (node, nic, port, lane) (rate({_BY_LANE}[$__rate_interval])))"},
        "cps",
    ),
)


def _add_modules(dashboard: Board) -> None:
    """Add the row about cables, optical modules and error correction."""
    dashboard.row("Modules and error correction")
    dashboard.add(
        _module_table(
            "Active flags",
            "Alarms and warnings of modules and cards. Alarms raise `nic.degraded`.",
            f"{_of('module_flag')} == 1",
            "flag",
        ),
        8,
        8,
    )
    about = (
        "Ports whose module cannot be read (driver, permissions, no module); its state is unknown."
    )
    dashboard.add(
        _module_table("Unreadable modules", about, f"{_of('module_supported')} == 0"), 8, 8
    )
    dashboard.charts(8, 8, *_MODULE_CHARTS)
    # After a module is replaced, both have series for some minutes: use one of them.
    info = f"topk by ({_JOINED}) (1, {_of('module_info')})"
    mode = _of("port_fec_mode")
    joined = (
        f"{mode} * on ({_JOINED}) group_left (kind, vendor, part, serial) {info} or on "
        f"({_JOINED}) {mode}"
    )
    about = (
        "Installed modules. The error correction mode `none` on a fast link is a "
        "misconfiguration; `unsupported` means that the mode is not reported."
    )
    dashboard.add(
        _module_table(
            "Modules in the ports", about, joined, "mode", "kind", "vendor", "part", "serial"
        ),
        16,
        8,
    )


def _module_table(title: str, about: str, expr: str, *more: str) -> Any:
    headings = {"mode": "error correction"}
    return table_panel(
        title,
        about,
        (expr,),
        (NODE, *(TableColumn(name, headings.get(name, name)) for name in ("nic", "port", *more))),
    )


def _by_leaf(names: str) -> dict[str, str]:
    expr = f'switch_counter:outrider_port_events:rate5m{{{_LEAF},counter=~"{names}"}}'
    return {"{{switch}} {{counter}}": f"topk(20, sum by (switch, counter) ({expr}))"}


def _by_node(names: str) -> str:
    return f'node_counter:outrider_port_events:rate5m{{{SITE},node=~"$node",counter=~"{names}"}}'


_LEAF_CHARTS: Final = (
    Chart(
        "Errors by leaf",
        "Symbol and CRC errors, recoveries, lost blocks: a faulty cable, optic or port.",
        _by_leaf(PORT_ERRORS),
        "cps",
    ),
    Chart(
        "Retries by leaf",
        "Lost or late packets that were retransmitted.",
        _by_leaf(PORT_RETRIES),
        "cps",
    ),
    Chart(
        "Congestion and pauses by leaf",
        "Transmit waits, congestion marks and pause frames. Without errors, this is load, not a "
        "fault.",
        _by_leaf(PORT_WAITS),
        "cps",
    ),
)
_PORT_CHARTS: Final = (
    Chart(
        "Port rate",
        "The 20 slowest ports of the selected nodes. A drop means that the link renegotiated a "
        "lower rate.",
        {
            "{{node}} {{nic}} {{port}}": (
                f"bottomk(20, outrider_port_rate_bytes_per_second{{{_NODE}}})"
            )
        },
        "Bps",
        low=True,
    ),
    Chart(
        "Counters of the selected nodes",
        "The 20 highest error, retry and wait counters.",
        {
            "{{node}} {{counter}}": (
                "topk(20, sum by (node, counter) "
                f"({_by_node(f'{PORT_ERRORS}|{PORT_RETRIES}|{PORT_WAITS}')}))"
            )
        },
        "cps",
        ((None, "transparent"), (1, RED)),
    ),
)


def board() -> Board:
    dashboard = Board(
        uid="outrider-network",
        title="Outrider / Network",
        description=(
            "Ports, errors, retries, congestion, link flaps and modules, by leaf switch and by "
            "node."
        ),
        variables=(
            store(),
            cluster(),
            choice("switch", "Leaf", f"label_values(switch:up:count{{{SITE}}}, switch)"),
            node(everything=False),
        ),
    )
    dashboard.row("By leaf")
    dashboard.numbers(4, *_NUMBERS)
    about = (
        "If many ports are down at one leaf switch, the switch is faulty. If single ports are "
        "down at many leaf switches, those ports are faulty."
    )
    down = f"switch:outrider_port_up:count{{{_LEAF}}} - switch:outrider_port_up:sum{{{_LEAF}}}"
    columns = (
        SWITCH,
        TableColumn("Value #A", "ports down", steps=ZERO_EXPECTED),
        TableColumn("Value #B", "nodes reporting", "percentunit", steps=FULL_SHARE),
    )
    dashboard.add(table_panel("Leaves", about, (down, _ANSWER), columns), 12, 8)
    dashboard.add(
        open_incidents(
            "Network incidents", ',fault=~"(nic|link|switch|domain|path)[.].+",switch=~"$switch|"'
        ),
        12,
        8,
    )
    dashboard.charts(8, 8, *_LEAF_CHARTS)
    dashboard.charts(12, 8, _LOST_BLOCKS_CHART)
    dashboard.add(
        top_nodes(
            "Module alarms",
            "Nodes with the most modules in alarm.",
            _ALARMS,
            "modules",
        ),
        12,
        8,
    )
    dashboard.row("By node and port")
    flaps = f"node:outrider_port_carrier_changes:increase1h{{{SITE}}}"
    about = "Nodes with the most carrier changes in an hour."
    dashboard.add(top_nodes("Link flaps", about, flaps, "changes"), 8, 8)
    ports = (NODE, *(TableColumn(name, name) for name in ("nic", "port", "switch")))
    dashboard.add(
        table_panel(
            "Ports down",
            "Ports that are not active.",
            (f"outrider_port_up{{{_NODE}}} == 0",),
            ports,
        ),
        8,
        8,
    )
    errors = f"sum by (node) ({_by_node(PORT_ERRORS)})"
    dashboard.add(
        top_nodes(
            "Errors by node",
            "Nodes with the most errors per second.",
            errors,
            "errors",
            unit="cps",
        ),
        8,
        8,
    )
    dashboard.charts(12, 8, *_PORT_CHARTS)
    _add_modules(dashboard)
    return dashboard

"""The dashboard "Outrider itself": witnesses, deliveries, agents, certificates."""

from typing import Final

from dashboards.grafana.boards.shared import NODE
from dashboards.grafana.layout import cluster, store
from dashboards.grafana.panels import (
    AMBER,
    BLUE,
    GREEN,
    RED,
    SITE,
    ZERO_EXPECTED,
    Board,
    Chart,
    Number,
    TableColumn,
    state_timeline,
    table_panel,
)
from outrider.base.system.tls import EXPIRY_CRITICAL_SECONDS, EXPIRY_WARNING_SECONDS

_STEP: Final = "$__rate_interval"
_NUMBERS: Final = (
    Number(
        "Witnesses",
        "Witnesses that Prometheus can scrape.",
        f'count(outrider_build_info{{{SITE},component="witness"}}) or vector(0)',
        ((None, RED), (2, AMBER), (3, GREEN)),
    ),
    Number(
        "Leaders",
        "Each cluster should have one leader. Without a leader, no incident is confirmed and no "
        "action is taken.",
        f"sum(outrider_witness_leader{{{SITE}}})",
        ((None, RED), (1, GREEN), (2, AMBER)),
    ),
    Number("Agents reporting", "Agents that Prometheus can scrape.", f"sum(rack:up:sum{{{SITE}}})"),
    Number(
        "Dead letters",
        "Messages that could not be delivered. List: `outrider outbox --state dead`.",
        f'max(outrider_outbox_rows{{{SITE},state="dead"}})',
        ZERO_EXPECTED,
    ),
    Number(
        "Targets paused",
        "Targets that get no messages after repeated failures or HTTP 410.",
        f"sum(max by (target) (outrider_target_breaker_open{{{SITE}}}))",
        ZERO_EXPECTED,
    ),
    Number(
        "Signals lost",
        "Signals that agents dropped in an hour because memory and disk were full.",
        f"sum(site:outrider_agent_signals_dropped:increase1h{{{SITE}}})",
        ZERO_EXPECTED,
    ),
)
_WITNESSES: Final = (
    Chart(
        "Lag",
        "Delay of each witness's event loop. Above 0.5 s it abstains from votes.",
        {"{{witness}}": f"outrider_witness_lag_seconds{{{SITE}}}"},
        "s",
        ((None, "transparent"), (0.5, RED)),
    ),
    Chart(
        "Heartbeats",
        "Heartbeats that each witness receives per second. Forged or replayed heartbeats indicate "
        "a wrong key or an attack.",
        {
            "{{witness}} {{result}}": (
                f"sum by (witness, result) (rate(outrider_heartbeats_total{{{SITE}}}[{_STEP}]))"
            )
        },
        "cps",
    ),
    Chart(
        "Signals",
        "Signals that each witness receives per second.",
        {"{{witness}}": f"sum by (witness) (rate(outrider_signals_total{{{SITE}}}[{_STEP}]))"},
        "cps",
    ),
    Chart(
        "Actions in a day",
        "Requested actions by outcome. Failed and timed-out ones need an operator.",
        {
            "{{action}} {{outcome}}": (
                f"sum by (action, outcome) (action_outcome:outrider_actions:increase1d{{{SITE}}})"
            )
        },
    ),
)
_DELIVERY: Final = (
    Chart(
        "Outbox",
        "Messages by state: pending, sent and awaiting their effect, failed, or dead.",
        {"{{state}}": f"max by (state) (outrider_outbox_rows{{{SITE}}})"},
    ),
    Chart(
        "Attempts",
        "Delivery attempts by target and outcome.",
        {
            "{{target}} {{outcome}}": (
                f"sum by (target, outcome) (rate(outrider_deliveries_total{{{SITE}}}[{_STEP}]))"
            )
        },
        "cps",
    ),
    Chart(
        "Delivery time",
        "99th percentile by target over five minutes.",
        {"{{target}}": f"max by (target) (target:outrider_delivery_seconds:p99_5m{{{SITE}}})"},
        "s",
    ),
)
_AGENTS: Final = (
    Chart(
        "Failures inside agents",
        "Callbacks that raised an exception, collectors that failed, and child processes that "
        "were restarted.",
        {
            "callbacks": f"sum(site:outrider_agent_failures:rate5m{{{SITE}}})",
            "collectors": f"sum(site:outrider_collector_errors:rate5m{{{SITE}}})",
            "children replaced": f"sum(site:outrider_agent_child_restarts:rate5m{{{SITE}}})",
        },
        "cps",
    ),
    Chart(
        "Slowest readings",
        "Duration of the last reading by collector, on the slowest node.",
        {
            "{{collector}}": (
                f"max by (collector) (collector:outrider_collector_duration_seconds:max{{{SITE}}})"
            )
        },
        "s",
    ),
)
#: Title, description, expression, columns.
_TABLES: Final = (
    (
        "Versions",
        "Programs by version; there are two during an upgrade.",
        f"count by (component, version) (outrider_build_info{{{SITE}}})",
        (
            TableColumn("component", "component"),
            TableColumn("version", "version"),
            TableColumn("Value #A", "programs"),
        ),
    ),
    (
        "Slowest agents",
        "The ten agents whose event loop has the largest delay.",
        f"topk(10, outrider_agent_lag_seconds{{{SITE}}})",
        (NODE, TableColumn("Value #A", "lag", "s", steps=((None, GREEN), (0.5, RED)))),
    ),
    (
        "Agents without contact to a witness",
        "Agents whose last exchange with the witness failed, by witness.",
        f"count by (witness) (outrider_agent_witness_up{{{SITE}}} == 0)",
        (TableColumn("witness", "witness"), TableColumn("Value #A", "agents", steps=ZERO_EXPECTED)),
    ),
)
_CERTIFICATES: Final = "The ten TLS listeners whose certificates expire first. Empty without TLS."
_ENDS: Final = f"bottomk(10, outrider_tls_not_after_timestamp_seconds{{{SITE}}} - time())"
_LISTENERS: Final = (
    TableColumn("listener", "listener"),
    TableColumn("instance", "address"),
    TableColumn(
        "Value #A",
        "expires in",
        "s",
        steps=((None, RED), (EXPIRY_CRITICAL_SECONDS, AMBER), (EXPIRY_WARNING_SECONDS, GREEN)),
    ),
)


def board() -> Board:
    dashboard = Board(
        uid="outrider-itself",
        title="Outrider / Outrider itself",
        description=(
            "Witnesses, leader, holds on actions, deliveries, and the health of the agents."
        ),
        variables=(store(), cluster()),
    )
    dashboard.row("Now")
    dashboard.numbers(4, *_NUMBERS)
    dashboard.row("Witnesses")
    leads = {"1": ("leader", GREEN), "0": ("follower", BLUE)}
    dashboard.add(
        state_timeline(
            "Leader",
            "The witness that holds the leader's lease.",
            "{{witness}}",
            f"outrider_witness_leader{{{SITE}}}",
            leads,
        ),
        8,
        8,
    )
    action_limits = f"max by (brake) (outrider_brake{{{SITE}}})"
    held = {"1": ("on hold", RED), "0": ("off", GREEN)}
    about = "Why all actions are on hold: mass failure, too little data, or paused."
    dashboard.add(state_timeline("Brakes", about, "{{brake}}", action_limits, held), 8, 8)
    dashboard.charts(8, 8, *_WITNESSES)
    dashboard.row("Delivery")
    dashboard.charts(8, 8, *_DELIVERY)
    dashboard.row("Agents")
    for title, about, expr, columns in _TABLES:
        dashboard.add(table_panel(title, about, (expr,), columns), 8, 8)
    dashboard.charts(12, 8, *_AGENTS)
    dashboard.row("Certificates")
    dashboard.add(table_panel("Certificates", _CERTIFICATES, (_ENDS,), _LISTENERS), 24, 6)
    return dashboard

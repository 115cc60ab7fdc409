"""The dashboard "Incident": signals, votes, actions and durations over time."""

from typing import Final

from alerts.rules.recording import event_increase
from dashboards.grafana.boards.shared import open_incidents
from dashboards.grafana.layout import choice, cluster, job, node, store
from dashboards.grafana.panels import (
    AMBER,
    BLUE,
    GREEN,
    GREY,
    RED,
    SITE,
    Board,
    Chart,
    Number,
    Steps,
    state_timeline,
    text_panel,
)

_EVENTS: Final = f'outrider_incidents_total{{{SITE},fault=~"$fault"}}'
_ACTIONS: Final = f"outrider_actions_total{{{SITE}}}"
_REFUSALS: Final = f"outrider_refusals_total{{{SITE}}}"
_VERDICTS: Final = f"outrider_replay_verdicts_total{{{SITE}}}"
_SCOPE: Final = f'{SITE},fault=~"$fault",node=~"$node|",job=~"$job|"'
_STEP: Final = "$__rate_interval"
_TIMELINE: Final = (
    Chart(
        "Incident state changes",
        "Incidents suspected, confirmed, refuted, resolved, or dismissed as false alarms.",
        {"{{event}}": f"sum by (event) ({event_increase(_EVENTS, _STEP)})"},
        points=True,
    ),
    Chart(
        "Actions",
        "Actions that the leader requested, with their outcome.",
        {"{{action}} {{outcome}}": f"sum by (action, outcome) ({event_increase(_ACTIONS, _STEP)})"},
        points=True,
    ),
    Chart(
        "Refused actions",
        "Actions refused because of the operating mode, a rate limit or a suspension of all "
        "actions, by reason.",
        {"{{reason}}": f"sum by (reason) ({event_increase(_REFUSALS, _STEP)})"},
        points=True,
    ),
)
_REPLAYS: Final = Chart(
    "Verdicts by replay",
    "Results of rerunning steps that had a NaN or a lasting loss spike: whether the cause is "
    "hardware (`gpu.sdc`) or data (`job.bad_batch`), and whether the result is certain.",
    {"{{cause}}, sure: {{sure}}": f"sum by (cause, sure) ({event_increase(_VERDICTS, _STEP)})"},
    points=True,
)
_EVIDENCE: Final = (
    Chart(
        "Signals by kind",
        "Signals per second. All witnesses receive the same signals, so the highest rate is shown.",
        {
            "{{kind}}": (
                "max by (kind) (sum by (instance, kind) "
                f"(rate(outrider_signals_total{{{SITE}}}[{_STEP}])))"
            )
        },
        "cps",
    ),
    Chart(
        "Votes by witness",
        "Votes in the interval. A witness abstains if it was stalled itself.",
        {
            "{{witness}} {{verdict}}": (
                f"sum by (witness, verdict) (increase(outrider_votes_total{{{SITE}}}[{_STEP}]))"
            )
        },
        points=True,
    ),
    Chart(
        "Kernel events",
        "Panics, hung tasks and memory errors in the kernel logs of the selected nodes.",
        {
            "{{node}} {{event}}": (
                "sum by (node, event) "
                f'(node_event:outrider_kernel_events:increase5m{{{SITE},node=~"$node"}})'
            )
        },
        points=True,
    ),
)
#: Event, title, description, thresholds.
_COUNTS: Final[tuple[tuple[str, str, str, Steps], ...]] = (
    ("confirmed", "Confirmed", "Incidents that a quorum confirmed.", ((None, BLUE),)),
    (
        "refuted",
        "Refuted",
        "Suspicions that were not confirmed; no action was taken.",
        ((None, GREY),),
    ),
    ("resolved", "Resolved", "Incidents that ended.", ((None, GREEN),)),
    (
        "false_alarm",
        "False alarms",
        "Incidents that an operator dismissed as a false alarm.",
        ((None, GREEN), (1, AMBER), (5, RED)),
    ),
)
_DURATIONS: Final = tuple(
    Chart(
        name.capitalize(),
        f"{about}; 95th percentile over a day.",
        {"{{part}}": f"max by (part) (part:outrider_{name}_seconds:p95_1d{{{SITE}}})"},
        "s",
    )
    for name, about in (
        ("detection", "From the fault to its confirmation: heartbeat, time-out, quorum"),
        ("recovery", "From the restart to the first good step: load, rebuild, verify"),
    )
)


def board() -> Board:
    dashboard = Board(
        uid="outrider-incident",
        title="Outrider / Incident",
        description=(
            "Incidents over time: signals, votes, actions, refusals, and how long each phase took."
        ),
        variables=(
            store(),
            cluster(),
            choice("fault", "Fault", "label_values(outrider_incidents_total, fault)"),
            node(),
            job(),
        ),
    )
    dashboard.add(
        open_incidents("Open incidents", ',fault=~"$fault",node=~"$node|",job=~"$job|"'), 16, 8
    )
    dashboard.add(
        text_panel(
            "How to read this",
            "Each incident has one cause, however many signals report it. Metrics have no label "
            "for "
            "its id: the **Console** (link above) and `outrider incidents ID` show its evidence, "
            "votes and actions.\n\nThe name of a fault links to its **runbook**. Red annotations "
            "are "
            "open incidents, blue ones are actions.",
        ),
        8,
        8,
    )
    dashboard.row("Timeline")
    subjects = (
        "max by (fault, response, node, gpu, nic, switch, job) "
        f"(outrider_incident_open{{{_SCOPE}}})"
    )
    legend = "{{fault}} {{node}} {{gpu}} {{nic}} {{switch}} {{job}}"
    about = "One line for each subject, from confirmation to end."
    dashboard.add(
        state_timeline("Open incidents", about, legend, subjects, {"1": ("open", RED)}), 24, 8
    )
    dashboard.charts(8, 8, *_TIMELINE)
    dashboard.charts(24, 6, _REPLAYS)
    dashboard.row("Signals and votes")
    dashboard.charts(8, 9, *_EVIDENCE)
    dashboard.row("In the last day")
    for event, title, about, steps in _COUNTS:
        labels = f'{SITE},fault=~"$fault",event="{event}"'
        expr = f"sum(fault_event:outrider_incidents:increase1d{{{labels}}}) or vector(0)"
        dashboard.numbers(6, Number(title, about, expr, steps, decimals=0))
    dashboard.charts(12, 8, *_DURATIONS)
    return dashboard

"""Variables, annotations and links of all dashboards, and their JSON. Build time only."""

import json
from typing import Any, Final

from grafana_foundation_sdk.builders import dashboard
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import dashboard as model

from alerts.rules.recording import event_increase
from dashboards.grafana.panels import STORE, Board
from outrider.base.json_types import JsonObject

#: Tag of the dashboards, by which they link to each other.
TAG: Final = "outrider"

_ACTIONS: Final = 'outrider_actions_total{site=~"$cluster",outcome!="dry_run"}'
_INCIDENTS: Final = 'outrider_incident_open{site=~"$cluster"}'
#: Name, expression, colour, title, text. Each period in which the expression returns a series is
#: one annotation.
ANNOTATIONS: Final[tuple[tuple[str, str, str, str, str], ...]] = (
    (
        "Incidents",
        f"max without (instance, witness) ({_INCIDENTS}) > 0",
        "red",
        "{{fault}}",
        "{{response}}: {{culprit}} {{node}} {{gpu}} {{nic}} {{switch}} {{job}}",
    ),
    (
        "Actions",
        f"sum by (action, outcome) ({event_increase(_ACTIONS, '1m')}) > 0",
        "blue",
        "{{action}} {{outcome}}",
        "Action of the leader.",
    ),
    (
        "Brakes",
        'max by (brake) (outrider_brake{site=~"$cluster"}) > 0',
        "orange",
        "brake: {{brake}}",
        "All actions are on hold.",
    ),
)


def store() -> Any:
    """Return the variable for the Prometheus-compatible data source."""
    return dashboard.DatasourceVariable("store").label("Store").type("prometheus")


def choice(
    name: str, label: str, query: str, *, several: bool = True, everything: bool = True
) -> Any:
    """Return a variable whose values come from a label."""
    made = (
        dashboard.QueryVariable(name)
        .label(label)
        .datasource(STORE)
        .query(query)
        .refresh(model.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(model.VariableSort.NATURAL_ASC)
        .multi(several)
    )
    return made.include_all(True).all_value(".*").current(_ALL) if everything else made


_ALL: Final = model.VariableOption(selected=True, text="All", value="$__all")


def cluster() -> Any:
    """Return the variable for clusters."""
    return choice("cluster", "Cluster", "label_values(outrider_build_info, site)")


def job(*, several: bool = True) -> Any:
    """Return the variable for jobs in the selected clusters."""
    query = 'label_values(outrider_job_attempt{site=~"$cluster"}, job)'
    return choice("job", "Job", query, several=several, everything=several)


def node(*, several: bool = True, everything: bool = True) -> Any:
    """Return the variable for nodes in the selected clusters.

    Args:
        everything: offer all nodes at once; too slow where panels read raw series over time.
    """
    query = 'label_values(outrider_agent_lag_seconds{site=~"$cluster"}, node)'
    return choice("node", "Node", query, several=several, everything=several and everything)


def render(board: Board, *, since: str = "now-3h", refresh: str = "30s") -> JsonObject:
    """Return the dashboard as Grafana's JSON."""
    made = (
        dashboard.Dashboard(board.title)
        .uid(board.uid)
        .description(board.description)
        .tags([TAG])
        .readonly()
        .tooltip(model.DashboardCursorSync.CROSSHAIR)
        .time(since, "now")
        .refresh(refresh)
        .timezone("browser")
        .variables(list(board.variables))
        .links([_siblings()])
        .annotations([_annotation(board, *entry) for entry in ANNOTATIONS])
    )
    for panel, is_row in board.panels:
        made = made.with_row(panel) if is_row else made.with_panel(panel)
    result: JsonObject = json.loads(json.dumps(made.build(), cls=JSONEncoder))
    annotations = result["annotations"]["list"]
    for annotation, (_, _, _, title, text) in zip(annotations, ANNOTATIONS, strict=True):
        # The builder lacks these fields, which are specific to Prometheus.
        annotation.update(titleFormat=title, textFormat=text, step="30s", useValueForTime=False)
    return result


def _annotation(board: Board, name: str, expr: str, colour: str, *_: str) -> Any:
    return (
        dashboard.AnnotationQuery()
        .name(name)
        .datasource(STORE)
        # Actions have no label of a job or node, so the dashboard of one starts without them.
        .enable(not (board.own_incidents and _ACTIONS in expr))
        .hide(False)
        .icon_color(colour)
        .expr(expr.replace(_INCIDENTS, board.own_incidents or _INCIDENTS))
    )


def _siblings() -> Any:
    link = dashboard.DashboardLink("Outrider").type(model.DashboardLinkType.DASHBOARDS).tags([TAG])
    return link.as_dropdown(True).include_vars(True).keep_time(True)

"""Panels and columns that several dashboards use. Build time only."""

from typing import Any, Final

from dashboards.grafana.panels import GREEN, RED, Steps, TableColumn, table_panel

#: Thresholds of a share that should be 100 %.
FULL_SHARE: Final[Steps] = ((None, "red"), (0.95, "orange"), (0.99, "green"))
#: Thresholds of a count that must not be zero.
NOT_ZERO: Final[Steps] = ((None, RED), (1, GREEN))
#: What every link passes on.
KEEP: Final = "&${store:queryparam}&${cluster:queryparam}&${__url_time_range}"
TO_NODE: Final = ("Node and GPU", "/d/outrider-node?var-node=${__data.fields.node}" + KEEP)
TO_JOB: Final = ("Job", "/d/outrider-job?var-job=${__data.fields.job}" + KEEP)
TO_NETWORK: Final = ("Network", "/d/outrider-network?var-switch=${__data.fields.switch}" + KEEP)
#: Columns with links.
NODE: Final = TableColumn("node", "node", link=TO_NODE)
JOB: Final = TableColumn("job", "job", link=TO_JOB)
SWITCH: Final = TableColumn("switch", "switch", link=TO_NETWORK)


def open_incidents(title: str, where: str, metric: str = "outrider_incident_open") -> Any:
    """Return a table of open incidents.

    Args:
        where: additional matchers, with a leading comma.
        metric: the gauge to read.
    """
    expr = f'max without (instance, witness, __name__) ({metric}{{site=~"$cluster"{where}}})'
    about = "Confirmed incidents that have not ended. The console shows their evidence and votes."
    return table_panel(
        title,
        about,
        (expr,),
        (
            TableColumn("fault", "fault"),  # `site_dashboards` links it to the runbook
            TableColumn("culprit", "culprit"),
            TableColumn("response", "response"),
            NODE,
            TableColumn("gpu", "gpu"),
            TableColumn("nic", "nic"),
            SWITCH,
            JOB,
        ),
    )


def top_nodes(
    title: str,
    about: str,
    expr: str,
    heading: str,
    unit: str = "short",
    steps: Steps = ((None, "text"), (1, RED)),
) -> Any:
    """Return a table of the ten nodes with the highest values."""
    decimals = None if unit == "cps" else 0
    return table_panel(
        title,
        about,
        (f"topk(10, {expr} > 0)",),
        (NODE, TableColumn("Value #A", heading, unit, decimals, steps=steps)),
    )

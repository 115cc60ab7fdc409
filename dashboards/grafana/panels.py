"""Panels of the dashboards. Build time only: needs grafana-foundation-sdk.

Every panel has a title, a description, a unit and, with several lines, a legend. `Board` places
panels from left to right in rows of 24 columns, so that none overlap.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final

from grafana_foundation_sdk.builders import (
    bargauge,
    common,
    dashboard,
    prometheus,
    stat,
    statetimeline,
    table,
    text,
    timeseries,
)
from grafana_foundation_sdk.models import common as looks
from grafana_foundation_sdk.models import dashboard as model
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

#: The data source that the variable `store` selects.
STORE: Final = model.DataSourceRef(type_val="prometheus", uid="${store}")
COLUMNS: Final = 24
#: Label matcher for the selected clusters, part of every expression.
SITE: Final = 'site=~"$cluster"'

GREEN, AMBER, RED, BLUE, GREY = "green", "orange", "red", "blue", "text"
Steps = tuple[tuple[float | None, str], ...]
#: Thresholds of a count that should be zero.
ZERO_EXPECTED: Final[Steps] = ((None, GREEN), (1, RED))


@dataclass(frozen=True)
class Number:
    """One large number: the newest value, with `graph` also its recent history."""

    title: str
    about: str
    expr: str
    steps: Steps = ((None, BLUE),)
    unit: str = "short"
    decimals: int | None = None
    graph: bool = True


@dataclass(frozen=True)
class Chart:
    """Lines over time.

    Attributes:
        lines: legend -> expression.
        points: draw each value, for counts of events.
        low: sort the legend by the lowest values.
    """

    title: str
    about: str
    lines: dict[str, str]
    unit: str = "short"
    steps: Steps = ()
    stacked: bool = False
    points: bool = False
    low: bool = False
    minimum: float | None = 0
    maximum: float | None = None


@dataclass(kw_only=True)
class Board:
    """A dashboard under construction. Its `uid` never changes, because links contain it.

    Attributes:
        own_incidents: the selector of the incidents that its annotations mark; empty: all.
    """

    uid: str
    title: str
    description: str
    variables: tuple[Any, ...]
    own_incidents: str = ""
    panels: list[Any] = field(default_factory=list)
    _x: int = 0
    _y: int = 0
    _height: int = 0
    _number: int = 0

    def row(self, title: str) -> None:
        """Add a heading; following panels are placed below it."""
        self._new_line()
        self.panels.append(
            (
                dashboard.Row(title)
                .id(self._next_id())
                .grid_pos(model.GridPos(h=1, w=COLUMNS, x=0, y=self._y)),
                True,
            )
        )
        self._y += 1

    def add(self, panel: Any, width: int, height: int) -> None:
        """Add a panel to the right of the last one, or in a new line if it does not fit."""
        if self._x + width > COLUMNS:
            self._new_line()
        panel.id(self._next_id()).grid_pos(model.GridPos(h=height, w=width, x=self._x, y=self._y))
        self.panels.append((panel, False))
        self._x += width
        self._height = max(self._height, height)

    def numbers(self, width: int, *numbers: Number) -> None:
        """Add large numbers side by side."""
        for number in numbers:
            self.add(_number(number), width, 4)

    def charts(self, width: int, height: int, *charts: Chart) -> None:
        """Add charts side by side."""
        for chart in charts:
            self.add(_chart(chart), width, height)

    def _new_line(self) -> None:
        self._x, self._y, self._height = 0, self._y + self._height, 0

    def _next_id(self) -> int:
        self._number += 1
        return self._number


def _number(number: Number) -> Any:
    panel = _framed(
        stat.Panel(), number.title, number.about, number.unit, number.steps, number.decimals
    )
    return (
        panel.with_target(_range(number.expr, "A") if number.graph else _instant(number.expr, "A"))
        .graph_mode(looks.BigValueGraphMode.AREA if number.graph else looks.BigValueGraphMode.NONE)
        .color_mode(looks.BigValueColorMode.VALUE)
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        .no_value("unknown")
    )


def _chart(chart: Chart) -> Any:
    panel = _framed(
        timeseries.Panel(),
        chart.title,
        chart.about,
        chart.unit,
        chart.steps,
        0 if chart.points else None,
    )
    for index, (legend, expr) in enumerate(chart.lines.items()):
        panel = panel.with_target(_range(expr, chr(ord("A") + index), legend))
    panel = (
        panel.legend(
            common.VizLegendOptions()
            .display_mode(looks.LegendDisplayMode.TABLE)
            .placement(looks.LegendPlacement.BOTTOM)
            .show_legend(True)
            .calcs(["lastNotNull", "max"])
            .sort_by("Last *")
            .sort_desc(not chart.low)
        )
        .tooltip(
            common.VizTooltipOptions()
            .mode(looks.TooltipDisplayMode.MULTI)
            .sort(looks.SortOrder.DESCENDING)
        )
        .line_width(1)
        .fill_opacity(60 if chart.stacked else 8)
        .show_points(looks.VisibilityMode.ALWAYS if chart.points else looks.VisibilityMode.NEVER)
        .span_nulls(False)
    )
    if chart.stacked:
        panel = panel.stacking(common.StackingConfig().mode(looks.StackingMode.NORMAL).group("A"))
    if chart.steps:
        panel = panel.thresholds_style(
            common.GraphThresholdsStyleConfig().mode(looks.GraphThresholdsStyleMode.LINE)
        )
    if chart.minimum is not None:
        panel = panel.min(chart.minimum)
    return panel if chart.maximum is None else panel.max(chart.maximum)


def state_timeline(
    title: str, about: str, legend: str, expr: str, names: dict[str, tuple[str, str]]
) -> Any:
    """Return a timeline of states.

    Args:
        names: value -> (text, colour).
    """
    mapping = model.ValueMap(
        options={
            value: model.ValueMappingResult(text=word, color=colour, index=index)
            for index, (value, (word, colour)) in enumerate(names.items())
        }
    )
    return (
        _framed(statetimeline.Panel(), title, about, "short", ((None, GREY),), None)
        .with_target(_range(expr, "A", legend))
        .mappings([mapping])
        .show_value(looks.VisibilityMode.AUTO)
        .merge_values(True)
        .row_height(0.85)
        .line_width(0)
        .fill_opacity(70)
        .per_page(20)
        .legend(_legend())
        .tooltip(common.VizTooltipOptions().mode(looks.TooltipDisplayMode.SINGLE))
    )


def bar_gauge(
    title: str, about: str, legend: str, expr: str, unit: str, steps: Steps, maximum: float
) -> Any:
    """Return a bar for each current value."""
    return (
        _framed(bargauge.Panel(), title, about, unit, steps, None)
        .with_target(_instant(expr, "A", legend))
        .display_mode(looks.BarGaugeDisplayMode.GRADIENT)
        .orientation(looks.VizOrientation.HORIZONTAL)
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        .show_unfilled(True)
        .min(0)
        .max(maximum)
    )


@dataclass(frozen=True)
class TableColumn:
    """A column of a table: `name` is a label or `Value #A`. `link`: (title, address)."""

    name: str
    title: str
    unit: str = ""
    decimals: int | None = None
    link: tuple[str, str] | None = None
    steps: Steps = ()


def table_panel(
    title: str, about: str, queries: tuple[str, ...], columns: tuple[TableColumn, ...]
) -> Any:
    """Return a table of current values, with the given columns only.

    The values of the queries are the columns `Value #A`, `Value #B`, ..
    """
    panel = _framed(table.Panel(), title, about, "short", ((None, GREY),), None).filterable(True)
    for index, expr in enumerate(queries):
        panel = panel.with_target(
            _instant(expr, chr(ord("A") + index), shape=PromQueryFormat.TABLE)
        )
    # With a single query, Grafana calls the column `Value`.
    named = [
        column if len(queries) > 1 or column.name != "Value #A" else _renamed(column)
        for column in columns
    ]
    names = [column.name for column in named]
    order = {name: index for index, name in enumerate(names)}
    titles = {column.name: column.title for column in named}
    # Labels that differ between the queries, such as the metric's name, would prevent the merge.
    for step, options in (
        ("filterFieldsByName", {"include": {"names": [*names, "site"]}}),
        ("merge", {}),
        (
            "organize",
            {"excludeByName": {"site": True}, "indexByName": order, "renameByName": titles},
        ),
    ):
        panel = panel.with_transformation(model.DataTransformerConfig(id_val=step, options=options))
    for column in named:
        properties = []
        if column.unit:
            properties.append(model.DynamicConfigValue(id_val="unit", value=column.unit))
        if column.decimals is not None:
            properties.append(model.DynamicConfigValue(id_val="decimals", value=column.decimals))
        if column.link:
            link = {"title": column.link[0], "url": column.link[1]}
            properties.append(model.DynamicConfigValue(id_val="links", value=[link]))
        if column.steps:
            properties.append(
                model.DynamicConfigValue(
                    id_val="thresholds", value=_thresholds(column.steps).build()
                )
            )
            cell = {"type": "color-text"}
            properties.append(model.DynamicConfigValue(id_val="custom.cellOptions", value=cell))
        if properties:
            panel = panel.override_by_name(column.title, properties)
    return panel


def text_panel(title: str, markdown: str) -> Any:
    """Return a panel with text."""
    return text.Panel().title(title).mode("markdown").content(markdown).transparent(True)


def _renamed(column: TableColumn) -> TableColumn:
    return replace(column, name="Value")


def _framed(
    panel: Any, title: str, about: str, unit: str, steps: Steps, decimals: int | None
) -> Any:
    panel = panel.title(title).description(about).datasource(STORE).unit(unit)
    if steps:
        panel = panel.thresholds(_thresholds(steps))
    return panel if decimals is None else panel.decimals(decimals)


def _thresholds(steps: Steps) -> Any:
    made = [model.Threshold(value=value, color=colour) for value, colour in steps]
    return dashboard.ThresholdsConfig().mode(model.ThresholdsMode.ABSOLUTE).steps(made)


def _legend() -> Any:
    mode = common.VizLegendOptions().display_mode(looks.LegendDisplayMode.LIST)
    return mode.placement(looks.LegendPlacement.BOTTOM).show_legend(True)


def _range(expr: str, name: str, legend: str = "") -> Any:
    made = prometheus.Dataquery().expr(expr).ref_id(name).range().datasource(STORE)
    return made.legend_format(legend or "__auto")


def _instant(
    expr: str, name: str, legend: str = "", shape: PromQueryFormat = PromQueryFormat.TIME_SERIES
) -> Any:
    made = prometheus.Dataquery().expr(expr).ref_id(name).instant().format(shape).datasource(STORE)
    return made.legend_format(legend or "__auto")

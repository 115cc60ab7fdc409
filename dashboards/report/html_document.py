"""Render a report as one self-contained HTML document without scripts."""

from collections.abc import Sequence
from html import escape
from typing import Final

from dashboards.report import tables
from detectors.witness.history.report import NodeReport, SiteReport

_STYLE: Final = """
body { font: 15px/1.5 system-ui, sans-serif; color: #16202c; max-width: 60rem; margin: 0 auto;
  padding: 1rem; background: #fff; }
h1 { font-size: 1.4rem; } h2 { font-size: 1.05rem; margin: 1.6rem 0 .4rem; }
dl { display: flex; flex-wrap: wrap; gap: .6rem 2rem; } dd { margin: 0; font-weight: 600; }
dt, th, .note { color: #55606e; } table { border-collapse: collapse; width: 100%; }
th, td { text-align: left; padding: .25rem .8rem .25rem 0; border-bottom: 1px solid #d5dbe3; }
td { overflow-wrap: anywhere; }
svg { width: 100%; font-size: 13px; } text { fill: #16202c; }
.trained { fill: #5fa67c; } .lost { fill: #c4262e; } .other { fill: #8b95a3; }
"""
_WIDTH: Final = 900
_HEIGHT: Final = 170
_LEFT: Final = 60
#: Causes that are drawn; the table has all.
_BARS_MAX: Final = 10


def render_html(report: SiteReport | NodeReport) -> str:
    """Return the HTML document."""
    title = escape(tables.title(report))
    parts = [f"<h1>{title}</h1>"]
    if isinstance(report, SiteReport):
        facts = (
            f"<div><dt>{name}</dt><dd>{escape(value)}</dd></div>"
            for name, value in tables.headline(report)
        )
        parts.append(f"<dl>{''.join(facts)}</dl>")
        parts += [f'<p class="note">Note: {escape(note)}.</p>' for note in tables.notes(report)]
        if report.total.gpu_hours:
            parts.append("<h2>GPU-hours over time: trained (green) and lost (red)</h2>")
            parts.append(_columns(report))
        causes, *others = tables.sections(report)
        parts += [_section(causes, _bars(report)), *map(_section, others)]
    else:
        parts += map(_section, tables.node_sections(report))
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{title}</title><style>{_STYLE}</style></head><body>\n"
        + "\n".join(filter(None, parts))
        + "\n</body></html>\n"
    )


def _section(section: tables.ReportSection, chart: str = "") -> str:
    if not section.rows:
        return f"<h2>{section.title}</h2><p>{section.empty}</p>" if section.empty else ""
    rows = "".join([_row("th", section.heads), *(_row("td", row) for row in section.rows)])
    return f"<h2>{section.title}</h2>{chart}<table>{rows}</table>"


def _row(tag: str, cells: Sequence[str]) -> str:
    return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>"


def _columns(report: SiteReport) -> str:
    columns = report.columns
    highest = max(column.trained_gpu_hours + column.lost_gpu_hours for column in columns)
    width = (_WIDTH - _LEFT) / len(columns)
    shapes = [_text(_LEFT - 6, 12, tables.hours(highest), "end")]
    shapes.append(_text(_LEFT - 6, _HEIGHT, "0", "end"))
    for at, column in enumerate(columns):
        top = float(_HEIGHT)
        for kind, hours in (("trained", column.trained_gpu_hours), ("lost", column.lost_gpu_hours)):
            height = _HEIGHT * hours / highest
            top -= height
            hint = f"{tables.when(column.begin)}: {tables.hours(hours)} GPU-hours {kind}"
            shapes.append(_rect(kind, (_LEFT + at * width, top, width * 0.85, height), hint))
    end = columns[-1].begin + report.column_seconds
    shapes.append(_text(_LEFT, _HEIGHT + 18, tables.when(columns[0].begin), "start"))
    shapes.append(_text(_WIDTH, _HEIGHT + 18, tables.when(end), "end"))
    return _svg("GPU-hours over time", _HEIGHT + 24, shapes)


def _bars(report: SiteReport) -> str:
    causes = [cause for cause in report.causes[:_BARS_MAX] if cause.gpu_hours > 0]
    shapes = []
    for at, cause in enumerate(causes):
        length = 480 * cause.gpu_hours / causes[0].gpu_hours
        kind = "lost" if cause.is_fault else "other"
        shapes.append(_text(340, 24 * at + 14, cause.cause, "end"))
        shapes.append(_rect(kind, (348, 24 * at, length, 18), cause.cause))
        shapes.append(_text(354 + length, 24 * at + 14, tables.hours(cause.gpu_hours), "start"))
    return _svg("GPU-hours lost by cause", 24 * len(causes), shapes) if causes else ""


def _svg(label: str, height: int, shapes: list[str]) -> str:
    frame = f'role="img" aria-label="{label}" viewBox="0 0 {_WIDTH} {height}"'
    return f"<svg {frame}>{''.join(shapes)}</svg>"


def _rect(kind: str, box: tuple[float, float, float, float], hint: str) -> str:
    geometry = 'x="{:.1f}" y="{:.1f}" width="{:.1f}" height="{:.1f}"'.format(*box)
    return f'<rect class="{kind}" {geometry}><title>{escape(hint)}</title></rect>'


def _text(x: float, y: float, text: str, anchor: str) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}">{escape(text)}</text>'

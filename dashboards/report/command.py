"""The command `outrider report`."""

import json
from pathlib import Path
from typing import Final

import click
import msgspec
from rich.table import Table
from rich.text import Text

from dashboards.report import tables
from dashboards.report.html_document import render_html
from detectors.witness.api.client import Client
from detectors.witness.history.report import NodeReport, SiteReport
from outrider.base.command_line.escapes import plain
from outrider.base.command_line.options import config_option, read_period
from outrider.base.command_line.terminal import Terminal
from outrider.base.errors import InputError
from outrider.base.system.atomic_files import replace_file
from outrider.config.site import read_config

#: How long a witness may compute, seconds.
TIMEOUT_SECONDS: Final = 60.0
#: Rows of a site's table in the terminal; HTML and JSON have all.
ROWS_MAX: Final = 20


@click.command()
@config_option
@click.option(
    "--since",
    default="7d",
    show_default=True,
    metavar="TIME",
    help="Start of the period: a duration before now, or a date such as 2026-03-01.",
)
@click.option("--until", metavar="TIME", help="End of the period. Default: now.")
@click.option("--node", help="Show the evidence about this node that a hardware vendor needs.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON for programs.")
@click.option(
    "--html",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write one page with charts to this file.",
)
def report(
    config: Path | None,
    since: str,
    until: str | None,
    node: str | None,
    as_json: bool,
    html: Path | None,
) -> None:
    """Report goodput, GPU-hours lost by cause, MTBF, repeat offenders and pending repairs."""
    begin, end = read_period(since, until)
    client = Client(read_config(config), TIMEOUT_SECONDS)
    found = client.get(
        "/v1/report/node" if node else "/v1/report", name=node, since=begin, until=end
    )
    made = msgspec.convert(found, NodeReport) if node else msgspec.convert(found, SiteReport)
    if html is not None:
        try:
            replace_file(html, render_html(made).encode())
        except OSError as error:
            raise InputError(f"cannot be written: {error.strerror}", file=str(html)) from None
        click.echo(f"outrider: wrote {html}", err=True)
    if as_json:
        click.echo(json.dumps(found))
    elif html is None:
        print_report(made)


def print_report(made: SiteReport | NodeReport) -> None:
    """Print a report."""
    console = Terminal()
    console.print(Text(plain(tables.title(made)), style="bold"))
    if isinstance(made, NodeReport):
        for section in tables.node_sections(made):
            _print_section(console, section, len(section.rows))
        return
    for name, value in tables.headline(made):
        console.print(Text(f"{name:16} {value}"))
    for note in tables.notes(made):
        console.print(Text(f"note: {plain(note)}", style="yellow"))
    for section in tables.sections(made):
        _print_section(console, section, ROWS_MAX)


def _print_section(console: Terminal, section: tables.ReportSection, rows_max: int) -> None:
    if not section.rows and not section.empty:
        return
    console.print(Text(f"\n{section.title}", style="bold"))
    if not section.rows:
        console.print(Text(section.empty))
        return
    table = Table(*section.heads, box=None)
    for row in section.rows[:rows_max]:
        table.add_row(*(Text(plain(cell)) for cell in row))
    console.print(table)
    if len(section.rows) > rows_max:
        console.print(f"{len(section.rows) - rows_max} more with --html or --json")

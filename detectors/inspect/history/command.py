"""Run a history analysis: read a store or saved responses, match jobs, and print the result."""

import asyncio
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click
import msgspec
from rich.progress import BarColumn, TaskProgressColumn, TextColumn, TimeRemainingColumn

from detectors.inspect.context import Context
from detectors.inspect.history.accounting import Accounting, ask_sacct
from detectors.inspect.history.from_files import read_files
from detectors.inspect.history.from_store import OnProgress, StoreHistory
from detectors.inspect.history.job_losses import job_losses
from detectors.inspect.history.options import HistoryOptions
from detectors.inspect.history.output import json_lines, print_text
from detectors.inspect.history.records import History
from detectors.inspect.input.sources import Source
from detectors.prometheus.client import Store
from outrider.base.command_line.terminal import progress_bar
from outrider.base.errors import InputError
from outrider.base.time_spans import moment
from outrider.base.user_text import read_text
from outrider.catalogue import RESPONSES
from outrider.catalogue.codes import CodeBook
from outrider.config.fleet import FleetSection
from outrider.config.prometheus import PrometheusSection
from outrider.config.site import read_config
from outrider.model.fleet import Node

#: A million jobs take about this much.
SACCT_BYTES_MAX: Final = 256 << 20
#: A longer time is a typing error: no store keeps it.
SECONDS_MAX: Final = 5 * 366 * 86_400


def inspect_history(
    sources: Sequence[Source],
    options: HistoryOptions,
    config: Path | None,
    context: Context,
    *,
    is_complete: bool = True,
    show_all: bool,
    as_json: bool,
) -> int:
    """Print the incidents of saved answers or, without any, of the store; return the exit status.

    `is_complete`: all files that were named could be opened.
    """
    site = read_config(config)
    fleet = site.get(FleetSection).nodes
    if sources:
        history = read_files(sources, context, fleet)
        accounting = _accounting(options, history.start, history.end)
    else:
        store = Store(_section(options, site.get(PrometheusSection)))
        start, end = _span(options)
        accounting = _accounting(options, start, end)  # its errors come before the long wait
        with _progress() as on_progress:
            history = asyncio.run(_read(store, start, end, context, fleet, on_progress))
    history.incidents.sort(key=lambda incident: (incident.t, str(incident.subject)))
    jobs = None
    if accounting is not None:
        history.unread += accounting.unread
        jobs = job_losses(history, accounting.runs.values())
    codes = CodeBook(context.overrides)
    if as_json:
        for line in json_lines(history, jobs, codes):
            click.echo(line)
    else:
        print_text(history, jobs, codes, in_full=show_all)
    if any(incident.severity >= RESPONSES.index("page") for incident in history.incidents):
        return 1
    return 0 if is_complete and not history.unread and history.coverage().is_complete else 2


async def _read(
    store: Store,
    start: float,
    end: float,
    context: Context,
    fleet: Sequence[Node],
    on_progress: OnProgress,
) -> History:
    try:
        return await StoreHistory(store, start, end, context, fleet, on_progress).read()
    finally:
        await store.close()


def _span(options: HistoryOptions) -> tuple[float, float]:
    now = time.time()
    end = min(moment(options.until or "now", now), now)
    start = moment(options.since, now) if options.since else moment("30d", end)
    if start >= end:
        raise InputError("--since must be before --until, and in the past")
    if end - start > SECONDS_MAX:
        raise InputError("--since lies more than five years before --until")
    return start, end


def _section(options: HistoryOptions, configured: PrometheusSection) -> PrometheusSection:
    """Return the store's settings. The configured login is sent to the configured store only."""
    url = str(options.prometheus)
    url = url if "://" in url else f"http://{url}"
    is_same = configured.url.rstrip("/") in ("", url.rstrip("/"))
    values = msgspec.structs.asdict(configured if is_same else PrometheusSection())
    values["url"] = url
    if options.token_file or options.login_file:
        values["token_file"] = str(options.token_file or "")
        values["login_file"] = str(options.login_file or "")
    values["ca_file"] = str(options.ca_file or values["ca_file"])
    values["selector"] = options.selector or values["selector"]
    values["node_label"] = options.node_label or values["node_label"]
    for header in options.headers:
        name, colon, value = header.partition(":")
        if not colon:
            raise InputError("--header must be NAME:VALUE")
        values["headers"] = values["headers"] | {name.strip(): value.strip()}
    try:
        return PrometheusSection(**values)
    except ValueError as error:
        raise InputError(f"--prometheus: {error}") from None


def _accounting(options: HistoryOptions, start: float, end: float) -> Accounting | None:
    if options.sacct is None:
        return ask_sacct(start, end) if options.run_sacct else None
    found = Accounting()
    found.add(read_text(options.sacct, SACCT_BYTES_MAX), str(options.sacct))
    return found


@contextmanager
def _progress() -> Iterator[OnProgress]:
    columns = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn()
    with progress_bar(*columns, TimeRemainingColumn(), disable=not sys.stderr.isatty()) as bar:
        task = bar.add_task("connecting", total=None)

        def show(name: str, done: float) -> None:
            if name != bar.tasks[0].description:
                bar.reset(task, total=1.0, description=name)
            bar.update(task, completed=done)

        yield show

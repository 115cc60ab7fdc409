"""`outrider top`: a live view of the cluster in the terminal."""

import contextlib
import json
import os
import select
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import click
import msgspec
lazy from rich.box import SIMPLE
lazy from rich.console import Console, Group
lazy from rich.live import Live
lazy from rich.table import Table
lazy from rich.text import Text

from detectors.ledger.sweeps import split_sweeps
from detectors.ledger.views import IncidentView, JobLine, StatusView
from outrider.base.command_line.options import config_option
from outrider.base.errors import OutriderError
from outrider.base.plurals import counted
from outrider.base.rank_environment import attempt_text
from outrider.cli.operators.terminal_output import health_texts, windows_text
from outrider.config.site import read_config
from outrider.incidents.outage_text import full_text
lazy from detectors.witness.api.client import Client

#: Samples over which a job's step rate is measured.
SAMPLES_MAX: Final = 30
#: Jobs whose step rate is measured.
JOBS_MAX: Final = 500
#: Lines of a screen besides incidents, jobs and warnings.
HEAD_LINES: Final = 6
#: Lines of one incident: state and fault, subject, explanation.
INCIDENT_LINES: Final = 3
#: Response -> its rank, the most severe first.
_SEVERITY: Final = {"restart": 0, "drain": 1, "page": 2, "watch": 3, "ignore": 4}


class StepRates:
    """Measures how many steps each job makes per minute."""

    def __init__(self) -> None:
        #: Job -> samples of (monotonic seconds, attempt, step).
        self._samples: dict[str, deque[tuple[float, int, int]]] = {}

    def add(self, jobs: Sequence[JobLine], now: float) -> None:
        """Add a sample for each job; `now` is in monotonic seconds."""
        for job in jobs[:JOBS_MAX]:
            samples = self._samples.setdefault(job.job, deque(maxlen=SAMPLES_MAX))
            step = -1 if job.step is None else job.step
            if samples and (samples[-1][1] != job.attempt or step < samples[-1][2]):
                samples.clear()
            samples.append((now, job.attempt, step))
        known = {job.job for job in jobs}
        self._samples = {name: found for name, found in self._samples.items() if name in known}

    def per_minute(self, job: str) -> float | None:
        """Return the steps per minute; None before the second sample."""
        samples = self._samples.get(job)
        if not samples or len(samples) < 2 or samples[-1][0] <= samples[0][0]:
            return None
        steps = max(0, samples[-1][2] - samples[0][2])
        return 60 * steps / (samples[-1][0] - samples[0][0])


@click.command()
@config_option
@click.option(
    "--interval",
    type=click.FloatRange(0.2, 60),
    default=2.0,
    show_default=True,
    help="Seconds between updates.",
)
@click.option("--once", is_flag=True, help="Print one screen and exit.")
@click.option("--json", "as_json", is_flag=True, help="Print the data as JSON and exit.")
def top(config: Path | None, interval: float, once: bool, as_json: bool) -> int:
    """Show witnesses, jobs with their step times, and open incidents, live. Press q to quit.

    Exits 1 if an incident with response `notify` or above is open, or a node has a blind spot.
    """
    client = Client(read_config(config))
    if as_json or once or not sys.stdout.isatty():
        cluster = read_cluster(client)
        if as_json:
            shown = {"status": cluster.json, "jobs": msgspec.to_builtins(cluster.jobs)}
            click.echo(json.dumps(shown))
        else:
            from rich.console import Console

            Console().print(screen(cluster.status, cluster.jobs, StepRates(), height=None))
        return _exit_status(cluster.status)
    try:
        return _run_live(client, interval)
    except KeyboardInterrupt:
        return 0


class ClusterView(msgspec.Struct, frozen=True, kw_only=True):
    """What one screen shows. `json`: the witness's whole answer to `/v1/status`."""

    status: StatusView
    jobs: tuple[JobLine, ...]
    json: Any


def read_cluster(client: Client) -> ClusterView:
    """Ask a witness. Jobs have steps only if it serves the console."""
    from detectors.witness.api.client import RefusedError

    answer = client.get("/v1/status")
    status = msgspec.convert(answer, StatusView)
    try:
        jobs = msgspec.convert(client.get("/console/api/jobs"), tuple[JobLine, ...])
    except RefusedError:
        jobs = tuple(
            JobLine(
                job=name,
                attempt=job.attempt,
                ranks=job.ranks,
                phase=job.state,
                lifecycle=job.lifecycle,
            )
            for name, job in status.jobs.items()
        )
    return ClusterView(status=status, jobs=jobs, json=answer)


def screen(
    status: StatusView,
    jobs: Sequence[JobLine],
    rates: StepRates,
    *,
    height: int | None,
    stale: str | None = None,
) -> Group:
    """Return one screen.

    Args:
        height: lines of the terminal; None for no limit.
        stale: why the data is old, if it is.
    """
    from outrider.base.command_line.escapes import plain
    from outrider.cli.operators.terminal_output import coverage_texts, node_texts

    warnings = status.warnings
    nodes = node_texts(status)
    single = split_sweeps(status.jobs)[0].values()
    outages = [job.standstill for job in single if job.standstill is not msgspec.UNSET]
    lines = 1_000_000
    if height is not None:
        lines = max(4, height - HEAD_LINES - len(warnings) - 2 * (len(outages) + len(nodes)) - 7)
    job_lines = min(len(jobs), max(2, lines // 3))
    parts: list[Any] = [_head(status, stale)]
    parts += coverage_texts(status.coverage)[:1]
    for outage in outages[: max(1, lines // 3)]:
        parts.append(Text(plain(full_text(outage)), style="bold red"))
    parts += nodes[: max(1, lines // 3)]
    for warning in warnings[: max(1, lines // 3)]:
        parts.append(Text(plain(f"warning: {warning}"), style="yellow"))
    if jobs:
        parts.append(_jobs_table(jobs, rates, job_lines))
    if status.open:
        limit = max(2, (lines - job_lines) // INCIDENT_LINES)
        parts += _incident_texts(status.open, limit, wrap=height is None)
    else:
        parts.append(Text("no open incidents", style="" if status.is_blind else "green"))
    return Group(*parts)


def _head(status: StatusView, stale: str | None) -> Text:
    from outrider.base.command_line.escapes import plain

    head = Text()
    head.append(plain(status.site), style="bold")
    head.append("  mode ")
    mode_style = "bold green" if status.mode == "act" else "bold yellow"
    head.append(plain(status.mode), style=mode_style)
    for verdict in health_texts(status.health)[:1]:
        head.append("  ").append(verdict)
    head.append("  PAUSED" if status.paused else "", style="bold red")
    spares = plain(", ".join(status.spares)) or "none"
    head.append(f"  {counted(status.nodes, 'node')}, free spares {spares}\nwitnesses ")
    for name, witness in status.witnesses.items():
        state, style = {
            True: ("", "green"),
            False: (" down", "bold red"),
            None: (" unknown", "yellow"),
        }[witness.up]
        leader = " (leader)" if name == status.leader else ""
        head.append(plain(f"{name}{leader}{state}  "), style=style)
    if status.deliverer:
        head.append("deliverer up")
    else:
        head.append("deliverer down", style="bold red")
    if status.maintenance:
        head.append(f"\nmaintenance {plain(windows_text(status.maintenance))}", style="cyan")
    if stale:
        head.append(f"\n{plain(stale)}", style="bold red")
    return head


def _jobs_table(jobs: Sequence[JobLine], rates: StepRates, limit: int) -> Table:
    from outrider.base.command_line.escapes import plain

    titles = ("job", "attempt", "ranks", "state", "step", "steps/min", "loss")
    table = Table(*titles, box=SIMPLE, padding=(0, 1, 0, 0))
    table.columns[0].overflow = "fold"  # show long names in full
    for column in table.columns[1:]:
        column.justify = "right"
        column.no_wrap = True
    for job in jobs[:limit]:
        rate = 0.0 if job.standing else rates.per_minute(job.job)
        table.add_row(
            Text(plain(job.sweep or job.job)),
            attempt_text(job.attempt),
            str(job.ranks or "?"),
            Text(plain(_state_text(job))),
            "?" if job.step is None else str(job.step),
            Text("?" if rate is None else f"{rate:.1f}", style="red" if rate == 0 else ""),
            "?"
            if job.loss is None
            else f"{float(job.loss):.4g}",  # NaN and infinity arrive as text
        )
    if len(jobs) > limit:
        table.add_row(Text(f".. and {len(jobs) - limit} more", style="dim"))
    return table


def _state_text(job: JobLine) -> str:
    """Return a job's state, with its phase where that says more."""
    if job.lifecycle and job.state == "running" and job.phase not in (None, "train"):
        return f"{job.lifecycle} ({job.phase})"
    return job.lifecycle or job.phase or "?"


def _incident_texts(incidents: Sequence[IncidentView], limit: int, *, wrap: bool) -> list[Text]:
    """Return the most severe incidents; suspicions come last."""
    from outrider.cli.operators.terminal_output import incident_text

    def severity(incident: IncidentView) -> tuple[bool, int]:
        rank = _SEVERITY.get(incident.response, len(_SEVERITY))
        return incident.state == "suspected", rank

    texts = [incident_text(incident) for incident in sorted(incidents, key=severity)[:limit]]
    for text in texts:
        text.no_wrap = not wrap
        text.overflow = "ellipsis"
    if len(incidents) > limit:
        more = f".. and {len(incidents) - limit} more: outrider incidents"
        texts.append(Text(more, style="dim"))
    return texts


def _run_live(client: Client, interval: float) -> int:
    """Update the screen until q is pressed or the input ends.

    While no witness answers, the last data is shown with its age.
    """
    console = Console()
    rates = StepRates()
    cluster = read_cluster(client)
    read_at = time.monotonic()
    stale: str | None = None
    with (
        _quit_key() as quit_pressed,
        Live(console=console, screen=True, auto_refresh=False) as live,
    ):
        while True:
            if stale is None:
                rates.add(cluster.jobs, time.monotonic())
            view = screen(cluster.status, cluster.jobs, rates, height=console.height, stale=stale)
            live.update(view, refresh=True)
            if quit_pressed(interval):
                return _exit_status(cluster.status)
            try:
                cluster = read_cluster(client)
                read_at = time.monotonic()
                stale = None
            except OutriderError as error:
                stale = f"data is {time.monotonic() - read_at:.0f} s old: {error}"


@contextlib.contextmanager
def _quit_key() -> Iterator[Callable[[float], bool]]:
    """Yield a function that waits for some seconds and returns whether q was pressed."""
    if not sys.stdin.isatty():

        def wait(seconds: float) -> bool:
            time.sleep(seconds)
            return False

        yield wait
        return
    import termios
    import tty

    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)

    def pressed(seconds: float) -> bool:
        ready, _, _ = select.select([descriptor], [], [], seconds)
        return bool(ready) and os.read(descriptor, 64)[:1] in (b"q", b"Q", b"")

    try:
        tty.setcbreak(descriptor)
        yield pressed
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


def _exit_status(status: StatusView) -> int:
    """Return 1 if an incident needs attention or a node has a blind spot, else 0."""
    return int(status.is_blind or any(incident.needs_attention for incident in status.open))

"""The options of `outrider inspect` for analyzing a site's metrics history."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

import click

_FILE: Final = click.Path(dir_okay=False, path_type=Path)
_OPTIONS: Final = (
    click.option(
        "--prometheus",
        metavar="URL",
        help="Read time series from this Prometheus-compatible server, not from files.",
    ),
    click.option(
        "--since",
        metavar="TIME",
        help="Start of the period: a duration such as 7d, or a date "
        "(default: 30 days before the end).",
    ),
    click.option("--until", metavar="TIME", help="End of the period (default: now)."),
    click.option(
        "--selector",
        metavar="MATCHERS",
        help='Read only the series with these labels, such as cluster="east".',
    ),
    click.option(
        "--node-label", metavar="LABEL", help="Take node names from this label, if labels conflict."
    ),
    click.option(
        "--sacct", type=_FILE, help="Saved output of sacct: show the jobs that were affected."
    ),
    click.option("--run-sacct", is_flag=True, help="Run sacct to get the jobs."),
    click.option("--token-file", type=_FILE, help="File with the bearer token for Prometheus."),
    click.option("--login-file", type=_FILE, help="File with user:password for Prometheus."),
    click.option(
        "--ca-file",
        type=_FILE,
        help="PEM file with the certificate authority of Prometheus.",
    ),
    click.option(
        "--header",
        "headers",
        metavar="NAME:VALUE",
        multiple=True,
        help="HTTP header for Prometheus, such as X-Scope-OrgID:research.",
    ),
)
_JOB_OPTIONS: Final = ("sacct", "run_sacct")


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryOptions:
    """The values of those options."""

    prometheus: str | None = None
    since: str | None = None
    until: str | None = None
    selector: str | None = None
    node_label: str | None = None
    sacct: Path | None = None
    run_sacct: bool = False
    token_file: Path | None = None
    login_file: Path | None = None
    ca_file: Path | None = None
    headers: tuple[str, ...] = ()

    @property
    def wants_jobs(self) -> bool:
        """Whether Slurm's accounting is to be read."""
        return self.sacct is not None or self.run_sacct

    def check(self, *, has_files: bool) -> None:
        """Refuse options that do not go together.

        Raises:
            click.UsageError: with the first of them.
        """
        if has_files == (self.prometheus is not None):
            either = ", not both" if has_files else ""
            raise click.UsageError(f"Name FILES or --prometheus URL{either}.")
        if self.sacct is not None and self.run_sacct:
            raise click.UsageError("--sacct and --run-sacct exclude each other.")
        for field in fields(self) if has_files else ():
            if field.name not in _JOB_OPTIONS and getattr(self, field.name):
                option = field.name.replace("_", "-").removesuffix("s")
                raise click.UsageError(f"--{option} needs --prometheus.")


def history_options[F: Callable[..., object]](command: F) -> F:
    """Add the options to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command

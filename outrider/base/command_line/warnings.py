"""Warnings on the command line."""

import click


def warn(text: str) -> None:
    """Print a warning as one line on standard error; the command continues."""
    click.echo(f"outrider: warning: {text}", err=True)

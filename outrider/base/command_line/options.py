"""Options that commands share: where the site's configuration file is."""

import getpass
import math
import os
import time
from pathlib import Path
from typing import Final

import click

from outrider.base.errors import InputError
from outrider.base.time_spans import moment

#: The configuration file in the current folder that is used by default.
DEFAULT_CONFIG: Final = "outrider.toml"
#: Error message of commands that need a configuration.
NO_SETTINGS: Final = (
    f"no {DEFAULT_CONFIG} here: name one with --config, "
    "or write one with `outrider config init` (a site) or `outrider up` (this machine)"
)


def _default_config() -> str | None:
    return DEFAULT_CONFIG if Path(DEFAULT_CONFIG).exists() else None


_PATH: Final = click.Path(dir_okay=False, path_type=Path)
_HELP: Final = f"The site's TOML file (default: $OUTRIDER_CONFIG, else ./{DEFAULT_CONFIG})."

#: `--config` of every command that reads the configuration; None where there is no file.
config_option = click.option(
    "--config", "config", type=_PATH, envvar="OUTRIDER_CONFIG", default=_default_config, help=_HELP
)


def _from_group(
    context: click.Context, _parameter: click.Parameter, value: Path | None
) -> Path | None:
    return context.obj if value is None else value


#: `--config` of a command within a group that takes `config_option` and stores it as `context.obj`.
#: It may come before or after the command's name; the latter takes precedence.
subcommand_config_option = click.option(
    "--config", "config", type=_PATH, callback=_from_group, help=_HELP
)


def require_config(config: Path | None) -> Path:
    """Return the configuration file, for a command that cannot work with defaults.

    Raises:
        InputError: there is none.
    """
    if config is None:
        raise InputError(NO_SETTINGS)
    return config


def read_period(since: str | None, until: str | None) -> tuple[float | None, float | None]:
    """Return the Unix times of `--since` and `--until`. Raises InputError."""
    now = time.time()
    begin, end = (None if text is None else moment(text, now) for text in (since, until))
    if begin is not None and begin >= (now if end is None else end):
        raise InputError(f"{since} is not before {until or 'now'}", key="--since")
    return begin, end


def user_name() -> str:
    """Return the user's name; in a container there may be only a number."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        return f"uid {os.getuid()}"


def reject_nan(_context: click.Context, _parameter: click.Parameter, value: float) -> float:
    """Refuse the value that `click.FloatRange` lets through. For an option's `callback`."""
    if math.isnan(value):
        raise click.BadParameter("nan is not a number.")
    return value

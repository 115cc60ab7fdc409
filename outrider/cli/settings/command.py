"""The command `outrider config`: show the effective settings, check them, or write a first file."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from outrider.base.command_line.options import (
    config_option,
    require_config,
    subcommand_config_option,
)
from outrider.base.command_line.warnings import warn
from outrider.base.errors import InputError
from outrider.base.plurals import counted
from outrider.base.unknown_keys import hint
from outrider.cli.settings.first_file import init, warn_of_missing_addresses
from outrider.config.alerts import AlertsConfig
from outrider.config.fleet import FleetSection
from outrider.config.loader import KeyPath, key_name, line_of, read_toml
from outrider.config.site import SiteSection, read_config, site_policy
from outrider.config.witness import WitnessSection
from outrider.model.site_health import unreached_problem


class Setting(NamedTuple):
    """One key of the configuration.

    `line` is where the file sets it; None if it has its default.
    """

    key: str
    value: Any
    line: int | None


@click.group()
@config_option
@click.pass_context
def config(context: click.Context, config: Path | None) -> None:
    """Show the effective settings and where each comes from, check them, or write a first file."""
    context.obj = config


config.add_command(init)


@config.command()
@subcommand_config_option
def check(config: Path | None) -> int:
    """Read the configuration file as every service does, and report all errors in it.

    It warns of a severity that reaches nobody. `outrider doctor` also checks the resources that the
    settings refer to: files, ports, addresses, schedulers.
    """
    path = require_config(config)
    loaded = read_config(path)
    policy = site_policy(loaded)
    site = loaded.get(SiteSection)
    fleet = loaded.get(FleetSection)
    names = [node.node for node in fleet.nodes]
    if lists := [name for name in names if re.search(r"\[\d[\d,-]*\]|[,，]", name)]:
        reason = f"{lists[0]!r} is a list of hosts: give each a table of its own"
        raise InputError(reason, file=str(path), key="fleet.nodes")
    for warning in policy.unused_patterns(names) if names else ():
        warn(warning)
    warn_of_missing_addresses([node.node for node in fleet.nodes if not node.address])
    alerts = loaded.get(AlertsConfig)
    for problem in map(unreached_problem, alerts.unreached_severities()):
        warn(f"{problem.text}: {problem.fix}")
    nodes = counted(len(fleet.nodes), "node")
    witnesses = counted(len(loaded.get(WitnessSection).members), "witness", "witnesses")
    click.echo(f"{path}: valid; {site.name}, {nodes}, {witnesses}, {site.mode}")
    return 0


@config.command()
@subcommand_config_option
@click.argument("keys", nargs=-1)
@click.option(
    "--all", "is_all", is_flag=True, help="Also print keys that have their default value."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def show(config: Path | None, keys: tuple[str, ...], is_all: bool, as_json: bool) -> int:
    """Print the effective settings as `key = value`, with the line that sets each.

    KEYS are sections, tables or keys such as `policy` or `witness.members[0]`. With KEYS, only
    those settings are printed, including default values. Without KEYS, only the values that the
    file sets are printed.
    """
    found = settings(config)
    for wanted in keys:
        if not any(_is_within(setting.key, wanted) for setting in found):
            known = {setting.key.partition(".")[0] for setting in found} | {
                setting.key for setting in found
            }
            raise InputError(f"no such key; {hint(wanted, sorted(known))}", key=wanted)
    if keys:
        found = [
            setting for setting in found if any(_is_within(setting.key, wanted) for wanted in keys)
        ]
    shown = [setting for setting in found if is_all or keys or setting.line is not None]
    if as_json:
        for setting in shown:
            click.echo(json.dumps(setting._asdict()))
        return 0
    if config is None:
        click.echo("no configuration file: give --config, or run `outrider config init`", err=True)
    width = min(60, max((len(_text(setting)) for setting in shown), default=0))
    for setting in shown:
        origin = "default" if setting.line is None else f"{config}:{setting.line}"
        click.echo(f"{_text(setting):{width}}  # {origin}")
    if len(shown) < len(found):
        click.echo(f"{len(found) - len(shown)} other keys have their defaults: --all", err=True)
    return 0


def settings(path: Path | None) -> list[Setting]:
    """Return all effective settings. They name files of secrets, never secrets.

    Raises:
        OutriderError: the file has errors.
    """
    loaded = read_config(path)
    table, text = read_toml(path) if path else ({}, "")
    return [
        Setting(key_name(keys), value, line_of(text, keys) if _is_set(table, keys) else None)
        for name, section in sorted(loaded.sections.items())
        for keys, value in _values(section, (name,))
    ]


def _values(value: Any, path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the path and the value of each key, tables and lists of tables taken apart."""
    if isinstance(value, msgspec.Struct):
        # Not `msgspec.structs.fields`, which reads the types again for each node.
        for name, key in zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True):
            yield from _values(getattr(value, name), (*path, key))
    elif isinstance(value, tuple) and any(isinstance(item, msgspec.Struct) for item in value):
        for index, item in enumerate(value):
            yield from _values(item, (*path, index))
    elif isinstance(value, dict) and any(
        isinstance(item, msgspec.Struct) for item in value.values()
    ):
        for name, item in value.items():
            yield from _values(item, (*path, name))
    else:
        yield path, msgspec.to_builtins(value)


def _is_set(table: Any, path: KeyPath) -> bool:
    for part in path:
        try:
            table = table[part]
        except KeyError, IndexError, TypeError:
            return False
    return True


def _is_within(key: str, wanted: str) -> bool:
    return key == wanted or key.startswith((f"{wanted}.", f"{wanted}["))


def _text(setting: Setting) -> str:
    return f"{setting.key} = {json.dumps(setting.value, ensure_ascii=False)}"

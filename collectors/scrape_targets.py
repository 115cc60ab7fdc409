"""`outrider generate targets`: scrape targets in the format of Prometheus's file_sd_config."""

import json
from pathlib import Path

import click

from outrider.base.command_line.options import config_option, require_config
from outrider.base.system.atomic_files import replace_file
lazy from outrider.config.agent import AgentSection
lazy from outrider.config.fleet import FleetSection

#: Label that makes Prometheus scrape by HTTPS. Its own `tls_config` names the trusted authority.
HTTPS = {"__scheme__": "https"}


@click.command(name="targets")
@config_option
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
def targets(config: Path | None, folder: Path) -> int:
    """Write agents.json, witnesses.json and deliverers.json for Prometheus into FOLDER.

    The targets come from [fleet], [witness] and [alerts].
    """
    from outrider.base.errors import InputError
    from outrider.config.alerts import AlertsConfig
    from outrider.config.site import SiteSection, read_config
    from outrider.config.witness import WitnessSection

    read = read_config(require_config(config))
    site = read.get(SiteSection).name
    agents = agent_targets(read.get(FleetSection), read.get(AgentSection), site)
    witnesses = []
    for member in read.get(WitnessSection).members:
        labels = {"witness": member.name, "site": site} | (HTTPS if member.tls_cert else {})
        address = f"{member.address}:{member.http_port}"
        witnesses.append({"targets": [address], "labels": labels})
    alerts = read.get(AlertsConfig)
    deliverers: list[dict[str, object]] = []
    if alerts.metrics_port:
        labels = {"site": site} | (HTTPS if alerts.metrics_tls_cert else {})
        address = f"{alerts.metrics_address}:{alerts.metrics_port}"
        deliverers.append({"targets": [address], "labels": labels})
    files = {"agents.json": agents, "witnesses.json": witnesses, "deliverers.json": deliverers}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, entries in files.items():
            replace_file(folder / name, (json.dumps(entries, indent=2) + "\n").encode())
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(folder)) from None
    click.echo(f"{folder}: {len(agents)} agents, {len(witnesses)} witnesses")
    return 0


def agent_targets(fleet: FleetSection, agent: AgentSection, site: str) -> list[dict[str, object]]:
    """Return one entry per node: its agent's address, and labels from `[fleet]`.

    Empty if the agents' metrics endpoint is switched off.
    """
    from outrider.model.fleet import leaf_of

    entries: list[dict[str, object]] = []
    for node in fleet.nodes if agent.metrics_port else ():
        address = agent.metrics_address
        if address == "node":
            address = node.address or "127.0.0.1"
        labels = {
            "node": node.node,
            "rack": node.rack,
            "switch": leaf_of(node),
            "site": site,
            "spare": str(node.node in fleet.spares).lower(),
        }
        labels = {name: value for name, value in labels.items() if value}
        if agent.metrics_tls_cert:
            labels |= HTTPS
        entries.append({"targets": [f"{address}:{agent.metrics_port}"], "labels": labels})
    return entries

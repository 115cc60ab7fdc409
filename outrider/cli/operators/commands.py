"""Commands that run witnesses, and those by which operators talk to them.

Run: `witness`, `up`, `doctor`, `enroll`, `journal`. Ask: `status`, `incidents`, `audit`. Decide:
`ack`, `approve`, `false-alarm`, `maintenance`, `pause`, `resume`, `release`, `restart`.
"""

import contextlib
import json
import tempfile
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import click

from outrider.base.command_line.options import (
    DEFAULT_CONFIG,
    config_option,
    read_period,
    require_config,
    user_name,
)
from outrider.base.errors import OutriderError
from outrider.base.shell_commands import outrider_command
from outrider.config.site import read_config
lazy from detectors.ledger.views import StatusView

#: HTTP status: the command is valid but has no effect now.
CONFLICT = 409

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON for programs.")
reason_option = click.option(
    "--reason", default="", help="Reason for this action, recorded in the audit log."
)
since_option = click.option(
    "--since",
    metavar="TIME",
    help="Start of the period: a duration before now, such as 12h, or a date.",
)
until_option = click.option("--until", metavar="TIME", help="End of the period.")
limit_option = click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    default=50,
    show_default=True,
    help="Maximum number of entries to show.",
)


# --- running witnesses ---


@click.command()
@config_option
@click.option("--name", required=True, help="Name of the witness in the configuration.")
def witness(config: Path | None, name: str) -> None:
    """Run one witness until it is interrupted."""
    from detectors.witness.logs import set_up_logs
    from detectors.witness.service import run_witness

    settings = read_config(require_config(config))
    set_up_logs()
    run_witness(settings, name)


@click.command()
@config_option
@click.option("--demo", is_flag=True, help="Watch an emulated fleet of 200 nodes; nothing is kept.")
@click.option(
    "--mode",
    type=click.Choice(["observe", "advise", "act"]),
    default="observe",
    show_default=True,
    help="Mode of the configuration that is written if there is none.",
)
@click.option("--private", is_flag=True, hidden=True)  # for `outrider run --watch`
def up(config: Path | None, demo: bool, mode: str, private: bool) -> int:
    """Run the configured witnesses, the ledger and all installed services on this machine.

    If there is no configuration, it first writes one with three witnesses on this machine.
    """
    from outrider.cli.operators import up as services

    if demo:
        with tempfile.TemporaryDirectory(prefix="outrider-demo-") as folder:
            config_of_demo = services.prepare_demo(Path(folder))
            show = outrider_command("status", config=config_of_demo.path)
            click.echo(f"in another terminal: {show}")
            return services.up(config_of_demo, (services.DEMO,), Path(folder) / "services.log")
    if config is None:
        config = Path(DEFAULT_CONFIG)
        services.write_starter(config, mode, private=private)
        click.echo(f"wrote {config}: this machine alone, in mode {mode}")
    return services.up(read_config(config))


@click.command()
@config_option
@click.option(
    "--node", help="This node's name in [fleet]. Default: the host name, if it is listed there."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@click.option("--burn-in", is_flag=True, help="Also put load on the node and watch it for faults.")
@click.option(
    "--load",
    default="dcgmi diag -r 2",
    show_default=True,
    help="With --burn-in: the command that generates the load; it must exit with 0.",
)
@click.option(
    "--seconds",
    type=click.FloatRange(0, 86_400),
    default=120,
    show_default=True,
    help="With --burn-in: repeat the load for at least this many seconds.",
)
def doctor(
    config: Path | None, node: str | None, as_json: bool, burn_in: bool, load: str, seconds: float
) -> int:
    """Check this machine and its configuration, and print the fix for each failure.

    Run it on each GPU node, and on each witness's machine as the services' user. It works before
    and after the services have started. Exit 1 if a check fails.
    """
    from dataclasses import asdict

    from outrider.cli.operators.doctor import run_burn_in, run_checks

    colours = {"ok": "green", "warn": "yellow", "fail": "red", "unknown": "magenta"}
    failed = False
    settings = read_config(require_config(config))
    for result in (
        run_burn_in(settings, node, load, seconds) if burn_in else run_checks(settings, node)
    ):
        failed = failed or result.state == "fail"
        if as_json:
            click.echo(json.dumps(asdict(result)))
        else:
            state = click.style(f"{result.state:<7}", fg=colours[result.state])
            click.echo(f"{state} {result.check:<14} {result.text}")
            if result.fix:
                click.echo(f"{'':22} fix: {result.fix}")
    return int(failed)


@click.command()
@click.argument("nodes", nargs=-1, required=True)
@config_option
@click.option("--out", type=click.Path(dir_okay=False), help="Write to this file, with mode 0600.")
@click.option(
    "--revoke", is_flag=True, help="Revoke all credentials that have been issued to NODES so far."
)
@reason_option
def enroll(
    nodes: tuple[str, ...], config: Path | None, out: str | None, revoke: bool, reason: str
) -> None:
    """Issue credentials of NODES, one line each, for [security] node_credential_file.

    Needs node_key_file, so run it where a witness runs. Earlier credentials stay valid until they
    are revoked.
    """
    if revoke:
        for node in nodes:
            text = f"revoked: the credentials that {node} has until now"
            _send(config, "revoke", {"node": node}, reason, text)
        return
    from outrider.base.errors import InputError
    from outrider.config.fleet import FleetSection
    from outrider.config.security import SecuritySection, credential_lines, replace_secret

    settings = read_config(require_config(config))
    known = {node.node for node in settings.get(FleetSection).nodes}
    if unknown := [node for node in nodes if node not in known]:
        raise InputError(f"has no node {unknown[0]!r}", file=str(settings.path), key="fleet.nodes")
    security = settings.get(SecuritySection)
    lines = credential_lines([security.issue(node) for node in nodes])
    if out is None:
        click.echo(lines, nl=False)
    else:
        replace_secret(Path(out), lines)


_TIME = click.DateTime(
    [f"%Y-%m-%dT%H:%M{rest}{zone}" for rest in ("", ":%S", ":%S.%f") for zone in ("", "%z")]
)


@click.command()
@config_option
@click.option(
    "--out", type=click.Path(dir_okay=False), help="Write to this file instead of standard output."
)
@click.option(
    "--since", type=_TIME, metavar="TIME", help="Start of the period, such as 2026-03-01T02:30."
)
@click.option("--until", type=_TIME, metavar="TIME", help="End of the period.")
def journal(
    config: Path | None,
    out: str | None,
    since: datetime | None = None,
    until: datetime | None = None,
) -> None:
    """Merge the witnesses' journals on this machine into one trace for `outrider replay`.

    Times are local unless they end with a zone, such as `Z`. The trace consists of whole journal
    files, so it can cover up to five more minutes at each end. For a period whose journal has
    expired, `--since` returns only the excerpts that were kept for incidents.
    """
    from detectors.witness.local_state.journal_files import merge
    from outrider.base.errors import InputError
    from outrider.config.witness import WitnessSection

    section = read_config(require_config(config)).get(WitnessSection)
    lines = merge(
        Path(section.state_dir),
        tuple(member.name for member in section.members),
        since.timestamp() if since else None,
        until.timestamp() if until else float("inf"),
    )
    first = next(lines)
    try:
        if out not in (None, "-"):
            Path(str(out)).touch(0o600)
        with click.open_file(out or "-", "wb") as stream:
            stream.write(first)
            stream.writelines(lines)
    except BrokenPipeError:  # `| head`: the command line's shell handles it
        raise
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=out) from None
    if out:
        click.echo(f"outrider: wrote {out}", err=True)


# --- questions ---


@click.command()
@config_option
@json_option
@click.option(
    "--wait",
    type=click.FloatRange(0, 3600),
    default=0,
    metavar="SECONDS",
    help="After starting the services: wait up to this many seconds for a leader, all witnesses "
    "and the deliverer. Exit 1 if one of them is still missing then, and 2 if no witness answers.",
)
def status(config: Path | None, as_json: bool, wait: float) -> int:
    """Show the site's health, its jobs and open incidents. Exit 1 unless it is healthy.

    It is healthy if all services run the configuration in their file, the pagers answer, no node
    is blind, no job is stalled, and no incident needs attention. With --wait, which runs before
    the agents have started, only missing services and incidents affect the exit status.
    """
    from detectors.ledger.views import StatusView, read_view

    if wait:
        found = _wait_for_services(config, wait) or _present_status(config)
    else:
        found = _client(config).get("/v1/status")
    shown = read_view(StatusView, found)
    if as_json:
        click.echo(json.dumps(found))
    else:
        from outrider.cli.operators.terminal_output import print_status

        print_status(shown)
    if wait and (missing := _missing_services(shown)):
        click.echo(f"outrider: not ready after {wait:g} s: {', '.join(missing)}", err=True)
        return 1
    if shown.health is not None and not wait:
        return int(shown.health.state != "healthy")
    needs_attention = any(incident.needs_attention for incident in shown.open)
    return int(needs_attention or (shown.is_blind and not wait))


def _wait_for_services(config: Path | None, seconds: float) -> Any:
    """Return the first status in which all services are up; None: there was none in that time."""
    from detectors.ledger.views import StatusView, read_view
    from outrider.model.site_health import HealthCheck

    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with contextlib.suppress(OutriderError):
            found = _present_status(config)
            shown = read_view(StatusView, found)
            # The verdict is the leader's, who may learn of a service later than this witness.
            checks = {problem.check for problem in shown.health.problems} if shown.health else set()
            is_known = checks.isdisjoint({HealthCheck.QUORUM, HealthCheck.DELIVERER})
            if is_known and not _missing_services(shown):
                return found
        time.sleep(0.5)
    return None


def _present_status(config: Path | None) -> Any:
    """Return the status, in which a witness is up only if it answers now.

    Its peers take some seconds to notice that it has ended.
    """
    from detectors.ledger.views import StatusView, read_view

    client = _client(config)
    found = client.get("/v1/status")
    read_view(StatusView, found)  # refuses an answer of another form
    for name in client.silent_witnesses():
        found.setdefault("witnesses", {}).setdefault(name, {})["up"] = False
    return found


def _missing_services(site: StatusView) -> list[str]:
    missing = [] if site.leader else ["no witness leads"]
    missing += [f"witness {name} is down" for name, seen in site.witnesses.items() if not seen.up]
    return missing if site.deliverer else [*missing, "the deliverer is down"]


@click.command()
@click.argument("incident", required=False)
@config_option
@json_option
@click.option("--state", help="Only incidents in this state.")
@limit_option
@since_option
@until_option
def incidents(
    incident: str | None,
    config: Path | None,
    as_json: bool,
    state: str | None,
    limit: int,
    since: str | None = None,
    until: str | None = None,
) -> int:
    """List incidents, newest first, or show the history of one INCIDENT.

    INCIDENT is an id or a prefix of an id. With `--since` or `--until`, lists the incidents that
    were open at any time in that period.
    """
    begin, end = read_period(since, until)
    client = _client(config)
    if incident:
        found = [client.get(f"/v1/incidents/{incident}")]
    else:
        fold = None if as_json else "sweeps"
        found = client.get(
            "/v1/incidents", state=state, limit=limit, since=begin, until=end, fold=fold
        )
        _note_limit(len(found), limit, since or until)
    if as_json:
        for entry in found:
            click.echo(json.dumps(entry))
        return 0
    from detectors.ledger.views import IncidentView, StatusView, read_view, read_views
    from outrider.cli.operators.terminal_output import (
        print_coverage,
        print_incident,
        print_incidents,
    )

    shown = read_views(IncidentView, found)
    if incident:
        print_incident(shown[0])
    else:
        print_incidents(shown)
    if not shown:
        print_coverage(read_view(StatusView, client.get("/v1/status")).coverage)
    return 0


@click.command()
@config_option
@json_option
@click.option("--incident", help="Only entries of this incident (its id, or a prefix of the id).")
@limit_option
@since_option
@until_option
def audit(
    config: Path | None,
    as_json: bool,
    incident: str | None,
    limit: int,
    since: str | None = None,
    until: str | None = None,
) -> int:
    """Show what was done, refused, approved and delivered, by whom and why; newest first."""
    begin, end = read_period(since, until)
    entries = _client(config).get(
        "/v1/audit", incident=incident, limit=limit, since=begin, until=end
    )
    _note_limit(len(entries), limit, since or until)
    if as_json:
        for entry in entries:
            click.echo(json.dumps(entry))
    else:
        from detectors.ledger.views import AuditView, read_views
        from outrider.cli.operators.terminal_output import print_audit

        print_audit(read_views(AuditView, entries))
    return 0


def _note_limit(count: int, limit: int, period: str | None) -> None:
    if period and count == limit:
        click.echo(f"outrider: only the newest {limit} of the period: raise --limit", err=True)


# --- decisions ---


@click.command()
@click.argument("incident")
@config_option
@reason_option
def ack(incident: str, config: Path | None, reason: str) -> None:
    """Acknowledge INCIDENT, to show that someone is working on it."""
    _send(config, "ack", {"incident": incident}, reason, "acknowledged: incident {target}")


@click.command()
@click.argument("incident")
@config_option
@reason_option
def approve(incident: str, config: Path | None, reason: str) -> int:
    """Approve the actions of INCIDENT that are waiting for approval.

    Exits 1 if the approval has no effect: in mode observe, or after the approval has timed out.
    """
    from detectors.witness.api.client import RefusedError

    try:
        _send(
            config,
            "approve",
            {"incident": incident},
            reason,
            "approved: incident {target}; what the mode allows is done now",
        )
    except RefusedError as error:
        if error.status != CONFLICT:
            raise
        click.echo(f"outrider: {error}", err=True)
        return 1
    return 0


@click.command("false-alarm")
@click.argument("incident")
@config_option
@reason_option
def false_alarm(incident: str, config: Path | None, reason: str) -> None:
    """Close INCIDENT as a false alarm and count it as one."""
    text = "closed as a false alarm: incident {target}"
    _send(config, "false_alarm", {"incident": incident}, reason, text)


@click.command()
@click.argument("node")
@config_option
@reason_option
@click.option("--rack", "is_rack", is_flag=True, help="NODE is a rack, or a list of racks.")
def release(node: str, config: Path | None, reason: str, is_rack: bool = False) -> None:
    """Return NODE to service after its repair, so that jobs can run on it again.

    NODE may be a host list, such as 'gpu[01-16]'. Of several nodes, those in service are skipped.
    """
    from detectors.ledger.views import StatusView, read_view
    from outrider.cli.operators.node_lists import chosen_nodes, nodes_text, send_for_each
    from outrider.model.node_conditions import DRAINED_BY_OTHERS

    client = _client(config)
    nodes = given = chosen_nodes(read_config(config), node, is_rack=is_rack)
    site = read_view(StatusView, client.get("/v1/status"))
    if len(given) > 1:
        nodes = [name for name in given if name in site.node_states or name in site.out_of_service]
    send_for_each(client, "release", nodes, {"who": user_name(), "reason": reason})
    click.echo(
        f"released: {nodes_text(nodes)}" if nodes else f"in service already: {nodes_text(given)}"
    )
    rows = {name: site.node_states[name] for name in nodes if name in site.node_states}
    if drained := [name for name, row in rows.items() if row.reason.startswith(DRAINED_BY_OTHERS)]:
        click.echo(
            f"{nodes_text(drained)}: {rows[drained[0]].reason}. Outrider did not do that: end it"
            " there, with `scontrol update State=RESUME` or `kubectl uncordon`"
        )


@click.command()
@click.argument("job")
@config_option
@reason_option
def restart(job: str, config: Path | None, reason: str) -> None:
    """Take a snapshot of JOB and restart it without its faulty nodes.

    The limits on automatic actions do not apply. The command waits until the job's launchers or its
    scheduler have accepted the request, and fails if they do not.
    """
    from outrider.cli.operators.restart_request import request_restart

    click.echo(request_restart(_client(config), job, user_name(), reason))


@click.command()
@click.argument("job")
@click.argument("node")
@config_option
@reason_option
def move(job: str, node: str, config: Path | None, reason: str) -> None:
    """Move the ranks of JOB off NODE: they save their last step, and restart on a spare.

    NODE stays in service. If no node is free, the command fails and the job keeps training.
    """
    from outrider.cli.operators.restart_request import request_restart

    if not node.strip():
        raise click.UsageError("NODE is empty")
    click.echo(request_restart(_client(config), job, user_name(), reason, without=node))


@click.command()
@click.argument("job")
@config_option
@reason_option
def save(job: str, config: Path | None, reason: str) -> None:
    """Make JOB write a snapshot now, and wait until it is committed. The job keeps training."""
    from outrider.cli.operators.restart_request import request_snapshot

    click.echo(request_snapshot(_client(config), job, user_name(), reason))


@click.command()
@click.argument("name")
@config_option
@reason_option
@click.option("--job", "is_job", is_flag=True, help="NAME is a job, not a node.")
@click.option("--off", is_flag=True, help="End the window now, and cancel a planned one.")
@click.option(
    "--minutes",
    type=click.FloatRange(0.1, 1440),
    default=60,
    show_default=True,
    help="Length of the window.",
)
@click.option("--rack", "is_rack", is_flag=True, help="NAME is a rack, or a list of racks.")
@click.option(
    "--start",
    type=_TIME,
    metavar="TIME",
    help="Start of the window, such as 2026-03-01T02:30. Default: now.",
)
@click.option("--fault", metavar="CLASS", help="Cover only this fault class, and end its alert.")
def maintenance(
    name: str,
    config: Path | None,
    reason: str,
    is_job: bool,
    off: bool,
    minutes: float,
    is_rack: bool = False,
    start: datetime | None = None,
    fault: str | None = None,
) -> None:
    """Start or end a maintenance window of nodes or a job, in which Outrider leaves them alone.

    NAME may be a host list, such as 'gpu[01-16]'. Operators are notified only of their Xids, and of
    jobs that are down. Times are local unless they end with a zone, such as `Z`.
    """
    from outrider.cli.operators.node_lists import chosen_nodes, nodes_text, send_for_each

    if is_job and (is_rack or fault is not None):
        raise click.UsageError("--rack and --fault are for nodes, and do not go with --job")
    body: dict[str, object] = {"on": not off, "seconds": minutes * 60}
    period = "is over" if off else f"for {minutes:g} minutes"
    if start is not None and not off:
        body["start"] = start.timestamp()
        period += f" from {start.astimezone():%Y-%m-%d %H:%M %Z}"
    if fault is not None:
        body["fault"] = fault
        period = f"({fault} only) {period}"
    if is_job:
        _send(
            config,
            "maintenance",
            {"job": name, **body},
            reason,
            f"maintenance of job {name} {period}",
        )
        return
    client = _client(config)
    nodes = chosen_nodes(read_config(config), name, is_rack=is_rack)
    send_for_each(client, "maintenance", nodes, {**body, "who": user_name(), "reason": reason})
    click.echo(f"maintenance of {nodes_text(nodes)} {period}")


@click.command()
@config_option
@reason_option
def pause(config: Path | None, reason: str) -> None:
    """Stop all actions until `outrider resume`; faults are still found and recorded."""
    text = "paused: no action anywhere until `outrider resume`"
    _send(config, "pause", {"on": True}, reason, text)


@click.command()
@config_option
@reason_option
@click.option(
    "--reset-brake",
    is_flag=True,
    help="Also reset the circuit breaker for mass failures (the brake).",
)
def resume(config: Path | None, reason: str, reset_brake: bool) -> None:
    """Allow actions again."""
    text = "resumed: what the mode allows is done again"
    _send(config, "pause", {"on": False}, reason, text)
    if reset_brake:
        _send(config, "reset_brake", {}, reason, "the mass-failure brake is released")


def _client(config: Path | None) -> Any:
    from detectors.witness.api.client import Client

    return Client(read_config(config))


def _send(
    config: Path | None, kind: str, body: Mapping[str, object], reason: str, text: str
) -> None:
    """Send a command and print `text`; `{target}` in it is the whole name of the target."""
    body = {**body, "who": user_name(), "reason": reason}
    answer = _client(config).post(f"/v1/{kind}", body)
    if answer.get("nothing_waits"):
        text = "approved: incident {target}; no action waits for that, so nothing is done now"
    click.echo(text.replace("{target}", str(answer.get("target", ""))))
    if answer.get("paused"):
        click.echo("all actions are paused: nothing is done before `outrider resume`")

"""`outrider in-cluster`: runs a service in a pod, with the cluster's nodes in its configuration.

The chart's configuration has no `[fleet]`: nodes come and go. This command reads them from the
Kubernetes API with the pod's service account, and writes the complete configuration, again
whenever nodes have changed. Witnesses and deliverers follow that file; an agent is started again.
"""

import http.client
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Final

import click
import msgspec

from outrider.base.command_line.options import config_option, require_config
from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject
from outrider.base.system import pod_api
from outrider.base.system.atomic_files import replace_file
from outrider.base.user_text import read_text
from outrider.cli.topology.discovered import to_toml
from outrider.cli.topology.node_watch import NodeWatch
from outrider.cli.topology.sources import kubernetes
from outrider.config.security import SecuritySection, credential_lines, replace_secret
from outrider.config.site import Config, read_config
from outrider.config.witness import Member, WitnessSection
from outrider.model.fleet import Fleet, Node
from outrider.protocol.credentials import NodeCredential
from outrider.witness_client import WitnessClient

#: How long the API is tried at the start, and the pause between two attempts, seconds.
START_SECONDS: Final = 120.0
RETRY_SECONDS: Final = 2.0
_ANSWER_BYTES_MAX: Final = 1 << 16
#: How long a service may take to end, seconds.
END_SECONDS: Final = 20.0
#: Variable that tells a service that it runs in a pod of the chart.
IN_POD = "OUTRIDER_IN_POD"
#: Services that take a changed `[fleet]` while they run, and how often it may change, seconds.
FOLLOWERS: Final = frozenset({"up", "witness", "deliver"})
WRITE_SECONDS: Final = 2.0
#: Nodes with this label and the value `true` are the fleet's spares.
SPARE_LABEL: Final = "outrider.dev/spare"


def enroll(config: Config, token_file: Path) -> None:
    """Get this node's credential from a witness, and write it to `node_credential_file`.

    While no witness answers, the credential of an earlier start is used; without one this waits.

    Raises:
        InputError: a witness refuses, or a file cannot be used.
    """
    path = config.get(SecuritySection).node_credential_file
    if not path:
        raise InputError("is not set", key="security.node_credential_file")
    while True:
        try:
            token = token_file.read_text(encoding="ascii").strip()
        except OSError as error:
            raise InputError(f"cannot be read: {error.strerror}", file=str(token_file)) from None
        for member in config.get(WitnessSection).members:
            try:
                replace_secret(Path(path), credential_lines([_request_credential(member, token)]))
                return
            except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
                click.echo(f"outrider: {member.name} gives no credential: {error}", err=True)
        if Path(path).exists():
            return
        time.sleep(RETRY_SECONDS * random.uniform(1.0, 3.0))  # noqa: S311


def _request_credential(member: Member, token: str) -> NodeCredential:
    client = WitnessClient(member, member.trust(), token, 3 * pod_api.ANSWER_SECONDS)
    status, text = client.request("/v1/enroll", _ANSWER_BYTES_MAX, body=b"")
    body = json.loads(text)
    if status in (401, 403):
        raise InputError(f"{member.name} refuses to enroll this node: {body['error']}")
    if status != 200:
        raise OSError(body["error"])
    return NodeCredential.from_line(body["credential"])


def write_configuration(
    base: Path, out: Path, nodes: JsonObject, *, for_agent: bool = False
) -> bool:
    """Write the base configuration with the nodes as its `[fleet]`; return whether it changed.

    Args:
        for_agent: leave a number of GPUs out unless a label gives it; the agent then counts them.

    Raises:
        InputError: the base cannot be read or has a `[fleet]` of its own, or there is no node
            at first. Later an autoscaler may remove the last one.
    """
    text = read_text(base)
    if any(line.startswith(("[fleet", "[[fleet")) for line in text.splitlines()):
        raise InputError("is read from Kubernetes: take it out", file=str(base), key="fleet")
    fleet = kubernetes.read(nodes, "the Kubernetes API", uses_capacity=not for_agent).to_fleet()
    if not fleet.nodes and not out.exists():
        raise InputError("no node of the cluster matches", key="--selector")
    before = out.read_text(encoding="utf-8") if out.exists() else ""
    fleet = msgspec.structs.replace(
        fleet, nodes=_with_lost_gpus(fleet, before), spares=_spares(nodes)
    )
    content = f"{text.rstrip()}\n\n{to_toml(fleet)}"
    if before == content:
        return False
    replace_file(out, content.encode())
    return True


def _spares(nodes: JsonObject) -> tuple[str, ...]:
    metadata = (item["metadata"] for item in nodes["items"])
    return tuple(
        entry["name"]
        for entry in metadata
        if (entry.get("labels") or {}).get(SPARE_LABEL) == "true"
    )


def _with_lost_gpus(fleet: Fleet, before: str) -> tuple[Node, ...]:
    """Return the nodes with at least as many GPUs as in the configuration before.

    A node's capacity drops when it loses a GPU, and while its device plugin starts again.
    """
    known = tomllib.loads(before[max(0, before.rfind("\n[fleet]\n")) :]).get("fleet", {})
    gpus = {node["node"]: node.get("gpus", 0) for node in known.get("nodes", ())}
    return tuple(
        msgspec.structs.replace(node, gpus=max(node.gpus, gpus.get(node.node, 0)))
        for node in fleet.nodes
    )


@click.command("in-cluster", context_settings={"allow_interspersed_args": False})
@config_option
@click.option("--selector", default="", help="Labels of the nodes to watch; default: all nodes.")
@click.option("--node", default="", help="Include only this node. Use it for the node's agent.")
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    default=Path("/run/outrider-pod/outrider.toml"),
    show_default=True,
    help="Where the complete configuration is written.",
)
@click.option(
    "--refresh-minutes",
    type=click.FloatRange(0),
    default=10.0,
    show_default=True,
    help="Minutes between two full listings of the nodes. In between, changes are watched. 0: "
    "list the nodes only once.",
)
@click.option(
    "--enroll-token",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Service-account token that a witness exchanges for this node's credential.",
)
@click.argument("service", nargs=-1, required=True, type=click.UNPROCESSED)
def in_cluster(
    config: Path | None,
    selector: str,
    node: str,
    out: Path,
    refresh_minutes: float,
    enroll_token: Path | None,
    service: tuple[str, ...],
) -> int:
    """Run SERVICE (`witness --name w1`) in a pod, with the cluster's nodes as its fleet."""
    base = require_config(config)
    follows = service[0] in FOLLOWERS
    watch = NodeWatch(selector, node, with_leaving=not follows)
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            watch.read_all()
            write_configuration(base, out, watch.nodes(), for_agent=bool(node))
            break
        except OSError as error:
            if time.monotonic() > deadline:
                raise InputError(f"the Kubernetes API does not answer: {error}") from None
            click.echo(f"outrider: waiting for the Kubernetes API: {error}", err=True)
            time.sleep(RETRY_SECONDS)
    if enroll_token is not None:
        enroll(read_config(out), enroll_token)

    def refresh() -> bool:
        if not watch.has_news.is_set():
            return False
        watch.has_news.clear()
        try:
            return (
                write_configuration(base, out, watch.nodes(), for_agent=bool(node)) and not follows
            )
        except (OSError, InputError) as error:  # the known nodes are better than none
            click.echo(f"outrider: the fleet stays as it is: {error}", err=True)
            return False

    seconds = 60 * refresh_minutes
    if seconds:
        threading.Thread(target=watch.follow, args=(seconds,), daemon=True).start()
    return _supervise([*service], out, min(seconds, WRITE_SECONDS) if follows else seconds, refresh)


def _supervise(
    service: list[str], config: Path, refresh_seconds: float, refresh: Callable[[], bool]
) -> int:
    """Run a service until it ends or this process is asked to.

    Args:
        refresh: writes the configuration again; returns whether the service must restart for it.
    """
    command = [sys.executable, "-m", "outrider.cli.shell", *service]
    environment = {**os.environ, "OUTRIDER_CONFIG": str(config), IN_POD: "1"}
    child = subprocess.Popen(command, env=environment)

    def forward(number: int, _frame: FrameType | None) -> None:
        nonlocal refresh_seconds
        refresh_seconds = 0.0
        child.send_signal(number)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, forward)
    while True:
        # The agents of all nodes must not restart at the same moment.
        wait = refresh_seconds * random.uniform(0.8, 1.2) or None  # noqa: S311
        try:
            status = child.wait(wait)
            return status if status >= 0 else 128 - status  # as a shell reports a signal
        except subprocess.TimeoutExpired:
            if not refresh_seconds or not refresh():
                continue
        click.echo("outrider: the cluster's nodes have changed: starting again", err=True)
        child.terminate()
        try:
            child.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()
        child = subprocess.Popen(command, env=environment)

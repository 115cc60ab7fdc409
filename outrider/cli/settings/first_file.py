"""`outrider config init`: writes the first configuration file of a site.

It finds out what the site has (Slurm, Kubernetes or neither), asks for what it cannot know if a
person is at the terminal, and writes only the settings that every site needs.
"""

import ipaddress
import os
import re
import shutil
import socket
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import click
import msgspec

from outrider import __version__
from outrider.base.command_line.options import DEFAULT_CONFIG
from outrider.base.errors import InputError
from outrider.base.hostlist import compress, expand
from outrider.base.plurals import counted
from outrider.base.shell_commands import outrider_command, quote
from outrider.base.system.addresses import is_loopback
from outrider.base.system.site_commands import scontrol
from outrider.cli.topology.discovered import DiscoveredSite, to_toml
from outrider.cli.topology.sources import slurm
from outrider.config.security import replace_secret, write_secret
from outrider.config.site import read_config
from outrider.config.targets import check_url, split_login
from outrider.config.witness import HEARTBEAT_PORT, HTTP_PORT
from outrider.model.fleet import Fleet

Scheduler = Literal["slurm", "kubernetes", "hosts"]
#: After so many names without an address, no more are looked up: each can take seconds.
LOOKUPS_FAILED_MAX: Final = 3
SECRETS: Final = ("node-key", "ledger-key", "operator", "viewer", "metrics")
#: A certificate and its key share a file, so that a renewal replaces both at once.
_AGENT_TLS: Final = (
    'metrics_tls_cert = "secrets/agent.pem"  # to renew: outrider config certificates',
    'metrics_tls_key = "secrets/agent.pem"',
)
_WITNESS_TLS: Final = (
    'tls_cert = "secrets/witness.pem"  # on witnesses only',
    'tls_key = "secrets/witness.pem"',
    'tls_ca = "secrets/ca.pem"',
)
VALUES_FILE: Final = "outrider-values.yaml"
EXAMPLE: Final = "outrider config init --nodes 'gpu[001-128]' --gpus 8"


@dataclass(frozen=True)
class Answers:
    """What the file is made from.

    Attributes:
        fleet: the nodes to watch.
        witnesses: one machine, which then runs three witnesses, or three or five machines.
        alertmanager: its URL, without a login; empty: no pages.
        folder: for state and snapshots; None: the system's folder, and no snapshots.
    """

    name: str
    scheduler: Scheduler
    fleet: Fleet
    witnesses: tuple[str, ...]
    alertmanager: str
    mode: str = "observe"
    folder: Path | None = None
    has_login: bool = False

    @property
    def has_tls(self) -> bool:
        """Whether other machines can reach the witnesses."""
        return not all(map(is_loopback, self.witnesses))


@click.command()
@click.option(
    "--for",
    "scheduler",
    type=click.Choice(["slurm", "kubernetes", "hosts"]),
    help="How jobs are started. Default: detected automatically.",
)
@click.option(
    "--name", help="Name of the cluster in alerts. Default: the name from Slurm, or `cluster`."
)
@click.option("--nodes", help="Nodes to watch, such as gpu[001-128]. Default: from Slurm.")
@click.option(
    "--gpus", type=click.IntRange(0, 64), help="Number of GPUs in each node. Default: from Slurm."
)
@click.option(
    "--witnesses",
    help="The 1, 3 or 5 machines that run the witnesses (not GPU nodes). Default: this machine.",
)
@click.option(
    "--alertmanager",
    help="URL of Alertmanager, such as http://alerts:9093. Default: none, so nobody is paged.",
)
@click.option(
    "--mode",
    type=click.Choice(["observe", "advise", "act"]),
    default="observe",
    help="What Outrider does on a confirmed fault. Default: observe.",
)
@click.option(
    "--folder",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    help="For a trial without root: a folder that all nodes share, for state and snapshots.",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help=f"File to write. Default: {DEFAULT_CONFIG}, or {VALUES_FILE} for Kubernetes.",
)
def init(
    scheduler: Scheduler | None,
    name: str | None,
    nodes: str | None,
    gpus: int | None,
    witnesses: str | None,
    alertmanager: str | None,
    mode: str,
    folder: Path | None,
    out: Path | None,
) -> int:
    """Write a small configuration file for this site, with comments.

    In a terminal, it prompts for values that it cannot detect and that are not given as options. It
    never overwrites a file. It also creates keys and tokens, and certificates unless the witnesses
    are on a loopback address.
    """
    chosen = scheduler or find_scheduler()
    path = out or Path(VALUES_FILE if chosen == "kubernetes" else DEFAULT_CONFIG)
    if path.exists():
        raise InputError("exists already: remove it, or choose another with --out", file=str(path))
    try:
        if alertmanager:
            check_url(alertmanager)
    except ValueError as error:
        raise InputError(str(error), key="--alertmanager") from None
    alertmanager, login = split_login(alertmanager or "")
    if chosen == "kubernetes":
        if login:
            reason = "has a login: put it in a Secret (`ownSecrets`), and name that as `login_file`"
            raise InputError(reason, key="--alertmanager")
        _write(path, chart_values(name or "cluster", alertmanager, mode))
        click.echo(
            f"wrote {path}; install with: helm install outrider deploy/helm/outrider ", nl=False
        )
        click.echo(f"--namespace outrider --create-namespace --values {quote(path)}")
        return 0
    site = _slurm_nodes() if chosen == "slurm" else DiscoveredSite()
    if nodes is not None:
        site = _only(site, _hosts(nodes, "--nodes"))
    needs_gpus = gpus is None and not any(node.gpus for node in site.nodes.values())
    missing = ["--nodes"] * (not site.nodes) + ["--gpus"] * needs_gpus
    if missing and not sys.stdin.isatty():
        raise InputError(f"must be given, as in: {EXAMPLE}", key=" and ".join(missing))
    if not site.nodes:
        site = _only(site, _hosts(click.prompt("Nodes to watch (such as gpu[001-128])"), "--nodes"))
    if needs_gpus:
        gpus = click.prompt("GPUs of each node", type=click.IntRange(0, 64))
    if witnesses is None and sys.stdin.isatty():
        witnesses = click.prompt("Machines for the witnesses: 1, 3 or 5", socket.gethostname())
    answers = Answers(
        name=name or (_slurm_cluster() if chosen == "slurm" else "") or "cluster",
        scheduler=chosen,
        fleet=_with_addresses(_with_gpus(site.to_fleet(), gpus)),
        witnesses=tuple(_hosts(witnesses or socket.gethostname(), "--witnesses")),
        alertmanager=alertmanager,
        mode=mode,
        folder=folder,
        has_login=bool(login),
    )
    if len(answers.witnesses) not in (1, 3, 5):
        raise InputError("must be 1, 3 or 5 machines", key="--witnesses")
    _write(path, configuration(answers))
    try:
        config = read_config(path)
        if answers.has_tls:
            # The agent's image lacks the library.
            from outrider.cli.settings.certificates import issue_certificates

            issue_certificates(config, renew=False)
    except Exception:
        path.unlink()
        raise
    if folder is not None:
        (folder / "snapshots").mkdir(exist_ok=True)
    secrets = path.absolute().parent / "secrets"
    for secret in SECRETS:
        write_secret(secrets / secret)
    if login:  # every user of every node can read the configuration
        replace_secret(secrets / "alertmanager", login)
    start = f"then start the witnesses ({outrider_command('up', config=path)})"
    if len(answers.witnesses) > 1:
        start = (
            f"witnesses on several machines need etcd: start it on {compress(answers.witnesses)},"
            " port 2379,\nas docs/how-to/witnesses.md shows, or change [ledger];\n"
            "then start the witnesses"
        )
    shared = "{metrics,ca.pem,agent.pem}" if answers.has_tls else "metrics"
    store = f"umask 077; cat > {quote(secrets / 'node')}"
    enroll = [outrider_command("enroll", "NODE", config=path), "| ssh NODE", quote(store)]
    click.echo(
        f"wrote {path} ({counted(len(site.nodes), 'node')}) and {secrets}\n"
        "next: copy both to the same place on every witness. A GPU node gets the file,\n"
        f"secrets/{shared} and a credential of its own, and no other secret:\n"
        f"  {' '.join(enroll)}\n"
        f"{start} and agents, and run on each machine\n"
        f"  {outrider_command('doctor', config=path.absolute())}"
    )
    return 0


def find_scheduler() -> Scheduler:
    """Return what starts jobs on this machine, by the programs and files that it has."""
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        return "kubernetes"
    if shutil.which("scontrol") and scontrol("ping"):
        return "slurm"
    has_access = os.environ.get("KUBECONFIG") or (Path.home() / ".kube/config").exists()
    return "kubernetes" if shutil.which("kubectl") and has_access else "hosts"


def configuration(answers: Answers) -> str:
    """Return the text of the configuration file."""
    several = len(answers.witnesses) > 1
    members = answers.witnesses if several else answers.witnesses * 3
    state = answers.folder / "state" if answers.folder else Path("/var/lib/outrider")
    lines = [
        "# The settings that every site needs. All others: docs/reference/configuration.md, and",
        "# `outrider config show --all`. Check changes with `outrider config check`.",
        "[site]",
        f"name = {_text(answers.name)}",
        "# observe: record faults; advise: act after an approval; act: restart jobs, within limits",
        f"mode = {_text(answers.mode)}",
        "",
        "[security]  # `outrider config init` has created the keys and tokens; keep them secret",
        'node_key_file = "secrets/node-key"  # on witnesses only',
        'node_credential_file = "secrets/node"  # on each GPU node its own: outrider enroll NODE',
        'operator_token_file = "secrets/operator"',
        'viewer_token_file = "secrets/viewer"',
        'metrics_token_file = "secrets/metrics"  # for Prometheus',
        "",
        "[agent]",
        'metrics_address = "node"  # so that Prometheus reaches it',
        *(_AGENT_TLS if answers.has_tls else ()),
        "",
        "[witness]",
        f"state_dir = {_text(state)}",
        *([] if several else ["shared_vantage_ok = true  # all three fail with this machine"]),
    ]
    for index, host in enumerate(members):
        port = 0 if several else index
        lines += [
            "",
            "[[witness.members]]",
            f'name = "w{index + 1}"',
            f"address = {_text(host)}",
            f"http_port = {HTTP_PORT + port}",
            f"heartbeat_port = {HEARTBEAT_PORT + port}",
            *(_WITNESS_TLS if answers.has_tls else ()),
        ]
    scheme = "https" if answers.has_tls else "http"
    lines += ["", "[ledger]"]
    if several:
        endpoints = ", ".join(_text(f"{scheme}://{_in_url(host)}:2379") for host in members)
        lines += [
            'backend = "etcd"  # one that only Outrider uses',
            f"endpoints = [{endpoints}]",
            'key_file = "secrets/ledger-key"  # on witnesses only',
            *(_WITNESS_TLS if answers.has_tls else ()),
        ]
    else:
        lines += [f"path = {_text(state / 'ledger.db')}"]
    if answers.folder:
        lines += ["", "[snapshots]", f"root = {_text(answers.folder / 'snapshots')}"]
    console = f"{scheme}://{_in_url(members[0])}:{HTTP_PORT}/console/#/incident/{{incident}}"
    lines += ["", "[alerts]", f"console_url = {_text(console)}  # as a browser reaches it"]
    if answers.alertmanager:
        urls = _text(answers.alertmanager)
        lines += ["", "[[alerts.alertmanagers]]", 'name = "alertmanager"', f"urls = [{urls}]"]
        lines += ['login_file = "secrets/alertmanager"  # on witnesses only'] * answers.has_login
    lines += [""]
    if answers.scheduler == "slurm":
        lines += [
            "[[alerts.slurm]]  # restarts jobs and drains nodes, once the mode allows it",
            'name = "slurm"',
            f"rank_map_dir = {_text(state / 'ranks')}  # must be a folder that all nodes share",
        ]
    else:
        lines += [
            "# How to start and stop a job on one node, so that Outrider can restart it:",
            "# [[alerts.hosts]]",
            '# name = "hosts"',
            '# start = ["ssh", "{node}", "systemctl", "start", "train@{job}"]',
            '# stop = ["ssh", "{node}", "systemctl", "stop", "train@{job}"]',
        ]
    return "\n".join(lines) + "\n\n" + to_toml(answers.fleet)


def chart_values(name: str, alertmanager: str, mode: str = "observe") -> str:
    """Return values for the Helm chart. The nodes are read from Kubernetes."""
    lines = [
        "# Values of the chart deploy/helm/outrider; docs/how-to/kubernetes.md explains them.",
        "site:",
        f"  name: {_text(name)}",
        "  # observe: record faults; advise: act after an approval; act: restart jobs",
        f"  mode: {mode}",
        "images:  # build them first, see docs/how-to/kubernetes.md",
        f"  agent: REGISTRY/outrider-agent:{__version__}",
        f"  witness: REGISTRY/outrider-witness:{__version__}",
        "nodes:",
        "  selector: nvidia.com/gpu.present=true",
        "agent:",
        "  # Memory that each GPU node reserves for copies of training state; 0: none are kept.",
        "  copiesGiB: 0",
        "jobs:",
        "  # Where Outrider reads pods and may restart jobs, such as [training].",
        "  namespaces: []",
    ]
    if alertmanager:
        lines += [
            "config: |",
            "  [alerts]  # the link works through `kubectl port-forward`; put your ingress here",
            '  console_url = "https://127.0.0.1:9480/console/#/incident/{incident}"',
            "  [[alerts.alertmanagers]]",
            '  name = "alertmanager"',
            f"  urls = [{_text(alertmanager)}]",
        ]
    return "\n".join(lines) + "\n"


def _in_url(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _text(value: str | Path) -> str:
    """Return a string as JSON, which is also valid in TOML and YAML."""
    return msgspec.json.encode(str(value)).decode()


def _hosts(text: str, option: str) -> list[str]:
    """Return the names of host lists, between which there may be blanks or line breaks."""
    if odd := re.search(r"[^\w\s.,:\[\]-]", text):
        reason = f"{odd[0]!r} is in no host name: write a list such as gpu[01-03],login1"
        raise InputError(reason, key=option)
    try:
        return expand(re.sub(r"\s+(?![^\[]*\])", ",", text))
    except ValueError as error:
        raise InputError(str(error), key=option) from None


def _only(site: DiscoveredSite, names: Sequence[str]) -> DiscoveredSite:
    """Return these nodes, with what is known of them."""
    found = DiscoveredSite()
    for name in names:
        found.add_node(name)
    found.nodes |= {name: node for name, node in site.nodes.items() if name in found.nodes}
    return found


def _with_gpus(fleet: Fleet, gpus: int | None) -> Fleet:
    if gpus is None:
        return fleet
    nodes = tuple(msgspec.structs.replace(node, gpus=gpus) for node in fleet.nodes)
    return msgspec.structs.replace(fleet, nodes=nodes)


def _with_addresses(fleet: Fleet) -> Fleet:
    """Add the addresses that the resolver returns; report which nodes have none."""
    nodes = []
    without: list[str] = []
    for node in fleet.nodes:
        address = node.address
        if not address and len(without) < LOOKUPS_FAILED_MAX:
            address = _address(node.node, is_only=len(fleet.nodes) == 1)
        if not address:
            without.append(node.node)
        nodes.append(msgspec.structs.replace(node, address=address))
    warn_of_missing_addresses(without)
    return msgspec.structs.replace(fleet, nodes=tuple(nodes))


def warn_of_missing_addresses(nodes: Sequence[str]) -> None:
    """Print a warning that these nodes, if any, have no address."""
    if nodes:
        text = f"add the `address` of {compress(nodes)}: witnesses cannot probe a node without one"
        click.echo(f"outrider: warning: {text}", err=True)


def _address(name: str, *, is_only: bool) -> str | None:
    """Return the address of a host. A loopback address is right only if there is one node."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:  # the latter: a label is empty or too long
        return None
    addresses = (str(entry[4][0]) for entry in found)
    usable = (
        address for address in addresses if is_only or not ipaddress.ip_address(address).is_loopback
    )
    return next(usable, None)


def _slurm_nodes() -> DiscoveredSite:
    """Return Slurm's nodes with GPUs, or all if none has any; with their switches."""
    text = scontrol("--oneliner", "show", "nodes")
    if not text.strip():
        return DiscoveredSite()
    site = slurm.read(text, "scontrol show nodes")
    # A node with MIG has GPUs, but Slurm does not give their number.
    named = set(re.findall(r"NodeName=(\S+) .*\bGres=\S*gpu", text))
    with_gpus = {name: node for name, node in site.nodes.items() if name in named}
    site.nodes = with_gpus or site.nodes
    if "SwitchName=" in (topology := scontrol("show", "topology")):
        network = slurm.read(topology, "scontrol show topology")
        network.nodes = {name: node for name, node in network.nodes.items() if name in site.nodes}
        site.merge(network)
    click.echo(f"Slurm has the nodes {compress(site.nodes)}", err=True)
    return site


def _slurm_cluster() -> str:
    lines = scontrol("show", "config").splitlines()
    pairs = (line.split("=", 1) for line in lines if line.startswith("ClusterName"))
    return next((value.strip() for _, value in pairs), "")


def _write(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise InputError(f"cannot be written: {error.strerror}", file=str(path)) from None

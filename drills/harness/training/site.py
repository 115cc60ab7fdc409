"""The site of one drill run: folder, secrets, addresses, ports and configuration files."""

import base64
import os
import secrets
import shutil
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from drills.harness.network import Loopback, Namespaces
from drills.harness.ports import free_port
from drills.harness.settings import make_secrets, node_settings, watch_settings, webhook_settings
from drills.harness.site_secrets import remove_secrets
from outrider.config.witness import Member

WITNESSES = ("w1", "w2", "w3")
JOB = "drill"
#: Nodes 0..3 hold slots 0..3, node 4 is the spare.
NODES = ("n1", "n2", "n3", "n4", "n5")
#: Folders in memory are named with this prefix, the drill's pid and a random part.
PREFIX = "outrider-drill-"
WORLD = 4
#: `[detection] hard_limit_seconds`. NCCL raises nothing when a peer is gone, so without other
#: evidence a lost node is confirmed only then.
HARD_LIMIT_SECONDS = 35.0


@dataclass
class Site:
    """The files and addresses of one run.

    `hung_after_seconds`: limit for hangs, shorter than Outrider's default of 60 s.
    `nodes`: the first `world` hold the job's slots, the others are spares.
    """

    folder: Path
    network: Namespaces | Loopback
    hung_after_seconds: float = 12.0
    nodes: tuple[str, ...] = NODES
    world: int = WORLD
    ports: dict[str, int] = field(default_factory=dict)
    run_dir: Path = Path()

    def prepare(self) -> None:
        """Create folder, secrets and configuration, and choose ports."""
        try:
            self._prepare()
        except BaseException:
            remove_secrets(self.folder)
            raise

    def _prepare(self) -> None:
        for name in ("control", "logs", "records", "snapshots", "secrets"):
            (self.folder / name).mkdir(parents=True, exist_ok=True)
        memory = Path("/dev/shm")  # noqa: S108 - the agents' memory files belong on a memory file system
        remove_stale_folders(memory)
        base = memory if os.access(memory, os.W_OK) else self.folder
        self.run_dir = Path(tempfile.mkdtemp(prefix=folder_prefix(os.getpid()), dir=base))
        make_secrets(self.folder, self.nodes)
        webhook = self.secret("webhook")
        webhook.write_text("whsec_" + base64.b64encode(secrets.token_bytes(32)).decode() + "\n")
        webhook.chmod(0o600)
        self._choose_ports()
        self.config_path().write_text(self._toml({}))

    def clean_up(self) -> None:
        """Remove the folder in memory and all secrets. Logs, records and the ledger are kept."""
        shutil.rmtree(self.run_dir, ignore_errors=True)
        remove_secrets(self.folder)

    def secret(self, name: str) -> Path:
        """Return the path of a secret."""
        return self.folder / "secrets" / name

    def config_path(self, node: str | None = None) -> Path:
        """Return the site's configuration, or that of a node that uses relays."""
        of_node = self.folder / f"site-{node}.toml"
        return of_node if node is not None and of_node.exists() else self.folder / "site.toml"

    def write_relayed_config(self, node: str, relay_ports: dict[str, int]) -> None:
        """Write a configuration in which `node` sends its heartbeats through relays."""
        (self.folder / f"site-{node}.toml").write_text(self._toml(relay_ports))

    def address(self, node: str) -> str:
        """Return a node's address."""
        return self.network.node_address(self.nodes.index(node))

    def agent_socket(self, node: str) -> str:
        """Return the path of an agent's socket."""
        return str(self.run_dir / node / "agent.sock")

    def environment(self, node: str | None = None) -> dict[str, str]:
        """Return more variables for a node's agent; without a node, for the witnesses."""
        return {}

    def set_power(self, node: str, *, on: bool) -> None:
        """Set what the site's power command reports for a node; this site has none."""

    def status_file(self) -> Path:
        """Return the file that gets the job's exit status."""
        return self.folder / "status"

    def control(self) -> Path:
        """Return the folder through which the drill controls the training script."""
        return self.folder / "control"

    def records(self) -> Path:
        """Return the folder of the ranks' records."""
        return self.folder / "records"

    def snapshots(self) -> Path:
        """Return the root of the snapshots."""
        return self.folder / "snapshots"

    def _port_names(self) -> list[str]:
        """Return what needs a port."""
        return ["launchers", "webhooks", "copies"] + [
            f"{kind}-{witness}" for witness in WITNESSES for kind in ("http", "heartbeat", "relay")
        ]

    def _choose_ports(self) -> None:
        """Give a free port to each thing that needs one."""
        self.ports.update((name, free_port()) for name in self._port_names())

    def members(self, relay_ports: dict[str, int]) -> list[Member]:
        """Return the witnesses. `relay_ports`: witness -> port for heartbeats, if not its own."""
        return [
            Member(
                name=name,
                address=self.network.hub_address(),
                http_port=self.ports[f"http-{name}"],
                heartbeat_port=relay_ports.get(name, self.ports[f"heartbeat-{name}"]),
            )
            for name in WITNESSES
        ]

    def _toml(self, relay_ports: dict[str, int]) -> str:
        url = f"http://{self.network.hub_address()}:{self.ports['webhooks']}/webhooks"
        members = self.members(relay_ports)
        nodes = "".join(
            node_settings(node, rack=f"r{index}", gpus=0, address=self.address(node))
            for index, node in enumerate(self.nodes)
        )
        return f"""# Written by `outrider drill`.
[site]
name = "drill"
mode = "act"

[fleet]
spares = ["{self.nodes[-1]}"]
{nodes}
{watch_settings(self.folder, members, own_credentials=True)}
[agent]
run_dir = "{self.run_dir}"
metrics_port = 0
copies_port = {self.ports["copies"]}
collect = false

[detection]
hung_after_seconds = {self.hung_after_seconds}

[snapshots]
root = "{self.snapshots()}"

{webhook_settings(self.folder, "scheduler", url)}"""


def folder_prefix(pid: int | str) -> str:
    """Return how a drill's folder in memory begins. Containers may share it, but not their pids."""
    return f"{PREFIX}{pid}-{Path('/proc/self/ns/pid').stat().st_ino:x}-"


def remove_stale_folders(memory: Path) -> list[Path]:
    """Remove and return the folders in memory of drills that were killed."""
    removed = []
    for folder in memory.glob(f"{folder_prefix('*')}*"):
        pid = folder.name.removeprefix(PREFIX).split("-")[0]
        if pid.isdigit() and not Path(f"/proc/{pid}").exists():
            shutil.rmtree(folder, ignore_errors=True)
            removed.append(folder)
    return removed

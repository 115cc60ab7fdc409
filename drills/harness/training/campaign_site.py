"""The site of a campaign: six nodes with emulated devices, read by real collectors."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from drills.harness.emulated_node import EmulatedKernelLog
from drills.harness.settings import node_settings, watch_settings
from drills.harness.training.site import JOB, Site
from drills.harness.wall_clock import WallClock
from drills.job.control import LAST_STEP

#: Two more than the job needs, so that a spare may fail during a recovery.
NODES: Final = ("n1", "n2", "n3", "n4", "n5", "n6")
#: Slurm needs free nodes besides, for a new allocation of the same size.
SLURM_NODES: Final = (*NODES, "n7", "n8")
#: Seconds without a finished step after which the job is restarted.
HANG_SECONDS: Final = 5.0
#: Seconds after which a waiting spare is tested again, where spares are tested.
NODE_CHECK_SECONDS: Final = 15.0


@dataclass
class CampaignSite(Site):
    """A drill's site with collectors and power control, whose limits allow frequent faults."""

    nodes: tuple[str, ...] = NODES
    hung_after_seconds: float = HANG_SECONDS
    slurm: bool = False
    #: Whether a corrupted loss gets a verdict by rerun.
    has_reruns: bool = False
    #: Whether waiting spares are tested.
    checks_nodes: bool = False

    def _port_names(self) -> list[str]:
        return [*super()._port_names(), "prometheus", "alertmanager", "pager"]

    def prepare(self) -> None:
        self.power_folder().mkdir(parents=True, exist_ok=True)
        for name in self.nodes:
            folder = self.folder / "nodes" / name
            folder.mkdir(parents=True, exist_ok=True)
            self.kernel_log(name).touch()
            self.set_power(name, on=True)
        super().prepare()

    def clock(self, node: str | None = None) -> WallClock:
        """Return the wall clock of a node; without a node, that of witnesses and deliverer."""
        return WallClock(self.run_dir / f"clock-{node or 'witnesses'}")

    def environment(self, node: str | None = None) -> dict[str, str]:
        return self.clock(node).environment()

    def last_step(self) -> int:
        """Return the last step of the job, which was set before it got there."""
        return int((self.control() / LAST_STEP).read_text())

    def kernel_log(self, node: str) -> Path:
        """Return the file that a node's agent reads as its kernel log."""
        return self.folder / "nodes" / node / "kmsg"

    def write_kernel_log(self, node: str, text: str) -> None:
        """Append a message to a node's kernel log."""
        EmulatedKernelLog(self.kernel_log(node)).write(text)

    def hidden_fault(self, node: str) -> Path:
        """Return the file that names a fault of a node which only its test shows."""
        return self.folder / "nodes" / node / "hidden-fault"

    def power_folder(self) -> Path:
        """Return the folder with a file for each node that says whether it has power."""
        return self.folder / "power"

    def set_power(self, node: str, *, on: bool) -> None:
        (self.power_folder() / node).write_text("on\n" if on else "off\n")

    def _toml(self, relay_ports: dict[str, int]) -> str:
        return self._settings(relay_ports, "")

    def write_node_config(self, node: str, relay_ports: dict[str, int]) -> None:
        """Write a node's configuration: its devices, and relays for its heartbeats."""
        collectors = (
            f'\n[collectors]\nkmsg_path = "{self.kernel_log(node)}"\njournalctl = ""\n'
            f'ranks_of_socket = "{self.agent_socket(node)}"\n'  # not other jobs on this machine
            "storage_interval_seconds = 1.0\n[[collectors.mounts]]\n"
            f'path = "{self.snapshots()}"\nserver = "nfs1"\ndeadline_seconds = 2.0\n'
        )
        text = self._settings(relay_ports, collectors)
        (self.folder / f"site-{node}.toml").write_text(text)

    def _settings(self, relay_ports: dict[str, int], collectors: str) -> str:
        nodes = "".join(
            node_settings(node, rack=f"r{index}", gpus=1, address=self.address(node))
            for index, node in enumerate(self.nodes)
        )
        spares = ", ".join(f'"{node}"' for node in self.nodes)
        rules = self.rules(
            power=str(self.power_folder()),
            secret=str(self.secret("webhook")),
            restarts=not self.slurm,
        )
        slurm = f'[[alerts.slurm]]\nname = "slurm"\nrank_map_dir = "{self.folder}/ranks"\n'
        return f"""# Written by `outrider drill --campaign`.
[site]
name = "campaign"
mode = "act"

[fleet]
# Every node may stand in for another one: those without a job are free.
spares = [{spares}]
{nodes}
{watch_settings(self.folder, self.members(relay_ports), own_credentials=True)}
[agent]
run_dir = "{self.run_dir}"
metrics_port = 0
copies_port = {self.ports["copies"]}
# One of the faults takes two nodes at once.
copies_partners = 2
collect = false
collectors = {{ kmsg = true, processes = true, storage = true }}
{collectors}
[snapshots]
root = "{self.snapshots()}"

{rules}
{self._spare_check() if self.checks_nodes else ""}
{slurm if self.slurm else ""}"""

    def _spare_check(self) -> str:
        command = [
            *(sys.executable, "-m", "drills.harness.checked_node"),
            *(f"--fault-file={self.hidden_fault('{node}')}", "--"),
            *("--for-site", "--cpu", "--node={node}"),
        ]
        return f"[alerts.spare_check]\ncommand = {json.dumps(command)}\ntimeout_seconds = 120.0\n"

    def rules(self, *, power: str, secret: str, restarts: bool) -> str:
        """Return the tables that configure what the site does after a fault, wherever it runs.

        Args:
            power: `power_folder`, as the witnesses see it.
            secret: the file with the webhooks' secret, as the deliverer sees it.
            restarts: the receiver of webhooks restarts the job, and not a real scheduler.
        """
        hub = self.network.hub_address()
        types = (
            'types = ["node.quarantine.requested", "node.release.requested", '
            '"agent.restart.requested"]\n'
        )
        return f"""[detection]
hung_after_seconds = {self.hung_after_seconds}
# The job compiles nothing, and the next fault may come in the first steps of an attempt.
compile_seconds = {self.hung_after_seconds}

# A hundred faults in a quarter of an hour are no ordinary site: its limits would stop the campaign.
[policy]
job_restarts_max = 0
cluster_actions_per_hour = 0
rack_actions_per_hour = 0
switch_actions_per_hour = 0
lemon_count = 0
node_failure_seconds = 0.0
brake_nodes = 100
verdict_by_replay = {str(self.has_reruns).lower()}
node_check_seconds = {NODE_CHECK_SECONDS if self.checks_nodes else 0.0}

[policy.jobs.{JOB}]
hang_seconds = {self.hung_after_seconds}

[policy.faults."job.loss_nan"]
response = "restart"

[policy.faults."gpu.nvlink"]
mode = "advise"

[power]
command = ["cat", "{power}/{{node}}"]

[[alerts.targets]]
name = "scheduler"
url = "http://{hub}:{self.ports["webhooks"]}/webhooks"
secret_files = ["{secret}"]
{"" if restarts else types}
[[alerts.alertmanagers]]
name = "alertmanager"
urls = ["http://{hub}:{self.ports["alertmanager"]}"]

[[alerts.receivers]]
name = "sre"
webhook_url = "http://{hub}:{self.ports["pager"]}/"
"""

"""A whole site on one machine: real Slurm, witnesses, deliverer and an agent for each node.

Jobs are submitted with the batch script that the project ships; only its paths are replaced.
"""

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.time_limits import patient_site

from detectors.ledger.views import IncidentView, StatusView, read_view
from drills.harness.ports import free_port
from drills.harness.processes import (
    DrillError,
    child_pids,
    command_line,
    read_process_file,
    send_signal,
)
from drills.harness.settings import free_members, make_secrets, node_settings, watch_settings
from drills.harness.site_processes import SiteProcesses
from drills.harness.slurm import SlurmCluster

REPOSITORY = Path(__file__).parents[2]
#: A rank without torch: steps in lockstep with the others, through files in a shared folder.
TRAIN = """
import os, pathlib, sys, time
out = pathlib.Path(os.environ["OUT"])
job, rank = os.environ["OUTRIDER_JOB"], int(os.environ["RANK"])
world, attempt = int(os.environ["WORLD_SIZE"]), os.environ["OUTRIDER_ATTEMPT"]
start = f"{os.environ['SLURM_JOB_ID']}.{attempt}"
node = os.environ["SLURMD_NODENAME"]
(out / f"{job}.{start}.{rank}.pid").write_text(f"{os.getpid()} {node}")
if (out / f"die-at-start.{rank}").exists():
    while (out / f"die-at-start.{rank}").exists():
        time.sleep(0.05)
    sys.exit(7)
sys.modules["torch"] = None  # its import takes seconds
import outrider
run = outrider.attach()
place = out / f"{job}.{start}.steps"
place.mkdir(exist_ok=True)
for step in range(100000):
    if (out / f"load-hangs.{rank}").exists():
        (out / f"load-hangs.{rank}").unlink()
        exec(compile("def next_batch(): time.sleep(3600)\\nnext_batch()", "dataset.py", "exec"))
    with run.step():
        spoiled = (out / f"nan.{os.environ['SLURM_JOB_ID']}").exists()
        run.report(loss=float("nan") if spoiled else 1 + 1 / (step + 1))
        (place / f"{step}.{rank}").touch()
        while not all((place / f"{step}.{other}").exists() for other in range(world)):
            time.sleep(0.01)
        time.sleep(0.1)
    if step > 1:
        (place / f"{step - 2}.{rank}").unlink()
"""


class SlurmSite:
    """Nodes gpu0, gpu1, ..; those from gpu3 on share a rack, and the last one is the spare.

    Args:
        settings: more of the site's TOML file.
        policy: lines of `[policy]`.
    """

    def __init__(self, folder: Path, nodes: int = 4, settings: str = "", policy: str = "") -> None:
        self.folder = folder
        self.slurm = SlurmCluster(folder / "slurm", nodes)
        self.nodes = self.slurm.nodes
        self.out = folder / "out"
        self.processes = SiteProcesses(folder / "site.toml", folder / "log")
        self.slurm.daemons.environment |= patient_site(folder / "faults")
        self.processes.environment = self.slurm.daemons.environment
        #: The site's own part of the loopback network, and the firewall table for lost nodes.
        self._network = f"127.{secrets.randbelow(200) + 20}.{secrets.randbelow(250)}"
        self._table = f"outrider_{os.getpid()}"
        self._settings = settings
        self._policy = policy
        self._members = free_members(3)
        self._udp_port = free_port()
        #: Incidents that were confirmed earlier are not listed; monotonic seconds.
        self.since_t = 0.0

    def start(self) -> None:
        if obstacle := SlurmCluster.obstacle():
            pytest.skip(obstacle)
        for folder in (self.slurm.folder, self.out, self.folder / "log", self.folder / "snapshots"):
            folder.mkdir(parents=True)
        self.slurm.start(rest=False)
        make_secrets(self.folder, self.nodes)
        (self.folder / "site.toml").write_text(self._toml())
        self.start_witnesses()
        for node in self.nodes:
            self.start_agent(node)
        self.processes.wait_for_agents(*self.nodes)

    def start_agent(self, node: str, *wrapper: str) -> None:
        """Start an agent that sees only its node's ranks; other tests run jobs on this machine."""
        config = self.folder / f"site-{node}.toml"
        config.write_text(self._toml(self.processes.agent_socket(node)))
        self.processes.start_agent(node, *wrapper, config=config)

    def _toml(self, ranks_of_socket: Path | str = "") -> str:
        fleet = "".join(
            node_settings(node, rack=f"r{min(index, 3)}", address=self.address(index))
            for index, node in enumerate(self.nodes)
        )
        return f"""
[site]
name = "week"
mode = "act"
[fleet]
spares = ["{self.nodes[-1]}"]
{fleet}
{watch_settings(self.folder, self._members, own_credentials=True)}
[agent]
run_dir = "{self.folder}/run"
udp_port = {self._udp_port}
metrics_port = 0
collect = false
collectors = {{ processes = true, storage = true }}
[collectors]
ranks_of_socket = "{ranks_of_socket}"
storage_interval_seconds = 1.0
mounts = [{{ path = "{self.folder}/snapshots", server = "nfs1", deadline_seconds = 60 }}]
[snapshots]
root = "{self.folder}/snapshots"
[policy]
{self._policy}
[[alerts.slurm]]
name = "slurm"
rank_map_dir = "{self.folder}/ranks"
timeout_seconds = 60
{self._settings}
"""

    def address(self, index: int) -> str:
        return f"{self._network}.{index + 1}"

    @contextlib.contextmanager
    def outage(self, *nodes: str) -> Iterator[None]:
        """Cut the power of nodes; afterwards start all, and release those that were taken out."""
        for node in nodes:
            self.lose(node)
        try:
            yield
        finally:
            subprocess.run(["nft", "delete", "table", "inet", self._table], check=True, timeout=60)
            for node in [
                node for node in self.nodes if f"agent-{node}" not in self.processes.names
            ]:
                self.slurm.begin_node(node)
                self.start_agent(node)
                if "DRAIN" in self.slurm.state(node):
                    self.release(node)

    @contextlib.contextmanager
    def hanging(self, attempt: int) -> Iterator[None]:
        """Let the limit for hangs expire for an attempt that the test holds back."""
        mark = self.folder / "faults" / f"hang-{attempt}"
        mark.touch()
        try:
            yield
        finally:
            mark.unlink()

    def release(self, node: str) -> None:
        """Return a node to service, or the spare to the pool, as an operator does."""
        self._ask("release", {"node": node, "who": "ada", "reason": "repaired"})

    def lose(self, node: str) -> None:
        """Cut a node's power during an `outage`: its processes end, and nothing answers."""
        if shutil.which("nft") is None:
            pytest.skip("nft is not installed")
        address = self.address(self.nodes.index(node))
        rules = "".join(f"ip {end} {address} drop;" for end in ("saddr", "daddr"))
        hook = "type filter hook input priority 0;"
        table = f"table inet {self._table} {{ chain lost_{node} {{ {hook} {rules} }}; }}"
        subprocess.run(["nft", table], check=True, timeout=60)
        self.processes.end(f"agent-{node}", number=signal.SIGKILL)
        self.slurm.lose(node)

    def start_witnesses(self) -> None:
        self.processes.start_up()
        self.processes.wait_for_leader()

    def stop(self) -> None:
        if shutil.which("nft") is not None:
            delete = ["nft", "delete", "table", "inet", self._table]
            subprocess.run(delete, check=False, timeout=60, capture_output=True)
        self.processes.close()
        self.slurm.stop()

    def restart_witnesses(self, name: str = "") -> None:
        """Kill one witness, or all at once; `outrider up` starts them again."""
        for pid in child_pids(self.processes.pid("up")):
            if any(word.startswith(f"witness:{name}") for word in command_line(pid)):
                send_signal([pid], signal.SIGKILL)
        self.processes.wait_for_leader()

    # --- jobs ---

    def submit(self, name: str = "llm", nodes: int = 3, *arguments: str) -> int:
        """Submit the shipped batch script with this site's paths; return the job's number."""
        (self.out / "train.py").write_text(TRAIN)
        text = (REPOSITORY / "deploy" / "slurm" / "train.sbatch").read_text()
        for shipped, here in {
            " --gpus-per-node=8 --exclusive --mem=0": "",
            "/shared/outrider/ranks": f"{self.folder}/ranks",
            "/shared/snapshots": f"{self.folder}/snapshots",
            "/run/outrider": f"{self.folder}/run",
            "exec python train.py": f"exec {sys.executable} {self.out}/train.py",
        }.items():
            assert shipped in text, shipped
            text = text.replace(shipped, here)
        script = self.folder / "train.sbatch"
        script.write_text(text)
        return self.slurm.sbatch(
            f"--job-name={name}",
            f"--nodes={nodes}",
            "--ntasks-per-node=1",
            f"--export=ALL,OUT={self.out}",
            f"--output={self.folder}/log/%x-%j.out",
            "--open-mode=append",
            *arguments,
            str(script),
        )

    def cancel(self, number: int) -> None:
        subprocess.run(["scancel", str(number)], env=self.slurm.env, check=True, timeout=120)

    def cancel_all(self) -> None:
        """Cancel all jobs and wait until they have ended."""

        def is_empty() -> bool:
            self.slurm.call("scancel", "--user=root")
            return not self.slurm.call("squeue", "--noheader")

        self.until(is_empty)

    def requeue(self, number: int) -> None:
        """Requeue a job by hand, without Slurm's pause of two minutes."""
        self.slurm.scontrol("requeue", str(number))
        self.until(lambda: "JobState=PENDING" in self.slurm.scontrol("show", "job", str(number)))
        self.slurm.scontrol("update", f"JobId={number}", "StartTime=now+2")

    def wait_for_steps(self, number: int, attempt: int = 1) -> None:
        self.until(lambda: self.steps(number, attempt) > 6)

    def restarts(self, number: int) -> int:
        """Return how often Slurm has requeued a job."""
        shown = self.slurm.scontrol("show", "job", str(number))
        return int(shown.partition("Restarts=")[2].split()[0])

    def ranks(self, number: int, attempt: int = 1) -> dict[int, tuple[int, str]]:
        """Return rank -> (pid, node) of one start of a job."""
        found = {}
        for path in self.out.glob(f"*.{number}.{attempt}.*.pid"):
            words = path.read_text().split()
            if len(words) == 2:
                found[int(path.name.split(".")[-2])] = (int(words[0]), words[1])
        return found

    def is_watched(self, pid: int, node: str) -> bool:
        """Return whether a node's agent or one of its workers holds a pidfd of a process."""
        tree = [self.processes.pid(f"agent-{node}")]
        for member in tree:
            tree += child_pids(member)
        return any(
            f"\nPid:\t{pid}\n" in read_process_file(member, f"fdinfo/{name}")
            for member in tree
            for _, _, names in os.walk(f"/proc/{member}/fdinfo")
            for name in names
        )

    def steps(self, number: int, attempt: int = 1) -> int:
        """Return the newest step that a start of a job has begun; -1: none."""
        places = self.out.glob(f"*.{number}.{attempt}.steps/*")
        return max((int(path.name.partition(".")[0]) for path in places), default=-1)

    # --- what Outrider says ---

    def _ask(self, path: str, body: object = None) -> Any:
        return self.processes.ask(f"/v1/{path}", body=body)

    def status(self) -> StatusView:
        return read_view(StatusView, self._ask("status") or {})

    def confirmed(self) -> list[IncidentView]:
        """Return the incidents since `since_t` that need attention."""
        views = [read_view(IncidentView, stored) for stored in self._ask("incidents")]
        return [
            incident
            for incident in views
            if incident.needs_attention and incident.times.get("confirmed", 0.0) >= self.since_t
        ]

    def story(self) -> str:
        """Return the incidents since `since_t` with their actions, also mere suspicions."""
        lines = []
        for listed in self._ask("incidents"):
            incident = read_view(IncidentView, self._ask(f"incidents/{listed['incident']}"))
            if max(incident.times.values(), default=0.0) >= self.since_t:
                lines += [
                    f"{incident.fault} {incident.state} {incident.times}: {incident.explanation}"
                ]
                lines += [f"  {action}" for action in incident.actions]
        return "\n".join(lines)

    def wait_for(self, fault: str) -> IncidentView:
        return self.until(
            lambda: [incident for incident in self.confirmed() if incident.fault == fault]
        )[0]

    def until(self, condition: Callable[[], Any], seconds: float = 180.0) -> Any:
        """Wait for a condition; fail with the state of the site."""
        try:
            return self.processes.until(condition, seconds=seconds, pause_seconds=0.1)
        except DrillError as error:
            logs, error.__notes__ = getattr(error, "__notes__", []), []  # long, so they come last
            error.add_note(self.slurm.call("squeue", "--states=all"))
            error.add_note(
                str(
                    [
                        (incident.fault, incident.state, incident.explanation)
                        for incident in self.confirmed()
                    ]
                )
            )
            error.__notes__ += logs
            raise

"""A killed rank is reported under every launcher: real ranks, agents and witness."""

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.time_limits import PATIENT_DETECTION, patient

from drills.harness.ports import free_port
from drills.harness.processes import send_signal
from drills.harness.settings import free_members, make_secrets, watch_settings
from drills.harness.site_processes import SiteProcesses

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]
WORLD = 4
#: A rank: attaches, steps, and records its identity. Only its environment matters here, so it is
#: spared the seconds that torch takes to load.
SCRIPT = """
import os, pathlib, sys, time, outrider
sys.modules["torch"] = None
run = outrider.attach()
pathlib.Path(os.environ["OUT"], f"{run.place.rank}.{run.place.attempt}.{os.getpid()}").touch()
while True:
    with run.step():
        time.sleep(0.5)
"""


class Cluster(SiteProcesses):
    """Two nodes on this machine with an agent each, one witness, and the ranks of one job."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "n1.toml", folder)
        self.folder = folder
        self.out = folder / "out"
        self.out.mkdir()
        (folder / "train.py").write_text(SCRIPT)
        make_secrets(folder, ("n1", "n2"))
        members = free_members(1)
        for node in ("n1", "n2"):
            (folder / f"{node}.toml").write_text(
                f"""
[fleet]
[[fleet.nodes]]
node = "n1"
address = "127.0.0.1"
gpus = 2
[[fleet.nodes]]
node = "n2"
address = "127.0.0.1"
gpus = 2
{watch_settings(folder, members, "lease_seconds = 60.0", own_credentials=True)}
{PATIENT_DETECTION}
[agent]
run_dir = "{folder}/run"
udp_port = {free_port()}
metrics_port = 0
collect = false
collectors = {{ processes = true }}
"""
            )
        self.start_witness("w1")

    def start_agents(self, *nodes: str) -> None:
        for node in nodes:
            self.start_agent(node, config=self.folder / f"{node}.toml")
        self.wait_for_agents(*nodes)

    def jobs(self) -> dict[str, dict]:
        return (self.ask("/v1/status") or {}).get("jobs", {})

    def pid_of(self, rank: int) -> int:
        return max(int(path.suffix[1:]) for path in self.out.glob(f"{rank}.*"))

    def __exit__(self, *_: object) -> None:
        self.close(signal.SIGKILL)
        send_signal([int(path.suffix[1:]) for path in self.out.glob("*.*.*")], signal.SIGKILL)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    pytest.importorskip("torch")
    with Cluster(tmp_path) as made:
        yield made


def begin(cluster: Cluster, launcher: str, is_named: bool, agent: bool) -> tuple[str, set[str]]:
    """Start the four ranks as `launcher` would.

    Returns:
        The job's name, and all other names that it could have.
    """
    script, port = str(cluster.folder / "train.py"), str(free_port())
    own_name = f"llm{port}"  # the agents see the ranks of other tests, too
    job = {"OUTRIDER_JOB": own_name} if is_named else {}
    common = {"OUT": str(cluster.out), "OMP_NUM_THREADS": "1", **job, **patient()}
    run = f"run{port}"
    for number, node in enumerate(("n1", "n2")):
        here = common | ({"OUTRIDER_AGENT": str(cluster.agent_socket(node))} if agent else {})
        if launcher.startswith("torchrun"):
            command = [
                sys.executable,
                "-m",
                "torch.distributed.run",
                "--monitor-interval=1",
                "--nnodes=2",
                "--nproc-per-node=2",
                "--max-restarts=0",
            ]
            if launcher == "torchrun":
                command += [
                    "--rdzv-backend=c10d",
                    f"--rdzv-endpoint=127.0.0.1:{port}",
                    f"--rdzv-id={run}",
                ]
            else:
                command += [
                    f"--node-rank={number}",
                    "--master-addr=127.0.0.1",
                    f"--master-port={port}",
                ]
            cluster.start(f"torchrun-{node}", *command, script, **here)
            continue
        for local in range(2):
            rank = 2 * number + local
            place = {"RANK": str(rank), "WORLD_SIZE": str(WORLD), "LOCAL_RANK": str(local)}
            if launcher == "slurm":
                place = {
                    "SLURM_JOB_ID": port,
                    "SLURM_STEP_ID": "0",
                    "SLURM_PROCID": str(rank),
                    "SLURM_LOCALID": str(local),
                    "SLURM_NTASKS": str(WORLD),
                    "SLURM_STEP_NUM_TASKS": str(WORLD),
                    "SLURM_JOB_NODELIST": "n[1-2]" if agent else "n1",
                    "SLURM_TASKS_PER_NODE": "2(x2)" if agent else "4",
                }
            elif launcher == "kubernetes":
                place |= {
                    "KUBERNETES_SERVICE_HOST": "10.0.0.1",
                    "JOB_COMPLETION_INDEX": str(rank),
                    "JOBSET_NAME": run,
                }
            cluster.start(f"rank-{rank}", sys.executable, script, **here | place)
    names = {
        "torchrun": run,
        "torchrun static": f"torchrun-127.0.0.1-{port}",
        "slurm": f"slurm-{port}",
        "kubernetes": run,
    }
    name = job.get("OUTRIDER_JOB", names.get(launcher, "job"))
    return name, {"job", own_name, *names.values()} - {name}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("launcher", "is_named", "agent"),
    [
        pytest.param(launcher, is_named, agent, id=f"{launcher}-name={is_named}-agent={agent}")
        for launcher in ("torchrun", "torchrun static", "slurm", "kubernetes", "shell")
        for is_named in (True, False)
        for agent in (True, False)
        if launcher != "shell" or is_named or agent  # nothing would identify such a job
    ],
)
def test_a_killed_rank_opens_an_incident_under_every_launcher(
    cluster: Cluster, launcher: str, is_named: bool, agent: bool
) -> None:
    # Without the socket in their environment, ranks of two nodes on one machine look like one node.
    nodes = ("n1", "n2") if agent else ("n1",)
    # One Slurm task describes its whole job, which so does not show that the agent has found all
    # tasks. It finds them at once if they run before it does.
    ranks_go_first = launcher == "slurm" and not agent
    cluster.start_agents(*(() if ranks_go_first else nodes))
    name, others = begin(cluster, launcher, is_named, agent)
    cluster.until(lambda: len(list(cluster.out.glob("*.*.*"))) == WORLD)
    cluster.start_agents(*(nodes if ranks_go_first else ()))
    cluster.until(lambda: name in cluster.jobs(), pause_seconds=0.2)
    known = cluster.jobs()
    assert known[name]["ranks"] == WORLD and not others & known.keys()
    os.kill(cluster.pid_of(1), signal.SIGKILL)
    (incident,) = cluster.until(
        lambda: [
            incident
            for incident in cluster.ask("/v1/incidents") or ()
            if incident.get("subject", {}).get("job") == name and incident["state"] != "suspected"
        ],
        pause_seconds=0.5,
    )
    assert (incident["fault"], incident["subject"]["rank"]) == ("job.rank_exit", 1)

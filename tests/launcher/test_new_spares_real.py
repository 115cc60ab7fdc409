"""A job under a real Slurm outlives more lost nodes than it had spares."""

import os
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from support.launchers import SECONDS
from support.time_limits import patient

from drills.harness.ports import free_port
from drills.harness.slurm import SlurmCluster

pytestmark = [pytest.mark.real, pytest.mark.slow]

SCRIPT = """
import os, time
names = ("TORCHELASTIC_RESTART_COUNT", "RANK", "SLURMD_NODENAME", "OUTRIDER_LAUNCH")
launcher = open(f"/proc/{os.getppid()}/stat").read().rpartition(")")[2].split()[1]
open("_".join(["ran", *(os.environ[name] for name in names), launcher]), "w").close()
time.sleep(0 if os.environ[names[0]] == "2" else 3600)
"""
#: The first request fails, as it does while Slurm's controller restarts.
REQUEST = 'mkdir refused && exit 1; exec sbatch "$@"'
SHIPPED = Path(__file__).parents[2] / "deploy/slurm/run.sbatch"
PATIENT = shlex.join(map("=".join, patient().items()))


def test_lost_nodes_are_replaced_by_nodes_from_the_queue(tmp_path: Path) -> None:
    """The first loss uses the spare. At the second, Slurm has no free node, and the job waits."""
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "request.sh").write_text(REQUEST)
    log = tmp_path / "job.log"

    def wait(condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + SECONDS
        while not condition():
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.1)

    if obstacle := SlurmCluster.obstacle():
        pytest.skip(obstacle)
    with tempfile.TemporaryDirectory(prefix="outrider-slurm-") as folder:
        slurm = SlurmCluster(Path(folder))
        try:
            slurm.start(rest=False)
            settings = (
                f"PATH={Path(sys.executable).parent}:$PATH\n"
                "trap 'echo $? > code; mv code status' EXIT\n"
                f"export PET_RDZV_ENDPOINT=127.0.0.1:{free_port()} {PATIENT}"
            )
            script = tmp_path / "run.sbatch"
            script.write_text(
                SHIPPED.read_text()
                .replace("/shared/snapshots", f"{tmp_path}/snapshots\n{settings}")
                .replace(" --gpus-per-node=8 --exclusive --mem=0", " --exclusive")
                .replace("--nnodes 16 --nproc-per-node 8", "--nnodes 2 --max-restarts 3")
                .replace('"sbatch ', '"sh request.sh ')
            )
            slurm.scontrol("update", "NodeName=gpu3", "State=DRAIN", "Reason=busy")
            options = ["--nodes=3", "--nodelist=gpu[0-2]", "--exclusive"]
            job = slurm.sbatch(*options, f"--chdir={tmp_path}", f"--output={log}", str(script))
            nodes = []
            for restarts in range(3):
                pattern = f"ran_{restarts}_1_*"
                wait(lambda pattern=pattern: any(tmp_path.glob(pattern)))
                *_, node, launch, launcher = next(tmp_path.glob(pattern)).name.split("_")
                assert launch == str(job)
                nodes.append(node)
                if restarts < 2:
                    wait(lambda n=restarts: log.read_text().count("asked for a spare") == n)
                    wait(lambda: "waits as a spare" in log.read_text())
                    os.kill(int(launcher), signal.SIGKILL)
                if restarts == 1:
                    wait(lambda: "asked for a spare in place of gpu2" in log.read_text())
                    slurm.scontrol("update", "NodeName=gpu3", "State=RESUME")
            wait((tmp_path / "status").exists)
            assert not slurm.call("squeue", "--noheader", "--states=PENDING")
            comments = slurm.call("squeue", "--noheader", "--states=CANCELLED", "--format=%k")
            assert comments == f"outrider-spare-of={job}\n"
        finally:
            slurm.stop()
    assert nodes == ["gpu1", "gpu2", "gpu3"]
    assert (tmp_path / "status").read_text() == "0\n"
    assert log.read_text().count("asked for a spare") == 2
    assert log.read_text().count("(try 1 of 5)") == 1
    assert "Slurm's KillWait (2 s) fires too early" in log.read_text()

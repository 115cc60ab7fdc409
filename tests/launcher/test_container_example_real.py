"""The batch script for pyxis on a real Slurm, which has neither pyxis nor GPUs."""

import re
import shlex
import sys
import tempfile
import time
from pathlib import Path

import pytest
from support.launchers import SECONDS
from support.time_limits import patient

from drills.harness.ports import free_port
from drills.harness.slurm import SlurmCluster

pytestmark = [pytest.mark.real, pytest.mark.slow]

SHIPPED = Path(__file__).parents[2] / "deploy/slurm/container.sbatch"
#: A spare that came after the job's end would wait for its coordinator.
SCRIPT = """
import os, time
open("ran_" + os.environ["RANK"], "w").close()
while "waits as a spare" not in open("job.log").read():
    time.sleep(0.1)
"""
PATIENT = shlex.join(map("=".join, patient().items()))


def test_the_example_runs_its_ranks_and_says_that_it_sees_no_agent(tmp_path: Path) -> None:
    if obstacle := SlurmCluster.obstacle():
        pytest.skip(obstacle)
    text = SHIPPED.read_text().replace("--nnodes 16", "--nnodes 1")
    (tmp_path / "train.py").write_text(SCRIPT)
    settings = (
        f"PATH={Path(sys.executable).parent}:$PATH\n"
        "trap 'echo $? > code; mv code status' EXIT\n"
        f"export PET_RDZV_ENDPOINT=127.0.0.1:{free_port()} {PATIENT}"
    )
    script, log = tmp_path / "job.sbatch", tmp_path / "job.log"
    script.write_text(
        re.sub(r"--container-\S+| --gpus-per-node=8| --mem=0|--nproc-per-node 8", "", text).replace(
            "/shared/snapshots", f"{tmp_path}/snapshots\n{settings}"
        )
    )
    with tempfile.TemporaryDirectory(prefix="outrider-slurm-") as folder:
        slurm = SlurmCluster(Path(folder))
        try:
            slurm.start(rest=False)
            slurm.sbatch("--nodes=2", f"--chdir={tmp_path}", f"--output={log}", str(script))
            deadline = time.monotonic() + SECONDS
            while not (tmp_path / "status").exists():
                assert time.monotonic() < deadline, log.read_text()
                time.sleep(0.1)
        finally:
            slurm.stop()
    assert (tmp_path / "status").read_text() == "0\n", log.read_text()
    assert [path.name for path in tmp_path.glob("ran_*")] == ["ran_0"]
    mount = re.search(r"no agent's socket .* --container-mounts=(\S+)", log.read_text())
    assert mount and f'--container-mounts="{mount[1]},' in text

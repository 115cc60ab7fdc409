"""`outrider run --preflight` with real launchers and checks, on CPUs."""

import os
import subprocess
import sys

import pytest
from support.time_limits import NO_AGENT, patient

from drills.harness.ports import free_ports
from outrider.launcher.command import make_options, run
from outrider.launcher.launch_plan import spare_script
from outrider.launcher.preflight import PORT_OFFSET, check_arguments

CHECK = "--cpu --min-gpu-speed=0 --min-link-speed=0 --timeout=3600 --join-timeout=3600"
#: Makes every process of a node multiply wrongly.
WRONG_PRODUCTS = """
import sys
if "check-nodes" in sys.orig_argv:
    import torch
    torch.mm = lambda left, right: left @ right + 1
"""


def launch(folder, count, bad, *options):
    """Return the exit statuses of the launchers, their output, and the nodes that ran ranks."""
    port, check_port = free_ports(2)
    common = [
        *(sys.executable, "-m", "outrider.cli.shell", "run", "--preflight", *options),
        f"--preflight-options={CHECK} --rdzv-endpoint=127.0.0.1:{check_port}",
        *(f"--rdzv-endpoint=127.0.0.1:{port}", f"--nnodes={count}", "--no-python"),
    ]
    environment = os.environ | {"HOME": str(folder), "GLOO_SOCKET_IFNAME": "lo"}
    environment["OUTRIDER_AGENT"] = str(folder / "no-agent.sock")
    launchers = []
    with (folder / "log").open("w") as log:
        try:
            for at in range(count):
                command = [*common, f"--node=n{at}", f"--node-rank={at}", "touch", f"ran-n{at}"]
                own = environment | patient(NO_AGENT, WRONG_PRODUCTS if at == bad else "")
                launchers.append(
                    subprocess.Popen(command, env=own, cwd=folder, stdout=log, stderr=log)
                )
            statuses = [launcher.wait(300) for launcher in launchers]
        finally:
            for launcher in launchers:
                launcher.kill()
                launcher.wait()
    return statuses, (folder / "log").read_text(), [path.name for path in folder.glob("ran-*")]


@pytest.mark.slow
@pytest.mark.real
def test_a_spare_takes_the_place_of_a_node_that_computes_wrongly(tmp_path):
    statuses, output, ran = launch(tmp_path, 2, 0, "--spares=1")
    assert (statuses, ran) == ([0, 0], ["ran-n1"]), output
    assert "n0: matrix product on GPU 0: wrong result" in output


@pytest.mark.slow
@pytest.mark.real
def test_a_job_with_too_few_good_nodes_ends_before_its_first_step(tmp_path):
    statuses, output, ran = launch(tmp_path, 1, 0, f"--status-file={tmp_path}/status")
    assert (statuses, ran) == ([75], []), output
    assert (tmp_path / "status").read_text().strip() == "75"


def options_of(*words):
    given = run.make_context("run", [*words, "--node=n0", "--no-python", "true"]).params
    return make_options(given, {})


def test_all_nodes_are_tested_together_and_a_late_spare_alone():
    words = ["--preflight", "--preflight-options=--gpus 8", "--rdzv-endpoint=127.0.0.1:100"]
    first = options_of(*words, "--nnodes=4", "--spares=1")
    endpoint = f"--rdzv-endpoint=127.0.0.1:{100 + PORT_OFFSET}"
    assert check_arguments(first, 1, {}) == ["--node=n0", "--nnodes=4", endpoint]
    slurm = {"SLURM_PROCID": "0", "SLURM_STEP_NUM_NODES": "5", "SLURM_STEP_NODELIST": "n[0-4]"}
    assert check_arguments(first, 1, slurm) == ["--nodes=n[0-4]"]
    assert "--preflight '--preflight-options=--gpus 8'" in spare_script(first, "1", [])
    late = options_of(*words, "--nnodes=3:3", "--join=127.0.0.1:101")
    assert check_arguments(late, 0, slurm) == ["--node=n0", "--nnodes=1"]

"""`outrider check-nodes` with real processes. Speeds are not judged: they are the machine's."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.in_process import outrider
from support.launchers import SECONDS
from support.time_limits import patient

from drills.harness.emulated_node import EmulatedNode
from drills.harness.ports import free_port
from outrider.cli.check_nodes.link_inventory import active_rates_gbps
from outrider.cli.check_nodes.ports import encode_ports
from outrider.cli.shell import main

ANY_SPEED = ["--min-gpu-speed=0", "--min-link-speed=0", "--timeout=3600", "--join-timeout=3600"]
FEWEST_RUNS = {"outrider.cli.check_nodes.workloads:MEASURE_SECONDS": 0}
#: A node's time to join passes while it tries the first endpoint, and when two have joined it.
TIME_PASSES = """
import asyncio, time
from outrider.cli.check_nodes import coordinator, roles
take_part, accept = roles.take_part, coordinator.CheckCoordinator._accept

def skip_an_hour():
    before = time.monotonic
    time.monotonic = lambda: before() + 3600

def take_part_briefly(endpoint, settings, secrets):
    if endpoint == settings.endpoints[0]:
        asyncio.get_running_loop().call_soon(skip_an_hour)
    return take_part(endpoint, settings, secrets)

async def accept_two(self, *ends):
    await accept(self, *ends)
    if len(self._members) == 2:
        skip_an_hour()

roles.take_part, coordinator.CheckCoordinator._accept = take_part_briefly, accept_two
"""


def run(*arguments, startup=""):
    command = [sys.executable, "-m", *arguments]
    environment = os.environ | patient(FEWEST_RUNS, startup)
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=SECONDS)


def warn_and_exit():
    Path(os.environ["NCCL_DEBUG_FILE"]).write_text("n0:1:1 [0] ib.cc:1 NCCL WARN port is down\n")
    os._exit(1)


def need_namespaces():
    for program in ("unshare", "nsenter", "ip", "tc"):
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        pytest.skip("no right to make a namespace")


def on_nodes(count, fault, *options, startup=""):
    need_namespaces()
    nodes = (f"--nodes={count}", f"--fault={fault}")
    return run("drills.harness.checked_nodes", *nodes, "--", *ANY_SPEED, *options, startup=startup)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--nodes=n[0-"], "--nodes: "),
        (["--nodes=a,b", "--node=c"], "this node, c, is not among them"),
        (["--nodes=a,b", "--node=a", "--nnodes=3"], "--nnodes: is 3"),
        (["--nnodes=2"], "--rdzv-endpoint: is needed"),
        (["--rdzv-endpoint=127.0.0.1:1"], "needs --nodes or --nnodes"),
        (["--rails=ib0,,ib1"], "--rails: "),
        (["--for-site", "--json"], "--for-site: "),
        (["--timeout=nan"], "nan is not a number"),
        (["--secret-file=no-such-file"], "no-such-file"),
    ],
)
def test_bad_input_gets_one_line(arguments, text, capsys):
    with pytest.raises(SystemExit, match=r"^2$"):
        main(["check-nodes", *arguments])
    (line,) = capsys.readouterr().err.splitlines()
    assert text in line


@pytest.mark.slow
@pytest.mark.real
def test_missing_gpus_get_one_line(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    done = run("outrider.cli.shell", "check-nodes", "--node=n0")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == (
        "outrider: no node can be tested; n0: torch finds no GPU; --cpu tests without GPUs\n"
    )


@pytest.mark.slow
@pytest.mark.real
def test_a_network_device_that_no_node_has_gets_one_line():
    done = run("outrider.cli.shell", "check-nodes", "--node=n0", "--cpu", "--rails=lo,l0")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.endswith("n0: has no network device l0 (--rails)\n")


@pytest.mark.slow
@pytest.mark.real
def test_a_wrong_result_is_found_and_the_other_nodes_pass():
    done = on_nodes(3, "n1=wrong-result", "--gpus=2", "--json")
    result = json.loads(done.stdout)
    assert (done.returncode, result["exclude"]) == (1, "n1")
    assert [finding["reason"] for finding in result["findings"]] == [
        f"matrix product on GPU {gpu}: wrong result" for gpu in range(2)
    ]


@pytest.mark.slow
@pytest.mark.real
def test_the_second_node_coordinates_if_the_first_is_absent():
    done = on_nodes(3, "n0=absent", "--gpus=1", "--json", startup=TIME_PASSES)
    (finding,) = json.loads(done.stdout)["findings"]
    assert (done.returncode, finding["nodes"], finding["reason"]) == (1, ["n0"], "did not join")


@pytest.mark.slow
def test_a_node_that_reaches_no_majority_blames_nobody():
    nodes = ("--nodes=n[0-1]", "--node=n0", f"--rdzv-endpoint=127.0.0.1:{free_port()}")
    done = outrider("check-nodes", *nodes, "--cpu", "--secret-file=none", "--join-timeout=1")
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("outrider: no verdict: only ")


@pytest.mark.real
@pytest.mark.parametrize(
    ("test", "seconds", "failure"),
    [
        (signal.pause, 0.1, "no result within 0.1 s"),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), 300, "the test's process ended: Killed"),
        (warn_and_exit, 300, "the test's process ended: status 1. Last error: port is down"),
        (lambda: 1 // 0, 300, "ZeroDivisionError: "),
    ],
)
@pytest.mark.forks
def test_a_hang_a_crash_and_an_error_of_a_worker_are_results(monkeypatch, test, seconds, failure):
    from outrider.cli.check_nodes.workers import run_in_worker

    monkeypatch.setattr("outrider.cli.check_nodes.workers.EXIT_SECONDS", SECONDS)
    assert asyncio.run(run_in_worker(test, seconds)).failure.startswith(failure)


def test_a_node_of_another_release_gets_no_verdict(monkeypatch, capsys):
    monkeypatch.setattr("outrider.cli.check_nodes.member.CHECK_FORMAT", 1)
    with pytest.raises(SystemExit, match=r"^2$"):
        main(["check-nodes", "--cpu", "--join-timeout=0.3"])
    assert "only 0 of 1 nodes joined" in capsys.readouterr().err


def test_only_active_rdma_ports_count(tmp_path):
    ports = [("4: ACTIVE", 400), ("4: ACTIVE", 400), ("4: ACTIVE", 200), ("1: DOWN", 10)]
    for index, (state, rate) in enumerate(ports):
        port = tmp_path / f"mlx5_{index}/ports/1"
        port.mkdir(parents=True)
        (port / "state").write_text(f"{state}\n")
        (port / "rate").write_text(f"{rate} Gb/sec (4X NDR)\n")
    assert active_rates_gbps("mlx5_2:1", tmp_path) == (200,)
    assert encode_ports(active_rates_gbps("", tmp_path)) == "1 x 200 Gb/sec + 2 x 400 Gb/sec"


def test_a_rail_whose_port_is_down_is_not_tested_over_sockets(tmp_path, monkeypatch):
    from outrider.cli.check_nodes import link_inventory, workloads

    (tmp_path / "hca0").mkdir()
    monkeypatch.setattr(link_inventory, "RDMA_DEVICES", tmp_path)
    assert workloads.describe(True, 1, ["hca0"]).failure == "has no active port on hca0 (--rails)"


@pytest.fixture
def emulated(tmp_path, monkeypatch):
    if shutil.which("cc") is None:
        pytest.skip("no C compiler")
    node = EmulatedNode(tmp_path / "node", gpus=2, ports=1)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(Path(node.settings()["nvml_library"]).parent))
    for name, value in node.environment().items():
        monkeypatch.setenv(name, value)
    yield node
    node.close()


@pytest.mark.real
@pytest.mark.parametrize(("links", "speed"), [(18, 450e9), (0, None)])
def test_only_nvlinks_to_switches_have_a_rate_and_a_lone_board_has_no_domain(
    emulated, links, speed
):
    emulated.gpus.set(field147=links, field90=25000, fabric__state=3)
    code = "from outrider.cli.check_nodes.link_inventory import *; print(read_nvlinks())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == f"{('', speed)}\n"


@pytest.mark.slow(quick=["in use"])
@pytest.mark.real
@pytest.mark.parametrize("case", ["in use", "no driver"])
def test_a_check_for_the_site_leaves_gpus_alone_unless_they_are_known_to_be_idle(emulated, case):
    if case == "in use":
        emulated.gpus.set(1, pid=4242)
    else:
        emulated.gpus.set_init(9)
    done = run("outrider.cli.shell", "check-nodes", "--for-site")
    assert done.returncode == 75
    assert done.stdout.startswith("the GPUs are not known to be idle: ")
    assert ("process 4242 uses GPU 1" in done.stdout) == (case == "in use")


@pytest.mark.slow
@pytest.mark.real
def test_a_check_for_the_site_reports_on_each_node_alone(emulated):
    done = on_nodes(3, "n1=wrong-result", "--gpus=1", "--for-site")
    assert done.returncode == 1
    assert sorted(line.partition(".")[0] for line in done.stdout.splitlines()) == [
        "Passed",
        "Passed",
        "matrix product on GPU 0: wrong result",
    ]


@pytest.mark.slow
@pytest.mark.real
def test_a_check_for_the_site_ends_when_its_caller_has_left():
    port = free_port()
    waiting = ["--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--join-timeout=86400"]
    command = [sys.executable, "-m", "outrider.cli.shell", "check-nodes", "--for-site", "--cpu"]
    process = subprocess.Popen([*command, *waiting, "--secret-file=none"], stdout=subprocess.PIPE)
    try:
        process.stdout.close()
        assert process.wait(300) == 75
    finally:
        process.kill()
        process.wait()

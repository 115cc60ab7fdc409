"""Run `outrider check-nodes` on nodes in network namespaces, with planted faults.

    python -m drills.harness.checked_nodes --fault n2=dead-link --fault n5=hang -- --timeout 5

Each node has `eth0` for the coordinator and `rail0` for collectives, and the simulated device. The
output and the status are those of the check.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from typing import Any, Final, NoReturn

import torch

from drills.accelerator import DEVICE_TYPE, backend
from drills.harness.network import make_network
from outrider.base.system.linux import die_with_parent
from outrider.cli.check_nodes.workloads import LOADS
from outrider.cli.shell import load_command, main

FAULTS: Final = ("throttled-link", "dead-link", "hang", "slow-compute", "wrong-result")
#: Faults of a whole node: it never starts, or all of it stops in its first test.
NODE_FAULTS: Final = ("absent", "frozen")
#: Never routed (RFC 5737).
RAIL_SUBNET: Final = "203.0.113"
#: A veth pair has no rate of its own: without one, its speed is that of the machine's free cores.
LINK_MBIT: Final = 100
THROTTLED_MBIT: Final = 25
#: 1 MiB, which takes a healthy link 84 ms.
REDUCED_ELEMENTS: Final = 1 << 18


def run_nodes(count: int, faults: Mapping[str, str], options: Sequence[str]) -> int:
    """Move into a namespace, run the check on nodes `n0`.., and return the healthy ones' status."""
    network, _ = make_network("namespaces")
    _run("ip link add bridge1 type bridge && ip link set bridge1 up")
    backend.install()
    LOADS[DEVICE_TYPE] = LOADS["cpu"]._replace(reduced_elements=REDUCED_ELEMENTS)
    load_command("check-nodes")
    endpoints = ",".join(f"{network.node_address(index)}:29400" for index in range(min(count, 3)))
    common = [f"--nodes=n[0-{count - 1}]", f"--rdzv-endpoint={endpoints}", "--rails=rail0"]
    pids = {}
    for index in range(count):
        node = f"n{index}"
        if (fault := faults.get(node)) == "absent":
            continue
        parent = os.getpid()
        if (pid := os.fork()) == 0:
            _be_node(parent, fault, [f"--node={node}", "--secret-file=none", *common, *options])
        pids[node] = pid
        os.waitpid(pid, os.WUNTRACED)
        network.attach(index, pid)
        _attach_rail(index, pid, fault)
    for pid in pids.values():
        os.kill(pid, signal.SIGCONT)
    frozen = [pid for node, pid in pids.items() if faults.get(node) == "frozen"]
    statuses = [os.waitpid(pid, 0)[1] for pid in pids.values() if pid not in frozen]
    for pid in frozen:
        os.kill(pid, signal.SIGKILL)
    return max(map(os.waitstatus_to_exitcode, statuses), key=abs)


def _run(script: str, *prefix: str) -> None:
    subprocess.run([*prefix, "sh", "-c", script], check=True, timeout=60)


def _attach_rail(index: int, pid: int, fault: str | None) -> None:
    port = f"port{index}"
    outside = f"ip link add {port} type veth peer name rail0 netns {pid} && ip link set {port} up"
    inside = f"ip addr add {RAIL_SUBNET}.{10 + index}/24 dev rail0 && ip link set rail0 up"
    if fault != "dead-link":  # which has a carrier, and loses every packet
        outside += f" && ip link set {port} master bridge1"
    rate = THROTTLED_MBIT if fault == "throttled-link" else LINK_MBIT
    inside += f" && tc qdisc add dev rail0 root tbf rate {rate}mbit burst 80kb latency 400ms"
    _run(outside)
    _run(inside, "nsenter", "-t", str(pid), "-n")


def _be_node(parent: int, fault: str | None, options: list[str]) -> NoReturn:
    status = 3
    try:
        die_with_parent(parent)
        os.unshare(os.CLONE_NEWNET)
        os.kill(os.getpid(), signal.SIGSTOP)  # until all nodes have their links
        os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
        plant(fault)
        main(["check-nodes", *options])
    except SystemExit as end:
        status = int(end.code or 0)
    except BaseException:
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(status)


def plant(fault: str | None) -> None:
    """Change this node's torch, below the check."""
    multiply = torch.mm
    node_pid = os.getpid()

    def faulty_multiply(left: Any, right: Any) -> Any:
        product = multiply(left, right)
        if fault == "slow-compute":
            for _ in range(3):
                multiply(left, right)
        elif fault == "wrong-result":
            product[3, 5] += 1
        elif fault == "frozen":
            os.kill(node_pid, signal.SIGSTOP)
        return product

    torch.mm = faulty_multiply
    if fault == "hang":  # in the set-up of the communicator
        torch.distributed.init_process_group = lambda *_, **__: time.sleep(86400)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--fault", action="append", default=[], metavar="NODE=FAULT")
    parser.add_argument("options", nargs="*", help="of outrider check-nodes")
    given = parser.parse_args()
    planted = {node: fault for node, _, fault in (text.partition("=") for text in given.fault)}
    if unknown := set(planted.values()) - {*FAULTS, *NODE_FAULTS}:
        parser.error(f"unknown faults: {', '.join(sorted(unknown))}")
    sys.exit(run_nodes(given.nodes, planted, given.options))

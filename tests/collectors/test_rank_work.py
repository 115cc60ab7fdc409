"""What a stalled rank and its children do, by the kernel's counters."""

import os
import shutil
import signal
import subprocess
import sys

import pytest

from collectors.agent.jobs.rank_work import TreeCounters, read_trees, use_between
from collectors.runtime.files import read_text
from collectors.runtime.tcp_traffic import TcpTraffic


def test_the_reads_of_a_child_and_a_stop_are_seen():
    script = "read _; sh -c 'head -c 9000000 /dev/zero >/dev/null; echo; read _'; exit"
    with subprocess.Popen(["sh", "-c", script], stdin=-1, stdout=-1, bufsize=0) as rank:

        def read(t):
            return read_trees([rank.pid], t)[rank.pid]

        before = read(0.0)
        rank.stdin.write(b"\n")
        rank.stdout.readline()
        uses = [use_between(before, read(10.0))]
        rank.send_signal(signal.SIGSTOP)
        os.waitpid(rank.pid, os.WUNTRACED)
        read_text(f"/proc/{rank.pid}/syscall")  # returns once it has left its CPU
        uses.append(use_between(read(10.0), read(20.0)))
        before = read(20.0)
        rank.send_signal(signal.SIGCONT)  # as `cpulimit` does
        while read(25.0).state != "S":
            os.sched_yield()
        rank.send_signal(signal.SIGSTOP)
        os.waitpid(rank.pid, os.WUNTRACED)
        uses.append(use_between(before, read(30.0)))
        rank.kill()
    assert uses == ["io", "stopped", "idle"]


DOWNLOAD = """
import os, socket
server = socket.create_server(("127.0.0.1", 0))
if not (child := os.fork()):
    connection = socket.create_connection(server.getsockname())
    while connection.recv(9_000_000, socket.MSG_WAITALL):
        print(flush=True)
    os._exit(0)
connection = server.accept()[0]
print(child, flush=True)
while os.read(0, 1):
    connection.sendall(bytes(9_000_000))
"""


@pytest.mark.parametrize("in_pod", [False, True])
def test_a_download_is_work_and_serving_others_is_not(in_pod):
    isolated = ["unshare", "-n", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if in_pod and shutil.which("ip") is None:
        pytest.skip("ip is not installed")
    if in_pod and subprocess.run(["unshare", "-n", "true"], check=False).returncode:
        pytest.skip("no right to make a namespace")
    command = [*isolated * in_pod, sys.executable, "-c", DOWNLOAD]
    with subprocess.Popen(command, stdin=-1, stdout=-1, bufsize=0) as server:
        rank = int(server.stdout.readline())
        before = read_trees([rank], 0.0)[rank]
        server.stdin.write(b"\n")
        server.stdout.readline()
        assert use_between(before, read_trees([rank], 10.0)[rank]) == "io"
        assert TcpTraffic().of(server.pid) == {}


@pytest.mark.parametrize(
    ("after", "use"),
    [
        (TreeCounters(10, "S", 0.2, {1: 90_000}), "idle"),
        (TreeCounters(10, "S", 5.0), "cpu"),
        (TreeCounters(10, "S", is_blocked=True), "blocked"),
        (TreeCounters(10, "S", is_complete=False), "blocked"),
        (TreeCounters(10, "S", tcp_bytes={"first": 9_000_000}), "idle"),
        (TreeCounters(10, "S", tcp_bytes={"next": 900}), "blocked"),
        (TreeCounters(10, "t"), "traced"),
        (TreeCounters(0.1, "S"), None),
    ],
)
def test_only_readable_counters_that_stand_still_mean_idle(after, use):
    assert use_between(TreeCounters(0, "S", tcp_bytes={"first": 9_000_000}), after) == use

"""What a stalled rank and its children do, by the kernel's counters."""

import os
import signal
import subprocess

import pytest

from collectors.agent.jobs.rank_work import TreeCounters, read_trees, use_between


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
        uses.append(use_between(read(10.0), read(20.0)))
        rank.kill()
    assert uses == ["io", "stopped"]


@pytest.mark.parametrize(
    ("after", "use"),
    [
        (TreeCounters(10, "S", 0.2, {1: 90_000}), "idle"),
        (TreeCounters(10, "S", 5.0), "cpu"),
        (TreeCounters(10, "S", is_blocked=True), "blocked"),
        (TreeCounters(10, "S", is_complete=False), "blocked"),
        (TreeCounters(10, "t"), "traced"),
        (TreeCounters(0.1, "S"), None),
    ],
)
def test_only_readable_counters_that_stand_still_mean_idle(after, use):
    assert use_between(TreeCounters(0, "S"), after) == use

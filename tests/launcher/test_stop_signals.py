"""A scheduler's signals cost a job nothing; only a person's second Ctrl-C kills it at once."""

import os
import signal
import sys

import pytest
from support.launchers import Start, end, is_open, until

from drills.harness.ports import free_port

pytestmark = pytest.mark.real

SAVES_ON_REQUEST = """
    import signal
    ending = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, {*ending, signal.SIGUSR1})
    print("ready", flush=True)
    signal.sigwait(ending)
    print("saving", flush=True)
    while signal.sigwait({signal.SIGUSR1}):
        if input() == "finish":
            break
        print("still saving", flush=True)
    print("saved")
"""
#: The supervisor runs as `__main__`, whose limits cannot be set at an import.
WAITS_FOR_THE_LAUNCHER = """
import os, __main__
os.register_at_fork(before=lambda: setattr(__main__, "SIGTERM_SECONDS", 3600))
"""
#: The clock is ahead by a day, and so by more than any limit, once the file `resumed` exists.
SUSPENDED_FOR_A_DAY = """
import os, time
time.monotonic = lambda: time.monotonic_ns() / 1e9 + 86400 * os.path.exists("resumed")
"""


def ask_rank(process, line: str) -> None:
    """Reach the rank through the launcher, after the signals that were sent to that before."""
    process.stdin.write(f"{line}\n")
    process.stdin.flush()
    process.send_signal(signal.SIGUSR1)


@pytest.mark.slow(quick=["names0"])
@pytest.mark.parametrize(
    "names",
    [
        ("SIGTERM", "SIGTERM", "SIGTERM"),
        ("SIGTERM", "SIGHUP"),
        ("SIGHUP", "SIGTERM"),
        ("SIGINT", "SIGTERM"),
        ("SIGTERM", "SIGINT"),
    ],
)
def test_further_signals_do_not_kill_a_rank_that_saves(start: Start, names) -> None:
    first, *others = (signal.Signals[name] for name in names)
    process = start(SAVES_ON_REQUEST)
    assert process.stdout.readline() == "ready\n"
    process.send_signal(first)
    assert process.stdout.readline() == "saving\n"
    for number in others:
        process.send_signal(number)
        ask_rank(process, "continue")
        assert process.stdout.readline() == "still saving\n"
    ask_rank(process, "finish")
    assert end(process)[:2] == (128 + first, "saved\n")


def test_second_ctrl_c_kills_at_once(start: Start) -> None:
    process = start(SAVES_ON_REQUEST)
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGINT)
    assert process.stdout.readline() == "saving\n"
    process.send_signal(signal.SIGINT)
    status, output, errors = end(process)
    assert (status, output) == (130, "")
    assert "a second Ctrl-C kills them" in errors


def test_a_trainer_saves_although_its_shell_is_signalled_before_the_launcher(start: Start) -> None:
    script = """
        import os, signal, time
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        shell = os.getppid()
        launcher = int(input())
        os.kill(shell, signal.SIGTERM)
        while os.path.exists(f"/proc/{shell}"):
            time.sleep(0.001)
        os.kill(launcher, signal.SIGTERM)
        signal.sigwait({signal.SIGTERM})
        print("saved")
    """
    shell = ("sh", "-c", f'{sys.executable} "$0"; echo end')
    process = start(script, "--no-python", *shell, startup=WAITS_FOR_THE_LAUNCHER)
    process.stdin.write(f"{process.pid}\n")
    process.stdin.flush()
    assert end(process)[:2] == (143, "saved\n")


@pytest.mark.slow
def test_launchers_that_were_suspended_together_keep_their_connection(start, tmp_path) -> None:
    script = "print('ready', flush=True); input()"
    port = free_port()
    common = ("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--max-restarts=0")
    launchers = [start(script, *common, "--node=n0", startup=SUSPENDED_FOR_A_DAY)]
    until(lambda: is_open(port))
    launchers.append(start(script, *common, "--node=n1", startup=SUSPENDED_FOR_A_DAY))
    for launcher in launchers:
        assert "ready" in launcher.stdout.readline()
    for launcher in launchers:
        os.kill(launcher.pid, signal.SIGSTOP)
        os.waitpid(launcher.pid, os.WUNTRACED)
    (tmp_path / "resumed").touch()
    for launcher in reversed(launchers):
        os.kill(launcher.pid, signal.SIGCONT)
        launcher.stdin.write("\n")
        launcher.stdin.flush()
    results = [end(launcher) for launcher in launchers]
    assert [status for status, _, _ in results] == [0, 0], results
    assert "lost the coordinator" not in results[1][2]

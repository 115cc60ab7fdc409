"""A scheduler's signals leave the ranks their time to save; a person's second Ctrl-C does not."""

import signal

import pytest

from tests.support.launchers import Start, end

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


def ask_rank(process, line: str) -> None:
    """Reach the rank through the launcher, after the signals that were sent to that before."""
    process.stdin.write(f"{line}\n")
    process.stdin.flush()
    process.send_signal(signal.SIGUSR1)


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
    process = start(SAVES_ON_REQUEST, "--shutdown-timeout=600")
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
    process = start(SAVES_ON_REQUEST, "--shutdown-timeout=600")
    assert process.stdout.readline() == "ready\n"
    process.send_signal(signal.SIGINT)
    assert process.stdout.readline() == "saving\n"
    process.send_signal(signal.SIGINT)
    status, output, errors = end(process)
    assert (status, output) == (130, "")
    assert "a second Ctrl-C kills them" in errors

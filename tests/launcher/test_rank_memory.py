"""Copies and notes that a launcher keeps for its ranks, and its patience with ranks that write."""

import json
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from support.launchers import SECONDS, Start, end, read_until, until

from outrider.launcher import messages
from outrider.launcher.coordinator import KILL_SECONDS, WRITING_SECONDS_MAX
from outrider.launcher.messages import Ended, Ping, RestartOrder
from outrider.launcher.rank_memory import RankMemory
from outrider.protocol import start_times
from outrider.protocol.launcher_notes import COPIES_VARIABLE, NOTES_VARIABLE, note_resumes
from tests.launcher.test_coordinator import SimulatedJob

FIRST = messages.Start(
    launch="l",
    attempt=1,
    restarts=0,
    fence=0,
    slots=("a", "b"),
    ranks=(1, 1),
    spares=(),
    master_address="a",
    master_port=1,
)
SLOW_WRITER = """
    import os, signal, time
    from outrider.protocol.launcher_notes import note_writing
    if os.environ["OUTRIDER_ATTEMPT"] == "1":
        if os.environ["RANK"] == "1":
            while not os.path.exists("ready"):
                time.sleep(0.05)
            os._exit(1)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        note_writing()
        open("ready", "w").close()
        print("ready", flush=True)
        signal.sigwait({signal.SIGTERM})
        while not os.path.exists("written"):
            note_writing()
            time.sleep(0.05)
        while os.path.exists("stalls"):
            open("stalled", "w").close()
            time.sleep(3600)
        print("saved")
"""
#: A day passes for the launcher once the writer has stalled.
LONG_STALL = """
import os, time
real_ns = time.monotonic_ns
time.monotonic_ns = lambda: real_ns() + 86400 * 10**9 * os.path.exists("stalled")
"""
#: The launcher finds that it was suspended for a day, and counts its looks at the writer since.
SUSPENDED = """
import os, time, types
from outrider.launcher import awake_clock, node, rank_memory
monotonic = lambda: time.monotonic() + 86400 * os.path.exists("suspended")
shifted = {"monotonic": monotonic, "monotonic_ns": lambda: int(monotonic() * 1e9)}
node.time = rank_memory.time = types.SimpleNamespace(**vars(time) | shifted)
awake_clock.AwakeClock.__init__.__defaults__ = (monotonic,)
def is_writing(*arguments, plain=rank_memory.RankMemory.is_writing):
    if os.path.exists("suspended"):
        os.truncate("suspended", os.path.getsize("suspended") + 1)
    return plain(*arguments)
rank_memory.RankMemory.is_writing = is_writing
awake_clock.GAP_SECONDS = 3600
"""


@pytest.fixture
def memory() -> Iterator[RankMemory]:
    files = RankMemory()
    yield files
    files.close()


@pytest.mark.parametrize(
    ("rank", "changes", "kept"),
    [
        (0, {}, b"copy"),
        (1, {}, b""),
        (0, {"ranks": (1,)}, b""),
        (0, {"discarded_attempt": 1}, b""),
    ],
)
def test_copies_pass_only_to_the_same_slot(
    memory: RankMemory, rank: int, changes: dict[str, object], kept: bytes
) -> None:
    Path(memory.prepare(0, 0, FIRST)[COPIES_VARIABLE]).write_bytes(b"copy")
    second = memory.prepare(0, rank, replace(FIRST, attempt=2, **changes))
    assert Path(second[COPIES_VARIABLE]).read_bytes() == kept


def test_copies_made_after_a_rollback_are_kept(memory: RankMemory) -> None:
    second = replace(FIRST, attempt=2, discarded_attempt=1)
    Path(memory.prepare(0, 0, second)[COPIES_VARIABLE]).write_bytes(b"copy")
    third = memory.prepare(0, 0, replace(second, attempt=3))
    assert Path(third[COPIES_VARIABLE]).read_bytes() == b"copy"


def write_for(job: SimulatedJob, node: str, seconds: float) -> None:
    for _ in range(round(seconds)):
        job.send(node, Ping(writing=True))
        job.wait(1)


def job_of_a_site() -> SimulatedJob:
    job = SimulatedJob(nodes=2)
    job.launchers["n0"].site_acts = True
    job.introduce(job.launchers["n0"])
    return job


def test_the_sites_order_is_awaited_while_a_survivor_writes() -> None:
    job = job_of_a_site()
    job.exit("n1", -9)
    write_for(job, "n0", 100)
    job.wait(5)
    assert job.coordinator.layout.attempt == 1
    job.send("n0", RestartOrder(attempt=1, fence=9))
    job.wait(30)
    assert [start.attempt for start in job.launchers["n0"].starts] == [1, 2]


@pytest.mark.parametrize(("writes", "waits"), [(20, 11), (WRITING_SECONDS_MAX + 12, 0)])
def test_the_wait_for_an_order_ends(writes: float, waits: float) -> None:
    job = job_of_a_site()
    job.exit("n1", -9)
    write_for(job, "n0", writes)
    job.wait(waits)
    assert job.coordinator.layout.attempt == 2


def test_node_that_writes_is_not_given_up() -> None:
    job = SimulatedJob(nodes=2, spares=1)
    job.launchers["n0"].stuck = True
    job.exit("n1", -9)
    write_for(job, "n0", job.plan.grace_seconds + 10 * KILL_SECONDS)
    job.launchers["n0"].attempt = 0
    job.send("n0", Ended(attempt=1, master_port=1))
    assert job.running_on == ("n0", "n1")


@pytest.mark.slow(quick=["newest-copy", "last_good-"])
@pytest.mark.real
@pytest.mark.parametrize(
    ("resume", "found"), [("newest", "copy"), ("last_good", ""), ("previous", "")]
)
def test_copies_outlive_a_rank_unless_the_site_rolls_back(
    start: Start, tmp_path: Path, resume: str, found: str
) -> None:
    script = """
        import os, pathlib, time
        from outrider.protocol import launcher_notes
        launcher_notes.note_resumes()
        copies = pathlib.Path(os.environ[launcher_notes.COPIES_VARIABLE])
        before = copies.read_text()
        copies.write_text("copy")
        print(repr(before), flush=True)
        time.sleep(600 if os.environ["OUTRIDER_ATTEMPT"] == "1" else 0)
    """
    with socket.socket(socket.AF_UNIX) as agent:
        agent.bind(str(tmp_path / "agent"))
        agent.listen()
        agent.settimeout(SECONDS)
        process = start(script, agent=str(tmp_path / "agent"))
        with agent.accept()[0] as connection:
            connection.sendall(b'{"ok": true, "acts": true}\n')
            assert process.stdout.readline() == "''\n"
            order = {"restart": {"attempt": 1, "fence": 5, "resume": resume}}
            connection.sendall(json.dumps(order).encode() + b"\n")
            assert end(process)[:2] == (0, f"{found!r}\n")


@pytest.mark.real
def test_restart_waits_for_a_survivor_that_writes(start: Start, tmp_path: Path) -> None:
    process = start(SLOW_WRITER, "--nproc-per-node=2", "--max-restarts=1", "--shutdown-timeout=0.1")
    read_until(process, "a snapshot is still being written after 0.1 s")
    (tmp_path / "written").touch()
    status, output, errors = end(process)
    assert (status, output) == (0, "[rank0] ready\n[rank0] saved\n"), errors


@pytest.mark.real
@pytest.mark.slow(quick=["finishes"])
@pytest.mark.parametrize("writer", ["finishes", "stalls"])
def test_signal_waits_for_a_writer_only_while_it_makes_progress(
    start: Start, tmp_path: Path, writer: str
) -> None:
    (tmp_path / writer).touch()
    process = start(SLOW_WRITER, "--shutdown-timeout=0.1", startup=LONG_STALL)
    assert process.stdout.readline() == "ready\n"
    process.terminate()
    read_until(process, "still being written")
    (tmp_path / "written").touch()
    assert end(process)[:2] == (143, "saved\n" if writer == "finishes" else "")


@pytest.mark.real
def test_a_suspension_of_the_whole_node_kills_no_writer(start: Start, tmp_path: Path) -> None:
    process = start(SLOW_WRITER, "--shutdown-timeout=0.1", startup=SUSPENDED)
    assert process.stdout.readline() == "ready\n"
    process.terminate()
    read_until(process, "still being written")
    (tmp_path / "suspended").touch()
    until(lambda: process.poll() or (tmp_path / "suspended").stat().st_size > 4)
    (tmp_path / "written").touch()
    assert end(process)[:2] == (143, "saved\n")


@pytest.mark.real
def test_second_ctrl_c_kills_a_writer(start: Start) -> None:
    process = start(SLOW_WRITER, "--shutdown-timeout=0.1")
    assert process.stdout.readline() == "ready\n"
    process.terminate()
    assert any("still being written" in line for line in process.stderr)
    process.send_signal(signal.SIGINT)
    assert any("a second Ctrl-C" in line for line in process.stderr)
    process.send_signal(signal.SIGINT)
    assert end(process)[:2] == (130, "")


def test_a_step_without_an_optimizer_is_a_first_step(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = RankMemory()
    monkeypatch.setenv(NOTES_VARIABLE, memory.prepare(0, 0, FIRST)[NOTES_VARIABLE])
    monkeypatch.setattr(start_times, "_writers", [])
    start_times.begin_marks(int)
    assert not memory.has_stepped(0)
    start_times.note_step(0)
    assert memory.has_stepped(0)
    memory.close()


def test_steps_count_only_of_a_script_that_resumes(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = RankMemory()
    monkeypatch.setenv(NOTES_VARIABLE, memory.prepare(0, 0, FIRST)[NOTES_VARIABLE])
    monkeypatch.setattr(start_times, "_writers", [])
    start_times.begin_marks(int)
    for step in range(3):
        start_times.note_step(step)
    assert memory.steps() is None
    note_resumes()
    assert memory.steps() == messages.StepRange(attempt=1, first=0, newest=2)
    memory.prepare(0, 0, replace(FIRST, attempt=2))
    assert memory.steps() is None
    memory.close()

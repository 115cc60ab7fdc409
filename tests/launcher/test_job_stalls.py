"""The launchers end a stalled job on proof or at a limit, and only if they will restart it."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from outrider.base.errors import InputError
from outrider.base.rank_environment import HANG_TIMEOUT, hang_timeout
from outrider.launcher import rank_stacks
from outrider.launcher.checkpoint_use import CheckpointEvidence
from outrider.launcher.job_stalls import JobStalls
from outrider.launcher.messages import Checkpoints, Ping
from outrider.parsers.dumps.stack_locations import stacks_data
from outrider.parsers.dumps.stalls import Stall, hang_limit
from outrider.sdk.watch.rank_waits import _without_batched
from outrider.signals import StacksPayload
from tests.launcher.test_coordinator import SimulatedJob

WAITS = '  File "/x/torch/distributed/distributed_c10d.py", line 8 in barrier'
UPLOADS = '  File "/job/train.py", line 5 in upload'


def stall(job, seconds, use="idle", evidence=CheckpointEvidence.SNAPSHOTS):
    """Let rank 0 upload and the others wait. Return after how long they were restarted."""
    began = job.now
    for tick in range(seconds):
        job.now += 1
        idle = job.now - began
        for number, node in enumerate(job.launchers):
            waits = json.dumps({"is_pending": True, "still_s": idle, "timeout_s": 600})
            stacks = {rank: [WAITS, waits] for rank in (2 * number, 2 * number + 1)}
            stacks |= {} if number else {0: [UPLOADS]}
            sample = msgspec.convert(stacks_data(stacks) | {"uses": {use: [0]}}, StacksPayload)
            ping = Ping(
                checkpoints=Checkpoints(int(evidence), "last.pt"),
                stepped=(1, idle),
                stacks=(1, sample) if tick % 8 == 7 else None,
            )
            job.send(node, ping)
        if job.layout.attempt > 1:
            return idle
    return None


def running(**plan):
    job = SimulatedJob(guards_checkpoints=True, **plan)
    job.wait(20)
    return job


@pytest.mark.parametrize(
    ("plan", "use", "seconds"),
    [
        ({}, "stopped", 30),
        ({}, "idle", 592),
        ({}, "traced", None),
        ({"max_restarts": 0}, "idle", None),
        ({"hang_seconds": 90}, "idle", 90),
        ({"hang_seconds": 0}, "stopped", None),
    ],
)
def test_the_limit_of_a_stall(plan, use, seconds):
    job = running(**plan)
    assert stall(job, 700, use) == (seconds and pytest.approx(seconds, abs=2))
    assert "the others wait for rank 0; stacks: rank 0: upload" in " ".join(job.coordinator.log)


@pytest.mark.parametrize("use", ["stopped", "idle"])
def test_a_job_that_would_not_be_restarted_is_not_ended(use):
    job = running()
    assert stall(job, 700, use, CheckpointEvidence.WRITES) is None
    assert job.coordinator.exit_code is None
    assert sum("left running" in line for line in job.coordinator.log) == 1


@pytest.mark.parametrize("in_step", [False, True])
def test_a_hang_in_the_first_step_is_named_and_a_slow_start_is_not(in_step, monkeypatch):
    job = running()
    monkeypatch.setattr(job.coordinator, "_site_acts", lambda _: True)
    waits = json.dumps({"is_pending": True, "still_s": 20, "in_step": in_step})
    job.wait(15)
    for number, node in enumerate(job.launchers):
        stacks = {
            rank: [WAITS, waits] if rank else [UPLOADS] for rank in (2 * number, 2 * number + 1)
        }
        job.send(node, Ping(stacks=(1, msgspec.convert(stacks_data(stacks), StacksPayload))))
    assert ("the others wait for rank 0" in " ".join(job.coordinator.log)) == in_step


@pytest.mark.parametrize(
    ("quick_steps", "lines", "logged"),
    [(2, [5, 5, 6, 5, 7], [5, 6, 7]), (0, [5, 6, 7, 8], [5, 6])],
    ids=["pauses", "slow steps"],
)
def test_a_pause_delays_only_the_report_of_stalls_like_it(quick_steps, lines, logged):
    log = []
    stalls = JobStalls(None, log.append)
    now = 1
    for line in lines:
        for step_t in range(now, now + quick_steps + 1):
            stalls.on_step(step_t)
        now += quick_steps + 40
        stacks = {0: [f'  File "/job/train.py", line {line} in work'], 1: [WAITS]}
        stalls.add(msgspec.convert(stacks_data(stacks), StacksPayload), range(2), now - 8)
        assert stalls.reached_limit(2, now - 8, site_acts=False) is None
    assert [int(re.findall(r"train.py:(\d+)", text)[0]) for text in log] == logged


def test_a_rank_that_has_run_between_two_stops_is_not_stopped(monkeypatch):
    monkeypatch.setattr(rank_stacks, "ANSWER_SECONDS", 0)
    monkeypatch.setattr(rank_stacks, "SIGNAL_SECONDS", 0)
    stacks = rank_stacks.RankStacks()

    def is_stopped():
        return "stopped" in asyncio.run(stacks.sample({0: rank.pid})).uses

    def await_stop():
        os.waitpid(rank.pid, os.WUNTRACED)
        while Path(f"/proc/{rank.pid}/syscall").read_text() == "running\n":
            pass  # its parent is told before it leaves the CPU

    with subprocess.Popen(["sh", "-c", "while :; do kill -STOP $$; done"]) as rank:
        try:
            await_stop()
            assert is_stopped() and is_stopped()
            os.kill(rank.pid, signal.SIGCONT)
            await_stop()
            assert not is_stopped()
            assert is_stopped()
        finally:
            rank.kill()


def transfer(source, target, op="recv"):
    return [f"gloo 0 0 {source}>{target}", 0, 2, op, [source, target]]


@pytest.mark.parametrize(
    ("calls", "use", "plan", "is_ended"),
    [
        ({1: transfer(2, 1), 2: transfer(1, 2)}, "idle", {}, True),
        ({1: transfer(2, 1), 2: transfer(1, 2)}, "idle", {"hang_seconds": 0}, False),
        ({1: transfer(2, 1), 2: transfer(0, 2)}, "idle", {"hang_seconds": 60}, False),
        ({}, "stopped", {}, True),
    ],
    ids=["a circle", "off", "a chain", "a stopped rank"],
)
def test_proof_holds_while_other_ranks_make_steps(calls, use, plan, is_ended, monkeypatch):
    job = running(**plan)
    monkeypatch.setattr(job.coordinator, "_site_acts", lambda _: True)
    for idle in range(1, 700):
        job.now += 1
        for number, node in enumerate(job.launchers):
            rank = number + 1
            waits = {"is_pending": True, "still_s": idle, "timeout_s": 600}
            waits["pending"] = [calls.get(rank, transfer(0, rank))]
            data = stacks_data({rank: [WAITS, json.dumps(waits)]}) | {"uses": {use: [1]}}
            stacks = (1, msgspec.convert(data, StacksPayload)) if idle % 8 == 4 * number else None
            seen = Checkpoints(int(CheckpointEvidence.SNAPSHOTS), "last.pt")
            job.send(node, Ping(checkpoints=seen, stepped=(1, 0.0), stacks=stacks))
        if job.layout.attempt > 1:
            break
    assert (30 <= idle <= 42) if is_ended else job.layout.attempt == 1


@pytest.mark.parametrize(("op", "number", "ground"), [("broadcast", 5, "proof"), ("recv", 0, "")])
def test_another_thread_may_make_a_missing_call_but_takes_back_no_wrong_one(op, number, ground):
    calls = dict.fromkeys((0, 2), ("gloo 0 0", 5, 3, "all_reduce", [0, 1, 2]))
    calls[1] = ("gloo 0 0", 5, 3, op, [0, 1, 2]) if number else transfer(0, 1)
    waits = {"is_pending": True, "still_s": 30, "has_threads": True}
    stacks = {rank: [WAITS, json.dumps(waits | {"pending": [calls[rank]]})] for rank in calls}
    known = Stall(0.0)
    known.add(msgspec.convert(stacks_data(stacks), StacksPayload), range(3), 30.0)
    assert hang_limit(known, 3, 0.0, is_training=True).ground == ground
    assert known.awaited_ranks(3) == [1]


def test_the_legacy_backend_leaves_the_parts_of_a_finished_batch_unretired():
    # As recorded by torch 2.15: an all-reduce, a batch of two transfers, and a receive.
    rows = [(1, 0, True), (1, 1, False), (1, 1, False), (1, 1, True), (1, 2, False)]
    keys = ("collective_seq_id", "p2p_seq_id", "retired")
    entries = [dict(zip(keys, row, strict=True), pg_id=0) for row in rows]
    assert [entry for entry in _without_batched(entries) if not entry["retired"]] == entries[-1:]


def test_the_detection_counts_from_the_stall_if_a_continued_rank_ends_its_step():
    job = running()
    stall(job, 28, "stopped")
    job.coordinator._downtime.on_last_step(job.now + 3)
    job.exit("n1", 1)
    job.wait(1)
    assert job.launchers["n0"].starts[1].downtime.detection_seconds >= 28


@pytest.mark.parametrize("text", ["0", "5", "-60", "1e3", "10m", "9" * 5000, "6 0"])
def test_a_limit_that_is_no_number_of_seconds_is_refused(text):
    with pytest.raises(InputError, match="must be off, or 30"):
        hang_timeout({HANG_TIMEOUT: text})


RANK = """
import json, os, socket, sys, threading, time, torch, torch.distributed as dist
from outrider.sdk.watch.rank_waits import WaitReader
from outrider.sdk.watch.stack_reporter import format_stack

rank, store, call, size = int(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4])
dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
a, b = (dist.new_group([size - 2, size - 1]) for _ in "ab")
x = torch.ones(1)
dist.all_reduce(x)
thread = threading.Thread(target=lambda: exec(compile(call, "train.py", "exec")), daemon=True)
thread.start()
reader = WaitReader()
for _ in sys.stdin:
    stack = format_stack(sys._current_frames()[thread.ident])
    print(json.dumps([*stack.splitlines(), json.dumps(reader.read(thread.ident))]), flush=True)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("calls", "found"),
    [
        (("dist.recv(x, 1)", "dist.all_reduce(x)"), {"recv": [0], "all_reduce [[1]]": [1]}),
        (("dist.recv(x, 1)", "dist.irecv(x, 0).wait()"), {"recv": [0, 1]}),
        (("work = dist.irecv(x, 1); time.sleep(999)", "dist.barrier()"), {}),
        (("work = dist.irecv(x, 1); a, b = socket.socketpair(); a.recv(1)", "dist.barrier()"), {}),
        (
            ("time.sleep(999)", "dist.recv(x, 2, a)", "dist.all_reduce(x, group=b)"),
            {"recv of group 1": [1], "all_reduce [[1]] of group 2": [2]},
        ),
        (("time.sleep(999)", "dist.recv(x, 0)", "dist.all_reduce(x, group=b)"), {}),
    ],
    ids=["with a collective", "two receives", "posted", "and a socket", "some ranks", "a chain"],
)
def test_a_deadlock_is_read_from_the_flight_recorder(tmp_path, calls, found):
    size = len(calls)
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", RANK, str(rank), tmp_path / "store", call, str(size)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )
        for rank, call in enumerate(calls)
    ]
    known = Stall(0.0)
    for _ in range(100_000):
        for rank in ranks:
            rank.stdin.write(b"\n")
        answers = {number: json.loads(rank.stdout.readline()) for number, rank in enumerate(ranks)}
        known.add(msgspec.convert(stacks_data(answers), StacksPayload), range(size), 1.0)
        waiting = sum(bool(rank.waits.pending) for rank in known.ranks.values())
        if waiting == sum("dist." in call for call in calls) and known.circle(size) == found:
            break
    for rank in ranks:
        rank.kill()
        rank.communicate()
    assert known.circle(size) == found
    assert known.ranks[1].waits.timeout_s == 1800


def test_a_thread_of_the_script_may_still_make_a_missing_call():
    script = "import threading, time\nfrom outrider.sdk.watch.rank_waits import _has_own_threads\n"
    script += "print(_has_own_threads(threading.get_ident()))\n"
    script += "wait = eval(compile('lambda: (begun.set(), time.sleep(99))', 'train.py', 'eval'))\n"
    script += "begun = threading.Event(); threading.Thread(target=wait, daemon=True).start()\n"
    script += "begun.wait(); print(_has_own_threads(threading.get_ident()))"
    assert subprocess.check_output([sys.executable, "-c", script]).split() == [b"False", b"True"]


SCHEDULES = """
import asyncio, functools, sys, threading, time
from outrider.sdk.watch.rank_waits import _has_own_threads
exec(compile("def call(): pass\\nasync def task(): await asyncio.sleep(99)", "train.py", "exec"))

def show():
    print(_has_own_threads(threading.get_ident()))

for function in (time.time, functools.partial(call)):
    timer = threading.Timer(99, function)
    timer.start()
    while not timer.finished._cond._waiters:
        time.sleep(0.01)
    show()
    timer.cancel()
    timer.join()
loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()
for coroutine in (asyncio.sleep(99), task()):
    asyncio.run_coroutine_threadsafe(coroutine, loop)
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
    show()
"""


def test_a_timer_or_a_coroutine_of_the_script_may_still_make_a_missing_call():
    shown = subprocess.check_output([sys.executable, "-c", SCHEDULES])
    assert shown.split() == [b"False", b"True"] * 2

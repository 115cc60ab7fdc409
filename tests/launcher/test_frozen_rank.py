"""A launcher without an agent is stopped while one of its ranks cannot react."""

import os
from pathlib import Path

import pytest
import torch
from support import forked_attempts
from support.launchers import FORKED_RANKS, Start, end

import outrider
from outrider.snapshots import raise_fence
from outrider.snapshots.restore import newest_step

pytestmark = [pytest.mark.real, pytest.mark.slow]

SCRIPT = """
    import os, pathlib, signal, sys, time
    import torch
    import torch.distributed as dist
    import outrider
    from outrider.protocol.launcher_notes import note_writing
    from outrider.sdk.save.step_copier import StepCopier
    from outrider.snapshots.writer import WriteProgress
    from outrider.sdk.settings import Limits, RunOptions

    StepCopier.wanted_interval = lambda self: 1
    dist.init_process_group("gloo")
    rank, last_copy = dist.get_rank(), int(sys.argv[1])
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    plan = RunOptions(always_copy=True, limits=Limits(stall_seconds=3600.0))
    run = outrider.attach(model=model, optimizer=optimizer, plan=plan)
    run.restore()
    for number in range(4):
        is_copied = rank == 0 or number <= last_copy
        if not is_copied:
            StepCopier.step_ended = lambda self, step: None
        with run.step():
            optimizer.step()
            model.weight.data.fill_(10.0 * rank + number)
        while is_copied and not run.copier.newest(number):
            time.sleep(0.01)
    while run._parts.saving.holders.found.step < 3:
        time.sleep(0.01)
    if rank:
        dist.send(torch.tensor([os.getpid()]), 0)
    else:
        dist.recv(peer := torch.tensor([0]), 1)
        os.kill(peer.item(), signal.SIGSTOP)
        threads = pathlib.Path(f"/proc/{peer.item()}/task")
        while any(") T " not in path.read_text() for path in threads.glob("*/stat")):
            time.sleep(0.01)
        def written(progress, plain=WriteProgress.written):
            plain(progress)
            pathlib.Path("written").touch()
        WriteProgress.written = written
        note_writing()  # so it is not killed before it has seen its signal
        print("frozen", flush=True)
    time.sleep(3600)
"""
#: The limit on a write without progress expires when the healthy rank has written its shard.
EXPIRES_WHEN_WRITTEN = """
import os, time, types
from outrider.launcher import rank_memory
later_ns = lambda: time.monotonic_ns() + 86400 * 10**9 * os.path.exists("written")
rank_memory.time = types.SimpleNamespace(monotonic_ns=later_ns)
"""


@pytest.mark.parametrize("last_copy", [3, 2])
def test_its_newest_copy_becomes_a_snapshot(start: Start, tmp_path: Path, last_copy: int) -> None:
    root = tmp_path / "snapshots"
    options = ("--nproc-per-node", "2", "--shutdown-timeout", "1", "--preload=torch")
    given = {"arguments": (str(last_copy),), "agent": None, "snapshots": root}
    process = start(SCRIPT, *options, **given, startup=FORKED_RANKS + EXPIRES_WHEN_WRITTEN)
    assert "frozen" in process.stdout.readline()
    process.terminate()
    status, _, errors = end(process)
    assert status == 143, errors
    (job,) = root.iterdir()
    assert newest_step(root, job.name) == last_copy, errors

    def restore(record):
        rank = int(os.environ["RANK"])
        store = f"file://{tmp_path}/store"
        torch.distributed.init_process_group("gloo", store, world_size=2, rank=rank)
        model = torch.nn.Linear(1, 1, bias=False)
        run = outrider.attach(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.0))
        record([run.restore(), model.weight.item()])
        torch.distributed.barrier()

    place = {"OUTRIDER_JOB": job.name, "WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
    place["OUTRIDER_FENCE"] = str(raise_fence(root, job.name, 9).fence)
    place["OUTRIDER_CONTINUE"] = "1"  # with another script
    waits = [forked_attempts.start(tmp_path, restore, RANK=rank, **place) for rank in "01"]
    for rank, (_, found, lines) in enumerate([wait() for wait in waits]):
        assert found == [[last_copy, 10.0 * rank + last_copy]], lines

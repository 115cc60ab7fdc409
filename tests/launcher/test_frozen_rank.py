"""A launcher without an agent is stopped while one of its ranks cannot react."""

from pathlib import Path

import pytest

from outrider.snapshots.restore import newest_step
from tests.support.launchers import Start

pytestmark = [pytest.mark.real, pytest.mark.slow]

SCRIPT = """
    import os, pathlib, signal, sys, time
    import torch
    import torch.distributed as dist
    import outrider
    from outrider.sdk import overhead
    from outrider.sdk.save.step_copier import StepCopier
    from outrider.sdk.settings import Limits, RunOptions

    overhead.FIRST_SECONDS = 600.0
    StepCopier.wanted_interval = lambda self: 1
    dist.init_process_group("gloo")
    rank, last_copy = dist.get_rank(), int(sys.argv[1])
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    plan = RunOptions(always_copy=True, limits=Limits(stall_seconds=3600.0))
    run = outrider.attach(model=model, optimizer=optimizer, plan=plan)
    if run.restore() is not None:
        sys.stdout.write(f"rank {rank} has {model.weight.item()} after step {run.finished}\\n")
        sys.exit(sys.stdout.flush())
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
        print("frozen", flush=True)
    time.sleep(3600)
"""


@pytest.mark.parametrize("last_copy", [3, 2])
def test_its_newest_copy_becomes_a_snapshot(start: Start, tmp_path: Path, last_copy: int) -> None:
    root = tmp_path / "snapshots"
    options = ("--nproc-per-node", "2", "--shutdown-timeout", "1", "--preload=torch")
    given = {"arguments": (str(last_copy),), "agent": None, "snapshots": root}
    process = start(SCRIPT, *options, **given)
    assert "frozen" in process.stdout.readline()
    process.terminate()
    _, errors = process.communicate(timeout=240)
    assert process.returncode == 143, errors
    (job,) = root.iterdir()
    assert newest_step(root, job.name) == last_copy, errors

    output, errors = start(SCRIPT, *options, **given).communicate(timeout=240)
    for rank in (0, 1):
        assert f"rank {rank} has {10.0 * rank + last_copy} after step {last_copy}" in output, errors

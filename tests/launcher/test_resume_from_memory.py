"""The snapshot that follows a resume from the launcher's memory, before ranks are compared."""

import json
from pathlib import Path

import pytest
from support.launchers import FORKED_RANKS, Start, end
from support.time_limits import NEVER_SECONDS

pytestmark = [pytest.mark.real, pytest.mark.slow]

SCRIPT = """
    import os, signal, sys, time
    import torch
    import torch.distributed as dist
    import outrider
    from outrider.sdk.save.snapshotter import Snapshotter
    from outrider.sdk.save.step_copier import StepCopier

    StepCopier.wanted_interval = lambda self: 1
    Snapshotter.write_unordered = lambda self, now: False  # one rank may outlive the other
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.set_num_threads(1)
    torch.manual_seed(rank if sys.argv[1] == "different" else 0)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters())
    run = outrider.attach(model=model, optimizer=optimizer, seed=1, always_copy=True, keep=9)
    restored = run.restore()
    if restored is not None and rank == 0:
        print("restored", restored, run.restored_from, flush=True)
    while run.next_step < 12:
        number = run.next_step
        with run.step():
            optimizer.zero_grad()
            model(torch.ones(4)).square().mean().backward()
            if number == 6 and os.environ["OUTRIDER_ATTEMPT"] == "1":
                while run._parts.saving.holders.found.step < 3 or not run.copier.newest(5):
                    time.sleep(0.01)
                try:
                    dist.barrier()
                finally:  # a peer's death can fail it
                    os.kill(os.getpid(), signal.SIGKILL)
            dist.barrier()
            optimizer.step()
        if restored is not None and number == restored + 1:
            run.writer.wait()
    run.close()
"""


@pytest.mark.parametrize(("states", "classes"), [("different", [0, 1]), ("equal", [0, 0])])
def test_each_state_has_one_writer(start: Start, tmp_path: Path, states: str, classes) -> None:
    root = tmp_path / "snapshots"
    options = ("--nproc-per-node", "2", "--max-restarts", "1", "--preload=torch")
    limits = {"outrider.snapshots.work_lease:STALE_SECONDS": NEVER_SECONDS}
    given = {"arguments": (states,), "agent": None, "snapshots": root, "limits": limits}
    status, output, errors = end(start(SCRIPT, *options, startup=FORKED_RANKS, **given))
    assert status == 0, errors
    step, source = output.partition("restored ")[2].split()[:2]
    assert source == "memory", errors
    (folder,) = root.glob(f"*/step-{int(step) + 1:08d}")
    assert json.loads((folder / "MANIFEST.json").read_text())["classes"] == classes
    assert len(list(folder.glob("*.safetensors"))) == len(set(classes)), list(folder.iterdir())


FAILS_EVERY_TEN_STEPS = """
    import os, time
    import torch
    import outrider

    attempt = int(os.environ["OUTRIDER_ATTEMPT"])
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    run = outrider.attach(model=model, optimizer=optimizer, save_every_steps=5)
    run.restore()
    while run.next_step < 10 * attempt:
        with run.step():
            model(torch.ones(1)).sum().backward()
            optimizer.step()
        run.writer.wait()
    while not os.path.exists(f"reported-{10 * attempt - 1}"):
        time.sleep(0.01)
    os._exit(int(attempt < 4))
"""
SHOWS_REPORTED_STEPS = """
from outrider.launcher.own_restarts import OwnRestarts
def on_steps(restarts, steps, plain=OwnRestarts.on_steps):
    plain(restarts, steps)
    open(f"reported-{steps.newest}", "w").close()
OwnRestarts.on_steps = on_steps
"""


def test_failures_at_ever_later_steps_do_not_use_up_the_restarts(
    start: Start, tmp_path: Path
) -> None:
    process = start(
        FAILS_EVERY_TEN_STEPS,
        *("--max-restarts", "1", "--preload=torch"),
        agent=None,
        snapshots=tmp_path / "snapshots",
        limits={"outrider.model.recovery.restart_budget:SAME_STEP_SECONDS": 0},
        startup=FORKED_RANKS + SHOWS_REPORTED_STEPS,
    )
    status, _, errors = end(process)
    assert (status, errors.count("restarting all ranks (1 of 1)")) == (0, 3), errors

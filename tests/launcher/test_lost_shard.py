"""Without a site, survivors do not wait for the shard of a rank that has exited."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from support.launchers import FORKED_RANKS, Start, end

from outrider.launcher.messages import RankExit, Stop
from outrider.launcher.rank_memory import RankMemory
from outrider.protocol import launcher_notes
from outrider.snapshots.restore import newest_step
from tests.launcher.test_coordinator import SimulatedJob
from tests.launcher.test_rank_memory import FIRST

#: Every limit is an hour, so a job that waits for one does not end within the test's time.
SCRIPT = """
    import contextlib, glob, os, signal, sys, time
    import torch
    import torch.distributed as dist
    import outrider
    from outrider.sdk.save.step_copier import StepCopier
    from outrider.sdk.settings import Limits, RunOptions
    from outrider.snapshots import node_files

    node_files.GATHER_SECONDS = 3600.0
    StepCopier.wanted_interval = lambda self: 1
    dist.init_process_group("gloo")
    rank, (states, survivors) = dist.get_rank(), sys.argv[1:]
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    limits = Limits(stall_seconds=3600.0)
    if survivors == "write":  # to a storage that never finishes
        limits = Limits(stall_seconds=3600.0, grace_seconds=0.0)
        outrider.snapshots.writer.write_shard = lambda *_, **__: time.sleep(3600)
    if survivors == "handle":  # SIGTERM, while the storage makes progress for ever
        limits = Limits(stall_seconds=3600.0, grace_seconds=0.0)
        def write_slowly(spec, entry, data, advanced, node):
            while True:
                advanced()
                time.sleep(0.01)
        outrider.snapshots.writer.write_shard = write_slowly
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    plan = RunOptions(always_copy=True, limits=limits)
    run = outrider.attach(model=model, optimizer=optimizer, plan=plan, seed=1)
    if run.restore() is not None:
        found = f"{model.weight.item()} after step {run.finished} from {run.restored_from}"
        sys.stdout.write(f"rank {rank} has {found}\\n")
        sys.stdout.flush()
        open(f"restored-{rank}", "w").close()
        while len(glob.glob("restored-*")) < 3:  # an exit can fail a peer's last collective
            time.sleep(0.01)
        os._exit(0)
    for number in range(4):
        with run.step():
            optimizer.step()
            model.weight.data.fill_(10.0 * int(states[rank]) + number)
        while not run.copier.newest(number):
            time.sleep(0.01)
    while run._parts.saving.holders.found.step < 3:
        time.sleep(0.01)
    for _ in range(2):  # after the second, every rank is known to have left the first
        try:
            dist.barrier()
        except RuntimeError:
            pass
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if survivors == "handle" and rank == 0:  # between steps, so its end begins a last snapshot
        with contextlib.suppress(SystemExit):
            time.sleep(3600)
        run.close()
        sys.exit(0)
    with run.step():
        if survivors == "raise":
            dist.recv(torch.zeros(1), 1)
        time.sleep(3600)  # as in a collective of NCCL
"""
OPTIONS = ("--nproc-per-node=3", "--preload=torch")


@pytest.mark.slow(quick=["hang"])
@pytest.mark.real
@pytest.mark.parametrize("survivors", ["raise", "hang", "write", "handle"])
def test_a_job_restarts_from_memory(start: Start, tmp_path: Path, survivors: str) -> None:
    states = "000" if survivors in ("write", "handle") else "012"
    given = {"arguments": (states, survivors), "agent": None, "snapshots": tmp_path / "snapshots"}
    status, output, errors = end(
        start(SCRIPT, *OPTIONS, "--max-restarts=1", startup=FORKED_RANKS, **given)
    )
    assert status == 0, errors
    for rank, state in enumerate(map(int, states)):
        assert f"rank {rank} has {10.0 * state + 3} after step 3 from memory" in output, errors


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.parametrize(("states", "saved"), [("012", None), ("001", 3)])
def test_a_job_that_ends_is_saved_if_a_replica_has_the_state(
    start: Start, tmp_path: Path, states: str, saved: int | None
) -> None:
    root = tmp_path / "snapshots"
    given = {"arguments": (states, "hang"), "agent": None, "snapshots": root}
    status, _, errors = end(
        start(SCRIPT, *OPTIONS, "--max-restarts=0", startup=FORKED_RANKS, **given)
    )
    (job,) = root.iterdir()
    assert (status, newest_step(root, job.name)) == (137, saved), errors
    assert ("step 3 failed: rank 1 has exited" in errors) == (saved is None), errors


def test_every_node_learns_which_rank_has_exited_first() -> None:
    job = SimulatedJob(nodes=2)
    for node in ("n1", "n0"):
        job.send(node, RankExit(attempt=1, local_rank=1, code=-9, trained=True))
    sent = job.coordinator.advance(job.now + 1)
    ranks = {node: message.rank for node, message in sent if isinstance(message, Stop)}
    assert ranks == {"n0": 3, "n1": 3}


@pytest.mark.parametrize(
    ("spares", "lost", "moved"), [(0, "", ()), (1, "n1", ((2, 2),)), (0, "n1", None)]
)
def test_survivors_learn_whether_a_restart_follows_at_once(spares, lost, moved) -> None:
    job = SimulatedJob(2, spares)
    if lost:
        job.kill(lost)
    job.exit("n0", 1)
    sent = job.coordinator.advance(job.now + 1)
    assert {message.moved for _, message in sent if isinstance(message, Stop)} == {moved}


def test_the_next_attempt_knows_of_no_failed_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = RankMemory()
    name = launcher_notes.NOTES_VARIABLE
    monkeypatch.setenv(name, memory.prepare(0, 1, FIRST)[name])
    found = [launcher_notes.failed_rank()]
    memory.announce_failure(0)
    found.append(launcher_notes.failed_rank())
    memory.prepare(0, 1, replace(FIRST, attempt=2))
    found.append(launcher_notes.failed_rank())
    memory.close()
    assert found == [None, 0, None]

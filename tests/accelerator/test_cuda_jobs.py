"""Whole jobs on torch's CUDA build over the stub, whose kernels compute nothing."""

import itertools
import os
import pickle
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from own_process import fork, run_ranks

from drills.harness.ports import free_port
from drills.job import train
from outrider.base.system.linux import die_with_parent

pytestmark = pytest.mark.real


def pass_objects_through_the_store() -> None:
    """Ranks exchange shapes and addresses as pickles, whose length a kernel would compute."""
    sent, received = itertools.count(), itertools.count()
    store = dist.distributed_c10d._get_default_store

    def send(objects, dst, **_) -> None:
        store().set(f"objects/{dst}/{next(sent)}", pickle.dumps(objects))

    def receive(objects, **_) -> None:
        objects[:] = pickle.loads(store().get(f"objects/{dist.get_rank()}/{next(received)}"))

    def gather(objects, own, **_) -> None:
        store().set(f"gathered/{dist.get_rank()}", pickle.dumps(own))
        objects[:] = (pickle.loads(store().get(f"gathered/{n}")) for n in range(len(objects)))

    dist.all_gather_object = gather
    dist.send_object_list = send
    dist.recv_object_list = receive


def test_a_send_arrives_at_its_peer(tmp_path: Path) -> None:
    os.environ["CUDA_STUB_MESSAGES"] = str(tmp_path)

    def run_rank(rank: int) -> None:
        value = torch.tensor([rank + 5.0]).to("cuda")
        (dist.recv if rank else dist.send)(value, 1 - rank)
        assert value.item() == 5

    assert run_ranks(tmp_path, 2, run_rank, "nccl") == [0, 0]


@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "tp", "pp"])
def test_the_drills_job_is_saved_with_a_seeded_device_and_one_context(
    tmp_path: Path, kind: str
) -> None:
    port = free_port()

    def run_rank(rank: int) -> None:
        die_with_parent(os.getppid())
        warnings.simplefilter("default")
        os.environ.update(
            RANK=str(rank),
            WORLD_SIZE="2",
            MASTER_ADDR="127.0.0.1",
            MASTER_PORT=str(port),
            CUDA_STUB_MESSAGES=str(tmp_path),
            # Fresh memory holds zeros. Reused memory would give each rank arbitrary results.
            PYTORCH_NO_CUDA_MEMORY_CACHING="1",
            DRILL_DEVICE="cuda",
            DRILL_STEPS="4",
            DRILL_PARALLEL=kind,
            DRILL_READ="after",
            OUTRIDER_JOB="j",
            OUTRIDER_SNAPSHOTS=str(tmp_path / "snapshots"),
            OUTRIDER_LOCAL_DIR=str(tmp_path),
        )
        pass_objects_through_the_store()
        train.main(os.environ)
        assert [n for n in range(2) if torch._C._cuda_hasPrimaryContext(n)] == [rank]
        if kind == "tp":  # the SDK seeds no generator of such a job
            assert torch.cuda.initial_seed() == 1

    for _ in [fork(lambda rank=rank: run_rank(rank)) for rank in range(2)]:
        assert os.wait()[1] == 0  # whichever ends first: its peer would wait for ever
    assert list(tmp_path.glob("snapshots/j/step-*/MANIFEST*"))


FAILS_ONCE = """
import os, pathlib, signal, time, torch, outrider.sdk.overhead, stub_control
outrider.sdk.overhead.FIRST_SECONDS = 600.0  # each step is copied, however long that takes
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = torch.nn.Linear(1, 1, bias=False).to(rank)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
model.weight.grad = torch.zeros_like(model.weight)
run = outrider.attach(model=model, optimizer=optimizer, always_copy=True)
run.restore()
if (blocked := pathlib.Path(__file__ + ".blocked")).exists():
    print(f"rank {rank} resumed after step {run.finished} with {model.weight.item()}", flush=True)
else:
    for number in range(3):
        with run.step():
            optimizer.step()
            model.weight.data.copy_(torch.tensor([[10.0 * rank + number]]))
        while not run.copier.newest(number):
            time.sleep(0.01)
    # Copies of several ranks count only once the ranks have been compared.
    while not list(run.place.root.rglob("last-holders")):
        time.sleep(0.01)
    torch.distributed.barrier()
    if rank:
        event = torch.cuda.current_stream().record_event()
        stub_control.lock_driver(float("inf"))
        blocked.touch()
        event.query()  # keeps the interpreter's lock
    while not blocked.exists():
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)
run.close()
"""


def test_a_killed_rank_and_one_that_the_driver_blocks_resume_from_copies(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(FAILS_ONCE)
    options = ["--standalone", "--nproc-per-node", "2", "--shutdown-timeout", "1"]
    variables = {
        "OUTRIDER_JOB": "j",
        "OUTRIDER_SNAPSHOTS": str(tmp_path / "saved"),
        "OUTRIDER_LOCAL_DIR": str(tmp_path),
        "PYTHONPATH": str(Path(__file__).parent),
    }
    done = subprocess.run(
        [sys.executable, "-m", "outrider.cli.shell", "run", *options, str(script)],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    for line in ("rank 0 resumed after step 2 with 2.0", "rank 1 resumed after step 2 with 12.0"):
        assert line in done.stdout, done.stdout + done.stderr

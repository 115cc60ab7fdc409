"""Four ranks hang in torch's own NCCL backend, and its recorder's dumps name the cause."""

import contextlib
import os
import pickle
from pathlib import Path

import pytest
import stub_control
import torch
import torch.distributed as dist
from device_steps import eventually
from own_process import fork, status_of

from collectors.flight import summarize
from detectors.core.rules.analysis.collective_waits import head_of_chain
from outrider.base.errors import InputError
from outrider.launcher.hang_sources import HangSources
from outrider.parsers.dumps.flight import make_dump, read_pickle

pytestmark = pytest.mark.real
WORLD = 4
CAUSE = 2


def transfer(kind: str, call, tensor: torch.Tensor, peer: int) -> None:
    if "batch" in kind:
        dist.batch_isend_irecv([dist.P2POp(call, tensor, peer)])[0].wait()
    else:
        call(tensor, peer).wait()


def own_dump() -> bytes:
    return torch._C._distributed_c10d._dump_fr_trace(backend="nccl2")


def work_and_hang(kind: str, rank: int) -> None:
    tensor = torch.ones(8, device="cuda")
    dist.all_reduce(tensor)
    if "send" in kind:
        for peer in {rank - 1, rank + 1} & set(range(WORLD)):
            transfer(kind, dist.isend if peer > rank else dist.irecv, tensor, peer)
    torch.cuda.synchronize()
    eventually(lambda: all(entry["retired"] for entry in pickle.loads(own_dump())["entries"]))
    stub_control.hang_collectives()
    if kind == "other size":
        dist.all_reduce(tensor[: 4 if rank == CAUSE else 8])
    elif kind == "stuck kernel":
        if rank == CAUSE:
            stub_control.Hold()
        dist.all_reduce(tensor)
    elif rank != CAUSE and kind in ("send", "batch of sends"):
        transfer(kind, dist.irecv, tensor, {0: 1, 1: 2, 3: 2}[rank])
    elif rank != CAUSE:
        dist.all_reduce(tensor)


def read_dumps(folder: Path) -> list | None:
    with contextlib.suppress(OSError, InputError):
        files = [folder / f"flight-rank_{rank}" for rank in range(WORLD)]
        return [make_dump(read_pickle(file.read_bytes()), n) for n, file in enumerate(files)]
    return None


KINDS = ["absent", "other size", "send", "batch of sends", "pause after a batch of sends"]


@pytest.mark.parametrize(
    ("kind", "timing"),
    [*((kind, timing) for kind in KINDS for timing in "01"), ("stuck kernel", "1")],
)
def test_real_dumps_name_the_rank_that_the_others_wait_for(
    tmp_path: Path, kind: str, timing: str
) -> None:
    import torch._inductor.codecache  # each rank's first dump would import it

    sources = HangSources(tmp_path, {})
    pipes = Path(sources.variables["TORCH_NCCL_DEBUG_INFO_PIPE_FILE"]).parent

    def run_rank(rank: int) -> None:
        os.environ.update(sources.variables, TORCH_NCCL_ENABLE_TIMING=timing)
        torch.cuda.set_device(rank % 2)
        dist.init_process_group("nccl", f"file://{tmp_path}/store", rank=rank, world_size=WORLD)
        work_and_hang(kind, rank)
        (tmp_path / f"flight-rank_{rank}").write_bytes(own_dump())
        eventually(lambda: read_dumps(tmp_path))
        assert not list(pipes.glob("rank_*")), "the page on hangs says that it opens no pipe"

    pids = [fork(lambda rank=rank: run_rank(rank)) for rank in range(WORLD)]
    assert [status_of(pid) for pid in pids] == [0] * WORLD
    sources.close()
    records = {dump.rank: summarize(dump) for dump in read_dumps(tmp_path)}
    head = head_of_chain(records, {}, WORLD)
    if kind == "stuck kernel":  # nccl2 does not record that a collective has started
        assert head is None, "nobody is blamed"
    else:
        assert (head.ranks, head.stuck) == ((CAUSE,), False), head.text

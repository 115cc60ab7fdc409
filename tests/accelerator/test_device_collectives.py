"""Collectives of the simulated device, in several processes."""

import os
import signal
import threading
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, causes, eventually
from own_process import run_ranks

from drills.accelerator import BACKEND_WITH_CPU, control
from drills.accelerator.runtime import RUNTIME
from drills.accelerator.schedule import Schedule

pytestmark = pytest.mark.real


def value_of(rank: int) -> torch.Tensor:
    return torch.full((2,), rank + 1.0, device=DEVICE)


def test_collectives_give_their_results_without_a_wait_of_the_host(tmp_path: Path) -> None:
    def main(rank: int) -> None:
        with Schedule(rank):
            summed, averaged, sent, passed = (value_of(rank) for _ in range(4))
            gathered = torch.empty(4, device=DEVICE)
            part = torch.empty(1, device=DEVICE)
            work = dist.all_reduce(summed, async_op=True)
            dist.all_reduce(averaged, dist.ReduceOp.AVG)
            dist.broadcast(sent, 1)
            dist.all_gather_single(gathered, value_of(rank))
            dist.reduce_scatter_single(part, value_of(rank))
            sending = dist.isend(value_of(rank), 1 - rank)
            dist.recv(passed, 1 - rank)
            work.wait()
            sending.wait()
            assert causes(RUNTIME.waits) == {}
            found = [tensor.tolist() for tensor in (summed, averaged, sent, gathered, part, passed)]
        assert found == [[3, 3], [1.5, 1.5], [2, 2], [1, 1, 2, 2], [3], [2 - rank] * 2]
        with control.counting_waits() as waits:
            dist.barrier(device_ids=[rank])
        assert waits.total() == 1
        dist.destroy_process_group()

    assert run_ranks(tmp_path, 2, main) == [0, 0]


def test_objects_and_lists_go_through_the_device(tmp_path: Path) -> None:
    def main(rank: int) -> None:
        names = [None, None]
        dist.all_gather_object(names, f"rank {rank}")
        assert names == ["rank 0", "rank 1"]
        own = value_of(9)
        dist.scatter(own, [value_of(4), value_of(5)] if rank == 0 else None)
        parts = [value_of(9), value_of(9)] if rank == 1 else None
        dist.gather(own, parts, dst=1)
        assert rank == 0 or [part.tolist() for part in parts] == [[5, 5], [6, 6]]
        dist.barrier(device_ids=[rank])

    assert run_ranks(tmp_path, 2, main) == [0, 0]


def test_a_result_is_not_there_before_the_wait_for_its_work(tmp_path: Path) -> None:
    def main(rank: int) -> None:
        x = value_of(rank)
        with Schedule():
            work = dist.all_reduce(x, async_op=True)
            assert x.tolist() == [rank + 1] * 2
            work.wait()
            assert x.tolist() == [3, 3]
        dist.barrier(device_ids=[rank])

    assert run_ranks(tmp_path, 2, main) == [0, 0]


def test_a_graph_repeats_its_collective(tmp_path: Path) -> None:
    def main(rank: int) -> None:
        x = value_of(rank)
        graph = torch.accelerator.Graph()
        with torch.Stream(), graph:
            dist.all_reduce(x, async_op=True).wait()
        graph.replay()
        graph.replay()
        assert x.tolist() == [6, 6]
        dist.barrier(device_ids=[rank])

    assert run_ranks(tmp_path, 2, main) == [0, 0]


@pytest.mark.parametrize("backend", ["simulated", None, BACKEND_WITH_CPU])
def test_tensors_of_the_cpu_need_a_backend_of_their_own(tmp_path: Path, backend: str) -> None:
    def main(rank: int) -> None:
        assert dist.get_backend() == (backend or "undefined")
        x = torch.ones(1)
        if backend == BACKEND_WITH_CPU:
            dist.all_reduce(x)
            assert x.item() == 2
        else:
            with pytest.raises(RuntimeError, match="No backend type associated"):
                dist.all_reduce(x)
        dist.barrier(device_ids=[rank])

    assert run_ranks(tmp_path, 2, main, backend) == [0, 0]


def step_without_rank_1(rank: int, folder: Path) -> torch.Tensor:
    """Sum a gradient into a weight twice; rank 1 dies between. Return the weight of rank 0."""
    weight = torch.zeros(2, device=DEVICE)
    for step in range(2):
        gradient = value_of(rank)
        dist.all_reduce(gradient)
        weight.add_(gradient)
        if step == 0:
            assert weight.tolist() == [3, 3]
            (folder / f"summed-{rank}").touch()
            if rank == 1:
                eventually((folder / "summed-0").exists)
                os.kill(os.getpid(), signal.SIGKILL)
    control.settle()
    # gloo has then raised its error, which must not reach the script or end the kernel.
    eventually(lambda: "simulated-network" not in {thread.name for thread in threading.enumerate()})
    control.settle()
    assert not torch.accelerator.current_stream().query()
    assert control.peek(weight).tolist() == [3, 3]
    return weight


@pytest.mark.parametrize(
    ("mode", "status", "weight_at_end"),
    [("0", 0, 3), ("1", -signal.SIGABRT, 4), ("2", 0, 4), ("3", -signal.SIGABRT, 3), ("", -6, 3)],
)
def test_a_collective_spins_without_its_peer_and_an_abort_gives_a_partial_sum(
    tmp_path: Path, mode: str, status: int, weight_at_end: int
) -> None:
    def main(rank: int) -> None:
        weight = step_without_rank_1(rank, tmp_path)
        watchdog = dist.group.WORLD.watchdog

        def record() -> None:
            control.settle()
            (tmp_path / "weight").write_text(str(int(control.peek(weight)[0])))

        watchdog.before_end = record
        os.dup2(os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT), 2)
        watchdog.check(time.monotonic())
        assert not torch.accelerator.current_stream().query()
        watchdog.check(time.monotonic() + watchdog.timeout_seconds)
        record()
        if mode == "2":
            with pytest.raises(dist.DistBackendError, match="communicator was aborted on rank 0"):
                dist.all_reduce(weight)

    os.environ.pop("TORCH_NCCL_ASYNC_ERROR_HANDLING", None)
    os.environ.update({"TORCH_NCCL_ASYNC_ERROR_HANDLING": mode} if mode else {})
    assert run_ranks(tmp_path, 2, main) == [status, -signal.SIGKILL]
    assert int((tmp_path / "weight").read_text()) == weight_at_end
    assert "timeout: WorkNCCL(SeqNum=2, OpType=ALLREDUCE" in (tmp_path / "log").read_text()


def test_one_process_can_play_a_cut_link_and_an_abort(tmp_path: Path) -> None:
    def main(rank: int) -> None:
        dist.group.WORLD.communicator.is_cut = True
        whole = torch.zeros(2, device=DEVICE)
        dist.all_gather_single(whole, value_of(rank))
        whole.add_(1)
        control.settle()
        assert control.peek(whole).tolist() == [0, 0]
        dist.group.WORLD.abort()
        assert whole.tolist() == [2, 2]

    assert run_ranks(tmp_path, 1, main) == [0]

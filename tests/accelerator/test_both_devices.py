"""What holds on the simulated accelerator and on torch's CUDA build over the stub alike."""

import functools
import importlib.util
import threading
import time
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from device_steps import any_pause_is_a_stall, eventually
from either_device import KIND, CountingJob, Hold, fail, hang_collectives, join_group

from outrider.sdk.save.copier import UnverifiedStepError
from outrider.sdk.torch_patches import Patch, install
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard import read_shard

pytestmark = pytest.mark.real


def on_device(value: float) -> torch.Tensor:
    return torch.tensor([float(value)]).to(KIND)


def test_an_event_passes_only_after_the_work_before_it() -> None:
    module = torch.get_device_module(KIND)
    with Hold():
        event = module.current_stream().record_event()
        assert not event.query()
    event.synchronize()
    assert event.query()


def test_a_second_stream_reads_what_memory_holds_while_the_first_hangs() -> None:
    module = torch.get_device_module(KIND)
    value, later = on_device(1), on_device(2)
    with Hold():
        value.copy_(later)
        with module.stream(module.Stream()):
            assert value.item() == 1
    assert value.item() == 2


def test_a_copy_into_pinned_memory_arrives_in_the_order_of_its_stream() -> None:
    value, target = on_device(1), torch.zeros(1).pin_memory()
    with Hold():
        target.copy_(value, non_blocking=True)
        assert target.item() == 0
    torch.accelerator.synchronize()
    assert target.item() == 1


def test_an_error_of_a_kernel_is_sticky() -> None:
    value = on_device(1)
    fail()
    for _ in range(2):
        with pytest.raises(torch.AcceleratorError):
            value.item()


@pytest.mark.parametrize("ahead", [0, 1, 3])
def test_the_step_before_a_hanging_collective_is_copied(tmp_path: Path, ahead: int) -> None:
    join_group()
    job = CountingJob(tmp_path)
    for _ in range(5):
        job.step()
    torch.accelerator.synchronize()
    hang_collectives()
    for _ in range(ahead):
        job.step()
    assert job.copy() == (4, {4.0})


def test_a_step_that_an_abort_ends_after_a_stall_is_not_copied(tmp_path: Path) -> None:
    join_group()
    job = CountingJob(tmp_path)
    for _ in range(3):
        job.step()
    torch.accelerator.synchronize()
    hang_collectives()
    job.step()
    job.run.copier.note_stall()
    dist.group.WORLD.abort()
    assert job.model.weight.cpu().unique().item() == 3
    with pytest.raises(UnverifiedStepError):
        job.copy()


def test_nothing_is_copied_after_a_sticky_error(tmp_path: Path) -> None:
    job = CountingJob(tmp_path)
    job.step()
    fail()
    with pytest.raises(torch.AcceleratorError):
        torch.accelerator.synchronize()
    with pytest.raises(SnapshotError, match="the device cannot be read"):
        job.copy()


def test_a_query_of_another_thread_spoils_a_capture() -> None:
    module = torch.get_device_module(KIND)
    graph = (getattr(module, "CUDAGraph", None) or torch.accelerator.Graph)()
    value, later = on_device(1), on_device(2)
    event = module.current_stream().record_event()
    errors = []

    def query() -> None:
        with pytest.raises(RuntimeError) as caught:
            event.query()
        errors.append(caught.value)

    with module.stream(module.Stream()):
        graph.capture_begin()
        value.copy_(later)
        (thread := threading.Thread(target=query)).start()
        thread.join()
        with pytest.raises(RuntimeError):
            graph.capture_end()
    assert errors


def test_a_rank_that_outlives_an_abort_after_a_stall_saves_the_step_before(
    tmp_path: Path,
) -> None:
    join_group()
    job = CountingJob(tmp_path)
    for _ in range(5):
        job.step()
    torch.accelerator.synchronize()
    last = job.run.finished
    hang_collectives()
    job.step()
    with any_pause_is_a_stall(job.run):
        eventually(lambda: job.run._side._stall_copied_step == last and job.run.copier.newest(last))
    dist.group.WORLD.abort()
    assert job.model.weight.cpu().unique().item() == last + 1, "the queued optimizer has run"
    eventually(lambda: job.run._progress.completed == last + 1)
    assert job.run._parts.saving.snapshotter.write_unordered(time.monotonic())
    job.run.close()
    (shard,) = tmp_path.glob("j/step-*/*.safetensors")
    assert newest_step(tmp_path, "j") == last
    assert read_shard(shard).tree["model"]["main"]["weight"].unique().item() == last


def test_torch_and_torchdata_have_every_function_that_the_sdk_replaces() -> None:
    warnings.simplefilter("ignore")  # of the libraries' imports
    libraries = list(filter(importlib.util.find_spec, ("torch", "torchdata")))
    checked = [patch for patch in Patch if patch.value.module.partition(".")[0] in libraries]
    for patch in checked:
        importlib.import_module(patch.value.module)
    assert Patch.DDP_PRE_FORWARD in checked
    assert [patch.name for patch in checked if not install(patch, functools.partial)] == []

"""The SDK's device code, unchanged, on the simulated device."""

import functools
import gc
import os
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, causes, eventually, in_thread, log_lines

import outrider
from drills.accelerator import BACKEND, BACKEND_WITH_CPU, control
from drills.accelerator.schedule import Schedule
from outrider.protocol.area import CopyArea
from outrider.sdk.devices.device import CpuDevice, device_of
from outrider.sdk.restore.collectives import all_reduce_min_max
from outrider.sdk.state.between_steps import read_changes, read_sums, set_buffers
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.state.unsaved_state import UnsavedState
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.shard import read_shard

pytestmark = pytest.mark.real

#: No test makes it the current device.
THIRD = f"{DEVICE}:3"


def target_in(area: CopyArea, number: int = 0) -> torch.Tensor:
    return torch.frombuffer(area.memory, dtype=torch.float32, count=2, offset=4096 + 8 * number)


def prepared(*tensors: torch.Tensor):
    device = device_of(tensors)
    area = CopyArea.private(1 << 16)
    in_thread(lambda: device.prepare(area)).result()
    return device, area


def test_a_step_is_settled_when_the_device_of_the_tensors_has_finished_it() -> None:
    weight = torch.zeros(2, device=THIRD)
    device = device_of([torch.zeros(1), weight])
    with control.Hold(torch.accelerator.current_stream(3)):
        ended = device.record_events()
        control.settle()
        assert not in_thread(ended.has_passed).result()
    control.settle()
    assert in_thread(ended.has_passed).result()
    assert control.contexts() == {3}


def test_a_copy_lies_between_two_steps_on_all_devices_under_any_schedule() -> None:
    weights = [torch.zeros(2, device=f"{DEVICE}:{index}") for index in (2, 3)]
    device, area = prepared(*weights)
    pairs = [(target_in(area, number), weight) for number, weight in enumerate(weights)]
    for step in range(100):
        with Schedule(step), control.counting_waits() as waits:
            for tensor in weights:
                tensor.fill_(-1).fill_(step)
            assert in_thread(functools.partial(device.record_events().wait, 300)).result()
            in_thread(lambda: device.launch(pairs)).result()
            device.order_after_copy()
            for tensor in weights:
                tensor.fill_(-1)
                if step % 2:  # the optimizer is given every chance to overtake the copy
                    in_thread(tensor.cpu).result()
            in_thread(device.finish).result()
            assert [target.tolist() for target, _ in pairs] == [[step, step]] * 2
        assert causes(waits) == {}
    assert control.contexts() == {2, 3}


def test_the_last_step_is_copied_beside_a_hung_stream() -> None:
    weight = torch.ones(2, device=THIRD)
    device, area = prepared(weight)
    with control.Hold(torch.accelerator.current_stream(3)):
        weight.add_(1)
        device.launch([(target_in(area), weight)])
        device.finish()
        assert target_in(area).tolist() == [1, 1]


def test_an_area_is_unpinned_when_it_is_dropped_and_can_be_pinned_again() -> None:
    lines = log_lines()
    device, area = prepared(torch.ones(2, device=THIRD))
    for _ in range(3):
        assert control.pinned_bytes() == len(area.memory)
        del area
        gc.collect()
        eventually(
            lambda: "outrider-pinned" not in {thread.name for thread in threading.enumerate()}
        )
        assert control.pinned_bytes() == 0
        area = CopyArea.private(1 << 16)
        device.prepare(area)
    assert (lines, control.contexts()) == ([], {3})


def test_without_pinned_memory_the_training_and_the_copies_go_on() -> None:
    lines = log_lines()
    weight = torch.ones(2, device=THIRD)
    control.limit_pinned_memory(0)
    device = device_of([weight])
    area = CopyArea.private(1 << 16)
    device.prepare(area)
    weight.add_(1)
    assert device.record_events().wait(300)
    device.launch([(target_in(area), weight)])
    device.finish()
    assert target_in(area).tolist() == [2, 2]
    assert len(lines) == 1 and "could not be pinned (error 2" in lines[0]


def test_a_sticky_error_is_an_error_of_the_snapshot() -> None:
    weight = torch.ones(2, device=DEVICE)
    device, area = prepared(weight)
    ended = device.record_events()
    control.fail()
    control.settle()
    for call in (ended.has_passed, lambda: device.launch([(target_in(area), weight)])):
        with pytest.raises(SnapshotError, match=r"cannot be read: .*illegal address"):
            call()


def test_a_tensor_on_a_device_without_a_copy_stream_is_refused() -> None:
    device, area = prepared(torch.ones(2, device=THIRD))
    with pytest.raises(SnapshotError, match="a tensor is on simulated:1"):
        device.launch([(target_in(area), torch.ones(2, device=f"{DEVICE}:1"))])


def test_only_the_cpu_is_taken_for_the_cpu() -> None:
    assert isinstance(device_of([torch.ones(1), torch.ones(1, device="meta")]), CpuDevice)
    for kinds in (["xla"], ["mps"], ["cuda", DEVICE]):
        with pytest.raises(SnapshotError, match=f"the model is on {' and '.join(kinds)},"):
            device_of([SimpleNamespace(device=torch.device(kind, 0)) for kind in kinds])


def attached(folder: Path, **options: int):
    os.environ.update(OUTRIDER_JOB="j", OUTRIDER_SNAPSHOTS=str(folder))
    torch.manual_seed(1)
    model = torch.nn.Linear(2, 2).to(THIRD)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    run = outrider.attach(model=model, optimizer=optimizer, **options)
    run.restore()

    def step() -> torch.Tensor:
        with run.step():
            optimizer.zero_grad()
            model(torch.ones(2, device=THIRD)).square().sum().backward()
            optimizer.step()
        return model.weight.detach().clone()

    return run, step


def test_a_device_that_is_not_understood_is_watched_and_one_line_says_so(tmp_path: Path) -> None:
    lines = log_lines()
    del torch.get_device_module(DEVICE).Event
    run, step = attached(tmp_path, save_every_steps=1)
    run.continue_from(0)  # it has checkpoints of its own, or it would be refused
    with run:
        for _ in range(3):
            step()
    assert run.finished == 2
    assert len(lines) == 1, lines
    assert "watched, not saved: the model is on simulated" in lines[0]
    assert not list(tmp_path.rglob("*.safetensors"))


def test_a_periodic_snapshot_has_the_weights_of_its_step_without_set_device(tmp_path: Path) -> None:
    run, step = attached(tmp_path, save_every_steps=3)
    with run, Schedule():
        weights = [step() for _ in range(3)]
        run.writer.wait()
    (shard,) = tmp_path.glob("j/step-00000002/*.safetensors")
    assert read_shard(shard).tree["model"]["main"]["weight"].tolist() == weights[2].tolist()
    assert control.contexts() == {3}


def test_the_sdk_adds_no_wait_to_an_ordinary_step(tmp_path: Path) -> None:
    run, step = attached(tmp_path, save_every_steps=0)
    with run:
        for _ in range(8):
            step()
        with control.Hold(torch.accelerator.current_stream(3)), control.counting_waits() as waits:
            for _ in range(4):
                step()
    assert run.finished == 11 and not run.not_saved
    assert causes(waits) == {}


def test_a_buffer_that_is_not_saved_is_named_without_a_wait() -> None:
    model = torch.nn.Linear(2, 2).to(THIRD)
    for name in ("balance", "table"):
        model.register_buffer(name, torch.zeros(1000, device=THIRD), persistent=False)
    objects = dict.fromkeys(("optimizer", "scheduler", "scaler", "data", "sampler", "extra"))
    generators = RandomGenerators(0, 0, "recorded", torch.device(THIRD))
    unsaved = UnsavedState(TrainingState(model=model, **objects), generators, {})
    lines = log_lines()
    with control.Hold(torch.accelerator.current_stream(3)), control.counting_waits() as waits:
        for steps_done in (1, 2, 4):
            model.balance.add_(1)
            unsaved.check(steps_done, is_training=True, searches=True)
    assert (causes(waits), lines) == ({}, [])
    control.settle()
    unsaved.check(8, is_training=True, searches=True)
    (line,) = lines
    assert "the buffer `model.balance` changes" in line


def test_a_buffer_that_is_not_persistent_is_copied_without_a_wait() -> None:
    model = torch.nn.Linear(2, 2).to(THIRD)
    model.register_buffer("balance", torch.zeros(1000, device=THIRD), persistent=False)
    objects = dict.fromkeys(("optimizer", "scheduler", "scaler", "data", "sampler", "extra"))
    state = TrainingState(model=model, **objects)
    state.add_transient_buffers()
    with control.Hold(torch.accelerator.current_stream(3)), control.counting_waits() as waits:
        model.balance.add_(1)
        state.record_step_end()
        model.balance.add_(1)
    assert causes(waits) == {}
    assert state.transient[0].last.tolist() == [1] * 1000


def test_the_generator_of_the_models_device_is_recorded_without_set_device() -> None:
    generators = RandomGenerators(0, 0, "recorded", torch.device(THIRD))
    state = generators.capture()
    first = torch.rand(4, device=THIRD).tolist()
    generators.apply(state)
    assert torch.rand(4, device=THIRD).tolist() == first
    draws = []
    for _ in range(2):
        generators.seed_step(5)
        draws.append(torch.rand(4, device=THIRD).tolist())
    assert draws[0] == draws[1] != first
    assert control.contexts() == {3}


@pytest.mark.parametrize("backend", [BACKEND, BACKEND_WITH_CPU, ""])
def test_ranks_compare_values_on_a_device_that_their_group_has(backend: str) -> None:
    dist.init_process_group(backend or None, store=dist.HashStore(), rank=0, world_size=1)
    with device_of([torch.ones(1, device=THIRD)]).as_current():
        assert all_reduce_min_max(7, world=2) == (7, 7)
    assert control.contexts() == {3}


def test_changes_between_steps_are_read_from_the_device_and_wait_only_if_there_are_any() -> None:
    model = torch.nn.BatchNorm1d(2).to(THIRD)
    others = dict.fromkeys(("optimizer", "scheduler", "scaler", "data", "sampler"))
    total = torch.zeros(2, device=THIRD)
    state = TrainingState(model=model, extra={"total": total}, **others)
    assert not state.why_not_saved()
    state.record_step_end()
    with control.counting_waits() as waits:
        assert not any(read_changes(state, has_other_changes=False))
    assert causes(waits) == {}
    stamp = state.stamp(state.small.capture())
    total.add_(1)
    assert not stamp.why_written(state.tensor_groups(), ignored=())
    sums = read_sums(state)
    assert list(sums) == ["model/main"], "a sum of losses may be reset between steps"
    model.running_mean.add_(3)
    model.weight.data.add_(1)
    changes = read_changes(state, has_other_changes=True)
    assert changes.sums.keys() == sums.keys() and changes.sums != sums
    model.running_mean.zero_()
    set_buffers(state, changes.buffers)
    assert model.running_mean.tolist() == [3, 3]

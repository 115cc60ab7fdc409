"""The agent sees the steps and the times of the device, wherever the script waits for it."""

import os
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, causes, eventually, in_thread, log_lines

import outrider
from drills.accelerator import BACKEND, control
from outrider.protocol import progress_page
from outrider.sdk import attaching
from outrider.sdk.automatic_steps import AutomaticSteps
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.errors import SnapshotError

pytestmark = pytest.mark.real

BUSY_SECONDS = 0.2


class Script:
    def __init__(self, device: str = DEVICE) -> None:
        self.model = torch.nn.Linear(2, 2).to(device)
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.batch = torch.ones(2, device=device)
        self.forward = self.model

    def attach(self, folder: Path, attempt: int = 1, **limits: float) -> outrider.Run:
        os.environ["OUTRIDER_LOCAL_DIR"] = str(folder)
        return outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            place=RankIdentity(job="j", root=folder, attempt=attempt),
            plan=RunOptions(limits=Limits(**{"stall_seconds": 3600} | limits)),
        )

    def train(self) -> torch.Tensor:
        loss = self.forward(self.batch).sum()
        loss.backward()
        self.optimizer.step()
        return loss

    def steps(self, run: outrider.Run, count: int) -> None:
        for _ in range(count):
            with run.step():
                self.train()


def shown(run: outrider.Run, step: int):
    """Return the agent's view once it has a step."""
    reader = progress_page.ProgressReader(run._progress.memory)
    eventually(lambda: (cell := reader.trainer()) and cell.step >= step)
    run._progress.update()
    while (cell := reader.trainer()) is None:
        pass
    return cell


def keep_busy() -> None:
    """Give the device work for a while, without a wait of the host."""
    hold = control.Hold()
    in_thread(lambda: (time.sleep(BUSY_SECONDS), hold.release()))


class Samples(torch.utils.data.Dataset):
    def __init__(self, seconds: float = 0.0) -> None:
        self.seconds = seconds

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> int:
        time.sleep(self.seconds)
        return index


def test_steps_and_phases_appear_when_the_device_comes_to_them(tmp_path: Path) -> None:
    script = Script()
    run = script.attach(tmp_path)
    script.steps(run, 2)
    shown(run, 1)
    with control.Hold():
        script.steps(run, 3)
        run.copier.patience_seconds = lambda: 0.0  # for the copy before an evaluation
        run.phase("eval")
        cell = shown(run, 1)
        assert (cell.step, cell.open, cell.phase) == (1, 2, "train")
        assert (run.finished, run._progress.completed) == (4, 1)
    eventually(lambda: shown(run, 4).phase == "eval")
    assert shown(run, 4).open == -1


def test_lost_steps_are_those_that_the_device_had_finished(tmp_path: Path) -> None:
    lines = log_lines()
    script = Script()
    run = script.attach(tmp_path)
    script.steps(run, 2)
    shown(run, 1)
    with control.Hold():
        script.steps(run, 3)
        run.end()
    script.attach(tmp_path, attempt=2).restore()
    assert "had finished step 1 and begins again at step 0: 2 steps are lost" in lines[-1]


@pytest.mark.parametrize("automatic", [False, True])
def test_a_wait_for_the_loss_is_time_of_the_step_and_not_of_data(tmp_path, automatic) -> None:
    script = Script()
    if automatic:
        AutomaticSteps(lambda: None).install()
    else:
        script.attach(tmp_path)
    script.train() if automatic else script.steps(attaching.runs[0], 1)
    (run,) = attaching.runs
    batches = iter(torch.utils.data.DataLoader(Samples()))
    for _ in range(3):
        began = time.monotonic()
        next(batches)
        fetch_seconds = time.monotonic() - began
        torch.accelerator.synchronize()
        keep_busy()
        script.train() if automatic else script.steps(run, 1)
        print(script.model.bias.sum().item())
    cell = shown(run, 3)
    assert (cell.end_ns - cell.begin_ns) / 1e9 >= BUSY_SECONDS
    assert 0 <= cell.data_s <= fetch_seconds


def test_steps_are_shown_without_the_devices_times_and_not_after_its_error(tmp_path: Path) -> None:
    def refuse(*_) -> float:
        raise NotImplementedError

    torch.Event.elapsed_time = refuse
    script = Script()
    run = script.attach(tmp_path)
    script.steps(run, 4)
    cell = shown(run, 3)
    assert cell.end_ns > cell.begin_ns > 0
    with control.Hold():
        control.fail()
        script.steps(run, 1)
    control.settle()
    run.phase("eval")
    run.end()
    cell = shown(run, 3)
    assert (cell.step, cell.phase) == (3, "end")


def test_a_loader_costs_time_only_while_the_device_has_nothing_to_do(tmp_path: Path) -> None:
    script = Script()
    run = script.attach(tmp_path)
    batches = iter(torch.utils.data.DataLoader(Samples(0.05)))
    script.steps(run, 2)
    shown(run, 1)
    next(batches)
    script.steps(run, 1)
    assert shown(run, 2).data_s >= 0.05
    with control.Hold():
        script.steps(run, 1)
        next(batches)
        script.steps(run, 1)
        time.sleep(0.05)
    assert shown(run, 4).data_s == 0


def test_automatic_steps_time_the_forward_pass_without_a_wait() -> None:
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=0, world_size=1)
    script = Script()
    script.forward = torch.nn.parallel.DistributedDataParallel(script.model)
    AutomaticSteps(lambda: None).install()
    for _ in range(3):
        script.train()
    (run,) = attaching.runs
    with script.model.register_forward_hook(lambda *_: keep_busy()):
        script.train()
    torch.accelerator.synchronize()
    with control.Hold(), control.counting_waits() as waits:
        script.train()
    assert shown(run, 4).compute_s > 0
    assert causes(waits) == {}


def test_frozen_parameters_are_found_without_a_wait_for_the_device() -> None:
    script = Script()
    for (
        parameter
    ) in script.model.parameters():  # with opposite signs, changes can cancel in the sum
        torch.nn.init.ones_(parameter)
    run = outrider.attach(model=script.model, optimizer=script.optimizer)
    script.steps(run, 2)
    script.optimizer.param_groups[0]["lr"] = 0.0
    counts = []
    for _ in range(18):
        with control.Hold(), control.counting_waits() as waits:
            script.steps(run, 1)
        assert causes(waits) == {}
        torch.accelerator.synchronize()
        counts.append(shown(run, run.finished).unchanged)
    assert counts[0] == 0 and counts[-1] == 8


def test_automatic_steps_end_with_one_line_when_the_optimizer_is_captured() -> None:
    lines = log_lines()
    script = Script()
    AutomaticSteps(lambda: None).install()
    script.train()
    graph = torch.accelerator.Graph()
    with torch.Stream(), graph:
        script.optimizer.step()
    graph.replay()
    eventually(lambda: shown(attaching.runs[0], 0).phase == "idle")
    assert "replayed from a graph" in lines[-1]


def test_no_thread_spoils_the_capture_of_a_graph(tmp_path: Path) -> None:
    script = Script()
    run = script.attach(tmp_path, poll_seconds=0.001)
    script.steps(run, 4)
    graph = torch.accelerator.Graph()
    with control.Hold():
        script.steps(run, 1)
        with torch.Stream():
            graph.capture_begin()
            script.batch.add_(1)
            in_thread(run._progress.update).result()
            in_thread(run.copier.note_stall).result()
            assert isinstance(
                in_thread(lambda: run.copier.copy("", seconds=0.01)).exception(), SnapshotError
            )
            graph.capture_end()
    graph.replay()
    assert script.batch.tolist() == [2, 2]
    assert shown(run, 4).step == 4


def test_the_agent_learns_the_uuid_of_the_models_device_only(tmp_path: Path) -> None:
    run = Script(f"{DEVICE}:3").attach(tmp_path)
    assert run._side._hello().gpu_uuid == "GPU-00000000-0000-0000-0000-000000000004"
    assert control.contexts() == {3}
    assert Script("cpu").attach(tmp_path)._side._hello().gpu_uuid == ""


def test_pinned_memory_is_released_when_the_run_ends(tmp_path: Path) -> None:
    script = Script()
    with script.attach(tmp_path, publish_seconds=300) as run:
        script.steps(run, 1)
        run.copier.copy("test", seconds=0)
        assert control.pinned_bytes()
    assert not control.pinned_bytes()

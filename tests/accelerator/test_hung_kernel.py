"""A device that hangs in a kernel is told from its peers, which wait for it in a collective."""

import functools
import time
from pathlib import Path

import msgspec
import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, causes
from own_process import run_ranks

import outrider
from detectors.core.rules.analysis.device_positions import DevicePositions, LastDevices
from drills.accelerator import DEVICE_TYPE, control
from outrider.parsers.dumps.stack_locations import stacks_data
from outrider.sdk.watch.compute_timer import device_position
from outrider.signals import StacksPayload

pytestmark = pytest.mark.real

WORLD, VICTIM, WIDTH = 4, 3, 4


class Layer(torch.nn.Linear):
    """Has a kernel that does not end in the pass `hangs_in`."""

    hangs_in = ""

    def forward(self, x):
        y = super().forward(x)
        self.hang("forward")
        if y.requires_grad:
            y.register_hook(lambda _: self.hang("backward"))
        return y + 1

    def hang(self, now: str) -> None:
        if self.hangs_in == now:
            self.hangs_in = ""
            self.reached = torch.accelerator.current_stream().record_event()
            self.hold = control.Hold()


class Optimizer(torch.optim.SGD):
    def step(self):
        self.hang("optimizer")


def parallel(style: str, model, rank: int):
    """Return the function that queues the forward and backward pass of a step."""
    batch = torch.ones(2, WIDTH, device=DEVICE)
    if style == "checkpointed":
        from torch.utils.checkpoint import checkpoint

        model[2].forward = functools.partial(checkpoint, model[2].forward, use_reentrant=False)
    if style in ("ddp", "checkpointed"):
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif style == "fsdp2":
        mesh = dist.init_device_mesh(DEVICE_TYPE, (WORLD,))
        for part in (*model, model):
            dist.fsdp.fully_shard(part, mesh=mesh)
    elif style == "fsdp2-tp":
        from torch.distributed.tensor import parallel as tp

        mesh = dist.init_device_mesh(DEVICE_TYPE, (2, 2), mesh_dim_names=("dp", "tp"))
        # The forward pass has a collective of two ranks right after the kernel that hangs.
        plan = {"0": tp.ColwiseParallel(), "1": tp.RowwiseParallel()}
        tp.parallelize_module(model, mesh["tp"], plan)
        dist.fsdp.fully_shard(model, mesh=mesh["dp"])
    else:
        from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

        def loss(output, target):
            model[1].hang("loss")
            return torch.nn.functional.mse_loss(output, target)

        stage = PipelineStage(model, rank, WORLD, batch.device)
        schedule = ScheduleGPipe(stage, 2, loss_fn=loss)
        return lambda: schedule.step(*[batch][: rank == 0], target=batch)
    return lambda: model(batch).sum().backward()


def last_devices(group) -> LastDevices | None:
    lines = [None] * WORLD
    dist.all_gather_object(lines, [device_position().line()], group)
    payload = msgspec.convert(stacks_data(dict(enumerate(lines))), StacksPayload)
    positions = DevicePositions()
    for seconds in (0.0, 5.0):
        positions.add(payload.devices, range(WORLD), seconds)
    return positions.last(WORLD)


@pytest.mark.slow(quick=["ddp"])
@pytest.mark.parametrize("style", ["ddp", "checkpointed", "fsdp2", "fsdp2-tp", "pipeline"])
def test_the_device_is_named_in_any_part_of_a_step(tmp_path: Path, style: str) -> None:
    def main(rank: int) -> None:
        import torch.distributed.fsdp

        hosts = dist.new_group(backend="gloo")
        model = torch.nn.Sequential(*(Layer(WIDTH, WIDTH) for _ in range(3))).to(DEVICE)
        passes = parallel(style, model, rank)
        optimizer = Optimizer(model.parameters())
        optimizer.hang = model[1].hang
        run = outrider.attach(model=model, optimizer=optimizer)

        def step() -> None:
            with run.step():
                passes()
                optimizer.step()

        for _ in range(3):
            step()
        for hangs_in in ("forward", "backward", "optimizer", *["loss"][: style == "pipeline"]):
            torch.accelerator.synchronize()
            model[1].hangs_in = hangs_in if rank == VICTIM else ""
            with control.counting_waits() as waits:
                step()
                if hangs_in == "optimizer":  # the others wait for it only in the next step
                    step()
            assert causes(waits) == {}
            if rank == VICTIM:
                model[1].reached.synchronize()
            dist.barrier(hosts)  # from here on, only the others can come further
            deadline = time.monotonic() + 120
            while last_devices(hosts) != LastDevices([VICTIM], is_stuck=True):
                assert time.monotonic() < deadline, (hangs_in, rank, device_position())
                time.sleep(0.02)
            if rank == VICTIM:
                model[1].hold.release()
        torch.accelerator.synchronize()
        dist.barrier(hosts)
        assert last_devices(hosts) is None

    assert run_ranks(tmp_path, WORLD, main) == [0] * WORLD

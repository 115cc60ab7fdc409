"""A rank's own work and its stage are found without code in the script."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from device_steps import DEVICE, causes

import outrider
from drills.accelerator import BACKEND, control
from outrider.protocol import progress_page
from outrider.sdk.devices.device import CpuDevice
from outrider.sdk.watch import compute_timer

pytestmark = pytest.mark.real


def sharded_model(device: str, last: torch.nn.Module | None = None) -> torch.nn.Module:
    from torch.distributed.fsdp import fully_shard

    backend = "gloo" if device == "cpu" else BACKEND
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    layers = [torch.nn.Linear(2, 2) for _ in range(3)]
    model = torch.nn.Sequential(*layers[:2], last or layers[2]).to(device)
    mesh = dist.init_device_mesh(device, (1,))
    for part in (model[0], model[1], model):
        fully_shard(part, mesh=mesh)
    return model


def shown(run: outrider.Run):
    run._progress.update()
    while (cell := progress_page.ProgressReader(run._progress.memory).trainer()) is None:
        pass
    return cell


@pytest.mark.slow
def test_own_work_leaves_out_the_gathers_of_fsdp2_in_a_pipeline_or_not() -> None:
    from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    clock = [0.0]
    compute_timer.time = SimpleNamespace(monotonic=lambda: clock[0])

    def spend(seconds: float) -> None:
        clock[0] += seconds

    gather = FSDPParamGroup.wait_for_unshard
    FSDPParamGroup.wait_for_unshard = lambda group: spend(100) or gather(group)
    model = sharded_model("cpu")
    for layer in model:
        layer.register_forward_pre_hook(lambda *_: spend(1))
    run = outrider.attach(model=model, optimizer=torch.optim.SGD(model.parameters()))
    for _ in range(2):
        with run.step():
            model(torch.ones(2, 2)).sum().backward()
    assert shown(run).compute_s == 3
    stage = PipelineStage(model, 0, 1, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 2, loss_fn=torch.nn.functional.mse_loss)
    for _ in range(2):
        with run.step():
            schedule.step(torch.ones(2, 2), target=torch.ones(2, 2))
    assert (shown(run).compute_s, shown(run).stage) == (6, 1)
    with run.step() as step:
        model(torch.ones(2, 2)).sum().backward()
        step.report(compute_s=0.5)
    with run.step():
        model(torch.ones(2, 2)).sum().backward()
    assert shown(run).compute_s is None, "a script that measures is not mixed with the SDK"


def test_work_between_the_sharded_layers_counts_if_the_root_has_no_parameters() -> None:
    clock = [0.0]
    compute_timer.time = SimpleNamespace(monotonic=lambda: clock[0])
    model = sharded_model("cpu", last=torch.nn.ReLU())
    model[2].register_forward_pre_hook(lambda *_: clock.__setitem__(0, clock[0] + 7))
    run = outrider.attach(model=model, optimizer=torch.optim.SGD(model.parameters()))
    for _ in range(2):
        with run.step():
            model(torch.ones(2, 2)).sum().backward()
            clock[0] += 100
    assert shown(run).compute_s == 7


def test_own_work_of_fsdp2_is_timed_without_a_wait_for_the_device() -> None:
    model = sharded_model(DEVICE)
    batch = torch.ones(2, 2, device=DEVICE)
    run = outrider.attach(model=model, optimizer=torch.optim.SGD(model.parameters()))
    for number in range(3):
        with control.Hold(), control.counting_waits() as waits, run.step():
            model(batch).sum().backward()
        torch.accelerator.synchronize()
        assert not number or causes(waits) == {}
    while (cell := shown(run)).step < 2:
        pass
    assert cell.compute_s > 0


def test_ranks_with_the_same_layers_have_the_same_stage() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)

    def stage(**widths: int) -> int:
        work = compute_timer.ComputeTimer(CpuDevice())
        layers = {name: torch.nn.Linear(2, width) for name, width in widths.items()}
        work.start([torch.nn.ModuleDict(layers)], list)
        return work.stage

    assert stage(layer8=2, layer9=2) == stage(layer10=2, layer11=2)
    assert len({stage(layer0=2), stage(layer0=3), stage(layer0=2, head=2)}) == 3

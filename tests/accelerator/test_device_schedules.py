"""Seeded schedules, and a real model that trains under them."""

import pytest
import torch
from device_steps import DEVICE, causes

from drills.accelerator import control
from drills.accelerator.schedule import Schedule
from drills.job.train import CharacterModel

pytestmark = pytest.mark.real


def race(seed: int, side: torch.Stream, *, is_ordered: bool) -> tuple[float, list[tuple[int, str]]]:
    """Return what a second stream reads of a counter that goes to 10, and the order of kernels."""
    x = torch.zeros(1, device=DEVICE)
    with Schedule(seed), control.tracing() as order:
        for _ in range(10):
            x.add_(1)
        if is_ordered:
            side.wait_stream(torch.accelerator.current_stream())
        with side:
            return x.clone().item(), list(order)


def test_a_seed_gives_one_order_and_seeds_find_a_missing_wait() -> None:
    side = torch.Stream()
    runs = [race(seed, side, is_ordered=False) for seed in range(40)]
    assert runs == [race(seed, side, is_ordered=False) for seed in range(40)]
    assert len({value for value, _ in runs}) >= 5
    assert {race(seed, side, is_ordered=True)[0] for seed in range(40)} == {10}


@pytest.mark.parametrize("ahead", range(4))
def test_the_host_is_exactly_as_many_steps_ahead_as_asked(ahead: int) -> None:
    for seed in range(20):
        steps = torch.zeros((), device=DEVICE)
        with Schedule(seed, steps_ahead=ahead) as schedule, control.counting_waits() as waits:
            for step in range(1, 9):
                steps.mul_(1).add_(1).mul_(1)
                schedule.step_ended()
                if ahead and step >= ahead:
                    assert control.peek(steps).item() == step - ahead
                assert schedule.unfinished_steps() == min(step, ahead)
        assert not waits
        assert steps.item() == 8


def test_a_step_ends_on_the_host_while_the_device_hangs() -> None:
    x = torch.zeros((), device=DEVICE)
    with Schedule(1) as schedule, control.Hold():
        x.add_(1)
        schedule.step_ended()
        assert control.peek(x).item() == 0


def train(device: str, schedule: Schedule | None = None) -> tuple[list[float], list[torch.Tensor]]:
    torch.manual_seed(1)
    model = CharacterModel(50, layers=1).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    batches = torch.randint(50, (6, 2, 17)).to(device)
    torch.manual_seed(2)
    losses = []
    with control.counting_waits() as waits:
        for batch in batches:
            optimizer.zero_grad()
            loss = model(batch[:, :-1], batch[:, 1:])
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            losses.append(loss.detach())
            if schedule is not None:
                schedule.step_ended()
    assert causes(waits) == {}
    return [loss.item() for loss in losses], [
        parameter.detach().cpu() for parameter in model.parameters()
    ]


@pytest.mark.slow(quick=["2"])
@pytest.mark.parametrize("ahead", range(4))
def test_a_transformer_with_adamw_gets_the_bits_of_the_cpu_without_a_wait(ahead: int) -> None:
    losses, weights = train("cpu")
    torch.accelerator.set_device_index(3)
    control.limit_launch_queue(10_000)
    with Schedule(ahead, steps_ahead=ahead) as schedule:
        found_losses, found_weights = train(DEVICE, schedule)
    assert found_losses == losses
    assert all(map(torch.equal, found_weights, weights, strict=False))
    assert control.contexts() == {3}


@pytest.mark.parametrize(("fused", "reads"), [(False, 1), (True, 0)])
def test_a_scaler_reads_before_the_optimizer_unless_that_is_fused(fused: bool, reads: int) -> None:
    weight = torch.nn.Parameter(torch.ones(2, device=DEVICE))
    optimizer = torch.optim.AdamW([weight], lr=0.5, weight_decay=0, fused=fused)
    scaler = torch.amp.GradScaler(DEVICE, init_scale=8.0)
    for factor in (1.0, float("inf")):
        optimizer.zero_grad()
        with control.counting_waits() as waits:
            scaler.scale(weight.sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    assert waits.total() == reads
    assert weight.tolist() == pytest.approx([0.5, 0.5])
    assert scaler.get_scale() == 4

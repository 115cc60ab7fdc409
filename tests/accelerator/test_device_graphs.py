"""Capture and replay of graphs on the simulated device."""

import pytest
import torch
from device_steps import DEVICE, in_thread

pytestmark = pytest.mark.real


def test_a_capture_runs_nothing_and_a_replay_reads_the_same_memory_again() -> None:
    x = torch.ones(1, device=DEVICE)
    graph = torch.accelerator.Graph()
    with torch.Stream() as side, graph:
        assert side.is_capturing()
        y = x.add_(1) * 10
    assert x.item() == 1
    graph.replay()
    assert y.item() == 20
    x.fill_(5)
    graph.replay()
    assert y.item() == 60


def test_each_replay_draws_the_numbers_that_eager_kernels_would() -> None:
    graph = torch.accelerator.Graph()
    torch.manual_seed(1)
    with torch.Stream(), graph:
        noise = torch.rand(2, device=DEVICE)
    replayed = [(graph.replay(), noise.tolist())[1] for _ in range(2)]
    torch.manual_seed(1)
    assert replayed == [torch.rand(2, device=DEVICE).tolist() for _ in range(2)]


def test_a_stream_joins_a_capture_by_waiting_for_it() -> None:
    x = torch.ones(1, device=DEVICE)
    graph = torch.accelerator.Graph()
    other = torch.Stream()
    with torch.Stream() as side, graph:
        other.wait_event(side.record_event())
        with other:
            x.add_(1)
        side.wait_stream(other)
    assert x.item() == 1
    graph.replay()
    assert x.item() == 2


def test_a_replayed_optimizer_changes_the_weights_and_calls_no_hook() -> None:
    def train(replays: bool) -> tuple[list[float], int]:
        weight = torch.nn.Parameter(torch.ones(2, device=DEVICE))
        optimizer = torch.optim.AdamW([weight], lr=0.1, capturable=True)
        optimizer._warned_capturable_if_run_uncaptured = True
        calls = []
        optimizer.register_step_pre_hook(lambda *_: calls.append(1))

        def step() -> None:
            optimizer.zero_grad()
            weight.square().sum().backward()
            optimizer.step()

        step()
        graph = torch.accelerator.Graph()
        if replays:
            with torch.Stream(), graph:
                step()
        for _ in range(4):
            (graph.replay if replays else step)()
        return weight.tolist(), len(calls)

    eager, calls = train(replays=False)
    assert calls == 5
    assert train(replays=True) == (eager, 2)


def test_a_read_spoils_a_capture() -> None:
    x = torch.ones(1, device=DEVICE)
    graph = torch.accelerator.Graph()
    with pytest.raises(torch.AcceleratorError, match="invalidated"), torch.Stream(), graph:
        x.item()
    assert x.item() == 1


@pytest.mark.parametrize("mode", ["global", "thread_local"])
def test_a_query_of_another_thread_spoils_only_a_global_capture(mode: str) -> None:
    event = torch.accelerator.current_stream().record_event()
    event.synchronize()
    graph = torch.accelerator.Graph(capture_error_mode=mode)
    with torch.Stream():
        graph.capture_begin()
        error = in_thread(event.query).exception()
        if mode == "global":
            assert "capture unsupported" in str(error)
            with pytest.raises(torch.AcceleratorError, match="invalidated"):
                graph.capture_end()
        else:
            graph.capture_end()
            assert error is None


def test_the_default_stream_cannot_be_captured() -> None:
    with pytest.raises(RuntimeError, match="default"):
        torch.accelerator.Graph().capture_begin()

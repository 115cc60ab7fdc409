"""`--watch` shows a hang in the terminal, and names its rank."""

import pytest

from outrider.launcher.hung_ranks import describe_hang
from outrider.launcher.step_pauses import StepPauses
from tests.support.launchers import Start, end

WAITS = '  File "/x/torch/autograd/graph.py", line 8 in _engine_run_backward\n'
SAVES = '  File "/x/torch/distributed/checkpoint/filesystem.py", line 3 in _write_item\n'
SYNCS = '  File "/x/torch/accelerator/__init__.py", line 8 in synchronize\n'
SLEEPS = '  File "/job/train.py", line 5 in forward\n'
READS = '  File "/job/train.py", line 9 in main\n'


@pytest.mark.parametrize(
    ("stacks", "verdict"),
    [
        ((WAITS, SLEEPS), "the hang is in rank 1:"),
        (("", WAITS, WAITS), "the hang is in rank 0:"),
        ((READS, READS, SLEEPS), "the hang is probably in rank 2:"),
        ((SYNCS, SLEEPS), "the hang is in rank 1:"),
        ((SAVES, WAITS), "the hang is in rank 0:"),
        ((WAITS, WAITS), "no rank stands out"),
        ((READS, SLEEPS), "no rank stands out"),
        (("", ""), "no rank stands out"),
    ],
)
def test_verdict_follows_from_the_stacks(stacks: tuple[str, ...], verdict: str) -> None:
    assert describe_hang(dict(enumerate(stacks)))[0].startswith(verdict)


def test_pause_is_reported_once_and_not_again_at_its_usual_length() -> None:
    pauses = StepPauses()
    moments = [(0, 90), (100, 110), (100, 133), (100, 134), (140, 141), (140, 190), (140, 301)]
    assert [pauses.check(*moment) for moment in moments] == [0, 0, 33, 0, 0, 0, 161]


@pytest.mark.slow
@pytest.mark.real
def test_watch_names_the_rank_that_sleeps(start: Start) -> None:
    script = """
        import time, torch
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        optimizer = torch.optim.SGD(model.parameters())
        for step in range(160):
            time.sleep(3600 if step == 150 and torch.distributed.get_rank() == 1 else 0.05)
            model(torch.ones(2)).sum().backward()
            optimizer.step()
    """
    process = start(script, "--watch", "--nproc-per-node=2", "--log-dir=logs", "--preload=torch")
    first = next(line for line in process.stderr if "opened" in line or "no progress" in line)
    assert "(job.hang) opened" in first
    assert "the others wait for rank 1; stacks: rank 1: sleep (" in first
    assert "the hang is in rank 1: the others wait" in process.stderr.readline()
    process.terminate()
    assert "the site's log: " in end(process)[2]

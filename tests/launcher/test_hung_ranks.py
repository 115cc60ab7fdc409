"""`--watch` shows a hang in the terminal, and names its rank."""

import pytest

from outrider.config.detection import DetectionSection
from outrider.launcher.hung_ranks import describe_hang
from outrider.launcher.step_pauses import PAUSE_SECONDS, StepPauses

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


def test_the_site_finds_a_hang_before_the_launcher_reports_a_pause() -> None:
    assert DetectionSection().hang_seconds_min < PAUSE_SECONDS

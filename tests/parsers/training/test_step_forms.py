"""Step lines of one form are read by one pattern, with the records of the full parser."""

import random
import re

import pytest

from outrider.parsers.training.progress_rules import StepParser, parse_step
from outrider.parsers.training.scanner import Scanner, parse_line

LINES = (
    " [2026-03-05 10:00:01] iteration       17/  500000 | consumed samples:         1024 | elapsed "
    "time per iteration (ms): 4106.7 | learning rate: 1.000E-04 | global batch size:  1024 | lm "
    "loss: 2.542372E+00 | loss scale: 1.0 | grad norm: 1.076 | number of skipped iterations:   0 | "
    "number of nan iterations:   0 |",
    "[rank3] step: 120 loss: nan grad_norm: inf lr: 3e-4",
    "{'loss': 2.1034, 'grad_norm': 0.7512345678901234, 'learning_rate': 4.9e-05, 'epoch': 0.12}",
    "step 40/1000 val_loss=3.25 step_time=0.41s",
    "iter 250: loss 3.1415, time 153.20ms, mfu 38.12%",
)


@pytest.mark.parametrize("line", LINES)
def test_learned_form_gives_the_same_records(line: str) -> None:
    chance = random.Random(1)

    def other_digits(match: re.Match[str]) -> str:
        length = chance.choice([len(match[0])] * 6 + [1, 2, 5, 12, 13, 18, 19])
        return "".join(chance.choice("0123456789") for _ in range(length))

    parser = StepParser()
    for _ in range(200):
        text = re.sub(r"\d+", other_digits, line)
        assert repr(parser.parse(text, 2026)) == repr(parse_step(text, 2026)), text


def test_scanner_finds_what_single_lines_give() -> None:
    others = ("[gn-3:3] prefetch of shard {} empty", "exitcode: {} (pid: 77) of binary: python")
    lines = [re.sub("17|120", str(number), line) for number in range(50) for line in LINES]
    lines += [line.format(number) for number in range(50) for line in others]
    single = [(at, found) for at, line in enumerate(lines) if (found := parse_line(line))]
    assert repr(Scanner().feed("\n".join(lines).encode())) == repr(single)

"""Failures whose reason or source is in another line than the one that ends the job."""

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError

NCCL = "n1:7:9 [0] a.cc:1 NCCL WARN "
LOGGED = "error in hook: 'NoneType' object is not callable\n"
STEPS = "".join(f"step {n} loss 8.{9 - n}\n" for n in range(5))
OWN = '  File "/opt/run/train.py", line 12, in main\n    fit(model)\n'
OUTER = '  File "/opt/site-packages/outer/a.py", line 3, in fit\n    scale(x)\n'
INNER = '  File "/opt/site-packages/inner/b.py", line 4, in scale\n    x.size(0)\n'
RICH = "│ /opt/a.py:7 in f │\n│ ❱ 7 │   x.size(0)   │\n"


def answer(text: str) -> tuple[int, str]:
    done = CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False)
    assert done.exception is None or isinstance(done.exception, InputError), done.exception
    return (2 if done.exception else done.return_value), done.stdout


def test_error_of_a_library_comes_before_the_crash() -> None:
    said = answer("2026-01-02 03:04:05.6: E lib/plan.cc:7] The plan is old\nSegmentation fault\n")
    assert "Begin with the error in line 1" in said[1]


def test_unknown_warning_of_nccl_is_quoted_first() -> None:
    status, said = answer(f"{NCCL}The gadget is asleep\n")
    assert status == 1
    assert 'does not know.\n  why        Its own words: "The gadget is asleep"' in said


def test_warning_that_follows_a_broken_connection_is_not_its_reason() -> None:
    said = answer(
        f"{NCCL}Net : Connection closed by remote peer n2<7>\n{NCCL}The gadget gives up\n"
        "n1:7:9 [0] NCCL INFO init.cc:1 -> 6\n"
    )[1]
    assert "could not connect" in said.splitlines()[0]


def test_uncaught_exception_is_read_and_its_logger_is_no_node() -> None:
    said = answer("[03:04:05] CRITICAL [root, rank=2] Uncaught KeyError: 'a'\n")[1]
    assert "not there: rank 2." in said.splitlines()[0]


@pytest.mark.parametrize(
    ("text", "status"),
    [(STEPS + LOGGED, 1), (LOGGED + STEPS, 0), (STEPS + LOGGED + "a sample is ready\n" * 20, 2)],
    ids=["at the end", "before steps", "before other work"],
)
def test_logged_exception_counts_only_at_the_end(text: str, status: int) -> None:
    assert answer(text)[0] == status


FRAMES = {
    "own code": (OWN, "The line that failed is `fit(model)`."),
    "own call": (OWN + INNER, "`x.size(0)`. The program's own line is `fit(model)`."),
    "one package": (OWN + INNER, "check what main (run/train.py:12) passes to it"),
    "two packages": (OWN + OUTER + INNER, "package inner, which outer called"),
    "IPython": ("/opt/a.py in f(x)\n      6 y = 1\n----> 7 x.size(0)\n\n", "f (opt/a.py:7). The"),
    "rich in a log": (STEPS + RICH, "failed is `x.size(0)`"),
    "rich alone": (RICH, "failed is `x.size(0)`"),
}


@pytest.mark.parametrize(("frames", "words"), FRAMES.values(), ids=FRAMES.keys())
def test_error_of_the_program_shows_its_source_lines(frames: str, words: str) -> None:
    assert words in answer(f"{frames}AttributeError: 'dict' object has no attribute 'size'\n")[1]

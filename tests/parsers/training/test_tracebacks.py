"""The parser of Python's tracebacks."""

from itertools import chain

import pytest

from outrider.parsers.training.tracebacks import Traceback, parse_tracebacks

HEADER = "Traceback (most recent call last):"
OWN = ['  File "/srv/run.py", line 6, in main', "    fit(model)"]
LIBRARY = ['  File "/env/site-packages/kit/loop.py", line 9, in fit', "    batch[key]"]
PLAIN = [HEADER, *OWN, *LIBRARY, "KeyError: 'labels'"]


def parse(lines: list[str], before: list[str] | None = None) -> list[Traceback]:
    block = "".join(f"{line}\n" for line in lines).encode()
    earlier = "".join(f"{line}\n" for line in before or ()).encode()
    return parse_tracebacks(block, block.translate(None, b"0123456789"), earlier)


def test_frames_have_their_place_and_source() -> None:
    ((raised,),) = (traceback.exceptions for traceback in parse(["step 1", *PLAIN, "bye"]))
    assert (raised.type, raised.message, raised.lines[-1]) == ("KeyError", "'labels'", 6)
    assert [(frame.location, frame.code, frame.package) for frame in raised.frames] == [
        ("main (srv/run.py:6)", "fit(model)", ""),
        ("fit (kit/loop.py:9)", "batch[key]", "kit"),
    ]


def test_interleaved_ranks_are_told_apart() -> None:
    ranks = [[f"[rank{rank}]: {line}" for line in PLAIN] for rank in (3, 12)]
    tracebacks = parse(list(chain.from_iterable(zip(*ranks, strict=True))))
    assert [(found.rank, len(found.exceptions[0].frames)) for found in tracebacks] == [
        (3, 2),
        (12, 2),
    ]


def test_time_in_the_prefix_may_change() -> None:
    (traceback,) = parse([f"08:00:0{second} E {line}" for second, line in enumerate(PLAIN)])
    assert traceback.exceptions[0].type == "KeyError"
    assert traceback.exceptions[0].frames[-1].code == "batch[key]"


def test_statement_of_many_lines_does_not_end_a_traceback() -> None:
    (traceback,) = parse([HEADER, *OWN, *["        argument,"] * 12, *LIBRARY, "KeyError: 1"])
    assert len(traceback.exceptions[0].frames) == 2


def test_chained_exceptions_are_one_traceback() -> None:
    link = ["", "During handling of the above exception, another exception occurred:", ""]
    (traceback,) = parse([*PLAIN, *link, HEADER, *OWN, "kit.GaveUp: no batch"])
    assert [(raised.type, raised.is_passed_on) for raised in traceback.exceptions] == [
        ("KeyError", True),
        ("kit.GaveUp", False),
    ]


def test_traceback_may_begin_in_the_block_before() -> None:
    (traceback,) = parse(PLAIN[-1:], before=[*PLAIN, *PLAIN[:-1]])
    assert traceback.lines == [-5, -4, -3, -2, -1, 0]


def test_traceback_that_is_cut_off_has_no_type() -> None:
    (traceback,) = parse(PLAIN[:-1])
    assert traceback.exceptions[0].type == ""


@pytest.mark.parametrize(
    ("heading", "path", "is_handled"),
    [
        ("starting", "kit", False),
        ("Exception ignored in: <function Loader.__del__>", "kit", True),
        ("--- Logging error ---", "kit", True),
        ("Exception in thread Thread-2:", "kit", False),
        ("Exception in thread Thread-2:", "wandb", True),
    ],
)
def test_heading_and_frames_show_whether_it_was_handled(
    heading: str, path: str, is_handled: bool
) -> None:
    (traceback,) = parse([heading, *(line.replace("kit", path) for line in PLAIN)])
    assert traceback.is_handled == is_handled

"""What an answer says of an exception: its message, its place, and the one that it wraps."""

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

TRACEBACK = """Traceback (most recent call last):
  File "/opt/run/train.py", line 12, in main
    step()
  File "/opt/lib/python3.11/site-packages/layers/core.py", line 80, in forward
    check()
"""
IN_WORKER = "KeyError: Caught KeyError in DataLoader worker process 0.\nOriginal "


def answer(text: str) -> str:
    return CliRunner().invoke(inspect, ["-"], input=text, standalone_mode=False).stdout


def of_rank(rank: int, text: str) -> str:
    return "".join(f"[rank{rank}]: {line}\n" for line in text.splitlines())


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("RuntimeError: \n\n    the gadget is asleep\n", '"RuntimeError: the gadget is asleep"'),
        (
            "[rank1]: RuntimeError:\n[rank0]: all is well\n[rank1]:   the gadget is asleep\n",
            '"RuntimeError: the gadget is asleep"',
        ),
        (
            "RuntimeError: \n   An attempt has been made to start a new process before the\n",
            "spawn_without_main_guard",
        ),
        (f"RuntimeError:\n{TRACEBACK}", '"RuntimeError"'),
    ],
)
def test_message_below_a_bare_exception_is_read(text: str, words: str) -> None:
    assert words in answer(text)


def test_general_exception_has_its_place_and_the_programs_own_line() -> None:
    other = of_rank(0, '  File "/opt/other.py", line 1, in wait')
    said = answer(of_rank(1, TRACEBACK) + other + of_rank(1, "KeyError: 'a'"))
    assert "raised in forward (layers/core.py:80), called from main (run/train.py:12)." in said


@pytest.mark.parametrize(
    ("inner", "words"),
    [
        ("KeyError: 'image'", "ends with \"KeyError: 'image'\". It was raised in forward"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'a'", "path_not_usable"),
        ("OSError: image file is truncated", "image_not_readable"),
    ],
)
def test_exception_of_a_worker_is_found_however_far_below(inner: str, words: str) -> None:
    frames = TRACEBACK.partition("\n")[2] * 20
    assert words in answer(f"{IN_WORKER}{TRACEBACK}{frames}{inner}\n")


def test_error_of_the_program_comes_before_a_rendezvous_that_it_closed() -> None:
    closed = "torch.distributed.elastic.rendezvous.api.RendezvousClosedError"
    assert "key_missing" in answer(f"KeyError: 'a'\n{closed}\n")


def test_meaning_of_one_sentence_is_followed_by_its_line() -> None:
    why = answer("RuntimeError: Duplicate GPU detected").splitlines()[1]
    assert why.split()[:3] == ["why", "line", "1"]


def test_traceback_without_an_exception_is_called_cut_off() -> None:
    assert "cut off" in answer(TRACEBACK)


@pytest.mark.parametrize(("total", "is_incident"), [(200, False), (900, True)])
def test_healed_spike_is_only_a_note_once_the_run_has_ended(total: int, is_incident: bool) -> None:
    losses = {
        step: 9.0 if 100 <= step < 104 else 3 - step / 400 + step % 3 / 50 for step in range(1, 201)
    }
    said = answer("".join(f"step {step}/{total} loss {losses[step]:.3f}\n" for step in losses))
    assert "job.loss_spike" in said
    assert ("No incident" not in said) == is_incident

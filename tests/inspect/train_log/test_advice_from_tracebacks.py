"""What an exception's names, frames and further lines add to the answer."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect

HEAD = 'Traceback (most recent call last):\n  File "train.py", line 3, in main\n    run()\n'
CHAINED = "\n\nDuring handling of the above exception, another exception occurred:\n\n"
GRAPH = f"InternalError: Graph execution error:\n\n{HEAD.partition(':')[2]}"
ECC = "CUDA error: uncorrectable ECC error encountered"


def frame(path: str, function: str = "call", code: str = "go()") -> str:
    return f'  File "/env/site-packages/{path}", line 7, in {function}\n    {code}\n'


def findings(text: str, *options: str) -> list[dict]:
    done = CliRunner().invoke(
        inspect, ["--json", *options, "-"], input=f"{text}\n", standalone_mode=False
    )
    return [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (frame("deepspeed/runtime/zero/a.py") + frame("net/a.py") + "KeyError: 1", "Print the"),
        (frame("b/cli.py", "<module>") + "KeyError: 1", "Print the"),
        ("ModuleNotFoundError: No module named 'einops'", "the package that has `einops`"),
        ("ValueError: the table is full; try a larger table", "try a larger table"),
    ],
)
def test_first_step_uses_the_traceback(text: str, words: str) -> None:
    (found,) = findings(HEAD + text)
    assert words in found["data"]["advice"][0]


@pytest.mark.parametrize(
    "text",
    [
        '  File "a.py", line 7, in f\n\n    assert a == b\n\nAssertionError',
        '[rank1]: File "a.py", line 7, in f\n[rank1]: assert a == b\n[rank1]: AssertionError',
        "File \u201ca.py\u201d, line 7, in f\nassert a == b\nAssertionError",
    ],
    ids=["empty lines", "lost indents", "typographic quotes"],
)
def test_failed_line_of_a_pasted_traceback_is_quoted(text: str) -> None:
    assert "`assert a == b`" in findings(text)[0]["explanation"]


def test_advice_of_a_site_stays_first(tmp_path: Path) -> None:
    site = tmp_path / "site.toml"
    site.write_text('[catalogue.message.module_missing]\nadvice = ["Load the module."]')
    (found,) = findings(HEAD + "ModuleNotFoundError: No module named 'a'", "--config", str(site))
    assert found["data"]["advice"] == ["Load the module."]


def test_place_does_not_make_an_unknown_error_the_programs() -> None:
    (found,) = findings(HEAD + frame("triton/a.py") + "RuntimeError: the device said 0x17")
    assert found["fault"] == "job.rank_exit" and "kernel log" in found["data"]["advice"][-1]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (HEAD + GRAPH + "Incompatible shapes: [1]\n [[{{node a}}]]", "tensorflow_shapes_differ"),
        (HEAD + "NameErrorNameError: : name 'a' is not definedname 'a'", "name_not_defined"),
        ("Exception has occurred: RuntimeError\nAlready borrowed", "tokenizer_shared_by_threads"),
        (HEAD + "  raise OSError(RuntimeError: Already borrowed", "tokenizer_shared_by_threads"),
        ("ModuleNotFoundError: No module named \u2018mpi4py\u2019", "mpi_bindings_missing"),
        ("- RuntimeError: Already borrowed", "tokenizer_shared_by_threads"),
        (f"{HEAD}_queue.Empty{CHAINED}{HEAD}KeyError: 1", "key_missing"),
        (
            HEAD + "RayActorError: The actor died unexpectedly before finishing this task.",
            "ray_task_lost_its_worker",
        ),
        (
            f"Exception ignored in: <function A.__del__>\n{HEAD}"
            "AttributeError: 'DeepSpeedCPUAdam' object has no attribute 'ds_opt_adam'",
            "extension_not_built",
        ),
    ],
)
def test_form_of_an_exception_is_read(text: str, name: str) -> None:
    assert [finding["data"].get("message") for finding in findings(text)] == [name]


@pytest.mark.parametrize(
    "text",
    [
        GRAPH + ECC + "\n [[{{node a}}]]",
        f"RuntimeError: Critical error in pipeline: {ECC}",
        f"RuntimeError: It failed in the TorchScript interpreter.\nRuntimeError: {ECC}",
        f"EOFError\nRuntimeError: {ECC}",
    ],
)
def test_fault_of_a_gpu_wins_over_what_wraps_it(text: str) -> None:
    assert findings(HEAD + text)[0]["fault"].startswith("gpu.")

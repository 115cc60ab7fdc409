"""Which of a log's exceptions names the cause, in `outrider inspect` and live."""

import pytest
from test_advice_from_tracebacks import ECC, HEAD, findings, frame
from test_same_cause_live import EXIT, live, printed

from outrider.catalogue.message_book import MESSAGES

PIPE = HEAD + frame("multiprocessing/connection.py") + "EOFError\n"
CAUGHT = HEAD + "KeyError: 'a'\n"
WARNED = "Warning: no kernels: ModuleNotFoundError: No module named 'a'\n"
BAR = "Map: 100%|##########| 9/9 [00:01<00:00, 9.00 examples/s]\n"
LAST = "[rank3]: RuntimeError: Already borrowed\n"


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (PIPE, "worker_pipe_closed"),
        (PIPE + CAUGHT, "key_missing"),
        (CAUGHT + PIPE, "key_missing"),
        ("Training failed: [Errno 2] No such file or directory: 'a'\n", "path_not_usable"),
        ("Exception in device=TPU:0: invalid load key, 'v'.\n", "checkpoint_is_no_pickle"),
        (f"JobError: It failed with:\n{frame('a.py') * 20}KeyError: 1\n", "key_missing"),
        (f"--- Logging error ---\n{HEAD}TypeError: no format\n{CAUGHT}", "key_missing"),
        (
            "Error in call to target 'a.B':\nImportError(\"No module named 'b'\")\n",
            "module_missing",
        ),
        (f"--- Logging error ---\n{HEAD}RuntimeError: {ECC}\n{CAUGHT}", "cuda_memory_error"),
        (f"Error processing line 1 of a.pth:\n\n  NameError: no a\n{CAUGHT}", "key_missing"),
        (WARNED + "RuntimeError: CUDA out of memory.\n", "cuda_out_of_memory"),
        (WARNED + "NameError: name 'a' is not defined\n", "module_missing"),
        ("expected scalar type Half but found Float\n", "precisions_differ"),
    ],
)
def test_cause_is_the_same_live(text: str, name: str) -> None:
    (found,) = findings(text, "--kind", "train_log")
    (incident,), _ = live(*printed(text), EXIT, has_steps=False)
    assert found["data"]["message"] == name
    assert MESSAGES.named(name).meaning in incident.explanation


@pytest.mark.parametrize(
    "blocks",
    [
        (PIPE, "step 1 loss 2.0\n"),
        ("RuntimeError: NCCL communicator was aborted on rank 3.\n", PIPE),
        (HEAD + frame("multiprocessing/connection.py") + frame("net/a.py") + "EOFError\n",),
    ],
    ids=["survived", "after another failure", "raised elsewhere"],
)
def test_closed_pipe_does_not_explain_every_exit(blocks: tuple[str, ...]) -> None:
    (incident,), _ = live(*printed(*blocks), EXIT, has_steps=False)
    assert "pipe" not in incident.explanation


def test_later_error_is_named_and_not_called_a_consequence() -> None:
    (found,) = findings(CAUGHT + HEAD + "ZeroDivisionError: division by zero")
    assert found["data"]["message"] == "key_missing"
    assert "divides by zero" in found["explanation"] and "from it" not in found["explanation"]


def test_assertion_on_a_gpu_is_read_after_other_words() -> None:
    (usual,) = findings("RuntimeError: CUDA error: device-side assert triggered")
    (other,) = findings("RuntimeError: the sum failed: device-side assert triggered")
    assert other["data"]["message"] == usual["data"]["message"]


def test_work_after_a_fault_of_a_gpu_does_not_excuse_it() -> None:
    assert findings(f"{HEAD}RuntimeError: {ECC}\n{BAR}{LAST}")[0]["fault"].startswith("gpu.")


def test_sigterm_in_lightning_is_a_stop_that_hides_no_fault() -> None:
    stop = HEAD + "lightning.pytorch.utilities.exceptions.SIGTERMException\n"
    assert [finding["fault"] for finding in findings(stop, "--all")] == ["job.planned_stop"]
    assert findings(f"{stop}RuntimeError: {ECC}")[0]["fault"].startswith("gpu.")

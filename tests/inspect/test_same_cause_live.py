"""A rank's exit has the same cause live as in `outrider inspect`, and its text drains no node."""

from pathlib import Path

import msgspec
import pytest
from inspect_cases import Case, findings_of, steps
from support.exit_output import NANOBIND_LEAKS
from test_train_log_variants import CASES

from detectors.inspect.context import Context, make_context
from detectors.inspect.input.sources import Source
from detectors.replay.runner import Replay
from outrider.catalogue.message_book import MESSAGES, KnownMessage
from outrider.config.policy import Policy
from outrider.incidents import Action, IncidentChange
from outrider.model.fleet import Auto, Fleet, Job, Node
from outrider.parsers.kernel.kernel_log import KernelLog
from outrider.parsers.text.prefixes import YEAR_UNKNOWN
from outrider.parsers.training.job_messages import error_signal
from outrider.parsers.training.multiline_errors import with_multiline_reasons
from outrider.parsers.training.scanner import Scanner
from outrider.parsers.training.trailing_errors import TrailingErrorFinder
from outrider.signals import Signal

SCANNER = Scanner()
EXIT = Signal(t=6.0, kind="process_exit", job="j", rank=3, node="n2", value=1)
ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"


def live(*signals: Signal, has_steps: bool = True) -> tuple[list[IncidentChange], set[str]]:
    """Return the incidents that no other explains, and the actions that were ordered."""
    fleet = Fleet(
        nodes=(
            Node(node="n1", gpus=2),
            Node(node="n2", gpus=3),
            Node(node="n3", gpus=3),
        ),
        jobs=(
            Job(job="j", slots=(("n1", 0), ("n1", 1), ("n2", 0), ("n2", 1))),
            Job(job="neighbour", slots=(("n2", 2),)),
        ),
        witnesses=("w1",),
        spares=("n3",),
        auto=Auto(heartbeat_s=1.0),
    )
    replay = Replay(fleet, Policy(mode="act"))
    progress = [Signal(t=n, kind="step", job="j", value=n) for n in range(1, 5) if has_steps]
    decisions = [decision for signal in (*progress, *signals) for decision in replay.feed(signal)]
    decisions += replay.finish(after_seconds=15.0)
    last = {
        decision.incident: decision
        for decision in decisions
        if isinstance(decision, IncidentChange)
    }
    changes = [
        replay.council.incidents[change.incident].change(change.t, change.event)
        for change in last.values()
        if not change.details.merged_into
    ]
    actions = {
        decision.action
        for decision in decisions
        if isinstance(decision, Action) and not decision.refused
    }
    return changes, actions


def printed(*blocks: str, t: float = 5.0) -> list[Signal]:
    """Return the errors that an agent reports of a log which it reads in these blocks."""
    last_words = TrailingErrorFinder(MESSAGES)
    signals = []
    for block in blocks:
        records = SCANNER.feed(block.encode())
        outline = SCANNER.outline()
        records = with_multiline_reasons(block.encode(), outline, records, YEAR_UNKNOWN, MESSAGES)
        signals += last_words.feed(block.encode(), records, t)
        signals += [
            one for _, each in records if (one := error_signal(each, t, node="n2", job="j"))
        ]
    return [msgspec.structs.replace(signal, node="n2", job="j") for signal in signals]


CAUSES = [entry for entry in MESSAGES.of("job") if entry.role == "cause"]


@pytest.mark.slow(quick=[entry.name for entry in CAUSES[::10]])
@pytest.mark.sampled(count=150)
@pytest.mark.parametrize("entry", CAUSES, ids=lambda entry: entry.name)
def test_every_cause_has_one_answer(entry: KnownMessage, tmp_path: Path) -> None:
    text = entry.examples[0]
    (tmp_path / "log").write_text(("" if entry.before_steps else steps(1, 4)) + text)
    (found,) = findings_of("train_log", [Source(tmp_path / "log")], Context())
    (incident,), actions = live(*printed(text), EXIT, has_steps=not entry.before_steps)
    assert incident.fault == found.fault == entry.fault
    assert entry.meaning in incident.explanation and entry.meaning in found.explanation
    assert "neighbour" not in repr(incident)
    assert ("restart" in actions) == entry.is_restarted
    assert "quarantine" not in actions and "drain" not in actions


@pytest.mark.parametrize("entry", CAUSES[::5], ids=lambda entry: entry.name)
def test_leaks_that_nanobind_reports_at_an_exit_hide_no_cause(
    entry: KnownMessage, tmp_path: Path
) -> None:
    text = f"{entry.examples[0].rstrip()}\n{NANOBIND_LEAKS}"
    (tmp_path / "log").write_text(("" if entry.before_steps else steps(1, 4)) + text)
    (found,) = findings_of("train_log", [Source(tmp_path / "log")], Context())
    (incident,), _ = live(*printed(text), EXIT, has_steps=not entry.before_steps)
    assert entry.meaning in incident.explanation and entry.meaning in found.explanation
    assert "nanobind" not in repr((incident, found))


def test_leaks_that_nanobind_reports_at_an_exit_are_no_cause(tmp_path: Path) -> None:
    (tmp_path / "log").write_text(steps(1, 4) + NANOBIND_LEAKS)
    assert findings_of("train_log", [Source(tmp_path / "log")], Context()) == []
    assert printed(NANOBIND_LEAKS) == []


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_training_log_has_one_cause(case: Case, tmp_path: Path) -> None:
    """Where `inspect` names a message, witnesses do so from all lines of that rank."""
    (tmp_path / "log").write_text(case.text, encoding="utf-8")
    found = findings_of("train_log", [Source(tmp_path / "log")], make_context(case.context))
    for finding in found:
        entry = MESSAGES.named(finding.data.message or "")
        if (
            entry
            and entry.log != "outcome"
            and finding.state == "open"
            and finding.response != "ignore"
        ):
            own = [each for each in printed(case.text) if each.rank in (None, finding.subject.rank)]
            as_rank_3 = [msgspec.structs.replace(each, rank=3) for each in own]
            incidents, _ = live(*as_rank_3, EXIT, has_steps=False)
            assert [incident.fault for incident in incidents] == [finding.fault]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (
            "RuntimeError: Expected all tensors to be on the\nsame device\n",
            "tensors_on_two_devices",
        ),
        (
            "(Actor pid=7) ERROR a.py:4] ncclInternalError: Internal check failed.\n"
            "(Actor pid=7) ERROR a.py:4] Last error:\n"
            "(Actor pid=7) ERROR a.py:4] Attribute busid of node nic not found\n",
            "nccl_topology_unusable",
        ),
        ("EOFError: Caught EOFError in DataLoader worker process 1.\n", "loader_worker_raised"),
    ],
    ids=["wrapped", "last error", "worker"],
)
def test_message_of_several_lines_has_one_answer(text: str, name: str, tmp_path: Path) -> None:
    (tmp_path / "log").write_text(text)
    (found,) = findings_of("train_log", [Source(tmp_path / "log")], Context())
    (incident,), _ = live(*printed(text), EXIT, has_steps=False)
    assert (found.data.message, incident.fault) == (name, found.fault)


COMPLAINT = "run.sh: line 3: module: command not found\n"
SRUN = "srun: error: n2: task 3: Exited with exit code 127\n"
CHATTER = "".join(f"loading {'x' * size}\n" for size in range(11))


@pytest.mark.parametrize("is_one_block", [True, False])
@pytest.mark.parametrize(
    ("blocks", "expected"),
    [
        ((COMPLAINT, "bye\n", SRUN), "script_command_failed"),
        ((COMPLAINT, SRUN + CHATTER), "script_command_failed"),
        ((COMPLAINT, "KeyError: 'a'\n", SRUN), "key_missing"),
        (("KeyError: 'a'\n", COMPLAINT, SRUN), "key_missing"),
        ((COMPLAINT, CHATTER, SRUN), None),
        ((COMPLAINT, "The frame failed.\n", CHATTER, SRUN), "script_command_failed"),
        ((COMPLAINT, "The frame failed.\n", CHATTER * 6, SRUN), None),
        ((COMPLAINT, "step 1 loss 2.0\n", SRUN), None),
    ],
    ids=[
        "exit",
        "report below",
        "error below",
        "error above",
        "went on",
        "failed",
        "went far",
        "stepped",
    ],
)
def test_last_words_name_only_an_exit_that_follows_them(
    blocks: tuple[str, ...], expected: str | None, is_one_block: bool, tmp_path: Path
) -> None:
    (tmp_path / "log").write_text("".join(blocks))
    (found,) = findings_of("train_log", [Source(tmp_path / "log")], Context())
    signals = printed("".join(blocks)) if is_one_block else printed(*blocks)
    (incident,), _ = live(*signals, EXIT, has_steps=False)
    assert (found.data.message, incident.fault) == (expected, found.fault)
    assert ("command not found" in repr(incident.evidence)) == (expected == "script_command_failed")


def test_last_words_do_nothing_without_an_exit_and_do_not_explain_a_kill() -> None:
    assert live(*printed(COMPLAINT), has_steps=False) == ([], set())
    killed = msgspec.structs.replace(EXIT, value=-9)
    (incident,), actions = live(*printed(COMPLAINT), killed, has_steps=False)
    assert incident.fault == "job.rank_exit" and "restart" in actions


def test_text_from_the_sdk_is_looked_up() -> None:
    raised = Signal(t=5.0, kind="rank_error", job="j", rank=3, text="KeyError: 'labels'")
    assert [incident.fault for incident in live(raised, EXIT)[0]] == ["job.app_error"]


def test_error_that_the_job_survived_names_nothing() -> None:
    later = Signal(t=11.0, kind="step", job="j", value=5)
    killed = Signal(t=12.0, kind="process_exit", job="j", rank=3, value=-9)
    assert [incident.fault for incident in live(*printed(ECC), later, killed)[0]] == [
        "job.rank_exit"
    ]


def test_error_that_is_read_after_the_exit_is_added_to_its_incident() -> None:
    (incident,), _ = live(EXIT, *printed(ECC, t=6.5))
    assert incident.fault == "job.rank_exit"
    assert any("ECC" in piece.text for piece in incident.evidence)


@pytest.mark.parametrize("t", [5.5, 6.5])
def test_printed_error_does_not_hide_the_kernels_report(t: float) -> None:
    xid = Signal(t=t, kind="xid", node="n2", gpu=1, value=95)
    incidents, actions = live(*sorted([*printed(ECC), EXIT, xid], key=lambda signal: signal.t))
    assert "gpu" in [incident.culprit for incident in incidents]
    assert {"drain", "restart"} <= actions  # no quarantine: the neighbour may finish


@pytest.mark.parametrize("name", ["amdgpu_uncorrectable", "ascend_heartbeat_lost"])
def test_kernel_message_ends_no_job_until_a_rank_fails_on_its_node(name: str) -> None:
    entry = MESSAGES.named(name)
    read = KernelLog().feed(f"Mar 12 07:00:00 n2 kernel: {entry.examples[0]}")
    reported = Signal(t=5.0, kind=read.kind, node="n2", gpu=read.gpu, pci=read.pci, data=read.data)
    (alone,), actions = live(reported)
    assert (alone.fault, alone.response, ("restart" in actions)) == (entry.fault, "drain", False)
    (both,), actions = live(reported, EXIT)
    assert (both.fault, both.culprit, {"drain", "restart"} <= actions) == (entry.fault, "gpu", True)


@pytest.mark.parametrize(
    "first",
    ["KeyError: 'a'", "OSError: [Errno 28] No space left on device", "KeyboardInterrupt"],
)
@pytest.mark.parametrize(
    "error",
    [
        "CUDA error: uncorrectable ECC error encountered",
        "HIP error: uncorrectable ECC error encountered",
        "NPU function error: a, error code is 507054",
    ],
)
def test_a_memory_error_counts_although_another_error_came_first(first, error, tmp_path):
    text = f"{first}\nRuntimeError: {error}\n"
    (tmp_path / "log").write_text(text)
    found = findings_of("train_log", [Source(tmp_path / "log")], Context())
    (incident,), _ = live(*printed(text), EXIT)
    assert (found[0].fault, incident.fault) == ("gpu.ecc_contained", "gpu.ecc_contained")


@pytest.mark.parametrize(
    ("error", "fault"),
    [
        ("RuntimeError: CUDA error: uncorrectable NVLink error detected", "gpu.nvlink"),
        ("RuntimeError: CUDA error: Invalid access of peer GPU memory over nvlink", "gpu.nvlink"),
        ("OSError: [Errno 5] Input/output error: '/data/a.bin'", "storage.hang"),
        ("OSError: [Errno 5] Input/output error", "job.app_error"),
    ],
)
def test_a_devices_error_counts_while_a_programs_error_is_handled(error, fault, tmp_path):
    lines = (
        "_pickle.UnpicklingError: Weights only load failed.",
        "During handling of the above exception, another exception occurred:",
        error,
    )
    text = "".join(f"[rank3]: {line}\n" for line in lines)
    (tmp_path / "log").write_text(text)
    found = findings_of("train_log", [Source(tmp_path / "log")], Context())
    (incident,), _ = live(*printed(text), EXIT)
    assert (found[0].fault, incident.fault) == (fault, fault)


def test_an_interrupted_run_does_not_excuse_the_failed_start_below_it(tmp_path):
    (tmp_path / "log").write_text("KeyboardInterrupt\na.py: error: unrecognized arguments: -x\n")
    found = findings_of("train_log", [Source(tmp_path / "log")], Context())
    assert [finding.data.message for finding in found] == ["wrong_arguments"]

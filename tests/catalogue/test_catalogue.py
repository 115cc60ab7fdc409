"""The catalogue: fault classes, their runbooks, error codes, and `outrider explain`."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from outrider.base.errors import InputError
from outrider.catalogue import FAULTS, RESPONSES
from outrider.catalogue.codes import CodeBook, read_code
from outrider.catalogue.entries import runbook
from outrider.catalogue.nccl import find_library_error, library_errors
from outrider.catalogue.own_alerts import OWN_ALERTS
from outrider.cli.explain.command import explain, runbooks
from outrider.config.catalogue import CatalogueSection, CodeOverride
from outrider.parsers.kernel.sxid import parse_sxid
from outrider.parsers.kernel.xid import parse_xid
from outrider.parsers.training.nccl_rules import IB_STATUS
from outrider.signals import KINDS

RUNBOOKS = Path(__file__).parents[2] / "docs" / "runbooks"


@pytest.mark.parametrize("key", FAULTS)
def test_every_fault_class_is_complete(key: str) -> None:
    entry = FAULTS[key]
    for name in (
        "summary",
        "meaning",
        "witnesses",
        "advice",
        "first_commands",
        "false_alarms",
        "undo",
        "source",
    ):
        assert getattr(entry, name), f"{key} lacks {name}"
    assert set(entry.witnesses) <= set(KINDS)
    assert entry.decisive is False or "decisive" in entry.witnesses.values(), (
        "the class is decisive, but none of its signals is"
    )
    assert entry.summary.endswith(".") and entry.summary == entry.summary.strip()


@pytest.mark.parametrize("key", FAULTS)
def test_every_fault_class_has_a_current_runbook(key: str) -> None:
    page = RUNBOOKS / f"{key}.md"
    assert page.exists(), "run: outrider generate runbooks docs/runbooks"
    assert page.read_text() == runbook(FAULTS[key], CodeBook()), (
        "run: outrider generate runbooks docs/runbooks"
    )


def test_every_runbook_has_a_fault_class() -> None:
    assert {page.stem for page in RUNBOOKS.glob("*.md")} == {*FAULTS, *OWN_ALERTS}


def test_the_command_writes_a_runbook_for_each_fault_class(tmp_path: Path) -> None:
    result = CliRunner().invoke(runbooks, [str(tmp_path)], standalone_mode=False)
    assert result.return_value == 0 and len(list(tmp_path.glob("*.md"))) == len(
        {*FAULTS, *OWN_ALERTS}
    )


@pytest.mark.parametrize("number", range(1, 177))
def test_every_xid_has_a_consistent_entry(number: int) -> None:
    code = CodeBook().xid(number)
    assert code.code == number and code.meaning and code.source and code.fault in FAULTS
    if code.decisive:
        assert code.role == "root" and RESPONSES.index(code.response) >= RESPONSES.index("drain")
    if code.role in ("app", "secondary", "info", "injected"):
        assert RESPONSES.index(code.response) <= RESPONSES.index("watch")


def test_an_unknown_xid_is_not_fatal() -> None:
    code = CodeBook().xid(999)
    assert (code.role, code.response) == ("info", "watch")


def read(line: str):
    signal = parse_xid(line) if line.startswith("NVRM") else parse_sxid(line)
    assert signal is not None
    return read_code(signal, CodeBook())


@pytest.mark.parametrize(
    ("text", "role", "response"),
    [
        (
            "154, GPU recovery action changed from 0x0 (None) to 0x2 (Node Reboot Required)",
            "verdict",
            "restart",
        ),
        (
            "154, GPU recovery action changed from 0x2 (Node Reboot Required) to 0x0 (None)",
            "verdict",
            "ignore",
        ),
        (
            "154, GPU recovery action changed from 0x0 (None) to 0x5 (Recover IMEX Domain)",
            "verdict",
            "page",
        ),
        (
            "149, NETIR_LINK_EVT  Fatal   XC0 i0 Link 09 (0x02600000 0x0 0x0 0x0 0x0 0x0)",
            "info",
            "ignore",
        ),  # reason 38
        (
            "149, NETIR_LINK_EVT  Fatal   XC0 i0 Link 09 (0x00200000 0x0 0x0 0x0 0x0 0x0)",
            "root",
            "restart",
        ),  # reason 2: cable
        (
            "149, NETIR_LINK_EVT  Fatal   XC0 i0 Link 09 (0x00f00000 0x0 0x0 0x0 0x0 0x0)",
            "root",
            "page",
        ),  # reason 15: software
        (
            "149, NETIR_LINK_EVT  Fatal   XC0 i1 Link 09 (0x00200000 0x0 0x0 0x0 0x0 0x0)",
            "injected",
            "ignore",
        ),
        (
            "145, RLW_REMAP Nonfatal XC1 i0 Link 10 (0x00000004 0x00000040 0x0 0x0 0x0 0x0)",
            "info",
            "ignore",
        ),
        (
            "74, NVLink: fatal error detected on link 3(0x100, 0x0, 0x0, 0x0, 0x0, 0x0, 0x0)",
            "root",
            "restart",
        ),
        (
            "74, NVLink: fatal error detected on link 3(0x200000, 0x0, 0x0, 0x0, 0x0, 0x0, 0x0)",
            "root",
            "drain",
        ),
        (
            "74, NVLink: fatal error detected on link 3(0x0, 0x0, 0x0, 0x10000, 0x0, 0x0, 0x0)",
            "secondary",
            "page",
        ),
        (
            "74, NVLink: fatal error detected on link 3(0x0, 0x0, 0x0, 0x0, 0x100000, 0x0, 0x0)",
            "info",
            "ignore",
        ),
    ],
)
def test_the_text_of_an_xid_line_changes_the_response(text: str, role: str, response: str) -> None:
    reading = read(f"NVRM: Xid (PCI:0000:3b:00): {text}")
    assert (reading.role, reading.response) == (role, response)


@pytest.mark.parametrize(
    ("text", "response"),
    [
        ("20034, Fatal, Link 46 LTSSM Fault Up", "restart"),
        ("20034, Non-fatal, Link 46 LTSSM Fault Up", "ignore"),
        ("23001, Fatal, buffer overflow, instance=1, chiplet=2", "restart"),
        ("12028, Non-fatal, Link 1 egress non-posted PRIV error", "ignore"),
        ("12028, Fatal, Link 1 egress non-posted PRIV error", "restart"),
        ("31999, Fatal, Link 1 something new", "restart"),
        ("31999, something new", "ignore"),
    ],
)
def test_the_severity_of_an_sxid_line_changes_the_response(text: str, response: str) -> None:
    assert read(f"nvidia-nvswitch3: SXid (PCI:0000:c5:00.0): {text}").response == response


def test_an_override_changes_an_entry_and_gives_its_reason() -> None:
    codes = CodeBook(
        CatalogueSection(xid={"63": CodeOverride(response="drain", why="the provider's advice")})
    )
    assert codes.xid(63).response == "drain" and codes.xid(63).overridden == "the provider's advice"
    assert CodeBook().xid(63).response == "watch"


@pytest.mark.parametrize(
    ("code", "fault"), [("7900", None), ("seventy", None), ("79", "gpu.nonsense")]
)
def test_an_override_of_an_unknown_code_or_class_is_rejected(code: str, fault: str | None) -> None:
    with pytest.raises(ValueError, match=f"xid.{code}"):
        CatalogueSection(xid={code: CodeOverride(fault=fault)})


def test_the_parser_and_the_catalogue_have_the_same_completion_statuses() -> None:
    for number, status in IB_STATUS.items():
        found = find_library_error(f"status={number}")
        assert found is not None, number
        assert status.name in found.name or "others" in found.name, (status.name, found.name)
        by_name = find_library_error(f"status={status.name}({number})")
        assert by_name is not None and number in by_name.numbers


def test_every_nccl_error_has_a_fault_class_and_advice() -> None:
    assert all(entry.fault in FAULTS and entry.advice for entry in library_errors())


def call(*words: str) -> dict:
    result = CliRunner().invoke(explain, [*words, "--json"], standalone_mode=False)
    assert result.return_value == 0, result.exception
    return json.loads(result.output)


def test_explain_shows_codes_fault_classes_and_messages() -> None:
    assert call("xid", "79")["decisive"] is True and call("xid", "79")["repair"] == "reboot_node"
    assert call("sxid", "12028")["response"] == "ignore"
    assert call("gpu.nvlink")["culprit"] == "link" and call("gpu.nvlink")["first_commands"]
    assert call("nccl", "status=12")["fault"] == "link.errors"
    assert call("nccl", "IBV_WC_WR_FLUSH_ERR(5)")["response"] == "ignore"
    for words in (("xid", "79"), ("gpu.nvlink",), ("nccl", "status=12")):
        assert "source" in CliRunner().invoke(explain, words, standalone_mode=False).output


@pytest.mark.parametrize(
    "words", [("xid", "many"), ("xid",), ("sxid", "-1"), ("xid", "9" * 9), ("xid", "-", "3x")]
)
def test_explain_rejects_an_invalid_number_with_one_line(words: tuple[str, ...]) -> None:
    result = CliRunner().invoke(explain, ["--", *words], standalone_mode=False)
    assert isinstance(result.exception, InputError) and len(str(result.exception).splitlines()) == 1


@pytest.mark.parametrize(
    ("spelt", "what"),
    [
        ("XID79", "xid 79"),
        ("Xid-79", "xid 79"),
        ("xid: 79", "xid 79"),
        ("xid error 79", "xid 79"),
        ("xid_79", "xid 79"),
        ("SXid12028", "sxid 12028"),
        ("sxid #12028", "sxid 12028"),
        ("GPU.NVLink", "gpu.nvlink"),
        ("NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus.", "xid 79"),
        (
            "nvidia-nvswitch0: SXid (PCI:0000:89:00.0): 12028, Non-fatal, Link 12 egress",
            "sxid 12028",
        ),
        ("ncclRemoteError", "nccl ncclRemoteError"),
        ("NCCL status=12", "nccl IBV_WC_RETRY_EXC_ERR"),
        (
            "Watchdog caught collective operation timeout: WorkNCCL(SeqNum=3",
            "nccl Watchdog caught collective operation timeout",
        ),
    ],
)
def test_explain_accepts_different_spellings_and_log_lines(spelt: str, what: str) -> None:
    assert call(spelt)["what"] == what
    assert call(*spelt.split())["what"] == what


@pytest.mark.parametrize(
    ("text", "near"),
    [
        ("xid 9999", "xid 99"),
        ("sxid 1202", "sxid 12028"),
        ("gpu.nvlnk", "gpu.nvlink"),
        ("NVLink", "gpu.nvlink"),
        ("hang", "job.hang"),
        ("nccl timeout", 'nccl "watchdog caught collective"'),
        ("nccl time-out", 'nccl "watchdog caught collective"'),
        ("oom", "job.oom"),
        ("79", "xid 79"),
        ("12", 'nccl "status=12"'),
        ("gpu fell off the bus", "gpu.fallen_off_bus"),
    ],
)
def test_explain_suggests_similar_entries_and_exits_with_1(text: str, near: str) -> None:
    result = CliRunner().invoke(explain, [text, "--json"], standalone_mode=False)
    answer = json.loads(result.output)
    assert (
        result.return_value == 1
        and answer["unknown"] == text
        and near in [entry["say"] for entry in answer["near"]]
    ), answer
    shown = CliRunner().invoke(explain, [text], standalone_mode=False)
    assert shown.return_value == 1 and f"outrider explain {near} " in shown.output
    status = CliRunner().invoke(explain, [*near.replace('"', "").split()], standalone_mode=False)
    assert status.return_value == 0, near  # suggestions are valid arguments


@pytest.mark.parametrize("text", ["nccl frobnicate", "a song", "gpu.zzzzzz", "?", "sxid 1"])
def test_explain_without_a_similar_entry_exits_with_1(text: str) -> None:
    result = CliRunner().invoke(explain, [text], standalone_mode=False)
    assert result.return_value == 1 and "has no entry for" in result.output

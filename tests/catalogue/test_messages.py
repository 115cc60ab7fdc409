"""Every entry of the catalogue of messages with its examples, and the entries of a site."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from detectors.inspect.command import inspect
from outrider.base.errors import InputError
from outrider.catalogue import FAULTS
from outrider.catalogue.message_book import MESSAGES, KnownMessage, MessageBook, MessageEntry
from outrider.cli.explain.command import explain
from outrider.parsers.kernel.kernel_log import KernelLog, relevant_lines
from outrider.parsers.training.scanner import Scanner

SCANNER = Scanner()


def entry_of(text: str, like: KnownMessage) -> KnownMessage | None:
    """Return the entry of a text's last line, by the way that the lines of its log take."""
    if like.log == "job" and like.forms != ("last_words",):
        records = dict(SCANNER.feed(text.encode()))
        record = records.get(text.count("\n"))
        return record and record.entry
    if like.log == "kernel" and like.role == "cause":
        lines = relevant_lines(f"[900.0] {text}".encode(), 1)
        signal = next((KernelLog().feed(line) for _, line in lines), None)
        if signal and like.forms:
            match = MESSAGES.find("kernel", text, signal.data["event"])
            return match and match.message
        return signal and MESSAGES.named(signal.data.get("name", ""))
    if like.log in ("outcome", "job"):
        arguments = ["--json", "--kind", "train_log", "-"]
        done = CliRunner().invoke(inspect, arguments, input=text, standalone_mode=False)
        first = json.loads(done.stdout.partition("\n")[0] or "{}")
        return MESSAGES.named(first.get("data", {}).get("message", ""))
    found = MESSAGES.find(like.log, text)
    return found and found.message


@pytest.mark.parametrize("entry", MESSAGES.entries(), ids=lambda entry: entry.name)
def test_entry_is_complete_and_matches_its_examples_alone(entry: KnownMessage) -> None:
    assert entry.meaning and entry.source and entry.examples
    assert entry.literals or entry.forms or entry.log == "outcome"
    assert entry.role != "cause" or (entry.fault in FAULTS and entry.advice)
    assert MESSAGES.named(entry.name) is entry
    for text in entry.examples:
        assert entry_of(text, entry) is entry, text
    for text in entry.not_examples:
        assert entry_of(text, entry) is not entry, text


@pytest.mark.slow
def test_order_of_the_files_decides_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    entries = {
        log: tuple(sorted(MESSAGES.of(log), key=lambda entry: entry.file, reverse=True))
        for log in ("job", "service")
    }
    backwards = MessageBook()
    monkeypatch.setattr(backwards, "of", entries.get)
    text = "\n".join(line for entry in MESSAGES.of("job") for line in entry.examples).encode()
    assert Scanner(book=backwards).feed(text) == SCANNER.feed(text)


def test_entry_wins_only_over_entries_of_other_files() -> None:
    for entry in MESSAGES.entries():
        for other in map(MESSAGES.named, entry.wins_over):
            assert other is not None and other.file != entry.file, entry.name


def test_advice_names_the_tools_of_its_own_vendor_and_transport() -> None:
    for entry in MESSAGES.entries():
        advice = " ".join(entry.advice)
        if entry.name.startswith(("amd", "rocm", "rccl", "ascend", "npu", "hccl")):
            assert "nvidia" not in advice.lower() and "xid" not in advice.lower(), entry.name
        if entry.name.startswith(("rdma", "efa")):
            assert "SOCKET_IFNAME" not in advice, entry.name


SITE = """
[catalogue.message.scratch_lease]
literals = ["scratch lease expired"]
pattern = 'on (?P<node>\\w+)'
fault = "storage.hang"
response = "page"
meaning = "The lease of the scratch space has run out."
advice = ["Renew it on {node}."]

[catalogue.message.fan_tray]
log = "kernel"
literals = ["fan tray stopped"]
fault = "gpu.thermal"
meaning = "A fan tray has stopped."

[catalogue.message.license_noise]
literals = ["LicenseError"]
role = "harmless"

[catalogue.message.rank_killed]
advice = ["Ask for more memory."]

[catalogue.message.cuda_out_of_memory]
advice = ["Use the large partition."]
"""


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("[rank1]: scratch lease expired on n7", [("storage.hang", ["Renew it on n7."])]),
        ("[900.0] acme 0000:01:00.0: fan tray stopped", [("gpu.thermal", None)]),
        ("[rank1]: CUDA out of memory", [("job.oom", ["Use the large partition."])]),
        ("srun: error: n1: task 0: Killed", [("job.rank_exit", ["Ask for more memory."])]),
        ("step 1 loss 2.0\n[rank1]: LicenseError: none left", []),
    ],
)
def test_site_adds_and_changes_entries(tmp_path: Path, text: str, answer: list) -> None:
    (tmp_path / "site.toml").write_text(SITE)
    arguments = ["--json", "--config", str(tmp_path / "site.toml"), "-"]
    done = CliRunner().invoke(inspect, arguments, input=text, standalone_mode=False)
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert [(finding["fault"], finding["data"].get("advice")) for finding in found] == answer
    assert done.return_value == len(answer)


@pytest.mark.parametrize("words", ["scratch_lease", "scratch lease expired on n7"])
def test_explain_shows_the_entry_of_a_name_or_a_line(tmp_path: Path, words: str) -> None:
    (tmp_path / "site.toml").write_text(SITE)
    done = CliRunner().invoke(explain, ["--config", str(tmp_path / "site.toml"), words])
    assert "The lease of the scratch space" in done.stdout and "Renew it on the node" in done.stdout


CAUSE = {"literals": ("lease lost",), "fault": "job.oom", "meaning": "It is lost."}


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"advice": ("Wait.",)}, "needs `literals`"),
        (CAUSE | {"literals": ("404",)}, "three characters"),
        (CAUSE | {"fault": "job.bored"}, "unknown fault class"),
        (CAUSE | {"log": "outcome"}, "no rule has an outcome"),
        (CAUSE | {"meaning": None}, "needs `fault` and `meaning`"),
        (CAUSE | {"pattern": "("}, "not a regular expression"),
        (CAUSE | {"examples": ("lease found",)}, "does not match its example"),
        (CAUSE | {"not_examples": ("no lease lost",)}, "matches its counter-example"),
    ],
)
def test_unusable_entry_of_a_site_is_refused(fields: dict, problem: str) -> None:
    with pytest.raises(InputError, match=f"catalogue.message.own: .*{problem}"):
        MessageBook({"own": MessageEntry(**fields)})

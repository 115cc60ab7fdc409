"""The command `outrider inspect`: kinds, folders, gzip, standard input, exit status, bad input."""

import bz2
import gzip
import json
import lzma
import random
from collections.abc import Callable
from compression import zstd
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from support.in_process import outrider

from detectors.inspect.command import inspect
from detectors.inspect.input.kinds import KINDS, guess_kind
from detectors.inspect.input.sources import LINE_BYTES_MAX, Source
from detectors.inspect.output.terminal_text import _with_names
from outrider.catalogue import FAULTS
from outrider.signals import Subject

LOST = (
    "[  100.1] NVRM: Xid (PCI:0000:3b:00): 79, pid='<unknown>', name=<unknown>, GPU has fallen "
    "off the bus.\n"
)
PAGE = '# t=0\nDCGM_FI_DEV_ROW_REMAP_FAILURE{gpu="5",UUID="GPU-5",Hostname="n1"} 1\n'


def call(*arguments: str | Path, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(
        inspect, [str(argument) for argument in arguments], input=stdin, standalone_mode=False
    )


def run(*arguments: str | Path, stdin: bytes | None = None) -> tuple[int, list[dict], str]:
    """Return exit status, findings and standard error of the command."""
    done = outrider("inspect", *arguments, stdin=stdin)
    lines = done.stdout.splitlines()
    found = [json.loads(line) for line in lines] if "--json" in arguments else []
    return done.returncode, found, done.stderr


@pytest.fixture
def log(tmp_path: Path) -> Path:
    path = tmp_path / "kernel.log"
    path.write_text("[   99.0] an ordinary line\n" + LOST)
    return path


def test_json_output_has_the_documented_keys(log: Path) -> None:
    found = json.loads(call(log, "--json").output)
    assert list(found) == [
        "fault",
        "culprit",
        "subject",
        "layers",
        "decisive",
        "response",
        "repair",
        "xids",
        "evidence",
        "explanation",
        "state",
    ]
    assert found["fault"] == "gpu.fallen_off_bus" and found["subject"] == {"pci": "0000:3b:00"}
    assert found["xids"] == [{"xid": 79, "pci": "0000:3b:00", "root": True}]
    assert found["evidence"] == [{"line": 2, "text": LOST.strip()}] and found["state"] == "open"


def test_text_output_answers_in_the_order_of_the_questions(log: Path) -> None:
    answer = call(log).output
    first, *rest = answer.splitlines()
    assert first == "A GPU no longer answers on the PCIe bus: pci 0000:3b:00. Certain."
    places = [
        next(number for number, line in enumerate(rest) if word in line)
        for word in ("why", "line 2", "now", "lspci -s 0000:3b:00", "outrider explain")
    ]
    assert places == sorted(places)
    assert "reboot the node" in answer and "Xid 79" in answer


def test_an_uncertain_answer_says_what_would_settle_it(tmp_path: Path) -> None:
    path = tmp_path / "job.log"
    path.write_text("[rank3]: RuntimeError: CUDA error: uncorrectable ECC error encountered\n")
    answer = call(path).output
    assert "Likely." in answer.splitlines()[0] and "dmesg -x | outrider inspect" in answer


def test_exit_status_is_1_if_an_operator_is_needed(log: Path, tmp_path: Path) -> None:
    quiet = tmp_path / "quiet.log"
    quiet.write_text("[   99.0] an ordinary line\n")
    assert call(log).return_value == 1
    result = call(quiet)
    assert result.return_value == 0 and "No incident that needs action" in result.output


def test_ignored_findings_are_shown_with_all_only(tmp_path: Path) -> None:
    path = tmp_path / "kernel.log"
    path.write_text("[1.0] NVRM: Xid (PCI:0000:b9:00): 14, pid=3, name=inject, Ch 0\n")
    assert call(path, "--json").output == ""
    assert '"ignore"' in call(path, "--json", "--all").output


@pytest.mark.parametrize("module", [bz2, lzma])
def test_reads_packed_files(log: Path, tmp_path: Path, module: Any) -> None:
    packed = tmp_path / "kernel.packed"
    packed.write_bytes(module.compress(log.read_bytes()))
    assert json.loads(call(packed, "--json").output)["fault"] == "gpu.fallen_off_bus"


def test_reads_gzip_and_standard_input(log: Path, tmp_path: Path) -> None:
    packed = tmp_path / "kernel.log.gz"
    packed.write_bytes(gzip.compress(log.read_bytes()))
    assert json.loads(call(packed, "--json").output)["fault"] == "gpu.fallen_off_bus"
    for content in (log.read_bytes(), packed.read_bytes()):
        status, found, _ = run("-", "--json", stdin=content)
        assert status == 1 and found[0]["fault"] == "gpu.fallen_off_bus"


def test_reads_zstd(log: Path, tmp_path: Path) -> None:
    file = tmp_path / "kernel.log.zst"
    file.write_bytes(zstd.compress(log.read_bytes()))
    for path, stdin in ((file, None), ("-", file.read_bytes())):
        status, found, _ = run(path, "--json", stdin=stdin)
        assert status == 1 and found[0]["fault"] == "gpu.fallen_off_bus"


@pytest.mark.slow(quick=["gzip"])
@pytest.mark.parametrize(
    "pack", [gzip.compress, lzma.compress, zstd.compress], ids=["gzip", "xz", "zstd"]
)
def test_analyzes_what_a_cut_archive_still_holds(
    tmp_path: Path, pack: Callable[[bytes], bytes]
) -> None:
    noise = random.Random(1)
    rest = "".join(f"[{9 + n}.0] usb 1-1: {noise.random()}\n" for n in range(40_000)).encode()
    path = tmp_path / "kernel.packed"
    for first, expected in ((LOST.encode(), 1), (b"", 2)):
        path.write_bytes(pack(first + rest)[:-5000])
        status, found, message = run(path, "--json")
        assert (status, [finding["fault"] for finding in found]) == (
            expected,
            ["gpu.fallen_off_bus"] if first else [],
        )
        assert "is cut off or damaged" in message and len(message.splitlines()) == 1


def test_reads_folder_of_several_kinds_and_skips_other_files(log: Path, tmp_path: Path) -> None:
    (tmp_path / "page.prom").write_text(PAGE)
    (tmp_path / "picture").write_bytes(b"\x89PNG\r\n\x1a\n" + bytes(range(256)) * 10)
    (tmp_path / "damaged.gz").write_bytes(b"\x1f\x8bnot gzip at all")
    status, found, message = run(tmp_path, "--json")
    assert status == 1 and {finding["fault"] for finding in found} == {
        "gpu.fallen_off_bus",
        "gpu.row_remap_failed",
    }
    assert all("file" in finding["evidence"][0] for finding in found)
    assert [name in message for name in ("skipped", "picture", "damaged.gz")] == [True] * 3


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("empty", b"", "is empty"),
        ("blank", b"\n\n  \n", "is empty"),
        ("binary", bytes(range(256)) * 100, "is binary data"),
        ("cut.gz", gzip.compress(LOST.encode(), mtime=0)[:9], "damaged packed data"),
        ("notgz.gz", b"\x1f\x8bnot gzip at all", "damaged packed data"),
        ("chat", b"INFO good morning\nINFO good night\n", "no line that Outrider knows"),
        ("log.zst", b"\x28\xb5\x2f\xfd" + b"a" * 99, "damaged packed data"),
        ("cut.xz", lzma.compress(LOST.encode())[:20], "damaged packed data"),
        ("cut.bz2", b"BZh91AY&SY" + b"a" * 90, "damaged packed data"),
        ("logs.zip", b"PK\x03\x04" + b"a" * 90, "archive"),
        ("verse", b"roses are red\nviolets are blue\n", "not of a known kind"),
    ],
)
def test_unreadable_file_gives_one_line_and_exit_status_2(
    tmp_path: Path, name: str, content: bytes, says: str
) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    status, found, message = run(path, "--json")
    assert status == 2 and not found
    assert (
        says in message
        and name in message
        and len(message.splitlines()) == 1
        and "Traceback" not in message
    )


def test_missing_file_and_bad_context_give_one_line(log: Path, tmp_path: Path) -> None:
    status, _, message = run(tmp_path / "nowhere", "--json")
    assert status == 2 and "nowhere" in message and len(message.splitlines()) == 1
    for content in (
        "{",
        "[]",
        '{"ranks": {"x": 1}}',
        '{"inventory": 3}',
        '{"expected": 5}',
        '{"expected": {"gpus": "many"}}',
    ):
        context = tmp_path / "context.json"
        context.write_text(content)
        status, _, message = run(log, "--json", "--context", context)
        assert status == 2 and "context.json" in message and len(message.splitlines()) == 1, (
            content,
            message,
        )


def test_error_in_overrides_names_the_key(log: Path, tmp_path: Path) -> None:
    config = tmp_path / "site.toml"
    config.write_text('[catalogue.xid.79]\nresponse = "shout"\n')
    status, _, message = run(log, "--json", "--config", config)
    assert (
        status == 2
        and "catalogue" not in message.splitlines()[0].split(":")[0]
        and "shout" in message
    )
    config.write_text('[catalogue.xid.79]\nrespons = "page"\n')
    status, _, message = run(log, "--json", "--config", config)
    assert status == 2 and "respons" in message
    config.write_text('[catalogue.xid.7900]\nresponse = "page"\n')
    status, _, message = run(log, "--json", "--config", config)
    assert status == 2 and "7900" in message
    config.write_text('[catalogue.xid.79]\nresponse = "page"\n')
    status, found, _ = run(log, "--json", "--config", config)
    assert found[0]["response"] == "page"


GUESSES = {
    "kmsg": (
        LOST,
        "Mar 12 07:10:02 n1 kernel: [ 1.0] foo\n" * 3,
        "4,1227,437812449932,-;NVRM: foo\n",
        "[Thu Mar 12 07:10:02 2026] usb\n",
    ),
    "metrics": (PAGE, "# TYPE up gauge\nup 1\n"),
    "dump": (
        "==> n1 rank 0 pid 7 state D <==\nProcess 7: python\n",
        '{"rank": 0, "pg_config": {}, "pg_status": {}}\n',
    ),
    "trace": ('{"kind": "fleet", "nodes": []}\n',),
    "train_log": (
        "[rank5] 2026-11-03 04:04:11 loader: batch 8 not ready\n",
        " iteration  51204/ 190000 | lm loss: 2.01E+00 |\n",
    ),
}


@pytest.mark.parametrize(
    ("kind", "text"), [(kind, text) for kind, texts in GUESSES.items() for text in texts]
)
def test_guesses_kind_from_content(tmp_path: Path, kind: str, text: str) -> None:
    path = tmp_path / "file"
    path.write_text(text)
    assert guess_kind(Source(path)) == kind and kind in KINDS


def test_endless_line_does_not_fill_the_memory(tmp_path: Path) -> None:
    path = tmp_path / "long"
    path.write_bytes(b"x" * (2 * LINE_BYTES_MAX) + b"\n" + LOST.encode())
    lines = list(Source(path).lines())
    assert max(map(len, lines)) < 2 * LINE_BYTES_MAX and lines[-1] == LOST.strip()


def test_lines_do_not_depend_on_block_size(tmp_path: Path) -> None:
    wanted = [f"line {n} " + "é" * (n % 50) for n in range(60_000)]
    path = tmp_path / "many"
    path.write_text("\r\n".join(wanted), newline="")
    assert list(Source(path).lines()) == wanted


def test_reads_slow_pipe_to_its_end(tmp_path: Path) -> None:
    import os
    import threading

    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)

    def write() -> None:
        with pipe.open("wb", buffering=0) as out:
            for byte in b"[   99.0] an ordinary line\n" + LOST.encode():
                out.write(bytes([byte]))

    writer = threading.Thread(target=write)
    writer.start()
    found = json.loads(call(pipe, "--json").output)
    writer.join()
    assert found["fault"] == "gpu.fallen_off_bus" and found["evidence"][0]["line"] == 2


def test_no_command_keeps_the_placeholder_of_a_known_node() -> None:
    commands = "\n".join(line for fault in FAULTS.values() for line in fault.first_commands)
    named = _with_names(commands, Subject(node="n2"))
    assert "n2-bmc" in named and "NODE-" not in named and " NODE " not in named


@pytest.mark.parametrize("address", ["http://127.0.0.1:9090", "https://127.0.0.1/prometheus"])
def test_an_address_as_a_file_names_the_option(address: str) -> None:
    status, _, error = run(address)
    assert status == 2
    assert "--prometheus URL" in error

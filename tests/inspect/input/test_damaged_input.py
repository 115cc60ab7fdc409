"""Mixed, damaged and exported files, and folders of many ranks: no fault is lost."""

import gzip
import io
import json
import sys
from collections.abc import Callable
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from detectors.inspect.command import inspect
from detectors.inspect.input import sources
from outrider.base.command_line.escapes import make_visible, visible_output
from outrider.base.command_line.terminal import progress_bar

BOOT = "[1.000000] usb 1-1: new high-speed USB device number 2 using xhci_hcd\n" * 1000
LOST = "[100.000000] NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus.\n"
PAGE = "# t=0\n" + 'DCGM_FI_DEV_GPU_UTIL{gpu="5",Hostname="n1"} 1\n' * 20
TRACEBACK = "Traceback (most recent call last):\n  File \"t.py\", line 3, in f\nKeyError: 'a'\n"
ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered\n"
OOM = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 3.12 GiB.\n"
FULL = "OSError: [Errno 28] No space left on device\n"
WAIT = (
    "[Rank {rank}] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=2, "
    "OpType=ALLREDUCE, Timeout(ms)=600000) ran for 600060 milliseconds before timing out.\n"
)
TIME = "2026-03-08T20:00:00.000000000Z"


def call(*arguments: str | Path, text: str | None = None) -> Result:
    return CliRunner().invoke(
        inspect, list(map(str, arguments)), text, catch_exceptions=False, standalone_mode=False
    )


def findings(*files: str | Path, text: str | None = None) -> list[dict]:
    return [json.loads(line) for line in call("--json", *files, text=text).stdout.splitlines()]


def behind(prefix: str, text: str) -> str:
    return "".join(prefix + line for line in text.splitlines(keepends=True))


@pytest.mark.parametrize(
    ("text", "fault", "line"),
    [
        (BOOT + TRACEBACK + BOOT, "job.app_error", 1003),
        (PAGE + LOST, "gpu.fallen_off_bus", 22),
        (PAGE + "[rank1]: " + OOM, "job.oom", 22),
        ('{"rank": 0, "pg_status": {}}\n' + LOST, "gpu.fallen_off_bus", 2),
        ("\0" * 600 + LOST, "gpu.fallen_off_bus", 1),
    ],
    ids=["dmesg and job", "page and dmesg", "page and job", "dump and dmesg", "NULs"],
)
def test_finds_the_fault_in_a_mixed_file(text: str, fault: str, line: int) -> None:
    (found,) = findings("-", text=text)
    assert (found["fault"], found["evidence"][0]["line"]) == (fault, line)


@pytest.mark.parametrize("prefix", ["Mar  3 10:00:00 n1 updater[7]: ", " " * 31])
def test_traceback_of_a_service_is_not_a_jobs(prefix: str) -> None:
    journal = behind("Mar  3 10:00:00 n1 kernel: ", BOOT) + behind(prefix, TRACEBACK)
    assert call("-", text=journal).return_value == 0


@pytest.mark.parametrize(
    "make",
    [
        lambda path: path.symlink_to("gone"),
        lambda path: path.write_bytes(gzip.compress(LOST.encode())[:12]),
    ],
)
def test_folder_with_an_unreadable_file_is_not_healthy(
    tmp_path: Path, make: Callable[[Path], None]
) -> None:
    (tmp_path / "good").write_text(BOOT)
    make(tmp_path / "bad.log")
    result = call(tmp_path)
    assert result.return_value == 2
    assert "bad.log" in result.stderr and "No incident" not in result.stdout


@pytest.mark.parametrize("content", [bytes(range(256)), b"\x80\x02}"], ids=["binary", "cut dump"])
def test_bad_file_does_not_hide_the_others(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "bad.log").write_bytes(content)
    result = call("--json", "-", tmp_path / "bad.log", text=LOST)
    assert "gpu.fallen_off_bus" in result.stdout and result.stderr.count("bad.log") == 1


def test_endless_line_gives_one_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "LINE_BYTES_MAX", 1 << 20)
    result = call("-", text="x " * (1 << 20))
    (line,) = result.stderr.splitlines()
    assert result.return_value == 2 and "line of more than 1 MiB" in line


@pytest.mark.parametrize("prefix", [f"{TIME} ", f"{TIME} n1/job ", "job.log:12:", "    12\t"])
def test_reads_a_traceback_behind_a_prefix(prefix: str) -> None:
    assert [finding["culprit"] for finding in findings("-", text=behind(prefix, TRACEBACK))] == [
        "app"
    ]


def test_reads_exports_in_one_line() -> None:
    lines = [f"step {n} | loss {3 - n / 1000 if n < 1500 else 'nan'}" for n in range(1510)]
    values = [[str((1773000000 + n) * 10**9), line] for n, line in enumerate(lines)]
    for export in (
        {"data": {"result": [{"stream": {}, "values": values[::-1]}]}},
        {"status": "success", "data": {"resultType": "streams", "result": [{"values": values}]}},
        {"events": [{"timestamp": 1773000000000, "message": line} for line in lines]},
    ):
        (found,) = findings("-", text=json.dumps(export))
        assert (found["fault"], found["response"]) == ("job.loss_nan", "page")


def test_joins_partial_lines_of_each_stream() -> None:
    text = behind(f"{TIME} ", f"stderr P {ECC[:32]}\nstdout F other\nstderr F {ECC[32:]}")
    assert [finding["fault"] for finding in findings("-", text=text)] == ["gpu.ecc_contained"]


@pytest.mark.parametrize(
    ("ends", "ranks", "says"),
    [
        ({2: ECC, 7: ECC}, [2], "same error is on rank 7."),
        ({2: "[n1] " + ECC, 7: "[n2] " + ECC}, [2, 7], "ECC"),
        ({2: OOM, 5: ECC, 7: FULL}, [5, 2, 7], "ECC"),
        ({2: ECC + OOM, 5: WAIT + FULL, 7: TRACEBACK}, [2], "ECC"),
        (dict.fromkeys(range(10), OOM), [0], "7, 8 and 1 more"),
        ({7: ""}, [7], "alone printed no time-out"),
    ],
)
def test_groups_ranks_by_cause(
    tmp_path: Path, ends: dict[int, str], ranks: list[int], says: str
) -> None:
    for rank in range(10):
        end = ends.get(rank, WAIT).format(rank=rank)
        (tmp_path / f"rank_{rank}.log").write_text("step 1 | loss 3.0\n" + end)
    found = findings(tmp_path)
    assert [finding["subject"]["rank"] for finding in found] == ranks
    assert says in found[0]["explanation"]


def test_only_the_progress_bar_controls_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = io.StringIO()
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with visible_output(), progress_bar():
        sys.stderr.write("\x1bc\n")
    assert "\x1b[?25l" in screen.getvalue() and "\\x1bc" in screen.getvalue()


def test_styles_of_tables_pass_but_not_concealed_text() -> None:
    assert make_visible("\x1b[3m\x1b[1;31m\x1b[1;8m") == "\x1b[3m\x1b[1;31m\\x1b[1;8m"


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_click_cannot_write_past_the_escaping(
    monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    screen = io.BytesIO()
    monkeypatch.setattr(sys, "stderr", io.TextIOWrapper(screen, encoding, write_through=True))
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with visible_output(), progress_bar():
        click.echo("\x1b]0;title\x07", err=True)
    assert b"title" in screen.getvalue() and b"\x1b]" not in screen.getvalue()


@pytest.mark.parametrize(
    "text",
    [PAGE + OOM, "step 1 | loss 3.0\n" + "." * 20_000 + OOM, PAGE * 99 + LOST + BOOT * 21],
    ids=["bare exception", "end of a long line", "too many lines"],
)
def test_hidden_fault_is_no_success(text: str) -> None:
    assert call("-", text=text).return_value in (1, 2)


@pytest.mark.parametrize("name", ["lora_rank16_trace_{}", "rank_{}_step_7"])
def test_rank_is_the_number_that_differs_between_dumps(tmp_path: Path, name: str) -> None:
    for rank in range(4):
        status = {"last_enqueued_collective": 5 - (rank == 2), "last_completed_collective": 4}
        (tmp_path / name.format(rank)).write_text(json.dumps({"pg_status": {"0": status}}))
    assert [finding["subject"]["rank"] for finding in findings(tmp_path)] == [2]


CLOSED = (
    "[rank0]: RuntimeError: [gloo/transport/tcp/pair.cc:5] Connection closed by peer [10.0.0.2]:7\n"
)


@pytest.mark.parametrize("late_steps", [0, 20])
@pytest.mark.parametrize(
    ("error", "code", "says"),
    [
        ("", -9, "SIGKILL"),
        ("", -11, "crashed"),
        ("[rank1]: KeyError: 'a'\n", 1, "KeyError"),
        ("what():  op.preamble.length <= op.nbytes. 9 vs 1\n", -6, "different collectives"),
    ],
)
def test_lost_connection_and_late_steps_hide_no_cause(
    error: str, code: int, says: str, late_steps: int
) -> None:
    late = "".join(f"step {2 + index} | loss {3 - index / 99}\n" for index in range(late_steps))
    end = f"failed (exitcode: {code}) local_rank: 1 (pid: 7) of binary: python\n"
    (found,) = findings("-", text=f"step 1 | loss 3.1\n{error}{late}{CLOSED}{end}")
    assert says in found["explanation"] and found["state"] == "open"


def test_first_bad_step_is_the_lowest_of_all_ranks() -> None:
    text = "".join(
        f"[rank{rank}] step {step} loss {'nan' if step >= 6 - rank else 3 - step / 9}\n"
        for rank in (0, 1)
        for step in range(12)
    )
    assert "first at step 5" in findings("-", text=text)[0]["explanation"]

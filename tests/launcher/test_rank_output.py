"""The output of ranks on the console and in `--log-dir`."""

import io
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from support.exit_output import NANOBIND_LEAKS

from outrider.launcher import output
from outrider.launcher.output import RankOutput, last_lines


def show(
    monkeypatch: pytest.MonkeyPatch,
    folder: Path | None,
    text: bytes,
    on_first_write: Callable[[Path], object],
) -> list[bytes]:
    """Return what the console gets of a rank's text. Files are rotated at 100 bytes."""

    class Console(io.BytesIO):
        def write(self, data: bytes) -> int:
            if not self.tell():
                on_first_write(path)
            return super().write(data)

    console = Console()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(console))
    ranks = RankOutput(folder, 100, None, print)
    path, _ = ranks.add(0, 3, 1, alone=False, prefix="[rank3] ")
    path.write_bytes(text)
    ranks.close(lambda: False)
    return console.getvalue().splitlines()


@pytest.mark.parametrize("kept", [True, False])
def test_rotation_keeps_what_was_written_meanwhile(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kept: bool
) -> None:
    def append(path: Path) -> None:
        with path.open("ab") as file:
            file.write(b"late\n")

    lines = show(monkeypatch, tmp_path if kept else None, b"early\n" * 30, append)
    assert lines == [b"[rank3] early"] * 30 + [b"[rank3] late"]
    if kept:
        assert (tmp_path / "rank-3.attempt-1.out").read_bytes() == b""
        assert (tmp_path / "rank-3.attempt-1.out.1").read_bytes() == b"early\n" * 30 + b"late\n"


def test_slow_reader_gets_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "CONSOLE_SECONDS", 0.0)
    lines = show(monkeypatch, None, b"[rank3]: last\n", lambda _: threading.Event().wait(0.3))
    assert lines == [b"[rank3] last"]


def test_progress_bar_is_shown_while_it_runs_and_at_its_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(output, "CHUNK_BYTES", 4)
    assert show(monkeypatch, None, b"\r10%\r20%\r30%\n", str) == [b"[rank3] 10%", b"[rank3] 30%"]


def test_leaks_that_nanobind_reports_do_not_displace_a_ranks_last_lines(tmp_path: Path) -> None:
    (output := tmp_path / "out").write_text("step 7\n")
    (errors := tmp_path / "err").write_text(NANOBIND_LEAKS)
    assert last_lines((output, errors)) == ["step 7"]
    errors.write_text(f"KeyError: 'loss'\n{NANOBIND_LEAKS}")
    assert last_lines((output, errors)) == ["KeyError: 'loss'"]

"""Texts of other people do not control the terminal."""

from pathlib import Path

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from detectors.ledger.views import AuditView, IncidentView, StatusView, read_view
from outrider.base.command_line.escapes import make_visible
from outrider.cli.operators.terminal_output import print_audit, print_incident, print_status
from outrider.cli.shell import main


@pytest.mark.slow
@given(st.text())
def test_no_control_character_is_left(text: str) -> None:
    shown = make_visible(text)
    assert all(letter.isprintable() or letter in "\t\n\r" or ord(letter) > 0x9F for letter in shown)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("\x1b]0;title\x07", "\\x1b]0;title\\x07"),
        ("\x1b[2J", "\\x1b[2J"),
        ("\x9b2J", "\\x9b2J"),
        ("\x1b[8mhidden", "\\x1b[8mhidden"),
        ("good\rbad", "good\\rbad"),
        ("\x1b[31m\x1b[1mfault\x1b[0m\n\tx", "\x1b[31m\x1b[1mfault\x1b[0m\n\tx"),
    ],
)
def test_colours_stay_and_the_rest_is_written_out(text: str, shown: str) -> None:
    assert make_visible(text) == shown


def test_a_line_of_a_log_cannot_clear_the_screen(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = tmp_path / "\x1b[2Jkern.log"
    log.write_text("[1.0] NVRM: Xid (PCI:0000:3b:00): 79, GPU \x1b[2J\x9b2J has fallen off\n")
    with pytest.raises(SystemExit):
        main(["inspect", str(log)])
    output = capsys.readouterr()
    assert "79" in output.out
    assert not [harm for harm in ("\x1b[2J", "\x9b") if harm in output.out + output.err]


@pytest.mark.parametrize("width", [None, 40, 60, 80, 100, 140])
def test_tables_fit_a_terminal_and_lose_nothing(
    width: int | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TTY_COMPATIBLE", "1" if width else "0")
    monkeypatch.setenv("COLUMNS", str(width or 80))
    monkeypatch.setenv("TERM", "xterm")
    why = " ".join(f"word{number}" for number in range(40))
    print_audit(
        [AuditView(who="deliverer", what="delivery", type="job.restart.requested", why=why)]
    )
    printed = capsys.readouterr().out
    plain = click.unstyle(printed)
    assert {"deliverer", "job.restart.requested", *why.split()} <= set(plain.split())
    if width:
        assert max(map(len, plain.splitlines())) <= width
    else:
        assert why in printed and printed == plain


@pytest.mark.parametrize("text", ["x[/b]", "[conceal]x", "x\x1b[30m\nwarning: forged"])
def test_names_and_reasons_are_no_markup_colour_or_line(
    text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    print_audit([AuditView(who=text, what="ack", target=text, why=text)])
    job = {"attempt": 1, "ranks": 1}
    print_status(read_view(StatusView, {"jobs": {text: job}, "maintenance": [text]}))
    incident = {
        "history": [{"event": "ack", "reason": text}],
        "evidence": [{"text": text}],
        "actions": [{"error": text}],
    }
    print_incident(read_view(IncidentView, incident))
    shown = text.replace("\x1b", " ").replace("\n", " ")
    assert capsys.readouterr().out.count(shown) == 8

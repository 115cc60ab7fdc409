"""Commands to copy: every name stays one argument, and none is built anywhere else."""

import ast
import json
import os
import random
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.text import Text

from detectors.inspect.output.terminal_text import _with_names
from outrider.base.shell_commands import (
    COMMAND_IN_TEXT,
    fill_in,
    outrider_command,
    quote,
    without_characters,
)
from outrider.catalogue import FAULTS
from outrider.cli.operators import terminal_output
from outrider.cli.operators.commands import maintenance, restart
from outrider.incidents.outage_text import restart_advice
from outrider.model.refusals import ActionRefusal, RefusalKind
from outrider.signals import Subject

ROOT = Path(__file__).resolve().parents[2]
CONSOLE = ROOT / "dashboards/console/static"
_PIECES = [*" ;'\"`\\$*<>@&|#!~()[]{}\n\r\t\x1b\x7f\u00a0\u202e\u2028é节", "a", "-", "x2", "  "]
_RANDOM = random.Random(1)
NAMES = [
    *("llama", "sweep 3; echo MARK", "-x", "--help", "a, b", "$(echo MARK)", "`echo MARK`"),
    *("".join(_RANDOM.choices(_PIECES, k=_RANDOM.randint(1, 8))) for _ in range(300)),
]


def as_bash_reads(commands: list[str]) -> list[list[str]]:
    """Return the arguments of each command. `outrider` only prints them."""
    script = "outrider() { printf '%s\\0' \"$@\"; printf '\\1'; }\n" + "\n".join(commands)
    done = subprocess.run(["bash"], input=script.encode(), capture_output=True, timeout=60)
    assert done.stderr == b""
    return [os.fsdecode(output).split("\0")[:-1] for output in done.stdout.split(b"\1")[:-1]]


def test_a_shell_reads_each_name_as_it_was_also_with_escapes_for_a_chat() -> None:
    names = [*NAMES, "caf\udce9"]
    commands = [f"outrider {quote(name)}" for name in names]
    assert all(
        command.isprintable() and "`" not in command and "  " not in command for command in commands
    )
    escaped = [without_characters(command, "<@]") for command in commands]
    assert set("".join(escaped)).isdisjoint("<@]")
    assert as_bash_reads(commands) == as_bash_reads(escaped) == [[name] for name in names]


def test_the_advice_for_a_job_reaches_that_job() -> None:
    advice = [
        restart_advice(name, "", ActionRefusal(RefusalKind.MAINTENANCE, names=(name,)))
        for name in NAMES
    ]
    read = as_bash_reads(
        [command[1:-1] for text in advice for command in COMMAND_IN_TEXT.findall(text)]
    )
    for name, first, second in zip(NAMES, read[::2], read[1::2], strict=True):
        assert maintenance.make_context(first[0], first[1:]).params["name"] == name
        assert restart.make_context(second[0], second[1:]).params["job"] == name


def test_a_name_never_becomes_an_option_of_another_program() -> None:
    subject = Subject(node="-oProxyCommand=x", job="-j")
    assert _with_names("ssh NODE uptime", subject) == "ssh NODE uptime"
    assert _with_names("outrider restart JOB", subject) == "outrider restart -- -j"


def test_no_placeholder_of_the_catalogue_lies_within_quotes() -> None:
    commands = [line for fault in FAULTS.values() for line in fault.first_commands]
    quoted = " ".join(part for line in commands for part in re.findall(r"'[^']*'|\"[^\"]*\"", line))
    names = dict.fromkeys(("node", "gpu", "pci", "nic", "mount", "job"), "x")
    assert fill_in(quoted, names) == quoted


def test_a_terminal_does_not_break_a_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "20")
    command = outrider_command("restart", "reboot")
    terminal_output._print_whole(Text(command))
    assert command in capsys.readouterr().out


@pytest.mark.real
def test_the_console_builds_the_same_commands(tmp_path: Path) -> None:
    if not (browser := shutil.which("chromium")):
        pytest.skip("Chromium is not installed")
    cases = [
        (template, name) for template in ("outrider restart JOB", "sacct -j JOB") for name in NAMES
    ]
    script = (CONSOLE / "commands.js").read_text().replace("export ", "")
    data = json.dumps(cases).replace("<", "\\u003c")
    filled = f"{data}.map(([command, job]) => fillIn(command, {{ job }}))"
    shown = f"document.title = bytes(JSON.stringify({filled}))"
    (tmp_path / "page.html").write_text(f"<script>{script};{shown}</script>")
    options = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-background-networking"]
    words = [browser, *options, f"--user-data-dir={tmp_path}", "--dump-dom", tmp_path / "page.html"]
    page = subprocess.run(words, capture_output=True, text=True, timeout=120).stdout
    title = page.partition("<title>")[2].partition("</title>")[0]
    expected = [fill_in(command, {"job": name}) for command, name in cases]
    assert json.loads(bytes.fromhex(title.replace("\\x", ""))) == expected


#: A command of Outrider or of a scheduler, up to a value that is put into it.
_WITH_A_VALUE = re.compile(
    r"(?<![\w./-])(?:outrider (?!fence=)[a-z]+|scontrol (?:show|update)|kubectl [a-z]+|scancel|ssh)"
    r"(?: [-\w./]+)*[ =]['\"]?(?:\$?\{|%s)"
)
#: It suggests entries of the catalogue, whose names are written as arguments there.
_WITHOUT_NAMES = ROOT / "outrider/cli/explain/command.py"


def with_gaps(node: ast.AST) -> str:
    """Return the text of an expression, with `{}` for each value in it."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(with_gaps, parts))
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return with_gaps(left) + with_gaps(right)
    return "{}"


def built_by_hand(source: str) -> Iterator[str]:
    tree = ast.parse(source)
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if node not in docstrings and (found := _WITH_A_VALUE.search(with_gaps(node))):
            yield found[0]


@pytest.mark.parametrize(
    "source",
    [
        'x = f"run `outrider restart {job}`"',
        'x = "outrider maintenance --off --job " + job',
        "x = \"outrider release '{node}'\".format(node=node)",
        'x = "scontrol update NodeName=%s" % node',
    ],
)
def test_the_search_finds_a_command_that_is_built_by_hand(source: str) -> None:
    assert list(built_by_hand(source))


@pytest.mark.slow
def test_no_command_is_built_without_the_functions_that_quote() -> None:
    packages = ("alerts", "collectors", "dashboards", "detectors", "drills", "outrider")
    found = [
        (str(path.relative_to(ROOT)), command)
        for package in packages
        for path in (ROOT / package).rglob("*.py")
        if path != _WITHOUT_NAMES
        for command in built_by_hand(path.read_text())
    ]
    for path in CONSOLE.glob("*.js"):
        found += [(path.name, match) for match in _WITH_A_VALUE.findall(path.read_text())]
    assert found == [], "use outrider.base.shell_commands, or commands.js in the console"

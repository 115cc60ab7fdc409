"""The option --config of all commands, and commands without a configuration or ledger."""

import gzip
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import entry_points
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from outrider.base.command_line.options import DEFAULT_CONFIG
from outrider.cli.operators.up import write_starter
from outrider.cli.shell import main

POINTS = {point.name: point for point in entry_points(group="outrider.commands")}


def tree(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield a command and its subcommands, each with the words that call it."""
    yield name, command
    if isinstance(command, click.Group):
        for word, subcommand in sorted(command.commands.items()):
            yield from tree(f"{name} {word}", subcommand)


COMMANDS = dict(pair for name, point in sorted(POINTS.items()) for pair in tree(name, point.load()))
#: Commands without --config: they need nothing of a site.
WITHOUT_CONFIG = {
    "man",
    "reference",
    "configuration",
    "drill",
    "runbooks",
    "run",
    "check-resume",
    "outbox schema",
    "config init",
}
# Snapshots are found by their own folder (--root).
WITHOUT_CONFIG |= {name for name in COMMANDS if name.startswith("snapshots")}
#: Commands of a group: --config may also come before their name.
SUBCOMMANDS = {name for name in COMMANDS if " " in name} - WITHOUT_CONFIG
#: Command -> its option --config.
CONFIG_OPTIONS = {
    name: option
    for name, command in COMMANDS.items()
    for option in command.params
    if "--config" in option.opts
}
#: Commands that read the ledger's file or the journal.
LEDGER_COMMANDS = {
    "outbox": ["outbox"],
    "outbox gone": ["outbox", "gone"],
    "outbox retry": ["outbox", "retry", "--all"],
    "outbox enable": ["outbox", "enable", "t1"],
    "would-have": ["would-have"],
    "would-have json": ["would-have", "--json"],
    "export": ["export", "0123"],
    "journal": ["journal"],
}


def test_every_command_that_needs_the_site_has_the_option() -> None:
    assert COMMANDS.keys() - CONFIG_OPTIONS.keys() == WITHOUT_CONFIG


@pytest.mark.parametrize("name", sorted(CONFIG_OPTIONS.keys() - SUBCOMMANDS))
def test_option_then_environment_then_current_folder(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_configs: list[Path | None] = []
    probe = click.Command(
        name, params=[CONFIG_OPTIONS[name]], callback=lambda config: read_configs.append(config)
    )
    monkeypatch.chdir(tmp_path)

    def read(*arguments: str, **environment: str) -> Path | None:
        done = CliRunner(env=environment).invoke(probe, list(arguments), catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return read_configs[-1]

    assert read() is None
    (tmp_path / DEFAULT_CONFIG).touch()
    assert read() == Path(DEFAULT_CONFIG)
    assert read(OUTRIDER_CONFIG="env.toml") == Path("env.toml")
    assert read("--config", "option.toml", OUTRIDER_CONFIG="env.toml") == Path("option.toml")


@pytest.mark.parametrize("name", sorted(SUBCOMMANDS))
def test_config_may_come_before_or_after_a_subcommands_name(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_configs: list[Path | None] = []
    group_name, word = name.split()
    group = COMMANDS[group_name]
    assert isinstance(group, click.Group)
    probe = click.Command(
        word, params=[CONFIG_OPTIONS[name]], callback=lambda config: read_configs.append(config)
    )
    monkeypatch.setitem(group.commands, word, probe)
    monkeypatch.chdir(tmp_path)

    def read(*arguments: str, **environment: str) -> Path | None:
        done = CliRunner(env=environment).invoke(group, list(arguments), catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return read_configs[-1]

    assert read(word) is None
    assert read(word, OUTRIDER_CONFIG="env.toml") == Path("env.toml")
    option = ["--config", "option.toml"]
    for arguments in ([*option, word], [word, *option], ["--config", "other.toml", word, *option]):
        assert read(*arguments, OUTRIDER_CONFIG="env.toml") == Path("option.toml")


@pytest.mark.parametrize("words", ["--json gone", "--state dead retry --all", "--limit 3 schema"])
def test_rejects_a_group_option_that_the_subcommand_ignores(
    words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["outbox", *words.split()])
    output = capsys.readouterr()
    assert (ended.value.code, output.out, output.err.count("\n")) == (2, "", 1)
    assert words.split()[0] in output.err


@pytest.mark.parametrize("configured", [False, True], ids=["no configuration", "configuration"])
@pytest.mark.parametrize("command", LEDGER_COMMANDS)
def test_a_missing_ledger_is_one_line_and_is_not_created(
    command: str,
    configured: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    if configured:
        write_starter(tmp_path / DEFAULT_CONFIG)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(SystemExit) as ended:
        main(LEDGER_COMMANDS[command])
    output = capsys.readouterr()
    assert (ended.value.code, output.out, output.err.count("\n")) == (2, "", 1)
    expected = ["there is no ledger here", "no journal"] + (
        [] if configured else ["no outrider.toml"]
    )
    assert any(text in output.err for text in expected)
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(
    "words",
    [
        "doctor",
        "generate targets out",
        "deliver",
        "test",
        "journal",
        "witness --name w1",
        "status",
        "top --once",
        "incidents",
        "pause",
    ],
)
def test_a_missing_configuration_is_one_line_and_writes_nothing(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("OUTRIDER_CONFIG", raising=False)
    with pytest.raises(SystemExit) as ended:
        main(words.split())
    output = capsys.readouterr()
    assert (ended.value.code, output.out, output.err.count("\n")) == (2, "", 1)
    assert f"no {DEFAULT_CONFIG} here" in output.err
    assert list(tmp_path.iterdir()) == []


def test_a_closed_pipe_is_no_error(tmp_path: Path) -> None:
    """As in `outrider journal | head`."""
    write_starter(tmp_path / DEFAULT_CONFIG)
    signals = tmp_path / "outrider-state" / "w1" / "signals.jsonl.gz"
    signals.parent.mkdir(parents=True)
    line = '{"t":1.0,"kind":"step","node":"n1","job":"a","rank":0,"value":1,"to":["w1"]}\n'
    header = '{"kind":"fleet","nodes":[{"node":"n1"}],"witnesses":["w1"]}\n'
    more_than_a_pipe_holds = header + line * 20_000
    signals.write_bytes(gzip.compress(more_than_a_pipe_holds.encode()))
    command = [sys.executable, "-m", "outrider.cli.shell", "journal"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None and process.stderr is not None
        assert process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == b""


def test_alert_targets_can_be_tested_without_a_ledger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / DEFAULT_CONFIG).write_text(
        "[[alerts.targets]]\nname = 't1'\nurl = 'http://127.0.0.1:9/'\n"
    )
    with pytest.raises(SystemExit) as ended:
        main(["test"])
    assert ended.value.code == 1 and "t1" in capsys.readouterr().out
    assert [path.name for path in tmp_path.iterdir()] == [DEFAULT_CONFIG]


@pytest.mark.parametrize("words", ["--out fleet.toml", "--picture site.dot"])
def test_topology_reports_the_file_that_it_wrote(
    words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    write_starter(tmp_path / DEFAULT_CONFIG)
    with pytest.raises(SystemExit) as ended:
        main(["topology", *words.split()])
    output = capsys.readouterr()
    message = f"outrider: wrote {words.split()[1]}\n"
    assert (ended.value.code, output.out, output.err) == (0, "", message)


@pytest.mark.parametrize(
    "wrong", ["--push nowhere --token-file token", "--push http://127.0.0.1:9 --token-file none"]
)
def test_dashboards_are_not_written_if_they_cannot_be_sent(
    wrong: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_text("secret")
    with pytest.raises(SystemExit) as ended:
        main(["dashboards", "boards", *wrong.split(), "--dry-run"])
    assert ended.value.code == 2 and not (tmp_path / "boards").exists()


@pytest.mark.parametrize("words", [["nccl", "status=12"], ["xid", "79"], ["gpu.nvlink"]])
def test_an_explanation_prints_its_title_once(
    words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["explain", *words])
    title = capsys.readouterr().out.splitlines()[0].split("  ")
    assert len(title) == len(set(title)) and not (len(title) == 2 and title[0].endswith(title[1]))

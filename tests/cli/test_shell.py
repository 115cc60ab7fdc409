"""The `outrider` command: its help, and commands that packages register."""

from importlib.metadata import EntryPoint, entry_points
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from outrider.base.errors import OutriderError
from outrider.cli import shell
from outrider.cli.shell import GENERATORS, GROUPS, MORE, OTHER, main, outrider

SHOWN = [name for commands in GROUPS.values() for line in commands for name in line.split(", ")]


def help_text() -> str:
    return CliRunner().invoke(outrider, ["--help"]).output


def test_help_fits_a_terminal_of_80_by_24() -> None:
    lines = help_text().splitlines()
    assert len(lines) < 24, "the prompt needs a line too"
    assert max(map(len, lines)) <= 80


def test_every_registered_command_is_in_the_help() -> None:
    registered = {point.name for point in entry_points(group="outrider.commands")}
    assert sorted([*SHOWN, *MORE, *GENERATORS]) == sorted({*registered, "generate"})
    assert ", ".join(MORE) in help_text()
    assert OTHER not in help_text()


def test_the_commands_without_a_description_work(capsys: pytest.CaptureFixture[str]) -> None:
    for name in MORE:
        with pytest.raises(SystemExit) as ended:
            main([name, "--help"])
        assert ended.value.code == 0
        assert f"Usage: outrider {name}" in capsys.readouterr().out


def test_help_imports_no_command(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(name: str) -> None:
        raise AssertionError(f"{name} was imported")

    monkeypatch.setattr(shell, "load_command", load)
    assert "simulate" in help_text()


def test_commands_of_other_packages_are_listed_even_if_they_cannot_be_imported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    broken = EntryPoint("broken", "no_such_package.anywhere:command", "outrider.commands")
    foreign = EntryPoint("zebra", "outrider.cli.explain.command:explain", "outrider.commands")
    monkeypatch.setattr(shell, "find_entry_points", lambda: {"broken": broken, "zebra": foreign})
    text = help_text()
    assert OTHER in text and "zebra" in text
    assert "needs the package no_such_package" in text
    with pytest.raises(OutriderError, match="needs the package no_such_package"):
        outrider.get_command(click.Context(outrider), "broken")


def test_a_generator_runs_only_under_generate(tmp_path: Path) -> None:
    assert CliRunner().invoke(outrider, ["runbooks", str(tmp_path)]).exit_code == 2
    assert not any(tmp_path.iterdir())
    assert CliRunner().invoke(outrider, ["generate", "runbooks", str(tmp_path)]).exit_code == 0
    assert (tmp_path / "node.lost.md").exists()


@pytest.mark.parametrize("name", GENERATORS)
def test_generate_has_the_options_of_each_generator(name: str) -> None:
    (point,) = entry_points(group="outrider.commands", name=name)
    text = CliRunner().invoke(outrider, ["generate", name, "--help"]).output
    for parameter in point.load().params:
        if isinstance(parameter, click.Option):
            assert parameter.opts[0] in text


def test_a_generator_without_generate_gets_the_whole_command(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["rules", "out"])
    assert ended.value.code == 2
    assert "Did you mean 'generate rules'?" in capsys.readouterr().err


def test_generate_rejects_an_unknown_generator(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["generate", "nothing"])
    assert ended.value.code == 2
    assert capsys.readouterr().err == "outrider: No such command 'nothing'.\n"


@pytest.mark.parametrize("module", ["detectors.no_such_module", "json.no_such_module"])
def test_a_module_that_is_missing_inside_a_package_blames_no_installation(
    monkeypatch: pytest.MonkeyPatch, module: str
) -> None:
    broken = EntryPoint("broken", f"{module}:command", "outrider.commands")
    monkeypatch.setattr(shell, "find_entry_points", lambda: {"broken": broken})
    with pytest.raises(OutriderError, match=f"cannot be loaded: No module named '{module}'"):
        shell.load_command("broken")


def test_help_names_the_demo_and_the_manual() -> None:
    assert "outrider up --demo" in help_text()
    assert "docs/index.md" in help_text()


@pytest.mark.parametrize(
    ("arguments", "meant"),
    [(["stauts"], "status"), (["outbx", "gone"], "outbox"), (["generate", "rule"], "rules")],
)
def test_a_mistyped_command_gets_a_suggestion(
    capsys: pytest.CaptureFixture[str], arguments: list[str], meant: str
) -> None:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert ended.value.code == 2
    assert f"'{meant}'" in capsys.readouterr().err.partition("Did you mean")[2]

"""Rules for the source tree as a whole: imports, entry points and paths."""

import ast
import importlib
import io
import re
import subprocess
import sys
import threading
import tomllib
import warnings
from importlib.metadata import entry_points
from pathlib import Path

import pytest
from packaging.version import Version
from support.releases import last_release

from outrider import __version__
from outrider.cli.shell import GENERATORS, main

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def tracked_files(suffixes: set[str]) -> list[Path]:
    listed = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, timeout=60
    ).stdout.split("\0")
    paths = [ROOT / name for name in listed if name]
    return [path for path in paths if path.suffix in suffixes and path.is_file()]


def run_outrider(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "outrider.cli.shell", *arguments],
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.mark.parametrize("group", sorted(PROJECT["project"]["entry-points"]))
def test_entry_points_can_be_loaded(group: str) -> None:
    for point in entry_points(group=group):
        if point.dist is not None and point.dist.name == "outrider":
            assert point.load() is not None, point.value


@pytest.mark.parametrize("name", PROJECT["project"]["entry-points"]["outrider.commands"])
def test_commands_have_help_and_exit_with_two_on_an_unknown_option(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["generate", name] if name in GENERATORS else [name]
    with pytest.raises(SystemExit, match=r"^0$"):
        main([*words, "--help"])
    assert "Usage" in capsys.readouterr().out
    with pytest.raises(SystemExit, match=r"^2$"):
        main([*words, "--no-such"])
    assert len(capsys.readouterr().err.strip().splitlines()) == 1


def test_help_fits_one_screen() -> None:
    lines = run_outrider("--help").stdout.splitlines()
    assert len(lines) <= 24 and max(map(len, lines)) <= 80


def test_tree_contains_no_path_of_a_developers_machine() -> None:
    pattern = re.compile(r"/(?<![^\s\"'(=:]/)(work|home/[a-z]+|root)/")
    found = [
        f"{path.relative_to(ROOT)}:{number}"
        for path in tracked_files({".json", ".md", ".py", ".sh", ".toml", ".txt", ".yaml", ".yml"})
        for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1)
        if pattern.search(line)
    ]
    assert found == []


@pytest.mark.parametrize(
    "name", ["signals", "incidents", "model.fleet", "catalogue", "config", "protocol.wire"]
)
def test_public_modules_can_be_imported_first(name) -> None:
    done = subprocess.run(
        [sys.executable, "-c", f"import outrider.{name}"], capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    "name",
    [
        "deploy/helm/outrider/Chart.yaml",
        "deploy/helm/outrider/values.yaml",
        "docs/how-to/kubernetes.md",
    ],
)
def test_the_chart_and_its_page_have_the_packages_version(name) -> None:
    assert set(re.findall(r"[:\s\"](0\.\d+\.\d+)\b(?!\.)", (ROOT / name).read_text())) == {
        __version__
    }


def test_the_changelog_names_the_commit_of_the_last_release() -> None:
    version, _ = last_release((ROOT / "CHANGELOG.md").read_text())
    assert Version(version) <= Version(__version__)


def test_only_the_commit_of_a_release_may_upgrade_from_the_release_before() -> None:
    released = "## 0.9.0\n\n- A change.\n\n## 0.8.0\n\nThis release is commit 0123abcd.\n"
    assert last_release(released) == ("0.8.0", "0123abcd")
    with pytest.raises(ValueError, match=r"0\.9\.0"):
        last_release(f"## Unreleased\n\n{released}")


def attributes_set_in(node: ast.AST) -> set[str]:
    return {
        target.attr
        for target in ast.walk(node)
        if isinstance(target, ast.Attribute)
        and isinstance(target.ctx, ast.Store)
        and ast.unparse(target.value) == "self"
    }


@pytest.mark.xdist_group("frameworks")
def test_no_class_sets_a_private_attribute_of_a_foreign_base() -> None:
    """A release of Python or of a library may add one, as 3.14 added `Thread._context`."""
    packages = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    shared, bases = [], set()
    for path in (path for package in packages for path in (ROOT / package).rglob("*.py")):
        source = path.read_text()
        if not re.search(r"^class \w+\((?!NamedTuple|Protocol|msgspec)", source, re.MULTILINE):
            continue
        for node in ast.parse(source).body:
            if not (isinstance(node, ast.ClassDef) and node.bases):
                continue
            if not (own := {name for name in attributes_set_in(node) if name.startswith("_")}):
                continue
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            # transformers and what it loads warn of each other when they are imported.
            with warnings.catch_warnings(action="ignore" if "integrations" in module else "error"):
                kind = getattr(importlib.import_module(module), node.name)
            for base in kind.__mro__:
                if base.__module__.split(".")[0] not in packages:
                    bases.add(base)
                    names = {*vars(base), *getattr(base, "__static_attributes__", ())}
                    shared += [f"{module}.{node.name}.{name}" for name in own & names]
    assert shared == []
    assert io.RawIOBase in bases  # the search has found foreign bases
    assert threading.Thread not in bases


@pytest.mark.parametrize("version", [(3, 11, 2), (3, 14, 8)])
def test_an_older_python_is_told_so_in_one_line(version: tuple[int, ...]) -> None:
    source = (ROOT / "outrider/__init__.py").read_text()
    ast.parse(source, feature_version=(3, 8))
    code = f"import sys; sys.version_info = {version}; import outrider"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stderr.splitlines()[-1].startswith("ImportError: Outrider needs Python 3.15")

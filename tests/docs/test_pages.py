"""The references are complete and current, and what other pages name exists.

`make docs` checks the links between pages.
"""

import importlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from outrider.cli.explain.reference import all_commands, man, reference_documents
from outrider.cli.shell import find_entry_points
from outrider.config.site import read_config, section_types
from outrider.metrics import METRICS
from outrider.own_packages import PACKAGES

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
#: Pages with one example of configuration, from `docs/how-to`.
EXAMPLE_PAGES = [
    *("connect-slurm", "inspect", "opentelemetry", "other-tools", "prometheus", "repair"),
    *("schedulers", "topology", "witnesses", "../faq", "../reference/webhooks"),
]


def test_references_are_current_and_complete() -> None:
    pages = reference_documents()
    stale = [
        name for name, text in pages.items() if (DOCS / "reference" / name).read_text() != text
    ]
    assert not stale, "run: outrider generate reference docs/reference"
    headings = re.findall(r"(?m)^## outrider (?:generate )?(\S+)$", pages["commands.md"])
    assert set(find_entry_points()) <= set(headings)
    assert set(re.findall(r"\| `(\w+)`.* \| \S.* \|", pages["metrics.md"])) == set(METRICS)


def test_every_command_and_option_is_described() -> None:
    for command in all_commands():
        assert command.text, command.name
        assert [name for name, text in command.options if text[:1] in "["] == [], command.name


def test_every_command_has_a_manual_page(tmp_path: Path) -> None:
    assert CliRunner().invoke(man, [str(tmp_path)]).exit_code == 0
    assert r"\-\-burn\-in" in (tmp_path / "outrider-doctor.1").read_text()
    assert len(list(tmp_path.iterdir())) == len(list(all_commands()))


def test_documented_completion_works() -> None:
    (line,) = re.findall(r"eval .*bash_source.*", (DOCS / "how-to/terminal.md").read_text())
    typed = "COMP_WORDS=(outrider doctor --bu); COMP_CWORD=2"
    script = f"{line}; {typed}; _outrider_completion outrider; echo $COMPREPLY"
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    assert subprocess.check_output(["bash", "-c", script], env=path) == b"--burn-in\n"


def test_metrics_that_are_mapped_to_conventions_exist() -> None:
    named = set(re.findall(r"outrider_\w+", (DOCS / "how-to/opentelemetry.md").read_text()))
    assert named and named <= METRICS.keys()


@pytest.mark.parametrize("page", EXAMPLE_PAGES)
def test_examples_of_configuration_are_valid(page: str, tmp_path: Path) -> None:
    (block,) = re.findall(r"```toml\n(.*?)```", (DOCS / f"how-to/{page}.md").read_text(), re.S)
    (tmp_path / "site.toml").write_text(block)
    read_config(tmp_path / "site.toml")


def test_readme_is_short_and_its_links_lead_somewhere() -> None:
    text = (ROOT / "README.md").read_text()
    assert len(text.splitlines()) <= 150
    assert [
        link for link in re.findall(r"\]\(([^)#:]+)[)#]", text) if not (ROOT / link).exists()
    ] == []


def test_the_files_that_the_contributors_pages_name_exist() -> None:
    sources = [
        f"/{path.relative_to(ROOT)}"
        for folder in (*PACKAGES, "outrider", "testbed", "tests", "bench", "docs")
        for path in (ROOT / folder).rglob("*")
    ]
    text = "".join(page.read_text() for page in (ROOT / "contributing").glob("*.md"))
    named = set(re.findall(r"(?<![*\w/.-])\w[\w/]*\.(?:py|js|toml|sh)\b", text))
    named -= {path.name for path in ROOT.iterdir()}
    assert len(named) > 50
    assert {
        name for name in named if not any(path.endswith(f"/{name}") for path in sources)
    } == set()


def test_the_twenty_settings_exist() -> None:
    named = re.findall(r"(?m)^\| `\[(\w+)\] (\w+)`", (DOCS / "how-to/settings.md").read_text())
    sections = section_types()
    assert len(named) == 20
    assert [pair for pair in named if pair[1] not in sections[pair[0]].__struct_fields__] == []


def test_the_python_api_has_the_names_that_its_page_lists() -> None:
    rows = re.findall(
        r"(?m)^\| `([\w.]+)` \| (.*?) \|", (ROOT / "docs/reference/python.md").read_text()
    )
    assert len(rows) > 5
    for module, names in rows:
        for name in re.findall(r"`(\w+)`", names):
            assert hasattr(importlib.import_module(module), name), f"{module}.{name}"

"""The console's static files: complete, translated, no markup from data."""

import re
from pathlib import Path

import pytest

from dashboards.console import routes
from dashboards.console.feed import LETTERS
from dashboards.console.routes import StaticFiles, content_policy
from outrider.catalogue import FAULTS
from outrider.catalogue.entries import REPAIRS

STATIC = Path(routes.__file__).parent / "static"
OWN = sorted(STATIC.glob("*.js"))
#: Functions that turn text into markup or code, and external addresses.
BANNED = (
    "innerHTML",
    "outerHTML",
    "insertAdjacentHTML",
    "dangerouslySetInnerHTML",
    "document.write",
    "eval(",
    "new Function",
    "http://",
    "https://",
)
TRANSLATED = (STATIC / "zh.js").read_text(encoding="utf-8")


def test_every_text_has_chinese_translation() -> None:
    keys = {
        key.replace('\\"', '"')
        for path in OWN
        for key in re.findall(r'\bt\("((?:[^"\\]|\\.)*)"', path.read_text(encoding="utf-8"))
    }
    assert len(keys) > 150
    assert [key for key in sorted(keys) if f'"{key}":' not in TRANSLATED] == []


def test_every_fault_class_and_state_has_chinese_translation() -> None:
    assert [key for key in FAULTS if f'"{key}":' not in TRANSLATED] == []
    assert [state for state in LETTERS if f'"{state}":' not in TRANSLATED] == []


def test_page_and_terminal_use_same_words_for_repairs() -> None:
    script = (STATIC / "explanations.js").read_text()
    assert [key for key, text in REPAIRS.items() if f'{key}: "{text}"' not in script] == ["none"]


def test_page_and_witness_use_same_state_letters() -> None:
    table = re.search(r"LETTERS = \{(.*?)\}", (STATIC / "ui.js").read_text(), re.S)
    assert table is not None
    assert {name: letter for letter, name in re.findall(r'(\w): "(\w+)"', table[1])} == LETTERS


@pytest.mark.parametrize("path", OWN, ids=lambda path: path.name)
def test_scripts_create_no_markup_from_text_and_use_no_external_files(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    for banned in BANNED:
        assert banned not in text, banned


def test_index_loads_every_script_and_has_no_inline_script() -> None:
    text = (STATIC / "index.html").read_text()
    for path in OWN:
        assert f"static/@BUILD@/{path.name}" in text, path.name
    assert (
        re.findall(r"<script(?![^>]*src=)", text) == []
        and "<style" not in text
        and " style=" not in text
    )


def test_libraries_include_licences() -> None:
    for name in ("htm", "preact", "uplot"):
        assert len((STATIC / "vendor" / f"LICENSE.{name}.txt").read_text()) > 500


def test_content_policy_allows_only_own_files_and_witnesses() -> None:
    policy = content_policy(["http://10.0.0.1:7000"])
    assert (
        "unsafe" not in policy
        and "connect-src 'self' http://10.0.0.1:7000;" in policy
        and policy.startswith("default-src 'none'")
    )


def test_build_digest_is_reproducible() -> None:
    assert StaticFiles().build == StaticFiles().build

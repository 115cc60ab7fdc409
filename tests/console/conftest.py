"""Fixtures: a headless browser and a small site."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.browser import open_chromium

from testbed.console_site import ConsoleSite, fleet_of


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    """Return one browser for a file; its last page would go on asking a site that is gone."""
    browser = open_chromium()
    yield browser
    browser.quit()


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[ConsoleSite]:
    """Start a site with two witnesses that have received heartbeats of all nodes."""
    with ConsoleSite(tmp_path, fleet_of(40), witnesses=2) as made:
        made.send_heartbeats()
        yield made

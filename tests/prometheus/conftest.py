"""Three days of a small site in a real Prometheus, with each kind of fault and decoy once."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from testbed.prometheus_history.site import DECOYS, FAULTS, HOUR, Site, prometheus

#: 2026-03-04 00:00 UTC.
END = 1_772_582_400


@pytest.fixture(scope="session")
def past_site() -> Site:
    """Each kind has the node of its place in the lists; the last node is healthy."""
    kinds = [*FAULTS, *DECOYS]
    site = Site(len(kinds) + 1, days=3, step=120, end=END, gpus=4)
    site.outages.append((END - 8 * HOUR, END - 5 * HOUR))
    for node, kind in enumerate(kinds):
        site.plant(kind, node, site.start + 5 * HOUR + 1000 * node)
    site.plant("Xid 79", 0, site.start + 40 * HOUR)
    site.plant("Xid 79", 0, site.start + 50 * HOUR, part=2)
    return site


@pytest.fixture(scope="session")
def past_storage(past_site: Site, tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("prometheus") is None:
        pytest.skip("Prometheus is not installed")
    folder = tmp_path_factory.mktemp("storage")
    past_site.write(folder / "data")
    return folder


@pytest.fixture(scope="module")
def store_url(past_storage: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("prometheus")
    shutil.copytree(past_storage / "data", folder / "data")
    with prometheus(folder) as (url, _):
        yield url

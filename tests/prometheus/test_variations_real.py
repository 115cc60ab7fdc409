"""How a history is stored changes no incident, or the output says what was not seen.

`bench/prometheus_variations.py` runs a thousand such variations.
"""

import asyncio
import shutil
import time
from pathlib import Path

import pytest

from testbed.prometheus_history.stores import STORES
from testbed.prometheus_history.variations import Variation

pytestmark = pytest.mark.real


#: Partial answers without a machine's name, and without the temperature of a hot GPU.
LACKS_NAME, LACKS_TEMPERATURE = 1400, 1933


def yesterday() -> int:
    """Return a time within VictoriaMetrics' retention."""
    return int(time.time()) // 86_400 * 86_400 - 86_400


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "seeds"),
    [("prometheus", [*range(12), LACKS_TEMPERATURE]), ("victoria-metrics", [*range(12, 24)])],
)
def test_no_variation_invents_misplaces_or_hides_an_incident(
    tmp_path: Path, store: str, seeds: list[int]
) -> None:
    if shutil.which(store) is None:
        pytest.skip(f"{store} is not installed")
    end = yesterday()
    variations = [Variation(seed, end) for seed in seeds]
    rows = (row for variation in variations for row in variation.rows())
    with STORES[store](tmp_path, variations[0].site.times, rows) as url:
        results = [(variation, asyncio.run(variation.inspect(url))) for variation in variations]
    assert {
        str(variation): found for variation, past in results if (found := variation.problems(past))
    } == {}
    # Calling everything blind would pass the check above.
    assert sum(variation.count_found(past) for variation, past in results) >= 1.25 * len(variations)


def test_a_fault_of_a_machine_whose_name_was_left_out_is_listed_without_a_node(
    tmp_path: Path,
) -> None:
    if shutil.which("prometheus") is None:
        pytest.skip("prometheus is not installed")
    variation = Variation(LACKS_NAME, yesterday())
    with STORES["prometheus"](tmp_path, variation.site.times, variation.rows()) as url:
        history = asyncio.run(variation.inspect(url))
    assert not isinstance(history, str)
    assert variation.problems(history) == []
    (line,) = (text for text in history.unread if "metrics-ebfzz" in text)
    assert "gpu.thermal at " in line
    assert "(GPU-" in line
    assert "--node-label" in line

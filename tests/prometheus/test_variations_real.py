"""How a history is stored changes no incident, or the output says what was not seen.

`bench/prometheus_variations.py` runs a thousand such variations.
"""

import asyncio
import shutil
import time
from pathlib import Path

import pytest

from drills.prometheus_history.stores import STORES
from drills.prometheus_history.variations import Variation

pytestmark = pytest.mark.real


@pytest.mark.parametrize(
    ("store", "seeds"), [("prometheus", range(12)), ("victoria-metrics", range(12, 24))]
)
def test_no_variation_invents_misplaces_or_hides_an_incident(
    tmp_path: Path, store: str, seeds: range
) -> None:
    if shutil.which(store) is None:
        pytest.skip(f"{store} is not installed")
    end = int(time.time()) // 86_400 * 86_400 - 86_400  # within VictoriaMetrics' retention
    variations = [Variation(seed, end) for seed in seeds]
    rows = (row for variation in variations for row in variation.rows())
    with STORES[store](tmp_path, variations[0].site.times, rows) as url:
        results = [(one, asyncio.run(one.inspect(url))) for one in variations]
    assert {str(one): found for one, past in results if (found := one.problems(past))} == {}
    # Calling everything blind would pass the check above.
    assert sum(one.count_found(past) for one, past in results) >= 1.25 * len(variations)

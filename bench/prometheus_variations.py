"""`outrider inspect --prometheus` on known faults that are stored in many ways, in a real store.

    python bench/prometheus_variations.py --count 1000 --store victoria-metrics

Counts the variations with an invented incident, a wrong node or a fault that was missed silently.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path

from testbed.prometheus_history.stores import STORES
from testbed.prometheus_history.variations import Variation

#: Variations in one store.
BATCH = 25


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=50)
    parser.add_argument("--seed", type=int, default=0, help="of the first variation")
    parser.add_argument("--store", choices=sorted(STORES), default="prometheus")
    options = parser.parse_args()
    end = int(time.time()) // 86_400 * 86_400 - 86_400
    seeds = range(options.seed, options.seed + options.count)
    wrong = 0
    planted = 0
    found = 0
    for first in range(0, len(seeds), BATCH):
        batch = [Variation(seed, end) for seed in seeds[first : first + BATCH]]
        rows = (row for variation in batch for row in variation.rows())
        with (
            tempfile.TemporaryDirectory() as folder,
            STORES[options.store](Path(folder), batch[0].site.times, rows) as url,
        ):
            for variation in batch:
                history = asyncio.run(variation.inspect(url))
                planted += len(variation.site.planted)
                found += variation.count_found(history)
                if problems := variation.problems(history):
                    wrong += 1
                    print(variation, *problems, sep="\n    ", flush=True)
        print(f"{first + len(batch)} done, {wrong} wrong", file=sys.stderr, flush=True)
    print(f"{wrong} of {len(seeds)} variations are wrong on {options.store}")
    print(f"{found} of {planted} faults were found")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())

"""Count the alerts and restarts of generated healthy jobs that pause, with the default settings."""

import argparse
from collections import Counter

from testbed.hangs.pausing_job import PAUSES, play_healthy_job


def main() -> None:
    """Print a line for each kind of pause."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    total: Counter[tuple[str, str]] = Counter()
    for seed in range(options.seed, options.seed + options.jobs):
        counts = play_healthy_job(seed)
        total += counts
        total.update({(name, "repeated"): max(0, counts[name, "alerts"] - 1) for name in PAUSES})
    for name in PAUSES:
        columns = ("pauses", "alerts", "repeated", "restarts")
        print(f"{name}: " + ", ".join(f"{total[name, column]} {column}" for column in columns))


if __name__ == "__main__":
    main()

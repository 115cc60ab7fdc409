"""Play generated weeks in which most jobs are plain and share nodes, and list the violations."""

import argparse
import sys
import tempfile
from pathlib import Path

from drills.chaos.run import play_virtual
from drills.chaos.weeks import make_plain_week


def main() -> int:
    """Return 1 if any week has violated an invariant."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weeks", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    failed = 0
    for seed in range(options.seed, options.seed + options.weeks):
        with tempfile.TemporaryDirectory() as folder:
            violations = play_virtual(make_plain_week(seed), Path(folder)).violations
        if violations:
            failed += 1
            print(f"{seed}: {violations[0]}", flush=True)
    print(f"{failed} of {options.weeks} weeks have a violation")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())

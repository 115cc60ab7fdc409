"""Number of random examples of a test."""

import os

#: `make test-core` sets this to `few`: a quick check while the rules are edited.
FEW = os.environ.get("OUTRIDER_TEST_EXAMPLES") == "few"
#: With `all`, a test that takes its cases in turn takes every one each time.
ALL = os.environ.get("OUTRIDER_TEST_EXAMPLES") == "all"


def examples(count: int) -> int:
    """Return how many random examples a test runs: `count`, or a few in a quick run."""
    return min(count, 3) if FEW else count

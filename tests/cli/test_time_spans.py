"""Times after `--since` and `--until`."""

import pytest

from outrider.base.errors import InputError
from outrider.base.time_spans import moment

NOW = 1_800_000_000.0


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now", NOW),
        ("7d", NOW - 604_800),
        (" 1h 30m ", NOW - 5400),
        ("1.5h", NOW - 5400),
        ("99999w", 0),
        ("2026-03-01T02:30Z", 1_772_332_200),
        ("2026-03-01 04:30:00+02:00", 1_772_332_200),
    ],
)
def test_reads_spans_and_dates(text, expected):
    assert moment(text, NOW) == expected


@pytest.mark.parametrize("text", ["", "7", "1M", "-3d", "yesterday", "03/01/2026", "2026-13-01"])
def test_refuses_what_could_mean_two_things_or_nothing(text):
    with pytest.raises(InputError, match="is not a time"):
        moment(text, NOW)

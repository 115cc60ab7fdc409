"""Sizes, durations and dates as people read them."""

import time

import pytest

from outrider.base.units import date_text, duration_text, rfc3339_text, size_text, utc_text


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.00 kB"), (999.6e6, "999.60 MB"), (2e18, "2000.00 PB")],
)
def test_a_size_has_a_decimal_prefix_and_no_exponent(size_bytes, text):
    assert size_text(size_bytes) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(119, "119.0 s"), (120, "2.0 min"), (7200, "2.0 h"), (216_000, "2.5 d")]
)
def test_a_duration_has_the_largest_unit_that_fits_twice(seconds, text):
    assert duration_text(seconds) == text


def test_dates_are_in_utc_whatever_the_local_zone(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "XXX-8")
        time.tzset()
        texts = (date_text(61.9), utc_text(61.9, seconds=False), rfc3339_text(61.9))
    time.tzset()
    assert texts == ("1970-01-01 00:01:01", "1970-01-01 00:01 UTC", "1970-01-01T00:01:01Z")

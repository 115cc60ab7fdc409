"""The token bucket behind all rate limits."""

from outrider.base.token_bucket import TokenBucket


def test_a_burst_passes_at_once_and_then_the_rate_holds():
    bucket = TokenBucket(burst=3, refill=1, period_seconds=10, now=100.0)
    assert [bucket.take(1, 100.0) for _ in range(4)] == [True, True, True, False]
    assert bucket.seconds_until(1, 104.0) == 6.0
    # Refusals do not accumulate rounding errors that would delay the next token.
    assert [now for now in range(101, 131) if bucket.take(1, now)] == [110, 120, 130]


def test_a_long_pause_gives_no_more_than_the_burst():
    bucket = TokenBucket(burst=3, refill=2, now=0.0)
    assert bucket.seconds_until(1, 1000.0) == 0
    assert not bucket.take(4, 1000.0)
    assert bucket.take(3, 1000.0)
    assert bucket.available(1000.5) == 1
    assert bucket.seconds_until(3, 1000.5) == 1


def test_a_request_on_credit_delays_the_next_until_it_is_paid_or_refunded():
    bucket = TokenBucket(burst=10, refill=10, now=0.0)
    assert bucket.take_on_credit(30, 0.0)
    assert not bucket.take_on_credit(1, 2.0)
    assert bucket.take_on_credit(15, 2.5)
    bucket.refund(11)
    assert bucket.available(2.5) == 1
    assert bucket.take_on_credit(5, 2.5)

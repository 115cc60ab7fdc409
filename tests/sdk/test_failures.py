"""Detection of a stall, and what an exception says."""

import pytest

from outrider.sdk.watch.failures import StallDetector, describe_failure

MS = 1_000_000


def _stalled(now_ms, *, training=True, step=10, median_ms=100, count=5):
    return StallDetector(3.0, 2.0).stalled(
        now_ns=now_ms * MS,
        training=training,
        step=step,
        since_ns=0,
        durations=[median_ms * MS] * count,
    )


@pytest.mark.parametrize(
    ("case", "stalled"),
    [
        ({"now_ms": 1_999}, False),
        ({"now_ms": 2_001}, True),
        ({"now_ms": 2_001, "training": False}, False),
        ({"now_ms": 2_001, "count": 2}, False),
        ({"now_ms": 5_000, "median_ms": 2_000}, False),
        ({"now_ms": 6_001, "median_ms": 2_000}, True),
    ],
    ids=[
        "below-floor",
        "above-floor",
        "not-training",
        "no-median-yet",
        "slow-steps",
        "three-slow-steps",
    ],
)
def test_stall_is_three_median_steps_and_at_least_two_seconds(case, stalled):
    assert _stalled(**case) is stalled


RESET = (
    "[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:547] Read error [127.0.0.3]:40212: "
    "Connection reset by peer. This is typically caused by a remote worker hanging or bugs in the "
    "application."
)
CLOSED = "[x/gloo/transport/tcp/pair.cc:1] Connection closed by peer [::ffff:10.0.0.7]:99"
TIMED_OUT = "[x/gloo/y.cc:1] Timed out waiting 1800000ms for recv operation to complete"


@pytest.mark.parametrize(
    ("error", "library", "peer"),
    [
        (RuntimeError(RESET), "gloo", "127.0.0.3"),
        (RuntimeError(CLOSED), "gloo", "10.0.0.7"),
        (RuntimeError(TIMED_OUT), "gloo", None),
        (RuntimeError("NCCL error in: unhandled system error"), "nccl", None),
        (OSError("sendBytes failed on SocketImpl: Broken pipe"), "c10d", None),
        (RuntimeError("mat1 and mat2 shapes cannot be multiplied"), None, None),
        (ValueError("Connection reset by peer"), None, None),
    ],
    ids=["reset", "closed-v6", "timed-out", "nccl", "store", "shapes", "not-a-runtime-error"],
)
def test_describes_whether_a_collective_failed_and_which_peer_it_blames(error, library, peer):
    failure = describe_failure(error)
    assert (failure.library, failure.peer) == (library, peer)
    assert failure.communication == (library is not None)


@pytest.mark.parametrize(
    ("cause", "peer"), [("Connection closed by peer [10.0.0.7]:80", "10.0.0.7"), ("shapes", None)]
)
def test_finds_a_failed_collective_inside_the_error_of_a_pipeline_stage(cause, peer):
    error = RuntimeError("[Stage 1] failed to run forward")
    error.__cause__ = RuntimeError(cause)
    found = describe_failure(error)
    assert (found.communication, found.peer) == (bool(peer), peer)

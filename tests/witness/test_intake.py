"""Signals are taken once, and their times are converted to the witness's clock."""

import msgspec
import pytest

from detectors.witness.api.agents import SignalIntake
from outrider.protocol.wire import signal_id
from outrider.signals import Signal, encode_batch


def batch(*numbers: int, boot: str = "b1", t: float = 50.0) -> bytes:
    return encode_batch(
        [
            Signal(t=t, kind="xid", node="n1", value=79, id=signal_id("n1", boot, 1, number))
            for number in numbers
        ]
    )


def test_drops_a_repeated_signal() -> None:
    intake = SignalIntake(10)
    first, last = intake.decode(batch(1, 2), 100.0, 50.0, "b1")
    again, last_again = intake.decode(batch(1, 2, 3), 101.0, 51.0, "b1")
    assert (len(first), len(again)) == (2, 1)
    assert (last, last_again) == ("n1/b1/1/2", "n1/b1/1/3")
    assert intake.counts["duplicate"] == 2


def test_converts_times_to_the_witness_clock() -> None:
    signals, _ = SignalIntake(10).decode(batch(1, t=48.5), 100.0, 50.0, "b1")
    assert (signals[0].t, signals[0].data["observed_s"]) == (100.0, 98.5)


def test_a_signal_of_an_earlier_boot_is_older_than_everything() -> None:
    signals, _ = SignalIntake(10).decode(batch(1, boot="b0", t=90_000.0), 100.0, 50.0, "b1")
    assert signals[0].data["observed_s"] == 0.0


def test_a_senders_own_earlier_time_stays_earlier() -> None:
    body = encode_batch(
        [
            Signal(
                t=49.0,
                kind="xid",
                node="n1",
                data={"observed_s": 20.0},
                id=signal_id("n1", "b1", 1, 1),
            )
        ]
    )
    signals, _ = SignalIntake(10).decode(body, 100.0, 50.0, "b1")
    assert signals[0].data["observed_s"] == 70.0


def test_a_clock_that_runs_ahead_makes_no_signal_of_the_future() -> None:
    signals, _ = SignalIntake(10).decode(batch(1, t=60.0), 100.0, 50.0, "b1")
    assert signals[0].data["observed_s"] == 100.0


def test_a_node_that_invents_boots_does_not_displace_another() -> None:
    intake = SignalIntake(2)
    intake.decode(batch(1), 100.0, 50.0, "b1", "n1")
    for boot in map(str, range(99)):
        intake.decode(batch(1, boot=boot), 100.0, 50.0, boot, "n2")
    assert intake.decode(batch(1), 100.0, 50.0, "b1", "n1")[0] == []


def test_remembers_a_limited_number_of_senders() -> None:
    intake = SignalIntake(2)
    for boot in ("a", "b", "c"):
        intake.decode(batch(1, boot=boot), 100.0, 50.0, boot)
    signals, _ = intake.decode(batch(1, boot="c"), 100.0, 50.0, "c")
    assert signals == []
    signals, _ = intake.decode(batch(1, boot="a"), 100.0, 50.0, "a")
    assert len(signals) == 1


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        b"junk",
        msgspec.msgpack.encode([{"kind": "xid"}]),
        msgspec.msgpack.encode({"t": 1}),
    ],
)
def test_raises_for_a_body_that_is_not_a_batch(body: bytes) -> None:
    with pytest.raises(msgspec.MsgspecError):
        SignalIntake(10).decode(body, 100.0, None, None)

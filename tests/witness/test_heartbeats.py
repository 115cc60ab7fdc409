"""Datagrams become heartbeat signals; invalid ones are only counted."""

import socket
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from detectors.witness.service import HeartbeatReceiver
from drills.harness.settings import node_settings
from outrider.base.errors import OutriderError
from outrider.base.system.clock import ManualClock
from outrider.protocol.heartbeat_signals import as_signal
from outrider.protocol.wire import Heartbeat, pack_heartbeat
from testbed.stepped_witness import SteppedClock, SteppedWitness

KEY = b"k" * 32


class Pair:
    """A receiver and a socket that sends to it."""

    def __init__(self, clock: ManualClock) -> None:
        self.beats: list[Heartbeat] = []
        self.receiver = HeartbeatReceiver("127.0.0.1", 0, (KEY,), self.beats.extend, clock)
        self.sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.sender.connect(("127.0.0.1", self.receiver.port))

    def send(self, seq: int, key: bytes = KEY) -> None:
        self.sender.send(pack_heartbeat(Heartbeat(1, "n1", "b1", 1, seq, 5.0, 0.25), (key,)))


@pytest.fixture
def pair(clock: ManualClock) -> Iterator[Pair]:
    made = Pair(clock)
    yield made
    made.sender.close()
    made.receiver.close()


def test_turns_a_valid_heartbeat_into_a_signal(pair: Pair) -> None:
    pair.send(7)
    assert pair.receiver.read(256) == 1
    (signal,) = (as_signal(beat, 100.0) for beat in pair.beats)
    assert (signal.kind, signal.node, signal.t) == ("heartbeat", "n1", 100.0)
    assert signal.data == {"seq": 7, "start": 1, "boot": "b1", "sent_s": 5.0, "lag_s": 0.25}


def test_refuses_heartbeats_signed_with_another_key(pair: Pair) -> None:
    pair.send(1, key=b"x" * 32)
    pair.sender.send(b"")
    pair.sender.send(b"z" * 600)
    pair.receiver.read(256)
    assert pair.beats == []
    assert pair.receiver.refused == {"signature": 1, "size": 2}


def test_reads_up_to_a_limit_and_drains_everything(pair: Pair) -> None:
    for seq in range(20):
        pair.send(seq)
    assert pair.receiver.read(5) == 5
    assert pair.receiver.drain() == 15
    assert [beat.seq for beat in pair.beats] == list(range(20))


@pytest.mark.parametrize(("count", "seconds"), [(2, 0.1), (30, 0.05), (64, 0.02), (100, 0.01)])
def test_the_next_read_waits_the_longer_the_fewer_datagrams_came(
    pair: Pair, count: int, seconds: float
) -> None:
    loop = Mock(time=lambda: 0.0)
    for seq in range(count):
        pair.send(seq)
    pair.receiver._after_pause(loop, 0.01)
    assert (len(pair.beats), loop.call_at.call_args.args[0]) == (count, seconds)


def test_the_few_heartbeats_of_a_small_site_are_read_as_they_come(pair: Pair) -> None:
    loop = Mock(time=lambda: 0.0)
    for seq in range(5):
        pair.send(seq)
    pair.receiver._after_pause(loop, 0.1)
    assert len(pair.beats) == 5 and loop.add_reader.called and not loop.call_at.called


def test_reports_a_port_in_use_in_one_line(pair: Pair) -> None:
    with pytest.raises(
        OutriderError, match=rf"127\.0\.0\.1:{pair.receiver.port}/udp: Address already in use"
    ):
        HeartbeatReceiver("127.0.0.1", pair.receiver.port, (KEY,), lambda _: None, ManualClock())


async def test_counts_each_heartbeat_under_one_result(tmp_path: Path, pair: Pair) -> None:
    witness = SteppedWitness(tmp_path, node_settings("n1"), SteppedClock(), 10_000)
    async with witness.leading():
        for start, seq in ((2, 5), (2, 6), (2, 4), (1, 9)):
            pair.sender.send(pack_heartbeat(Heartbeat(1, "n1", "b1", start, seq, 0.0, 0.0), (KEY,)))
        pair.send(1, key=b"x" * 32)
        pair.receiver.read(256)
        witness.receiver = pair.receiver
        witness._on_heartbeats(pair.beats)
        readings = [x for x in witness._readings() if x[0] == "outrider_heartbeats_total"]
    counts = {result: value for _, (result,), value in readings}
    assert counts == {"good": 2, "late": 1, "replayed": 1, "forged": 1}

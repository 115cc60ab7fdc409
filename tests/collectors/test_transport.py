"""The connection to a witness: rejected signals are isolated and dropped, others are retried."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from support.launchers import SECONDS

from collectors.agent.uplink.spool import Spool
from collectors.agent.uplink.transport import WitnessLink
from outrider.config.witness import Member
from outrider.protocol.wire import Order
from outrider.signals import Signal, decode_batch
from testbed.fake_witness import FakeWitness

pytestmark = pytest.mark.real

KEY = b"k" * 32
TOKEN = "t" * 32


class Picky(FakeWitness):
    """Answers `status` to every batch that contains the signal with value 13."""

    status = 400

    def _receive_batch(self, body: bytes, headers: dict[str, str]) -> tuple[int, bytes]:
        if any(signal.value == 13 for signal in decode_batch(body)):
            return self.status, b""
        return super()._receive_batch(body, headers)


class Bench:
    def __init__(self, folder: Path, witness: FakeWitness, token: str = TOKEN) -> None:
        self.witness = witness
        self.orders = list[Order]()
        self.spool = Spool(folder, ("w1",), node="n1", boot="b", start=1, bytes_max=1 << 20)
        member = Member(
            name="w1", http_port=witness.http_port, heartbeat_port=witness.heartbeat_port
        )
        self.link = WitnessLink(
            node="n1",
            boot="b",
            member=member,
            token=token,
            spool=self.spool,
            wait_seconds=0.2,
            on_orders=lambda _, orders: self.orders.extend(orders),
        )

    def add(self, *values: int) -> None:
        for value in values:
            self.spool.add(Signal(t=float(value), kind="step", value=value))


@pytest.fixture
def benches(monkeypatch) -> Iterator[list[Bench]]:
    monkeypatch.setattr("collectors.agent.uplink.transport.BUSY_SECONDS", SECONDS)
    made: list[Bench] = []
    yield made
    for bench in made:
        bench.link.stop()
        bench.witness.close()


@pytest.mark.parametrize("status", [400, 413])
def test_isolates_and_drops_a_rejected_signal(
    benches: list[Bench], tmp_path: Path, status: int
) -> None:
    witness = Picky((KEY,), TOKEN)
    witness.status = status
    bench = Bench(tmp_path, witness)
    benches.append(bench)
    bench.add(*range(20))
    bench.link.start()
    witness.wait(lambda w: len(w.signals) == 19)
    assert [signal.value for signal in witness.signals] == [
        value for value in range(20) if value != 13
    ]
    assert bench.link.refused == 1


@pytest.mark.parametrize("status", [401, 429, 500, 503])
def test_retries_after_temporary_errors_without_loss(
    benches: list[Bench], tmp_path: Path, status: int
) -> None:
    witness = FakeWitness((KEY,), TOKEN)
    witness.refuse = status
    bench = Bench(tmp_path, witness)
    benches.append(bench)
    bench.add(1, 2, 3)
    bench.link.start()
    witness.wait(lambda _: bench.link.errors >= 2)
    assert not bench.link.up or witness.signals == []
    witness.refuse = 0
    witness.wait(lambda w: [signal.value for signal in w.signals] == [1, 2, 3])
    assert bench.link.refused == 0


def test_sends_node_boot_and_time_headers(benches: list[Bench], tmp_path: Path) -> None:
    bench = Bench(tmp_path, FakeWitness((KEY,), TOKEN))
    benches.append(bench)
    bench.add(1)
    bench.link.start()
    bench.witness.wait(lambda w: w.signals)
    assert bench.witness.headers["Outrider-Node"] == "n1"
    assert bench.witness.headers["Outrider-Boot"] == "b"
    assert float(bench.witness.headers["Outrider-Sent"]) > 0.0


def test_receives_orders_despite_invalid_answers(benches: list[Bench], tmp_path: Path) -> None:
    bench = Bench(tmp_path, FakeWitness((KEY,), TOKEN))
    benches.append(bench)
    real = bench.witness._next_orders
    answers = [b"{broken", msgspec.json.encode([{"number": "x"}])]
    bench.witness._next_orders = lambda after, wait: answers.pop() if answers else real(after, wait)  # type: ignore[method-assign]
    bench.witness.order(number=7, id="a", order="copy", job="j")
    bench.link.start()
    bench.witness.wait(lambda _: bench.orders)
    assert [order.id for order in bench.orders] == ["a"]
    assert bench.link.errors == 2


def test_sends_everything_in_order_whatever_fails(benches: list[Bench], tmp_path: Path) -> None:
    benches.append(bench := Bench(tmp_path, witness := Picky((KEY,), TOKEN)))
    bench.link.start()
    for value in range(61):
        witness.refuse = 503 if value == 24 else 0
        if value == 45:
            witness.stop()
            witness.start()
        kind = "step" if value % 10 else "xid"
        bench.spool.add(Signal(t=0.0, kind=kind, value=value), wake=False)
        bench.spool.wake_senders()
        if value not in (13, 24, 45):
            witness.first(kind, value=value)
    arrived = dict.fromkeys(signal.value for signal in witness.signals)
    assert list(arrived) == [value for value in range(61) if value != 13]

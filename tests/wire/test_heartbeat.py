"""Encoding of heartbeats, probes, orders and acknowledgements."""

from hashlib import blake2s

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outrider.protocol import wire

KEY = b"k" * 32
OTHER = b"o" * 32
BEAT = wire.Heartbeat(1, "n7", "0a1b2c3d", 4, 99, 123.5, 0.002)


def test_unpacks_a_heartbeat_as_it_was_packed() -> None:
    datagram = wire.pack_heartbeat(BEAT, (KEY,))
    assert wire.unpack_heartbeat(datagram, (KEY,)) == BEAT
    assert len(datagram) < 80


def test_heartbeat_format_is_the_contracts() -> None:
    """Other programs rely on the format: a MessagePack array, then 16 bytes."""
    body = wire.pack_heartbeat(BEAT, (KEY,))[:-16]
    assert msgspec.msgpack.decode(body) == [1, "n7", "0a1b2c3d", 4, 99, 123.5, 0.002, 0]


def test_reads_a_heartbeat_without_a_generation_as_agents_of_0_5_send_it() -> None:
    body = msgspec.msgpack.encode([1, "n7", "0a1b2c3d", 4, 99, 123.5, 0.002])
    tag = blake2s(body, key=KEY, digest_size=wire.TAG_BYTES).digest()
    assert wire.unpack_heartbeat(body + tag, (KEY,)) == BEAT


def test_accepts_old_and_new_key_during_rotation() -> None:
    datagram = wire.pack_heartbeat(BEAT, (OTHER,))
    assert wire.unpack_heartbeat(datagram, (KEY, OTHER)) == BEAT


@settings(deadline=None)
@given(position=st.integers(0, 200), flip=st.integers(1, 255))
def test_refuses_one_changed_byte(position: int, flip: int) -> None:
    datagram = bytearray(wire.pack_heartbeat(BEAT, (KEY,)))
    datagram[position % len(datagram)] ^= flip
    with pytest.raises(wire.WireError, match="signature"):
        wire.unpack_heartbeat(bytes(datagram), (KEY,))


@settings(deadline=None)
@given(st.binary(max_size=600))
def test_refuses_random_bytes_with_a_bounded_reason(junk: bytes) -> None:
    with pytest.raises(wire.WireError) as caught:
        wire.unpack_heartbeat(junk, (KEY,))
    assert caught.value.reason in ("size", "signature")


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"\xc1", "format"),
        (msgspec.msgpack.encode([1, "n7"]), "format"),
        (msgspec.msgpack.encode({"node": "n7"}), "format"),
        (msgspec.msgpack.encode([2, "n7", "b", 1, 1, 1.0, 0.0]), "version"),
    ],
    ids=["not MessagePack", "too short", "a map", "another version"],
)
def test_refuses_a_signed_datagram_of_another_format(body: bytes, reason: str) -> None:
    tag = wire.blake2s(body, key=KEY, digest_size=16).digest()
    with pytest.raises(wire.WireError, match=reason):
        wire.unpack_heartbeat(body + tag, (KEY,))


def test_answers_a_probe_with_its_nonce_and_ignores_the_rest() -> None:
    nonce = bytes(range(16))
    assert wire.probe_answer(wire.probe_question(nonce)) == b"OUTRIDER!" + nonce
    for wrong in (
        b"",
        b"OUTRIDER?",
        b"OUTRIDER?" + nonce[:15],
        b"OUTRIDER?" + nonce + b"x",
        b"OUTRIDER!" + nonce,
    ):
        assert wire.probe_answer(wrong) is None


def test_decodes_orders_and_acknowledgements_as_encoded() -> None:
    orders = [
        wire.Order(
            number=3,
            id="a",
            order="probe",
            node="n2",
            address="10.0.0.2",
            port=9471,
            closed_port=9479,
        ),
        wire.Order(
            number=4,
            id="b",
            order="publish",
            job="j",
            ranks=(0, 2),
            fence=7,
            incident="i",
            deadline_s=5.0,
        ),
    ]
    assert wire.decode_orders(wire.encode_orders(orders)) == orders
    assert wire.decode_acknowledgement(wire.encode_acknowledgement("n/b/1/9")) == "n/b/1/9"
    assert wire.decode_acknowledgement(wire.encode_acknowledgement(None)) is None


def test_signal_id_contains_its_number() -> None:
    assert wire.signal_number(wire.signal_id("n", "b", 1, 17)) == 17
    assert wire.signal_number(None) is None
    assert wire.signal_number("n/b/1/x") is None


def test_an_unknown_order_does_not_hide_the_others() -> None:
    body = (
        b'[{"number": 1, "id": "a", "order": "dance"}, {"number": 2, "id": "b", "order": "stop"}]'
    )
    assert [(numbered.number, numbered.order) for numbered in wire.decode_orders(body)] == [
        (1, "unknown"),
        (2, "stop"),
    ]

"""The port of an attempt's store stays free from its choice until rank 0 listens."""

import socket

import pytest

from outrider.launcher.store_port import StorePort


def test_only_the_newest_port_is_held():
    ports = StorePort()
    old, new = ports.reserve(), ports.reserve()
    with socket.socket() as other:
        with pytest.raises(OSError, match="in use"):
            other.bind(("", new))
        other.bind(("", old))


def test_the_store_of_pytorch_can_take_the_port():
    distributed = pytest.importorskip("torch.distributed")
    ports = StorePort()
    store = distributed.TCPStore("127.0.0.1", ports.reserve(), 1, True)
    store.set("key", "value")
    assert store.get("key") == b"value"

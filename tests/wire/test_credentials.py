"""Credentials of single nodes: what they prove, revocation, rotation of the key."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outrider.protocol import wire
from outrider.protocol.credentials import NodeCredential, NodeKeys, issue_credential

KEY, OTHER = b"k" * 32, b"o" * 32
OWN = issue_credential(KEY, "gpu-17", 1000)


def beat(node: str, generation: int) -> wire.Heartbeat:
    return wire.Heartbeat(1, node, "b", 1, 1, 1.0, 0.0, generation)


def test_a_token_proves_its_node_and_no_other() -> None:
    keys = NodeKeys((KEY,))
    assert keys.node_of(OWN.token) == "gpu-17"
    for changed in (
        OWN.token.replace("gpu-17", "gpu-18"),
        OWN.token.replace("1000", "1001"),
        OWN.token[:-1],
        issue_credential(OTHER, "gpu-17", 1000).token,
        "node.", "node.x", "node.1.", "node.\N{SUPERSCRIPT TWO}.a.b", "node." + "9" * 99 + ".a.b",
    ):  # fmt: skip
        assert keys.node_of(changed) is None


def test_a_node_signs_only_its_own_heartbeats() -> None:
    verify = NodeKeys((KEY,)).heartbeat_keys
    own = (OWN.heartbeat_key,)
    datagram = wire.pack_heartbeat(beat("gpu-17", 1000), own)
    assert wire.unpack_heartbeat(datagram, (), verify) == beat("gpu-17", 1000)
    for forged in (beat("gpu-18", 1000), beat("gpu-17", 1001), beat("gpu-17", 0)):
        with pytest.raises(wire.WireError, match="signature"):
            wire.unpack_heartbeat(wire.pack_heartbeat(forged, own), (), verify)


def test_a_revoked_credential_is_refused_and_a_later_one_is_not() -> None:
    keys = NodeKeys((KEY,))
    keys.set_revoked({"gpu-17": 1000})
    assert keys.node_of(OWN.token) is None
    assert keys.heartbeat_keys("gpu-17", 1000) == ()
    assert keys.node_of(issue_credential(KEY, "gpu-17", 1001).token) == "gpu-17"


def test_the_sites_key_is_rotated_without_a_gap() -> None:
    new = issue_credential(OTHER, "gpu-17", 2000)
    during = NodeKeys((OTHER, KEY))
    assert during.node_of(OWN.token) == during.node_of(new.token) == "gpu-17"
    assert NodeKeys((OTHER,)).node_of(OWN.token) is None


@given(st.text(min_size=1, max_size=64), st.integers(1, 2**59))
def test_any_name_can_have_a_credential(name: str, generation: int) -> None:
    try:
        credential = issue_credential(KEY, name, generation)
    except UnicodeEncodeError:
        return
    assert NodeCredential.from_line(credential.to_line()) == credential
    assert NodeKeys((KEY,)).node_of(credential.token) == name

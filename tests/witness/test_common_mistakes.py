"""Common mistakes are reported: another heartbeat key, a port in use."""

import socket

import pytest

from detectors.witness.service import FORGED_SECONDS, HeartbeatReceiver, Witness
from drills.harness.ports import free_port, free_ports
from outrider.base.errors import InputError
from outrider.base.system.clock import ManualClock
from outrider.cli.operators import up
from outrider.config.security import SecuritySection
from outrider.config.site import Config
from outrider.config.witness import Member, WitnessSection
from outrider.protocol.wire import Heartbeat, pack_heartbeat

KEY, OTHER = b"k" * 32, b"x" * 32
SECURITY = SecuritySection()


def test_warns_while_heartbeats_have_a_wrong_signature(
    witness: Witness, clock: ManualClock
) -> None:
    """Such a node seems silent; a counter alone would not explain it."""
    witness.clock = clock
    witness.receiver = receiver = HeartbeatReceiver(
        "127.0.0.1", 0, (KEY,), lambda signal: None, clock
    )
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        reported = []
        for key in (KEY, OTHER):
            sender.sendto(
                pack_heartbeat(Heartbeat(1, "n1", "b1", 1, 1, 5.0, 0.25), (key,)),
                ("127.0.0.1", receiver.port),
            )
            receiver.read(256)
            reported.append(
                [line for line in witness.warnings() if "heartbeat_key_file" in line.text]
            )
    receiver.close()
    assert [len(lines) for lines in reported] == [0, 1]
    clock.advance(FORGED_SECONDS)
    assert not [line for line in witness.warnings() if "heartbeat_key_file" in line.text]


@pytest.mark.parametrize(
    ("key", "kind"), [("http_port", socket.SOCK_STREAM), ("heartbeat_port", socket.SOCK_DGRAM)]
)
def test_up_reports_a_port_in_use_before_it_starts_anything(
    key: str, kind: socket.SocketKind
) -> None:
    """Witnesses of another `outrider up` would be taken for ours."""
    ports = {"http_port": free_port(), "heartbeat_port": free_port()}
    port = ports[key]
    with socket.socket(socket.AF_INET, kind) as other:
        other.bind(("127.0.0.1", port))
        if kind is socket.SOCK_STREAM:
            other.listen()
        config = Config(
            {
                "witness": WitnessSection(members=(Member(name="w1", **ports),)),
                "security": SECURITY,
            },
            None,
        )
        with pytest.raises(
            InputError,
            match=rf"witness.members\[0\].{key}: port {port} at 127.0.0.1: Address already in use",
        ):
            up.prepare(config)


def test_up_refuses_two_witnesses_on_one_port() -> None:
    http, *heartbeat_ports = free_ports(3)
    members = tuple(
        Member(name=f"w{place}", http_port=http, heartbeat_port=beat)
        for place, beat in enumerate(heartbeat_ports)
    )
    config = Config({"witness": WitnessSection(members=members), "security": SECURITY}, None)
    with pytest.raises(InputError, match=rf"members\[1\].http_port: port {http}"):
        up.prepare(config)

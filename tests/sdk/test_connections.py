"""The time-out of a rank's connections: off by default, and set on those made later as well."""

import os
import socket

import pytest

from outrider.sdk.watch.failures import VARIABLE, PeerTimeout, peer_timeout


@pytest.mark.parametrize(
    ("text", "seconds"), [("", 0), ("6", 6), ("2", 0), ("x", 0), ("-1", 0), ("99999", 0)]
)
def test_only_sensible_times_are_used(text: str, seconds: int) -> None:
    assert peer_timeout({VARIABLE: text}) == seconds


def test_sets_the_options_of_all_connections() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def timeouts(timeout: PeerTimeout, now: float) -> tuple[int, int]:
            with socket.create_connection(server.getsockname()) as connection:
                timeout.check(now)
                keep_alive = connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                return keep_alive, connection.getsockopt(
                    socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
                )

        assert timeouts(PeerTimeout({}), 0.0) == (0, 0)
        wanted = PeerTimeout({VARIABLE: "6"})
        assert timeouts(wanted, 0.0) == (1, 6000)
        assert timeouts(wanted, 1.0) == (0, 0), "not due yet"
        assert timeouts(wanted, 10.0) == (1, 6000)


def test_leaves_no_descriptor_open() -> None:
    before = len(os.listdir("/proc/self/fd"))
    PeerTimeout({"OUTRIDER_PEER_TIMEOUT": "3600"}).check(0.0)
    assert len(os.listdir("/proc/self/fd")) <= before

"""The SDK's connection to the agent."""

import asyncio
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from outrider.launcher.agent_link import AgentLink
from outrider.protocol.local_socket.rank import RankHello
from outrider.sdk.agent_connection import AgentConnection


@pytest.fixture
def shared() -> Iterator[Path]:
    """Return a folder like /dev/shm, where every user may write."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o1777)
        yield Path(name)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
@pytest.mark.parametrize(("owner", "trusted"), [(0, True), (65533, False), (65534, False)])
def test_sends_nothing_to_an_agent_of_another_user(shared: Path, owner: int, trusted: bool) -> None:
    """A user who creates the socket first would otherwise receive the training state."""
    path = str(shared / "agent.sock")
    with socket.socket(socket.AF_UNIX) as listener:
        os.seteuid(owner)
        try:
            listener.bind(path)
            listener.listen()
        finally:
            os.seteuid(0)
        connection = AgentConnection(
            path,
            hello=lambda: RankHello(job="j", slot=0, rank=0),
            reconnect_seconds=1.0,
            on_files=lambda files: None,
        )
        connection.poll(1.0)
        caller, _ = listener.accept()
        with caller:
            connection.reconnect()  # closes the old connection, so that reading ends
            assert bool(caller.recv(100)) is trusted
        if not trusted:
            with pytest.raises(OSError, match="belongs to user"):
                asyncio.run(asyncio.wait_for(AgentLink(path, print, print)._follow(), 120))

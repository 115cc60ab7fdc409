"""How a rank tells an agent that is late or restarting from one that is not there."""

import socket
from unittest.mock import Mock

import pytest

from outrider.base.rank_environment import AGENT_LOCK
from outrider.protocol.local_socket.rank import RankHello
from outrider.sdk.agent_connection import AgentConnection


def connection_to(path):
    return AgentConnection(
        str(path),
        hello=lambda: RankHello(job="j", slot=0, rank=0, copy_bytes=1),
        reconnect_seconds=1,
        on_files=Mock(),
    )


@pytest.mark.parametrize("is_queue_full", [False, True])
def test_an_agent_that_listens_is_late_however_long_it_takes(tmp_path, sdk_log, is_queue_full):
    with socket.socket(socket.AF_UNIX) as agent, socket.socket(socket.AF_UNIX) as other:
        agent.bind(str(tmp_path / "a"))
        agent.listen(0)
        if is_queue_full:
            other.connect(str(tmp_path / "a"))
        connection = connection_to(tmp_path / "a")
        for now in (0.0, 0.1, 3000.0, 3000.1):
            connection.poll(now)
            assert connection.silence == "late"
        assert not sdk_log()
    connection.poll(4000.0)
    assert connection.silence == "down", "it was killed"


@pytest.mark.parametrize(("files", "silence"), [([], None), ([AGENT_LOCK], "down")])
def test_without_a_socket_an_agent_is_down_only_if_it_has_run_here(tmp_path, files, silence):
    for name in files:
        (tmp_path / name).touch()
    connection = connection_to(tmp_path / "agent.sock")
    connection.poll(0.0)
    assert connection.silence == silence


def test_an_agent_that_turns_the_rank_away_is_not_waited_for(tmp_path):
    with socket.socket(socket.AF_UNIX) as agent:
        agent.bind(str(tmp_path / "a"))
        agent.listen()
        connection = connection_to(tmp_path / "a")
        connection.poll(0.0)
        with agent.accept()[0] as accepted:
            accepted.sendall(b'{"ok": false, "error": "ranks of another user run as job j"}\n')
            connection.poll(0.1)
    assert connection.silence is None

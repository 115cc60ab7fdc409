"""No decoder returns input that is nested beyond the limit."""

import ast
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from alerts.schedulers.base import SchedulerError
from alerts.schedulers.ranks import read_map
from alerts.schedulers.slurm_api import read_records
from collectors.agent.base.loop import EventLoop
from collectors.agent.jobs.local_socket import LocalSocketServer, decode_line
from collectors.provider import _parse_object
from collectors.runtime.types import CollectorError
from detectors.ledger.views import CouncilView, read_leader_state
from detectors.replay.trace import read_header, read_signals
from outrider.base.errors import InputError
from outrider.base.system.nesting import NESTING_MAX
from outrider.protocol import wire
from outrider.signals import Signal, decode_batch

DEEP = b"[" * 3000 + b"]" * 3000
SIGNAL = b'{"t": 1, "kind": "step", "data": {"a": ' + DEEP + b"}}"
BATCH = b"\x91\x83\xa1t\x01\xa4kind\xa4step\xa4data\x81\xa1a" + b"\x91" * 3000 + b"\x01"
ROOT = Path(__file__).resolve().parents[2]


def replay(line: bytes) -> Any:
    fleet = read_header(b'{"kind": "fleet", "nodes": [{"node": "n1"}]}', "trace")
    return list(read_signals([line], fleet, "trace"))


def heartbeat(_: bytes) -> Any:
    body = b"\x91" * 400 + b"\x01"
    return wire.unpack_heartbeat(
        body + wire.blake2s(body, key=b"k" * 32, digest_size=16).digest(), (b"k" * 32,)
    )


@pytest.mark.parametrize(
    ("decode", "errors"),
    [
        (lambda _: replay(SIGNAL), InputError),
        (lambda _: decode_batch(BATCH), wire.UNREADABLE),
        (heartbeat, wire.WireError),
        (lambda deep: read_records(deep.decode(), "jobs", "squeue"), SchedulerError),
        (lambda deep: _parse_object(deep.decode(), "events"), CollectorError),
    ],
    ids=["trace", "batch of signals", "heartbeat", "slurm", "cloud provider"],
)
def test_a_decoder_raises_the_error_that_its_caller_handles(
    decode: Callable[[bytes], Any], errors: Any
) -> None:
    with pytest.raises(errors):
        decode(DEEP)


def test_an_unknown_field_is_skipped_or_refused_however_deep_it_is() -> None:
    order = b'[{"number": 1, "id": "a", "order": "probe", "new": %b}]'
    assert wire.decode_orders(order % DEEP) == wire.decode_orders(order % b"0")
    with pytest.raises(wire.UNREADABLE):
        wire.decode_orders(order % (b"[" * 1_000_000))


def test_deeply_nested_files_do_not_crash_their_readers(tmp_path: Path) -> None:
    (tmp_path / "j.ranks.json").write_bytes(b'{"job": "j", "new": ' + DEEP + b"}")
    with pytest.raises(SchedulerError):
        read_map(tmp_path, "j")
    assert read_leader_state(b'{"new": ' + DEEP + b"}") == CouncilView()


class Unused:
    """An agent that must not be called."""

    def launcher_uid(self, pid: int) -> None:
        return None

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(name)


def test_agent_refuses_a_deeply_nested_line_and_reads_the_next(tmp_path: Path) -> None:
    loop = EventLoop([].append)
    server = LocalSocketServer(loop, tmp_path / "agent.sock", "n1", (), Unused())
    caller = socket.socket(socket.AF_UNIX)
    caller.connect(str(tmp_path / "agent.sock"))
    caller.settimeout(120.0)
    answers = b""
    try:
        server._accept()
        (inside,) = server._connections
        caller.sendall(
            b'{"event": {"kind": "phase", "data": {"a": ' + DEEP + b'}}}\n{"hello": "launcher"}\n'
        )
        for _ in range(20):
            inside.read()
            if answers.count(b"\n") == 2:
                break
            answers += caller.recv(65536)
        first, second = (msgspec.json.decode(line) for line in answers.splitlines())
        assert (first["ok"], second["ok"], server.bad_lines) == (False, True, 1)
    finally:
        caller.close()
        server.close()
        loop.close()


def test_a_witness_can_read_every_event_that_the_agent_accepts() -> None:
    def read_below(frames: int, batch: bytes) -> list[Signal]:
        return read_below(frames - 1, batch) if frames else decode_batch(batch)

    taken = 0
    for depth in range(1, 1000):
        try:
            line = (
                b'{"event": {"kind": "phase", "data": {"a": ' + b"[" * depth + b"]" * depth + b"}}}"
            )
            event = decode_line(line).event
        except wire.UNREADABLE:
            break
        assert event is not None
        batch = msgspec.msgpack.encode([Signal(t=1.0, kind="phase", data=event.data)])
        taken += len(read_below(100, batch))
    assert taken == NESTING_MAX - 1  # `data` is a level


@pytest.mark.parametrize("package", ["outrider", "collectors", "detectors", "alerts", "dashboards"])
def test_no_handler_catches_msgspec_errors_only(package: str) -> None:
    """`outrider.protocol.wire.UNREADABLE` has all errors that decoding may raise.

    To convert what is decoded already is another matter.
    """
    found = []
    for path in (ROOT / package).rglob("*.py"):
        source = path.read_text()
        for node in ast.walk(ast.parse(source)) if "MsgspecError" in source else ():
            if (
                isinstance(node, ast.ExceptHandler)
                and node.type is not None
                and "MsgspecError" in ast.unparse(node.type)
            ):
                found.append(f"{path.relative_to(ROOT)}:{node.lineno}")
    assert found == []

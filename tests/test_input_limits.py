"""Input beyond a limit is refused with that limit, within a cap on memory and processor time."""

import contextlib
import json
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from collectors.agent.base.loop import EventLoop
from collectors.agent.jobs import local_socket
from collectors.agent.jobs.local_socket import LINE_BYTES_MAX, LocalSocketServer
from detectors.witness.api.server import SMALL_BYTES_MAX, Refusal, small_body
from detectors.witness.intake.job_descriptions import TEXT_CHARS_MAX, BatchDecoder
from outrider.base.rank_environment import WORLD_MAX
from outrider.signals import NAME_CHARS_MAX, Signal, encode_batch

CAPPED = """
import pathlib, resource, sys
from detectors.witness.intake.job_descriptions import BatchDecoder
from outrider.config.site import read_config

used = int(pathlib.Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + (128 << 20),) * 2)
resource.setrlimit(resource.RLIMIT_CPU, (60, 60))
path = pathlib.Path(sys.argv[1])
try:
    read_config(path) if path.suffix == ".toml" else BatchDecoder().decode(path.read_bytes())
except Exception as error:
    print(error)
"""


def capped(path: Path, content: bytes) -> str:
    """Return why a site file or a batch of signals is refused."""
    path.write_bytes(content)
    return subprocess.check_output([sys.executable, "-c", CAPPED, path], text=True)


@pytest.mark.parametrize("form", ["k{}.{}a = 1\n", "[k{}.{}a]\n"])
@pytest.mark.parametrize("part", ["a.", '"a" . '])
def test_a_site_file_with_long_dotted_keys(tmp_path: Path, form: str, part: str) -> None:
    text = "[site]\n" + "".join(form.format(number, part * 990) for number in range(200))
    assert "site.toml:2: is too deeply nested" in capped(tmp_path / "site.toml", text.encode())


@pytest.mark.parametrize(
    ("job", "data", "limit"),
    [
        pytest.param("j" * 1_200_000, {}, NAME_CHARS_MAX, id="name"),
        pytest.param("j", {"launch": "7" * 2000}, NAME_CHARS_MAX, id="launch"),
        pytest.param("j", {"slots": [["n" * 5000, 0]]}, NAME_CHARS_MAX, id="node"),
        pytest.param("j", {"spares": ["n" * 2000]}, NAME_CHARS_MAX, id="spare"),
        pytest.param("j", {"owner": {"user": "u" * 2000}}, NAME_CHARS_MAX, id="owner"),
        pytest.param("j", {"spares": ["n"] * 400_000}, WORLD_MAX, id="spares"),
        pytest.param("j", {"slots": [["n", 0]] * 400_000}, WORLD_MAX, id="slots"),
        pytest.param("j", {"nodes": [["n", 1000]] * 400}, WORLD_MAX, id="nodes"),
    ],
)
def test_a_job_that_is_too_large(
    tmp_path: Path, job: str, data: dict[str, object], limit: int
) -> None:
    batch = encode_batch([Signal(t=0.0, kind="job", job=job, value=1, data=data)])
    assert f"at most {limit}" in capped(tmp_path / "batch", batch)


def test_a_long_text_is_cut_and_its_signal_kept() -> None:
    batch = encode_batch([Signal(t=0.0, kind="rank_error", text="x" * 1_000_000)])
    assert [signal.text for signal in BatchDecoder().decode(batch)] == ["x" * TEXT_CHARS_MAX]


@pytest.mark.parametrize(("size_bytes", "status"), [(SMALL_BYTES_MAX, 200), (3 << 20, 413)])
async def test_a_chunked_body(size_bytes: int, status: int) -> None:
    async def handle(request: web.Request) -> web.Response:
        try:
            return web.json_response(await small_body(request))
        except Refusal as refusal:
            return web.Response(status=refusal.status)

    async def chunks() -> AsyncIterator[bytes]:
        yield b"{" + b" " * (size_bytes - 2)
        yield b"}"

    application = web.Application(client_max_size=4 << 20)
    application.router.add_post("/", handle)
    async with TestClient(TestServer(application)) as client:
        assert (await client.post("/", data=chunks())).status == status


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[EventLoop]:
    with contextlib.closing(EventLoop(print)) as loop:
        server = LocalSocketServer(loop, tmp_path / "s", "n1", (), Mock())
        yield loop
        server.close()


def rejection(agent: EventLoop, path: Path, sent: bytes) -> str:
    """Send bytes, and return the first error that the agent answers with."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        client.setblocking(False)
        received = b""
        for _ in range(1000):
            with contextlib.suppress(OSError):
                sent = sent[client.send(sent[: 1 << 16]) :]
            agent.post(agent.stop)
            agent.run()  # one turn
            with contextlib.suppress(OSError):
                received += client.recv(1 << 16)
    answers = map(json.loads, received.splitlines())
    return next((answer["error"] for answer in answers if "error" in answer), "")


def test_the_agent_says_that_a_line_is_too_long(agent: EventLoop, tmp_path: Path) -> None:
    assert f"{LINE_BYTES_MAX} bytes" in rejection(agent, tmp_path / "s", b"x" * 2 * LINE_BYTES_MAX)


def test_the_agent_says_that_a_name_is_too_long(agent: EventLoop, tmp_path: Path) -> None:
    report = {"exit": {"job": "j" * 2000, "attempt": 1, "rank": 0, "code": 1}}
    lines = f'{{"hello": "launcher"}}\n{json.dumps(report)}\n'.encode()
    assert f"{NAME_CHARS_MAX} characters" in rejection(agent, tmp_path / "s", lines)


def test_the_agent_says_that_no_connection_is_left(
    agent: EventLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_socket, "CONNECTIONS_MAX", 0)
    assert "its share of 0 connections" in rejection(agent, tmp_path / "s", b"")

"""`outrider up` with real processes and sockets; nothing is left running."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from detectors.witness.api.client import Client
from detectors.witness.local_state.journal import merge
from drills.harness.ports import free_ports
from drills.harness.settings import watch_settings
from outrider.base.errors import InputError, OutriderError
from outrider.cli.operators.up import write_starter
from outrider.config.security import SecuritySection
from outrider.config.site import SiteSection, read_config
from outrider.config.witness import Member, WitnessSection
from outrider.protocol.wire import SENT_HEADER, signal_id
from outrider.signals import Signal, encode_batch

pytestmark = pytest.mark.real
SHELL = [sys.executable, "-m", "outrider.cli.shell"]


def write_site(folder: Path, ports: list[int], ledger: str = "") -> Path:
    members = [
        Member(
            name=f"w{index + 1}", http_port=ports[2 * index], heartbeat_port=ports[2 * index + 1]
        )
        for index in range(3)
    ]
    nodes = "".join(
        f'[[fleet.nodes]]\nnode = "{name}"\naddress = "127.0.0.1"\ngpus = 1\n'
        for name in ("n1", "n2", "n3")
    )
    path = folder / "site.toml"
    path.write_text(f"""
[site]
mode = "act"
[fleet]
spares = ["n3"]
{nodes}
{watch_settings(folder, members, ledger)}""")
    return path


async def until(what: Callable[[], Any], seconds: float = 180.0) -> Any:
    """Ask until the answer is true; a witness may not answer yet."""
    end = time.monotonic() + seconds
    while True:
        try:
            if answer := await asyncio.to_thread(what):
                return answer
        except OutriderError as error:
            if time.monotonic() > end:
                raise AssertionError(str(error)) from None
        assert time.monotonic() < end, "it did not come"
        await asyncio.sleep(0.05)


async def start_up(path: Path) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *SHELL,
        "up",
        "--config",
        str(path),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )


def children_of(pid: int) -> list[int]:
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


async def send(client: Client, path: Path, *signals: Signal) -> None:
    import urllib.request

    token = read_config(path).get(SecuritySection).agent_tokens()[0]
    for member in client._members:
        request = urllib.request.Request(
            f"{member.url}/v1/signals",
            data=encode_batch(list(signals)),
            headers={"Authorization": f"Bearer {token}", SENT_HEADER: str(time.monotonic())},
        )
        with await asyncio.to_thread(urllib.request.urlopen, request, None, 60.0) as answer:
            assert answer.status == 200


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["sqlite", "etcd"])
async def test_confirms_a_killed_rank_and_survives_the_death_of_the_leader(
    tmp_path: Path, backend: str, request: pytest.FixtureRequest
) -> None:
    etcd = request.getfixturevalue("etcd") if backend == "etcd" else ""
    path = write_site(
        tmp_path,
        free_ports(6),
        f'backend = "etcd"\nendpoints = ["{etcd}"]\nprefix = "/{tmp_path.name}/"' if etcd else "",
    )
    up = await start_up(path)
    try:
        client = Client(read_config(path))
        status = await until(lambda: (answered := client.get("/v1/status"))["leader"] and answered)
        await until(
            lambda: all(seen["up"] for seen in client.get("/v1/status")["witnesses"].values())
        )
        now = time.monotonic()
        job = Signal(
            t=now,
            kind="job",
            job="j1",
            node="n1",
            value=1,
            data={"slots": [["n1", 0], ["n2", 0]]},
            id=signal_id("n1", "b", 1, 1),
        )
        dead = Signal(
            t=now,
            kind="process_exit",
            job="j1",
            rank=1,
            node="n2",
            value=-9,
            data={"attempt": 1},
            id=signal_id("n1", "b", 1, 2),
        )
        await send(client, path, job, dead)
        found = await until(
            lambda: [
                incident
                for incident in client.get("/v1/incidents")
                if "confirmed" in incident["times"]
            ]
        )
        assert [(incident["fault"], incident["subject"]["rank"]) for incident in found] == [
            ("job.rank_exit", 1)
        ]
        whole = client.get(f"/v1/incidents/{found[0]['incident']}")
        assert {row["type"] for row in whole["actions"]} == {
            "incident.confirmed",
            "job.snapshot.requested",
            "job.restart.requested",
        }
        # The leader is killed: another one leads and knows the job and the incident.
        leader = status["leader"]
        assert up.pid is not None
        victims = [
            pid
            for pid in children_of(up.pid)
            if f"witness:{leader}" in Path(f"/proc/{pid}/cmdline").read_text().split("\0")
        ]
        os.kill(victims[0], signal.SIGKILL)
        # `up` starts the killed one again, which may lead again.
        await until(lambda: children_of(up.pid or 0) and victims[0] not in children_of(up.pid or 0))
        await until(
            lambda: all(seen["up"] for seen in client.get("/v1/status")["witnesses"].values())
        )
        await until(lambda: client.get("/v1/status")["leader"] is not None)
        answered = client.get("/v1/status")
        (line,) = answered["jobs"].values()
        heard, state = line.pop("heard_s"), line.pop("state")
        del line["began"], line["goodput"]  # they depend on the time that has passed
        assert line.pop("standstill")["gpus"] == 2  # no one has started it again
        assert line["lifecycle"] == line["condition"]["state"] in ("saving", "recovering", "failed")
        expected = {"name": "j1", "attempt": 1, "ranks": 2, "ended": None, "spares": []}
        assert {field: answered["jobs"]["j1"][field] for field in expected} == expected
        assert heard is None or heard <= time.monotonic() - now + 1.0
        assert state in ("restarting", "standing")
        assert found[0]["incident"] in [incident["incident"] for incident in answered["open"]]
    finally:
        children = children_of(up.pid)
        up.send_signal(signal.SIGINT)
        output, _ = await up.communicate()
    assert up.returncode == 0, output.decode()
    assert not [pid for pid in children if alive(pid)]
    assert "is started again" in output.decode()
    header = next(merge(tmp_path / "witness", ("w1", "w2", "w3")))
    assert json.loads(header)["kind"] == "fleet"


async def test_up_exits_with_status_2_if_a_port_is_in_use(tmp_path: Path) -> None:
    ports = free_ports(6)
    path = write_site(tmp_path, ports)
    with socket.socket() as busy:
        busy.bind(("127.0.0.1", ports[2]))
        busy.listen()
        up = await start_up(path)
        output, _ = await up.communicate()
    assert up.returncode == 2
    assert f"{path}: witness.members[1].http_port: port {ports[2]} at 127.0.0.1" in output.decode()
    assert "Traceback" not in output.decode()


@pytest.mark.slow
async def test_up_writes_a_configuration_if_there_is_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("outrider.cli.operators.up.HTTP_PORT", free_ports(3)[0])
    monkeypatch.setattr("outrider.cli.operators.up.HEARTBEAT_PORT", free_ports(3)[0])
    write_starter(tmp_path / "outrider.toml")
    config = read_config(tmp_path / "outrider.toml")
    assert [member.name for member in config.get(WitnessSection).members] == ["w1", "w2", "w3"]
    assert config.get(SiteSection).mode == "observe"
    with pytest.raises(InputError, match="File exists"):
        write_starter(tmp_path / "outrider.toml")
    up = await asyncio.create_subprocess_exec(
        *SHELL, "up", stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    try:
        client = Client(config)
        answered = await until(lambda: client.get("/v1/status"))
        assert answered["nodes"] == 1
    finally:
        up.send_signal(signal.SIGTERM)
        output, _ = await up.communicate()
    assert up.returncode == 0, output.decode()


@pytest.mark.slow
async def test_up_reports_each_witness_once_it_answers_and_leaves_none_if_killed(
    tmp_path: Path,
) -> None:
    path = write_site(tmp_path, free_ports(6))
    up = await start_up(path)
    try:
        assert up.stdout is not None
        client, answered = Client(read_config(path)), 0
        async with asyncio.timeout(180):
            while answered < 3:
                line = (await up.stdout.readline()).decode()
                assert line, "it ended"
                if line.startswith("witness w") and " at http" in line:
                    answered += 1
                    members = read_config(path).get(WitnessSection).members
                    client._members = tuple(member for member in members if member.url in line)
                    assert await asyncio.to_thread(client.get, "/v1/status"), "it answers"
        children = children_of(up.pid)
    finally:
        up.kill()
        await up.communicate()
    assert len(children) >= 3
    await until(lambda: not [pid for pid in children if alive(pid)])


def test_a_log_line_is_one_write_so_that_no_other_service_splits_it() -> None:
    script = "from detectors.witness.logs import *; set_up_logs(); structlog.get_logger().info('a')"
    reader, writer = socket.socketpair(type=socket.SOCK_DGRAM)  # a datagram for each write
    with reader, writer:
        subprocess.run([sys.executable, "-u", "-c", script], stderr=writer, check=True)
        line = reader.recv(1000)
    assert line.endswith(b"\n") and json.loads(line)["event"] == "a"


@pytest.mark.slow
async def test_ctrl_c_during_the_start_prints_no_traceback(tmp_path: Path) -> None:
    words = [*SHELL, "up", "--config", str(write_site(tmp_path, free_ports(6)))]
    up = await asyncio.create_subprocess_exec(
        *words, stderr=asyncio.subprocess.PIPE, start_new_session=True
    )
    try:
        await until(lambda: len(children_of(up.pid)) >= 5)
        await asyncio.sleep(0.2)  # they import
    finally:
        os.killpg(up.pid, signal.SIGINT)
    _, errors = await up.communicate()
    assert up.returncode == 0 and b"Traceback" not in errors

"""The handshake between two launchers, and the files from which they take their secret."""

import json
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from outrider.launcher.handshake import (
    AuthenticationError,
    ClientHandshake,
    NoCommonSecretError,
    OtherJobError,
    ServerHandshake,
    Session,
)
from outrider.launcher.job_secrets import JobSecrets, default_sources, secret_in_file
from outrider.launcher.transport import TIMEOUT_SECONDS, FailedHandshakes, LauncherError

A, B, C = (bytes([number]) * 32 for number in range(1, 4))


def connect() -> tuple[Session, Session]:
    client = ClientHandshake("j", [A, B])
    server = ServerHandshake("j", [C, B], client.hello)
    proof, session = client.finish(server.challenge)
    return session, server.finish(proof)


def test_one_common_secret_is_enough() -> None:
    client, server = connect()
    assert server.verify(client.sign(b"up\n")) == b"up\n"
    assert client.verify(server.sign(b"down\n")) == b"down\n"


@pytest.mark.parametrize(
    ("job", "secrets", "error"),
    [("j", [B], NoCommonSecretError), ("j", [], NoCommonSecretError), ("k", [A], OtherJobError)],
)
def test_a_server_without_the_jobs_secret_is_not_followed(job, secrets, error) -> None:
    client = ClientHandshake("j", [A])
    with pytest.raises(error):
        client.finish(ServerHandshake(job, secrets, client.hello).challenge)


def test_a_recorded_handshake_opens_no_connection() -> None:
    client = ClientHandshake("j", [A])
    challenge = ServerHandshake("j", [A], client.hello).challenge
    proof, _ = client.finish(challenge)
    with pytest.raises(AuthenticationError):
        ServerHandshake("j", [A], client.hello).finish(proof)
    with pytest.raises(AuthenticationError):
        ClientHandshake("j", [A]).finish(challenge)


@pytest.mark.parametrize("kind", ["changed", "unsigned", "repeated", "reflected", "of another"])
def test_only_the_peers_next_line_is_accepted(kind: str) -> None:
    client, server = connect()
    line = client.sign(b"ping\n")
    if kind == "repeated":
        server.verify(line)
    wrong = {
        "changed": line.replace(b"ping", b"stop"),
        "unsigned": b"ping\n",
        "repeated": line,
        "reflected": server.sign(b"ping\n"),
        "of another": connect()[0].sign(b"ping\n"),
    }
    with pytest.raises(AuthenticationError):
        server.verify(wrong[kind])


def test_launchers_that_start_together_get_one_private_secret(tmp_path: Path) -> None:
    path = tmp_path / "job/secret"
    with ThreadPoolExecutor(16) as threads:
        assert len(set(threads.map(secret_in_file, [path] * 16))) == 1
    assert [stat.S_IMODE(file.stat().st_mode) for file in path.parent.iterdir()] == [0o600]


@pytest.mark.parametrize(
    ("folder_mode", "mode", "is_used"),
    [(0o755, 0o644, False), (0o755, 0o640, False), (0o2775, 0o660, True), (0o777, 0o666, False)],
)
def test_a_secret_that_others_can_read_is_not_used(tmp_path, folder_mode, mode, is_used) -> None:
    path = tmp_path / "job/secret"
    secret = secret_in_file(path)
    path.parent.chmod(folder_mode)
    path.chmod(mode)
    if is_used:
        assert secret_in_file(path) == secret
    else:
        with pytest.raises(OSError, match="open to other users"):
            secret_in_file(path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_a_secret_that_another_user_has_placed_is_not_used(tmp_path: Path) -> None:
    secret_in_file(tmp_path / "secret")
    os.chown(tmp_path / "secret", 65534, 65534)
    with pytest.raises(OSError, match="belongs to user 65534"):
        secret_in_file(tmp_path / "secret")


def test_a_secret_of_a_later_release_is_left_alone(tmp_path: Path) -> None:
    secret_in_file(tmp_path / "secret")
    (tmp_path / "secret").write_text(json.dumps({"format": 2}))
    with pytest.raises(OSError, match="has format 2"):
        secret_in_file(tmp_path / "secret")


def test_a_job_whose_name_is_no_folders_has_a_secret_too(tmp_path: Path) -> None:
    path = next(iter(default_sources("../a b", str(tmp_path), "")))
    assert Path(path).parent == tmp_path


def test_a_launcher_does_not_give_up_while_its_peer_waits_for_a_secret() -> None:
    lines: list[str] = []
    failures = FailedHandshakes(JobSecrets("j", {}), lines.append)
    for now, is_pending in ((0.0, True), (300.0, True), (301.0, False)):
        failures.add(("n0", 1), NoCommonSecretError(is_pending=is_pending), now)
    assert len(lines) == 1
    with pytest.raises(LauncherError, match="--secret-file"):
        failures.add(("n0", 1), NoCommonSecretError(is_pending=False), 301.0 + TIMEOUT_SECONDS)


async def test_a_folder_that_hangs_delays_no_other_source() -> None:
    returns = threading.Event()
    secrets = JobSecrets("j", {"folder": lambda: (returns.wait(), A)[1:], "site": lambda: (B,)})
    try:
        while not secrets.values:
            await secrets.load(0.01)
        assert secrets.values == (B,) and secrets.is_pending
    finally:
        returns.set()
    await secrets.load(120.0)
    assert secrets.values == (A, B) and not secrets.is_pending

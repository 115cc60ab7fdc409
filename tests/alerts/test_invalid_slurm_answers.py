"""Invalid answers of slurmrestd: each is reported, and nothing hangs."""

import contextlib
import json
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import alerts.sender
from alerts.schedulers.base import SchedulerError, SchedulerSender
from alerts.schedulers.kube_api import KubeApi
from alerts.schedulers.slurm import SlurmScheduler
from alerts.schedulers.slurm_api import RestApi, ScontrolApi, parse_node
from outrider.config.alerts import SpareCheck
from outrider.config.targets import KubernetesTarget, SlurmTarget
from testbed.deliveries import row

PATHS = json.dumps({"paths": {"/slurm/v0.0.38/nodes": {}, "/slurm/v0.0.40/nodes": {}}})


async def nodes_of(description: str, status: int, answer: str) -> SchedulerError | list:
    async def describe(_: web.Request) -> web.Response:
        return web.Response(text=description)

    async def nodes(_: web.Request) -> web.Response:
        return web.Response(status=status, text=answer, headers={"Location": "http://127.0.0.1:9/"})

    application = web.Application()
    application.router.add_get("/openapi/v3", describe)
    application.router.add_get("/slurm/v0.0.40/nodes", nodes)
    async with TestServer(application) as server:
        api = RestApi(
            SlurmTarget(name="s", url=str(server.make_url("")), scontrol="", timeout_seconds=60.0)
        )
        await api.open()
        try:
            return await api.nodes()
        except SchedulerError as error:
            return error
        finally:
            await api.close()


@pytest.mark.parametrize(
    ("description", "status", "answer", "code", "again"),
    [
        ("<html>", 200, "", "strange_answer", True),
        ('{"paths": {"/v2/pets": {}}}', 200, "", "not_supported", False),
        (PATHS, 200, "<html>welcome</html>", "strange_answer", True),
        (PATHS, 200, "{}", "strange_answer", True),
        (PATHS, 200, '{"nodes": 7}', "strange_answer", True),
        (
            PATHS,
            200,
            '{"nodes": [], "errors": [{"error": "Unable to contact slurm controller"}]}',
            "unreachable",
            True,
        ),
        (
            PATHS,
            500,
            '{"nodes": [], "errors": [{"error": "Unspecified error"}]}',
            "unauthorised",
            True,
        ),
        (PATHS, 401, "Authentication failure", "unauthorised", True),
        (PATHS, 302, "elsewhere", "strange_answer", False),
        (PATHS, 502, "bad gateway", "strange_answer", True),
    ],
)
async def test_reports_invalid_answer(
    description: str, status: int, answer: str, code: str, again: bool
) -> None:
    found = await nodes_of(description, status, answer)
    assert isinstance(found, SchedulerError)
    assert (found.code, found.again) == (code, again)


async def test_uses_newest_api_version() -> None:
    found = await nodes_of(
        PATHS,
        200,
        '{"nodes": [{"name": "n1", "state": ["IDLE"], "partitions": ["p"]}], "errors": []}',
    )
    assert isinstance(found, list)
    assert [node.name for node in found] == ["n1"]


async def test_retries_with_missing_token_file(tmp_path: Path) -> None:
    target = SlurmTarget(name="s", url="http://127.0.0.1:9", token_file=str(tmp_path / "gone"))
    sender = SchedulerSender(SlurmScheduler(target, RestApi(target)), (), 3, SpareCheck())
    await sender.open()
    try:
        attempt = await sender.send(row("r", "node.drain.requested", node="n1"), 0.0)
    finally:
        await sender.close()
    assert (attempt.outcome, attempt.reason_code) == ("retry", "unauthorised")
    assert "gone" in attempt.reason


@pytest.mark.parametrize("kind", ["slurm", "kubernetes"])
async def test_limits_size_of_answer(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(alerts.sender, "ANSWER_BYTES_MAX", 1 << 20)
    sent = 0

    async def endless(request: web.Request) -> web.StreamResponse:
        nonlocal sent
        answer = web.StreamResponse()
        await answer.prepare(request)
        with contextlib.suppress(ConnectionError):
            while True:
                await answer.write(b"x" * 65536)
                sent += 65536
        return answer

    token = tmp_path / "token"
    token.write_text("t")
    token.chmod(0o600)
    application = web.Application()
    application.router.add_get("/{tail:.*}", endless)
    async with TestServer(application) as server:
        url = str(server.make_url(""))
        api = (
            RestApi(SlurmTarget(name="s", url=url, timeout_seconds=60.0))
            if kind == "slurm"
            else KubeApi(
                KubernetesTarget(name="k", url=url, token_file=str(token), timeout_seconds=60.0)
            )
        )
        await api.open()
        with pytest.raises(SchedulerError, match="larger than 1 MiB") as caught:
            await (api.nodes() if isinstance(api, RestApi) else api.get("/api/v1/nodes"))
        await api.close()
    assert caught.value.again
    assert sent < 64 << 20


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ("slurm_load_jobs error: Protocol authentication error", "unauthorised"),
        ("slurm_load_jobs error: Invalid job id specified", "no_such_job"),
        ("slurm_update error: Invalid user id", "no_rights"),
        ("Only batch jobs are accepted or processed for job 3", "not_supported"),
    ],
)
async def test_an_empty_json_answer_is_confirmed_without_json(tmp_path, message, code) -> None:
    """Since Slurm 23.11, `scontrol --json show job` hides its errors."""
    program = tmp_path / "scontrol"
    empty = """echo '{"jobs": [], "errors": []}'"""
    program.write_text(f'#!/bin/sh\n[ "$1" = --json ] && {empty} && exit\necho "{message}"; exit 1')
    program.chmod(0o755)
    with pytest.raises(SchedulerError) as caught:
        await ScontrolApi(SlurmTarget(name="s", scontrol=str(program), timeout_seconds=60.0)).job(3)
    assert caught.value.code == code


@pytest.mark.parametrize(
    ("state", "reason"),
    [(["IDLE"], ""), ("IDLE+NOT_RESPONDING", ""), (["MIXED", "DRAIN"], "NHC"), ("DOWN*", "NHC")],
)
def test_the_reason_of_a_resumed_node_is_not_read(state: object, reason: str) -> None:
    assert parse_node({"name": "n1", "state": state, "reason": "NHC"}).reason == reason

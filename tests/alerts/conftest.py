"""Fixtures: a SQLite ledger with a leader, a webhook secret, receivers, Kubernetes API servers."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from alerts.schedulers.kubernetes import KubernetesScheduler
from detectors.ledger import make_ledger
from outrider.config.ledger import LedgerSection
from outrider.config.targets import KubernetesTarget
from testbed.deliveries import SECRET, Leader, Receiver


@pytest.fixture
def ledger_section(tmp_path: Path) -> LedgerSection:
    return LedgerSection(path=str(tmp_path / "ledger.db"), lease_seconds=60.0)


@pytest.fixture
async def leader(
    request: pytest.FixtureRequest, ledger_section: LedgerSection
) -> AsyncIterator[Leader]:
    """Return a leader on SQLite, or on etcd if a test asks for it (`indirect`)."""
    section = ledger_section
    if getattr(request, "param", "sqlite") == "etcd":
        prefix = f"/{Path(section.path).parent.name}/"
        section = LedgerSection(
            backend="etcd",
            endpoints=(request.getfixturevalue("etcd"),),
            prefix=prefix,
            lease_seconds=60.0,
        )
    ledger = make_ledger(section)
    await ledger.open()
    yield Leader(ledger, section)
    await ledger.close()


@pytest.fixture
def secret_file(tmp_path: Path) -> str:
    path = tmp_path / "webhook.key"
    path.write_text(SECRET)
    return str(path)


@pytest.fixture
async def serve() -> AsyncIterator[Callable[..., object]]:
    """Start receivers on free loopback ports."""
    runners: list[web.AppRunner] = []

    async def start(*answers: object) -> Receiver:
        receiver = Receiver(*answers)
        application = web.Application()
        application.router.add_route("*", "/{tail:.*}", receiver.handle)
        runner = web.AppRunner(application, shutdown_timeout=0.1)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        receiver.url = f"http://127.0.0.1:{runner.addresses[0][1]}/hook"
        runners.append(runner)
        return receiver

    yield start
    for runner in runners:
        await runner.cleanup()


@pytest.fixture
async def start_kube(tmp_path: Path) -> AsyncIterator[Callable[..., object]]:
    """Start API servers with job j1 on n1, n2, n3, and a scheduler for each.

    Fails if a request does not match the published APIs, or lists all jobs.
    """
    from kube_fake import TOKEN, Kube

    token = tmp_path / "token"
    token.write_text(TOKEN)
    token.chmod(0o600)
    opened, made = [], []

    async def make(
        kind: str = "JobSet", queue: str = "", **settings: Any
    ) -> tuple[Kube, KubernetesTarget, KubernetesScheduler]:
        kube = Kube(kind, ["n1", "n2", "n3", "n9"], ["n1", "n2", "n3"], queue=queue)
        server = TestServer(kube.application())
        await server.start_server()
        target = KubernetesTarget(
            name="k",
            url=str(server.make_url("")),
            token_file=str(token),
            timeout_seconds=60.0,
            **settings,
        )
        scheduler = KubernetesScheduler(target)
        await scheduler.open()
        made.append(kube)
        opened.extend([scheduler.close, server.close])
        return kube, target, scheduler

    yield make
    for close in opened:
        await close()
    assert [path for kube in made for path in kube.full_lists] == []
    refused = [reason for kube in made for reason in kube.refused]
    assert not refused, f"bodies that do not fit the published APIs: {refused}"

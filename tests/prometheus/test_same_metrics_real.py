"""Console, status, report and Grafana show the same figures, whichever witness is asked."""

import asyncio
import shutil
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from dashboards.grafana.shipped import dashboards
from detectors.witness.service import Witness
from drills.harness.settings import free_members, make_secrets, watch_settings
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.signals import Signal
from testbed.prometheus_history.site import prometheus

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("prometheus"), reason="Prometheus is not installed"),
]
DAY = 86_400.0
PANELS = {
    panel["title"]: panel["targets"][0]["expr"].replace("$cluster", ".*").replace("$job", "j")
    for board in dashboards().values()
    for panel in board["panels"]
    if panel["type"] == "stat"
}


def run_job(witness: Witness, start_seconds: float) -> None:
    """Let a job train for a day. The witness has seen so much of its start."""
    recent = witness.recent_state
    recent.on_signal(Signal(t=0, kind="job", job="j", value=1, data={"slots": [["n2", 0]]}))
    witness.history.advance()
    account = witness.history.time.accounts["j"]
    account.began = account.until = account.seen = time.time() - DAY - start_seconds
    recent.on_signal(Signal(t=0, kind="step", job="j", value=1, data={"step_s": DAY}))


async def test_witnesses_that_were_down_and_nodes_without_agents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("detectors.witness.sources.prometheus_watch.START_SECONDS", 0.0)
    make_secrets(tmp_path)
    members = free_members(3)
    settings = watch_settings(tmp_path, members)
    (tmp_path / "site.toml").write_text(settings)
    token = read_config(tmp_path / "site.toml").get(SecuritySection).viewer_tokens()[0]

    async def exporter(_: web.Request) -> web.Response:
        labels = '{gpu="0",UUID="GPU-1",hostname="n1"}'
        return web.Response(
            text=f"DCGM_FI_DEV_GPU_TEMP{labels} 60\nDCGM_FI_DEV_ECC_DBE_VOL_TOTAL{labels} 0\n"
        )

    async def ask(address: str, **query: str) -> Any:
        async with session.get(address, params=query) as answer:
            return msgspec.json.decode((await answer.content.readline()).removeprefix(b"data: "))

    async def panel(title: str) -> float | None:
        result = (await ask(f"{url}/api/v1/query", query=PANELS[title]))["data"]["result"]
        return round(float(result[0]["value"][1]), 2) if result else None

    async def figures() -> tuple[set[float | None], set[float | None], set[float | None]]:
        goodput = {await panel("Goodput (ETTR)")}
        agentless = {await panel("Nodes without an agent")}
        unknown = {await panel("Not seen")}
        for member in members:
            console = await ask(f"{member.url}/console/api/stream")
            jobs = [
                console["status"]["jobs"]["j"],
                (await ask(f"{member.url}/v1/status"))["jobs"]["j"],
                *await ask(f"{member.url}/console/api/jobs"),
                *(await ask(f"{member.url}/v1/report"))["jobs"],
            ]
            goodput |= {round(job["goodput"], 2) for job in jobs}
            agentless.add(console["states"].count("a"))
            unknown.add(console["states"].count("u"))
        return goodput, agentless, unknown

    async with AsyncExitStack() as stack:
        application = web.Application()
        application.router.add_get("/metrics", exporter)
        server = await stack.enter_async_context(TestServer(application))
        targets = [f"127.0.0.1:{port}" for port in (server.port, *(x.http_port for x in members))]
        scraping = (
            "scrape_configs:\n- job_name: all\n  scrape_interval: 1s\n  honor_labels: true\n"
            f"  authorization: {{credentials: '{token}'}}\n"
            f"  static_configs: [{{targets: {targets}}}]\n"
        )
        url, _ = stack.enter_context(prometheus(tmp_path, config=scraping))
        (tmp_path / "site.toml").write_text(
            f'[prometheus]\nurl = "{url}"\ninterval_seconds = 1\n{settings}'
            + "".join(f'[[fleet.nodes]]\nnode = "n{number}"\n' for number in (1, 2))
        )
        witnesses = [
            Witness(read_config(tmp_path / "site.toml"), member.name) for member in members
        ]
        for witness, start_seconds in zip(witnesses, (DAY, DAY / 4, 0), strict=True):
            ready = asyncio.Event()
            running = asyncio.create_task(witness.run(ready.set))
            stack.push_async_callback(asyncio.wait, [running])
            stack.callback(running.cancel)
            await ready.wait()
            run_job(witness, start_seconds)
        headers = {"Authorization": f"Bearer {token}"}
        session = await stack.enter_async_context(aiohttp.ClientSession(headers=headers))
        own = [witness.history.job_states()["j"].goodput for witness in witnesses]
        assert own == pytest.approx([0.5, 0.8, 1.0], abs=0.01)
        deadline = time.monotonic() + 120
        while (found := await figures()) not in [
            ({goodput}, {1}, {1}) for goodput in (0.5, 0.8, 1.0)
        ]:
            assert time.monotonic() < deadline, found
            await asyncio.sleep(0.3)
        node = await ask(f"{members[0].url}/console/api/node", name="n1")
        assert node["agentless"]["seen"] == ["ECC errors"]
        assert {"lost nodes", "RDMA ports"} <= set(node["agentless"]["unseen"])
        assert await panel("Nodes healthy") == 0

        monkeypatch.setattr(
            "detectors.witness.history.leader_history.INTERVALS_PATH", "/of-last-release"
        )
        while "recorded it: the leader" not in str(
            [(await ask(f"{member.url}/v1/report"))["notes"] for member in members]
        ):
            assert time.monotonic() < deadline
            await asyncio.sleep(0.3)

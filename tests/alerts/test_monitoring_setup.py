"""The setup in docs/how-to/alerting.md yields working servers and alerts."""

import asyncio
import fnmatch
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from click.testing import CliRunner
from test_alertmanager import Pager

from alerts.commands import rules
from drills.harness.ports import free_port
from outrider.cli.operators.up import write_starter
from testbed.deliveries import until

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/how-to/alerting.md"
#: Placeholders in the documentation.
ALERTMANAGER, RECEIVER = "127.0.0.1:9093", "https://pager.example/alerts"
#: The deliverer is down.
METRICS = 'outrider_build_info{component="witness"} 1\noutrider_site_health{check="deliverer"} 2\n'
TOKEN = "ab" * 32
#: Server in the documentation -> names of its program.
PROGRAMS = {
    "prometheus": ("prometheus",),
    "alertmanager": ("alertmanager", "prometheus-alertmanager"),
}


def blocks(language: str) -> list[str]:
    """Return the code blocks of the section that says how to set both up."""
    section = PAGE.read_text().partition("## Set up Prometheus and Alertmanager\n")[2]
    found = re.findall(rf"```{language}\n(.*?)```", section.partition("\n## ")[0], re.S)
    return [re.sub(r"(?m)^ +", "", match) for match in found]


def rule_patterns(text: str) -> list[str]:
    """Return every pattern below a `rule_files`, in either of YAML's two forms."""
    found = []
    for inline, lines in re.findall(r"rule_files:[ \t]*(?:\[([^\]]*)\]|((?:\n[ \t]*- .*)+))", text):
        found += inline.split(",") if inline else re.findall(r"- (.*)", lines)
    return [match.partition(" #")[0].strip(" \t'\"") for match in found]


def shipped_texts() -> list[Path]:
    """Return the files in which a configuration of Prometheus may stand."""
    files = [*(ROOT / "deploy").rglob("*"), *(ROOT / "docs").rglob("*"), ROOT / "README.md"]
    return [path for path in files if path.suffix in (".yml", ".yaml", ".md")]


def test_rule_patterns_match_only_rule_files(
    tmp_path: Path,
) -> None:
    done = CliRunner().invoke(rules, [str(tmp_path / "rules")], catch_exceptions=False)
    assert done.exit_code == 0
    names = {path.name for path in (tmp_path / "rules").iterdir()}
    assert names >= {"outrider.rules.yml", "alertmanager.yml"}
    patterns = {path: rule_patterns(path.read_text()) for path in shipped_texts()}
    assert patterns[ROOT / "deploy/prometheus/prometheus.yml"]
    for path, some in patterns.items():
        for pattern in some:
            taken = {name for name in names if fnmatch.fnmatchcase(name, Path(pattern).name)}
            assert taken == {"outrider.rules.yml"}, f"{path.relative_to(ROOT)}: {pattern}"


@pytest.fixture
async def pager() -> AsyncIterator[Pager]:
    made = Pager()
    runner = await made.start()
    yield made
    await runner.cleanup()


@pytest.fixture
async def exporter() -> AsyncIterator[web.AppRunner]:
    """Pages of three witnesses and an agent, shown to those with the viewers' token."""

    async def metrics(request: web.Request) -> web.Response:
        if request.headers.get("Authorization") != f"Bearer {TOKEN}":
            return web.Response(status=401)
        return web.Response(text=METRICS)

    application = web.Application()
    application.router.add_get("/metrics", metrics)
    runner = web.AppRunner(application)
    await runner.setup()
    for _ in range(4):
        await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield runner
    await runner.cleanup()


class Site:
    """A folder with the files that the documentation describes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        (folder / "deploy").symlink_to(ROOT / "deploy")

    async def shell(self, commands: str) -> None:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        done = await asyncio.to_thread(
            subprocess.run,
            ["bash", "-euc", commands],
            cwd=self.folder,
            env=os.environ | {"PATH": path, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    async def start(self, command: str, address: str) -> None:
        """Start a server as documented, at a free port, and wait until it is ready."""
        name, *arguments = shlex.split(command)
        program = next(filter(None, map(shutil.which, PROGRAMS[name])))
        log = self.folder / f"{name}.log"
        with log.open("wb") as out:
            process = subprocess.Popen(
                [program, *arguments, f"--web.listen-address={address}"],
                cwd=self.folder,
                stdout=out,
                stderr=out,
            )
        self.processes.append(process)

        async def ready() -> bool:
            assert process.poll() is None, f"{name} ended: {log.read_text()[-2000:]}"
            try:
                await get(f"http://{address}/-/ready", as_json=False)
            except aiohttp.ClientError, OSError:
                return False
            return True

        await until(ready)

    def stop(self) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


async def get(url: str, as_json: bool = True) -> Any:
    async with aiohttp.ClientSession(raise_for_status=True) as session, session.get(url) as answer:
        return await answer.json() if as_json else await answer.text()


def write_site_file(folder: Path, exporter: web.AppRunner, alertmanager: str, pager: Pager) -> None:
    """Write the file that `outrider up` makes, with what the documentation adds, at free ports."""
    path = folder / "outrider.toml"
    write_starter(path)
    agent, *witnesses = [port for _, port in exporter.addresses]
    text = path.read_text()
    for port in witnesses:
        text = re.sub(r"(?m)^http_port = 94\d\d$", f"http_port = {port}", text, count=1)
    (added,) = blocks("toml")
    assert ALERTMANAGER in added and RECEIVER in added
    added = added.replace(ALERTMANAGER, alertmanager).replace(RECEIVER, pager.url)
    path.write_text(f"{text}\n[agent]\nmetrics_port = {agent}\n\n{added}")
    viewer = folder / "outrider-state" / "secrets" / "viewer"
    viewer.parent.mkdir(parents=True)
    viewer.write_text(f"{TOKEN}\n{'cd' * 32}\n")  # the second is about to end
    viewer.chmod(0o600)


@pytest.mark.slow
@pytest.mark.real
async def test_documented_setup_notifies_receiver(
    tmp_path: Path, pager: Pager, exporter: web.AppRunner
) -> None:
    for name in ("promtool", "amtool", *PROGRAMS):
        if not any(map(shutil.which, PROGRAMS.get(name, (name,)))):
            pytest.skip(f"{name} is not installed")
    site, prometheus, alertmanager = Site(tmp_path), *(f"127.0.0.1:{free_port()}" for _ in range(2))
    write_site_file(tmp_path, exporter, alertmanager, pager)
    make, start, try_out = blocks("sh")
    await site.shell(make)
    # The only differences from the shipped files: Alertmanager's port, and shorter times.
    shipped = tmp_path / "monitoring" / "prometheus.yml"
    text = re.sub(r"_(interval|timeout): \d+s", r"_\1: 1s", shipped.read_text())
    shipped.write_text(text.replace(ALERTMANAGER, alertmanager))
    generated = tmp_path / "monitoring" / "rules" / "outrider.rules.yml"
    generated.write_text(re.sub(r'(?m)^( +"?for"?: ).*', r"\g<1>1s", generated.read_text()))
    try:
        commands = start.replace("\\\n", "").splitlines()
        for command, address in zip(commands, (prometheus, alertmanager), strict=True):
            await site.start(command, address)
        await site.shell(try_out)

        def notified() -> set[str]:
            return {
                alert["labels"]["alertname"]
                for notice in pager.notified
                for alert in notice["alerts"]
            }

        await until(lambda: notified() >= {"OutriderDelivererDown", "OutriderTest"})
        groups = (await get(f"http://{prometheus}/api/v1/rules"))["data"]["groups"]
        assert {Path(group["file"]).name for group in groups} == {"outrider.rules.yml"}
        targets = (await get(f"http://{prometheus}/api/v1/targets"))["data"]["activeTargets"]
        assert [target["health"] for target in targets] == ["up"] * 4, targets
        alerts = await get(f"http://{alertmanager}/api/v2/alerts")
        held = [alert["labels"]["alertname"] for alert in alerts if alert["status"]["inhibitedBy"]]
        assert held == [], "a test alert holds back no other"
    finally:
        site.stop()

"""A site of the last release is upgraded under a running job, as `docs/how-to/upgrade.md` says."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from support.releases import last_release
from support.time_limits import STARTUP, patient_site

from drills.drill.single_faults import wait_for_step
from drills.harness.network import make_network
from drills.harness.processes import END_SECONDS, OUTRIDER, start, until
from drills.harness.training import nodes, scheduler
from drills.harness.training.cluster import DrillCluster
from drills.harness.training.records import newest_step, read_run
from drills.harness.training.site import NODES, WITNESSES, Site
from outrider import __version__

pytestmark = [pytest.mark.real, pytest.mark.site, pytest.mark.slow]
SERVICES = (*(f"witness:{name}" for name in WITNESSES), "deliverer")


@pytest.fixture
def limits(tmp_path, monkeypatch):
    """Lengthen the limits of the site, and return their words."""
    # Not `AWAITS_SNAPSHOTS`: the end of the pause orders a snapshot of ranks that have ended.
    for name, value in patient_site(tmp_path / "faults").items():
        monkeypatch.setenv(name, value)
    return os.environ["TIME_LIMITS"].split()


def has_limit(tree, word):
    """Return whether a source tree has the limit that a word of `TIME_LIMITS` sets."""
    module, name, _ = word.split(":")
    path = tree / f"{module.replace('.', '/')}.py"
    return not path.exists() or re.search(rf"\b{name.split('.')[-1]}\b", path.read_text())


@pytest.fixture
def released(tmp_path, limits):
    """Unpack the last release, and return the words that start its Python."""
    root = Path(__file__).parents[2]
    version, commit = last_release((root / "CHANGELOG.md").read_text())
    shallow = subprocess.run(
        ["git", "rev-parse", "--is-shallow-repository"], cwd=root, capture_output=True, text=True
    )
    if shallow.stdout.strip() != "false":
        pytest.skip("the checkout has no history")
    archive = subprocess.run(["git", "archive", commit], cwd=root, capture_output=True, check=True)
    folder = tmp_path / "released"
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    # Until the next release raises it, both have the same version.
    source = (folder / "outrider/__init__.py").read_text()
    assert f'__version__ = "{version}"' in source, f"{commit} is not release {version}"
    source = source.replace(f'"{version}"', f'"{version}+released"')
    (folder / "outrider/__init__.py").write_text(source)
    # Its SDK names an attribute as `threading.Thread` of this Python does. Its users have an older.
    for name in ("side_thread.py", "save/archiver.py"):
        path = folder / "outrider/sdk" / name
        path.write_text(path.read_text().replace("self._context", "self._rank_context"))
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    about = folder / f"outrider-{version}.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(f"Name: outrider\nVersion: {version}\n")
    (about / "entry_points.txt").write_text(
        "".join(
            f"[{group}]\n" + "".join(f"{name} = {target}\n" for name, target in points.items())
            for group, points in project["entry-points"].items()
        )
    )
    limits = [word.replace("witness.presence:", "witness.service:") for word in limits]
    known = " ".join(word for word in limits if has_limit(folder, word))
    variables = (f"PYTHONPATH={folder}:{STARTUP}", f"TIME_LIMITS={known}")
    return ("env", f"--chdir={folder}", *variables, sys.executable)


class SiteOfServices(DrillCluster):
    """Each witness and the deliverer is a process that can be restarted by itself."""

    def __init__(self, site, python):
        super().__init__(site, seed=1)
        self.steps = 100_000
        self.python = python

    async def _start(self):
        for node in self.nodes.values():
            await node.connect()
        await self.scheduler.start()
        self._open_session(timeout_seconds=300.0)
        await asyncio.gather(*(self.restart(name, self.python) for name in SERVICES))
        await asyncio.gather(*map(self.restart_agent, self.nodes.values()))

    async def restart(self, name, python):
        if name in self.services.names:
            await asyncio.to_thread(self.services.end, name, seconds=END_SECONDS)
        module = "detectors.operators.up" if python is self.python else "outrider.cli.operators.up"
        words = [*python, "-m", module, name, str(self.site.config_path())]
        self.services.start(name, *words)
        if witness := name.partition(":")[2]:
            await until(lambda: self.client.is_up(witness), f"{name} is not up")

    async def restart_agent(self, node):
        if node.is_running("agent"):
            os.kill(node.pid("agent"), signal.SIGTERM)
            await until(lambda: not node.is_running("agent"), "the agent does not end")
        await node.start_agent()
        await until(node.has_agent, "the agent is not up")

    async def command(self, *words):
        words = self.services.command(*words)
        process = await start(words, self.site.folder / "logs" / "commands.log")
        assert await process.wait() == 0, words

    async def train(self, steps):
        await wait_for_step(self, newest_step(self.site.records(), self.site.world) + steps)

    async def confirmed(self):
        views = [record.view() for record in await self.incidents()]
        loud = [view for view in views if view.response not in ("ignore", "watch")]
        return {view.fault for view in loud if view.state not in ("suspected", "refuted")}


async def test_the_job_goes_on_and_a_fault_meanwhile_is_recovered(tmp_path, released, monkeypatch):
    site = Site(tmp_path / "site", make_network("loopback")[0], 60.0, NODES[:3], world=2)
    site.prepare()
    for module in (nodes, scheduler):  # the job keeps the old launcher and SDK to its end
        monkeypatch.setattr(module, "OUTRIDER", (*released, *OUTRIDER[1:]))
    async with SiteOfServices(site, released) as cluster:
        await cluster.submit()
        await cluster.train(20)
        assert (await cluster.ask("w1", "/v1/status"))["version"].endswith("+released")
        await cluster.command("pause", "--reason", "upgrade")
        for name in SERVICES:
            await cluster.restart(name, (sys.executable,))
            await cluster.command("status", "--wait", "300")
        monkeypatch.setattr(nodes, "OUTRIDER", OUTRIDER)
        first, second, spare = cluster.nodes.values()
        await cluster.restart_agent(first)
        await cluster.train(60)
        assert (await cluster.ask("w1", "/v1/status"))["version"] == __version__
        assert cluster.attempt == 1
        # An agent that is away for four seconds is recorded; the pause holds its page back.
        assert await cluster.confirmed() <= {"agent.lost"}
        assert [event.type for event in cluster.scheduler.events if event.webhook] == []

        os.kill(cluster.rank_pid(1), signal.SIGKILL)  # under an old agent, beside a new one
        await until(lambda: any(site.snapshots().glob("*/*/MANIFEST.json")), "nothing is saved")
        for node in (second, spare):
            await cluster.restart_agent(node)
        await cluster.command("resume")
        await until(lambda: cluster.has_started_after(1), "the job is not restarted")
        await cluster.train(10)
        assert await cluster.confirmed() - {"job.standing", "agent.lost"} == {"job.rank_exit"}
    run = read_run(site.records(), site.world)
    assert run.attempts == 2
    assert run.repeated_steps <= 1

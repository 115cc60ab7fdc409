"""The wheel: what it asks for, and that it works beside a project with packages of its names."""

import asyncio
import os
import subprocess
import sys
import tomllib
import zipfile
from importlib.metadata import PathDistribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from drills.harness.processes import start
from outrider.own_packages import PACKAGES

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
XID = "NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus.\n"
TRAIN = """
import os
import alerts, collectors.agent, dashboards.report, detectors.core, drills.demo
modules = (alerts, collectors.agent, dashboards.report, detectors.core, drills.demo)
print("found", {module.OWNER for module in modules}, os.environ["PYTHONPATH"])
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder with the contents of a wheel of this source tree."""
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", folder, ROOT]
    subprocess.run(build, check=True, timeout=300)
    with zipfile.ZipFile(next(folder.glob("*.whl"))) as wheel:
        wheel.extractall(folder / "site")
    return folder / "site"


@pytest.fixture(params=[True, False], ids=["packages", "folders"])
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a training project whose modules have the names of Outrider's."""
    for name in (
        "alerts",
        "collectors/agent",
        "dashboards/report",
        "detectors/core",
        "drills/demo",
    ):
        module = tmp_path / f"{name}.py"
        module.parent.mkdir(exist_ok=True)
        module.write_text("OWNER = 'project'\n")
        if request.param and module.parent != tmp_path:
            module.with_name("__init__.py").touch()
    (tmp_path / "train.py").write_text(TRAIN)
    (tmp_path / "kernel.log").write_text(XID)
    return tmp_path


def python(project: Path, path: str, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *words],
        cwd=project,
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=180,
        check=False,
    )


@pytest.mark.real
@pytest.mark.slow
def test_the_wheel_has_namespace_packages_lower_bounds_and_all_extras(installed: Path) -> None:
    assert {path.name for path in installed.glob("*/") if "." not in path.name} == {
        "outrider",
        *PACKAGES,
    }
    assert [path.parent.name for path in installed.glob("*/__init__.py")] == ["outrider"]
    wheel = PathDistribution(next(installed.glob("*.dist-info")))
    extras = {"dcgm", "notify", "grafana", "drills"}
    assert set(wheel.metadata.get_all("Provides-Extra", [])) == extras
    plain = [
        requirement
        for requirement in map(Requirement, wheel.requires or ())
        if requirement.marker is None
    ]
    assert {bound.operator for requirement in plain for bound in requirement.specifier} == {">="}
    assert {"click", "msgspec", "aiohttp", "structlog"} <= {
        requirement.name for requirement in plain
    }


@pytest.mark.real
@pytest.mark.slow
def test_a_project_and_outrider_each_find_their_own_modules(installed: Path, project: Path) -> None:
    path = f".:{project}:{installed}"
    found = f"found {{'project'}} {path}"
    assert python(project, path, "train.py").stdout.strip() == found
    inspected = python(project, path, "-m", "outrider.cli.shell", "inspect", "kernel.log")
    assert "gpu.fallen_off_bus" in inspected.stdout, inspected.stderr
    watched = python(project, path, "-m", "outrider.cli.shell", "run", "--watch", "train.py")
    assert watched.returncode == 0, watched.stderr
    assert found in watched.stdout


@pytest.mark.real
@pytest.mark.slow
def test_the_campaign_in_pods_asks_for_a_clone(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "testbed.py").touch()  # hides the clone's, which an editable installation finds
    drill = ("drill", "--campaign", "1", "--scheduler", "kubernetes", "--out", "out")
    done = python(tmp_path, str(installed), "-m", "outrider.cli.shell", *drill)
    assert done.returncode == 2
    assert "needs a clone of Outrider's repository" in done.stderr


@pytest.mark.parametrize(
    ("name", "group"), [("witness", ""), ("agent", "agent-image"), ("grafana", "grafana-build")]
)
def test_requirement_files_pin_what_their_part_needs(name: str, group: str) -> None:
    plain = PROJECT["project"]["dependencies"]
    needed = PROJECT["dependency-groups"][group] if group else plain
    extras = PROJECT["project"]["optional-dependencies"].values()
    assert set(needed) <= {*plain, *(requirement for extra in extras for requirement in extra)}
    lines = (ROOT / f"requirements/{name}.txt").read_text().split()
    pinned = dict(line.split("==") for line in lines)
    for wanted in map(Requirement, needed):
        assert pinned[canonicalize_name(wanted.name)] in wanted.specifier


@pytest.mark.real
def test_the_drills_processes_find_their_job_beside_a_project(project: Path) -> None:
    async def run() -> int:
        words = [sys.executable, "-P", "-c", "import drills.job"]
        environment = os.environ | {"PYTHONPATH": str(project)}
        return await (await start(words, project / "log", env=environment)).wait()

    assert asyncio.run(run()) == 0, (project / "log").read_text()

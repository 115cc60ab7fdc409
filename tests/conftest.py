"""Shared by all tests: settings of hypothesis, the skips that are expected, an etcd and images."""

import contextlib
import gc
import os
import shutil
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings

from drills.harness.etcd import EtcdCluster
from drills.harness.processes import ChildProcesses, answers

# How fast examples run depends on the machine, not on the code. A run has the same examples as the
# one before, so that a failure comes from a change; HYPOTHESIS_PROFILE=explore tries new ones.
ANY_SPEED = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("outrider", derandomize=True, **ANY_SPEED)
settings.register_profile("explore", **ANY_SPEED)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "outrider"))

# Idle threads of torch would spin for milliseconds after each operation, on cores that others need.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")

# Services log plain tracebacks. structlog's default draws each with its variables, for seconds.
structlog.dev.ConsoleRenderer.get_active().exception_formatter = structlog.dev.plain_traceback

#: What a container may be denied, and no package can give. Any other skip is a missing program.
EXPECTED_SKIPS = {
    "the kernel has no Landlock",
    "no mount namespaces",
    "no right to make a namespace",
    "no right to make network interfaces",
    "users may not make namespaces here",
    "journald does not run here",
    "the checkout has no history",
    "the exit code of a reaped process needs Linux 6.15",
}


#: Files that start a whole site and judge what it does in real time. They run one after another:
#: side by side they would starve each other's witnesses, and they share ports and names of nodes.
SITES = {
    "test_any_launcher.py",
    "test_campaign.py",
    "test_console_site_real.py",
    "test_drill_real.py",
    "test_fault_to_repair_real.py",
    "test_grafana_demo.py",
    "test_grafana_live.py",
    "test_install_guide.py",
    "test_job_under_the_agent.py",
    "test_large_job.py",
    "test_nan_loss.py",
    "test_ordinary_week_real.py",
    "test_pods_real.py",
    "test_tutorials.py",
    "test_upgrade_real.py",
}
#: Folders whose files with real processes take minutes each.
SLOW_FOLDERS = ("integrations", "job", "sdk", "docs", "deploy")
#: Where tests only compute. A site takes most of the processor, which they do not mind.
PATIENT_FOLDERS = ("core", "simulate", "replay", "inspect", "parsers")
PATIENT_FILES = {"test_change_of_leader.py"}
#: Files that load the same frameworks into their worker, which takes a quarter of a minute.
TRAINERS = {"test_resume_anywhere.py", "test_same_numbers.py"}
#: On two cores, a fourth worker for tests of any kind would starve those that run in real time. So
#: it is a spare: after the sites it runs patient files, on the processor time that others leave.
SPARE = "gw3"


def is_patient(file: Path) -> bool:
    folders = {file.parent.name, file.parent.parent.name}
    in_folder = not folders.isdisjoint(PATIENT_FOLDERS) and not file.name.endswith("_real.py")
    return in_folder or file.name in PATIENT_FILES


def read_certificates_on_demand() -> None:
    """Let the tests' processes find the system's certificates in their folder, not in its bundle.

    Each import of aiohttp would parse the whole bundle twice.
    """
    bundle, folder, variable, *_ = ssl.get_default_verify_paths()
    if bundle and folder and Path(bundle).resolve().parent == Path(folder).resolve():
        os.environ[variable] = os.devnull


def pytest_configure(config):
    read_certificates_on_demand()
    if hasattr(config, "workerinput") and config.workerinput["workerid"] == SPARE:
        os.nice(5)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Spare the garbage collector the modules and tests, which stay until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()
        gc.set_threshold(10_000)  # frameworks are imported later, and simulations make many objects


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Run slow and patient files beside the sites; quick ones keep all workers busy to the end."""
    real = {item.path for item in items if item.get_closest_marker("real")}
    places = {name: place for place, name in enumerate(SLOW_FOLDERS)}

    def order(item):
        folder, is_real = item.path.parent.name, item.path in real
        place = places.get(folder, len(places)) if is_real else len(places)
        return item.path.name not in SITES, place, not is_patient(item.path), not is_real, item.path

    items.sort(key=order)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    """Give each file to one worker, and all of `SITES` to the same, and so `TRAINERS`."""
    from xdist.scheduler import LoadFileScheduling

    class Scheduling(LoadFileScheduling):
        def _split_scope(self, nodeid):
            file = super()._split_scope(nodeid)
            name = Path(file).name
            return "sites" if name in SITES else "trainers" if name in TRAINERS else file

        def mark_test_complete(self, node, *arguments):
            super().mark_test_complete(node, *arguments)
            for spare in filter(self._is_spare, self.nodes):
                if spare in self.registered_collections:
                    self._reschedule(spare)

        def _is_spare(self, node):
            return node.gateway.id == SPARE and len(self.nodes) > 1

        def _sites_are_left(self):
            works = (self.workqueue, *self.assigned_work.values())
            return not all(all(work.get("sites", {}).values()) for work in works)

        def _assign_work_unit(self, node):
            spare = self._is_spare(node)
            if not self._sites_are_left():
                fitting = (file for file in self.workqueue if is_patient(Path(file)) == spare)
                if scope := next(fitting, None):
                    self.workqueue.move_to_end(scope, last=False)
                elif spare:
                    node.shutdown()
                    return
            elif spare:
                return
            super()._assign_work_unit(node)

    return Scheduling(config, log) if config.getoption("dist") == "loadfile" else None


def pytest_addoption(parser):
    parser.addoption(
        "--strict-skips", action="store_true", help="fail a test that skips unexpectedly"
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return _refuse_unexpected_skip((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _refuse_unexpected_skip((yield), collector.config)


def _refuse_unexpected_skip(report, config):
    if report.skipped and config.getoption("strict_skips") and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if reason not in EXPECTED_SKIPS:
            report.outcome = "failed"
            report.longrepr = f"unexpected skip: {reason}"
    return report


@pytest.fixture(scope="module", autouse=True)
def no_open_runs() -> Iterator[None]:
    """End the SDK's runs that a file leaves open, with their threads and signal handlers.

    Which file a worker gets next differs from run to run.
    """
    yield
    if attaching := sys.modules.get("outrider.sdk.attaching"):
        while attaching.runs:
            attaching.runs.pop().end()


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Return a folder with the Dockerfile's images: `OUTRIDER_TEST_IMAGES`, or a new one."""
    if built := os.environ.get("OUTRIDER_TEST_IMAGES"):
        yield Path(built).absolute()
        return
    folder = tmp_path_factory.mktemp("archives")
    subprocess.run([sys.executable, "-m", "testbed.pods.images", folder], check=True)
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start an etcd with one member for the session, and return its client address."""
    with running_etcd(tmp_path_factory.mktemp("etcd")) as address:
        yield address


@pytest.fixture
def own_etcd(tmp_path: Path) -> Iterator[str]:
    """Start an etcd for one test, which may change its settings."""
    with running_etcd(tmp_path) as address:
        yield address


@contextlib.contextmanager
def running_etcd(folder: Path) -> Iterator[str]:
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed")
    cluster = EtcdCluster(folder, 1, "--unsafe-no-fsync")
    with ChildProcesses(folder) as processes:
        processes.start("etcd", *cluster.commands["e1"])
        url = cluster.endpoints["e1"]
        processes.until(lambda: answers(f"{url}/health"), "etcd does not start", 20.0)
        yield url

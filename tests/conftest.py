"""Shared by all tests: settings, an etcd and images."""

import contextlib
import gc
import os
import shutil
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import structlog
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from drills.harness.etcd import EtcdCluster
from drills.harness.processes import ChildProcesses, answers

pytest_plugins = ["pytester", "support.single_thread", "support.suites", "support.time_limits"]

# How fast examples run depends on the machine, not on the code. A run has the same examples as the
# one before, so that a failure comes from a change; HYPOTHESIS_PROFILE=explore tries new ones.
ANY_SPEED = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("outrider", derandomize=True, **ANY_SPEED)
settings.register_profile("explore", **ANY_SPEED)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "outrider"))
if settings.default.derandomize:
    # Hypothesis would draw on the constants of all modules that earlier tests have imported.
    patch.object(providers, "is_local_module_file", lambda _: False).start()

# Idle threads of torch would spin for milliseconds after each operation, on cores that others need.
os.environ.setdefault("OMP_WAIT_POLICY", "passive")

# Services log plain tracebacks. structlog's default draws each with its variables, for seconds.
structlog.dev.ConsoleRenderer.get_active().exception_formatter = structlog.dev.plain_traceback


def read_certificates_on_demand() -> None:
    """Let the tests' processes find the system's certificates in their folder, not in its bundle.

    Each import of aiohttp would parse the whole bundle twice.
    """
    bundle, folder, variable, *_ = ssl.get_default_verify_paths()
    if bundle and folder and Path(bundle).resolve().parent == Path(folder).resolve():
        os.environ[variable] = os.devnull


def pytest_configure():
    read_certificates_on_demand()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Spare the garbage collector the modules and tests, which stay until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        if entropy := sys.modules.get("hypothesis.internal.entropy"):
            # hypothesis makes its generator at the first use, and then asks the collector who
            # refers to it. The collector does not search frozen objects.
            entropy._ensure_hypothesis_global_random()
        gc.collect()
        gc.freeze()
        gc.enable()
        gc.set_threshold(10_000)  # frameworks are imported later, and simulations make many objects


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
        processes.until(lambda: answers(f"{url}/health"), "etcd does not start")
        yield url

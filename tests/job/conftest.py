"""Real ranks, forked from one parent that loaded torch once, and a fake agent."""

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent.parent / "sdk"))

pytest.importorskip("torch")

from job_stage import Stage
from sdk_fakes import FakeAgent


@pytest.fixture(scope="session")
def shared_stage():
    started = Stage()
    yield started
    started.close()


@pytest.fixture
def stage(shared_stage):
    """Return the parent of ranks. Files that use it are in the `xdist_group` "stage"."""
    yield shared_stage
    shared_stage.kill_all()


@pytest.fixture
def agent(tmp_path):
    fake = FakeAgent(tmp_path / "agent").start()
    yield fake
    fake.stop()


@pytest.fixture(scope="session")
def undisturbed(shared_stage, tmp_path_factory):
    """Return the records of every step, and of the end, in a run without a failure."""
    folder = tmp_path_factory.mktemp("undisturbed")
    assert shared_stage.wait(shared_stage.start(folder)) == [0, 0, 0, 0]
    return shared_stage.records(folder)

"""A pytest plug-in that runs a test marked `forks` in a new process, which has one thread.

The agent's workers and `check-nodes` fork while they have one thread. A process of the test run has
xdist's, and those that earlier tests have left.
"""

import os
import subprocess
import sys

import pytest

_INSIDE = "OUTRIDER_TEST_SINGLE_THREAD"


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if _INSIDE in os.environ or not pyfuncitem.get_closest_marker("forks"):
        return None
    # xdist appends the group's name to the id.
    test = f"{pyfuncitem.path}::{pyfuncitem.name}"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--strict-skips", "-p", "no:cacheprovider", test],
        cwd=pyfuncitem.config.rootpath,
        env={**os.environ, _INSIDE: "1", "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
    )
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    return True

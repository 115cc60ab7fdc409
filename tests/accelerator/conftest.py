"""Each test here runs in a process of its own: the simulated device cannot be removed from torch.

Tests take plain values as arguments, and no fixture but `tmp_path`. Over the stub of CUDA
(`make test-cuda`) only `test_cuda_*.py` and `test_both_devices.py` run, and elsewhere all but the
former.
"""

import importlib.util
import inspect

import pytest
import stub_control
from own_process import Server

collect_ignore_glob = [] if importlib.util.find_spec("torch") else ["test_*.py"]


def pytest_ignore_collect(collection_path):
    name = collection_path.name
    if name.startswith("test_") and name != "test_both_devices.py":
        return name.startswith("test_cuda_") != stub_control.IS_LOADED or None
    return None


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.xdist_group("device"))  # one parent loads torch for all


@pytest.fixture(scope="session", autouse=True)
def device_server():
    server = Server()
    yield server
    server.close()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    given = pyfuncitem.funcargs
    arguments = {name: given[name] for name in inspect.signature(pyfuncitem.obj).parameters}
    failure = given["device_server"].call(pyfuncitem.path.stem, pyfuncitem.originalname, arguments)
    if failure:
        pytest.fail(failure, pytrace=False)
    return True

"""Each test here runs in a process of its own: the simulated device cannot be removed from torch.

Tests take plain values as arguments, and no fixture but `tmp_path`.
"""

import importlib.util
import inspect

import pytest
from own_process import Server

collect_ignore_glob = [] if importlib.util.find_spec("torch") else ["test_*.py"]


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

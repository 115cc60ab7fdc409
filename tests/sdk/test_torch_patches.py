"""The installer of patches, on stand-ins for PyTorch's modules."""

import sys
from types import SimpleNamespace

import pytest

from outrider.sdk import torch_patches
from outrider.sdk.torch_patches import Patch, install


@pytest.fixture
def load(monkeypatch):
    monkeypatch.setattr(torch_patches, "_installed", set())
    return lambda patch, module: monkeypatch.setitem(sys.modules, patch.value.module, module)


def doubled(plain):
    return lambda *arguments: 2 * plain(*arguments)


def test_a_function_is_replaced_once_and_keeps_its_name(load, sdk_log):
    class Trainer:
        def log(self):
            return 1

    load(Patch.TRANSFORMERS_LOG, SimpleNamespace(Trainer=Trainer))
    assert install(Patch.TRANSFORMERS_LOG, doubled) and install(Patch.TRANSFORMERS_LOG, doubled)
    assert (Trainer().log(), Trainer.log.__name__) == (2, "log")
    assert install(Patch.TRANSFORMERS_LOG, doubled, again=True)
    assert Trainer().log() == 4
    assert not sdk_log()


@pytest.mark.parametrize("members", [None, {}, {"log": staticmethod(print)}])
def test_a_missing_function_is_logged_once(load, sdk_log, members):
    classes = {} if members is None else {"Trainer": type("Trainer", (), members)}
    load(Patch.TRANSFORMERS_LOG, SimpleNamespace(**classes))
    assert [install(Patch.TRANSFORMERS_LOG, doubled) for _ in range(2)] == [False, False]
    (line,) = sdk_log()
    assert "transformers.trainer has no function Trainer.log, which is needed for the loss" in line


def test_what_the_script_has_not_loaded_is_not_missed(load, sdk_log):
    load(Patch.TRANSFORMERS_LOG, None)
    assert not install(Patch.TRANSFORMERS_LOG, doubled)
    assert not sdk_log()

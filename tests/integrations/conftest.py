"""Fixtures of the tests of frameworks."""

import os

import pytest
from support.time_limits import lengthen_sdk_limits


@pytest.fixture(autouse=True)
def _long_limits(monkeypatch):
    lengthen_sdk_limits(monkeypatch.setattr)


@pytest.fixture(autouse=True)
def _no_syncs(monkeypatch):
    """Spare the disk: tests kill processes, not the machine."""
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture(scope="session")
def scripts(tmp_path_factory):
    """Import the frameworks now: every worker collects the tests, and only one runs them."""
    import framework_scripts

    from outrider.integrations import lightning_checkpoints

    lightning_checkpoints._HOOK_SHARE_MAX = 0  # or a stall would let a slow hook pass

    # What the first training of a process sets up is then not done again in each fork.
    network = framework_scripts.Network(lambda _: None, None)
    framework_scripts.train_lightning(network, tmp_path_factory.mktemp("first"), False, "shuffled")
    return framework_scripts

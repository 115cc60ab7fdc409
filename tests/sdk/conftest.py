"""Fixtures of the SDK's tests. Tests that need torch are skipped where it is not installed."""

import importlib.util
import logging
import os
import random
import sys

import pytest
from support.time_limits import lengthen_sdk_limits

from outrider.sdk import log

NEED_TORCH = [
    "test_beside_own_checkpoints.py",
    "test_check_resume.py",
    "test_corrupted_snapshots.py",
    "test_deliberate_changes.py",
    "test_export.py",
    "test_memory_for_copies.py",
    "test_world_size_change.py",
    "test_quiet_resumes.py",
    "test_ordinary_loops.py",
    "test_parameter_changes.py",
    "test_randomness.py",
    "test_refusals.py",
    "test_runs_and_lost_steps.py",
    "test_restore_options.py",
    "test_resume.py",
    "test_rollback.py",
    "test_snapshots_before_spikes.py",
    "test_sdk_run.py",
    "test_step_copies.py",
    "test_unsaved_state.py",
    "test_unseen_changes.py",
    "test_what_can_be_saved.py",
]
collect_ignore = [] if importlib.util.find_spec("torch") else NEED_TORCH


@pytest.fixture(autouse=True)
def sdk_log(caplog):
    """Return the SDK's log lines of this test."""
    log._logged.clear()
    caplog.set_level(logging.WARNING, "outrider")
    return lambda: [record.getMessage() for record in caplog.records]


@pytest.fixture(autouse=True)
def _long_limits(monkeypatch):
    lengthen_sdk_limits(monkeypatch.setattr)


@pytest.fixture(autouse=True)
def _same_start_and_no_syncs(monkeypatch):
    """Seed the global generators, and spare the disk: tests kill processes, not the machine."""
    random.seed(0)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(0)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)
    monkeypatch.setattr(os, "fsync", lambda _: None)

"""Restores of damaged, swapped, older and mixed snapshots, in jobs of two ranks."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "bench/spoiled_snapshots.py"


@pytest.mark.real
def test_restores_the_newest_sound_snapshot_whatever_was_damaged():
    pytest.importorskip("torch")
    done = subprocess.run(
        [sys.executable, PROGRAM, "--sets", "60"], capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]


@pytest.mark.real
def test_ranks_that_are_killed_while_they_save_leave_no_torn_snapshot():
    command = [sys.executable, PROGRAM.with_name("torn_snapshots.py"), "--kills", "50"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]

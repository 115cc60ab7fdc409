"""Restores of damaged, swapped, older and mixed snapshots, in jobs of two ranks."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from support.forked_attempts import attempt

PROGRAM = Path(__file__).parents[2] / "bench/spoiled_snapshots.py"


@pytest.mark.slow
@pytest.mark.real
@pytest.mark.filterwarnings("ignore")
def test_restores_the_newest_sound_snapshot_whatever_was_damaged(tmp_path):
    main = runpy.run_path(str(PROGRAM))["main"]
    result = attempt(tmp_path, lambda record: record(main()), arguments=["--sets", "60"])
    assert result[:2] == (0, [0]), result


@pytest.mark.slow
@pytest.mark.real
def test_ranks_that_are_killed_while_they_save_leave_no_torn_snapshot():
    command = [sys.executable, PROGRAM.with_name("torn_snapshots.py"), "--kills", "50"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]

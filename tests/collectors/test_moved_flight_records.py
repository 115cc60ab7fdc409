"""A rank that moves its flight records after its start, as torchtitan's do, and a real agent."""

import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs.cluster import until
from test_flight_ras import DUMP

from drills.harness.emulated_node import EmulatedNode

RANK = """
import os, sys
sys.modules["torch"] = None
os.environ["TORCH_FR_DUMP_TEMP_FILE"] = "./rank_"
import outrider
run = outrider.attach()
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("cc") is None, reason="no C compiler")
@pytest.mark.real
def test_the_agent_reads_the_dump_where_the_rank_puts_it(make_site, tmp_path: Path) -> None:
    site = make_site(1, node=EmulatedNode(tmp_path / "node"))
    site.start()
    variables = {"OUTRIDER_JOB": "j1", "RANK": "0", "OUTRIDER_AGENT": str(site.socket)}
    variables["TORCH_FR_DUMP_TEMP_FILE"] = f"{tmp_path}/launchers_"
    dump = tmp_path / "rank_0"
    seen = site.witnesses[0].signals

    def is_read() -> bool:
        return any(signal.kind == "flight_record" and signal.job == "j1" for signal in list(seen))

    command = [sys.executable, "-c", RANK]
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=tmp_path, env=os.environ | variables):
        site.witnesses[0].first("phase", 120, job="j1")
        # A dump that is there when the collector learns of the rank counts as an earlier run's.
        assert until(lambda: dump.write_bytes(pickle.dumps(DUMP)) and until(is_read, 4), 120)

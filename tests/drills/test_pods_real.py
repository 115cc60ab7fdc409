"""A short campaign in real pods: the chart, the Dockerfile's images and a Job with defaults."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from support.time_limits import patient_drill

from drills.harness.processes import OUTRIDER
from testbed.pods.needs import missing_on_machine

MISSING = missing_on_machine()
pytestmark = [
    pytest.mark.real,
    pytest.mark.site,
    pytest.mark.slow,
    pytest.mark.skipif(bool(MISSING), reason=f"needs {', '.join(MISSING)}"),
]
#: Fault -> its incident. The job never gives its nodes back: only a broken node's pod is replaced.
EXPECTED = {
    "rank-killed": "job.rank_exit",
    "power-lost": "node.lost",
    "xid-79": "gpu.fallen_off_bus",
}
SECONDS = 900


@pytest.mark.timeout(SECONDS + 300)
def test_a_job_with_default_settings_recovers_with_equal_losses(
    images: Path, tmp_path: Path
) -> None:
    command = [*OUTRIDER, "drill", "--scheduler=kubernetes", f"--campaign={len(EXPECTED)}"]
    command += [f"--fault={','.join(EXPECTED)}", "--hang-limit=60", f"--out={tmp_path}", "--json"]
    command.append(f"--images={images}")
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=os.environ | patient_drill(), text=True, **pipes) as drill:
        try:
            output, errors = drill.communicate(timeout=SECONDS)
        finally:
            drill.send_signal(signal.SIGINT)  # killed, it would leave its cluster behind
    assert drill.returncode == 0, output + errors
    result = json.loads(output)
    assert (result["passed"], result["differences"]) == (len(EXPECTED), [])
    assert result["steps"] > 30
    outcomes = result["outcomes"]
    assert {outcome["kind"]: outcome["incident"] for outcome in outcomes} == EXPECTED
    assert not any(outcome["requeued"] for outcome in outcomes)
    assert all(outcome["restarts"] == 1 and outcome["lost_steps"] <= 1 for outcome in outcomes)

"""A short campaign in real pods: the chart, the Dockerfile's images and a Job with defaults."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.time_limits import NO_AGENT, STARTUP, patient_drill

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
#: A stand-in for runc, which gives each container of the cluster the test's limits.
RUNC = """#!/bin/sh
case " $* " in *" create "*) {python} -IS {programs}/add_limits.py "$@" || exit; esac
exec {runc} "$@"
"""
ADD_LIMITS = """
import json, pathlib, sys
path = pathlib.Path(sys.argv[sys.argv.index("--bundle") + 1], "config.json")
spec = json.loads(path.read_text())
own = dict(variable.split("=", 1) for variable in spec["process"]["env"])
folders = ":".join(filter(None, ["/limits", own.get("PYTHONPATH")]))
variables = own | {limits!r} | dict(PYTHONPATH=folders, FAULTS_FOLDER="/limits/faults")
spec["process"]["env"] = list(map("=".join, variables.items()))
spec["mounts"].append(dict(destination="/limits", source={folder!r}, options=["rbind"]))
path.write_text(json.dumps(spec))
"""


def patient_pods(folder: Path) -> dict[str, str]:
    """Return the variables of `patient_drill`, and a path on which containers get them too."""
    shutil.copytree(STARTUP, folder)
    limits = patient_drill(folder / "faults", dict.fromkeys(NO_AGENT))  # the calm run has none
    runc = RUNC.format(python=sys.executable, programs=folder, runc=shutil.which("runc"))
    (folder / "add_limits.py").write_text(ADD_LIMITS.format(limits=limits, folder=str(folder)))
    (folder / "runc").write_text(runc)
    subprocess.run(["chmod", "-R", "a+rx", folder], check=True)  # witnesses have their own user
    return limits | {"PATH": f"{folder}:{os.environ['PATH']}"}


@pytest.mark.timeout(SECONDS + 300)
def test_a_job_with_default_settings_recovers_with_equal_losses(
    images: Path, tmp_path: Path
) -> None:
    command = [*OUTRIDER, "drill", "--scheduler=kubernetes", f"--campaign={len(EXPECTED)}"]
    command += [f"--fault={','.join(EXPECTED)}", "--hang-limit=120", f"--out={tmp_path / 'out'}"]
    command += [f"--images={images}", "--json"]
    env = os.environ | patient_pods(tmp_path / "limits")
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=env, text=True, **pipes) as drill:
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

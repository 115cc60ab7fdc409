"""Each kind of site that `config init` writes, from a user's fault to a real Alertmanager."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.launchers import plain_environment
from support.time_limits import LONG_LEASES, patient_site

PROGRAMS = ("prometheus-alertmanager", "helm", "setpriv")
pytestmark = [
    pytest.mark.real,
    pytest.mark.site,
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {PROGRAMS}"),
]
ISOLATED = ("unshare", "--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child")
PROGRAM = Path(__file__).parents[1] / "support/first_day.py"
SECRETS = {"SHAPE": "made-up-token", "STORE_PASSWORD": "made-up-password"}


@pytest.mark.timeout(700)
@pytest.mark.parametrize("kind", ["hosts", "slurm", "kubernetes"])
def test_a_users_fault_is_paged_over_tls_without_secrets_after_an_outage(
    tmp_path: Path, kind: str
) -> None:
    if subprocess.run([*ISOLATED, "true"], check=False).returncode:
        pytest.skip("no right to make a namespace")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    limits = patient_site(tmp_path / "faults", LONG_LEASES)
    done = subprocess.run(
        ["timeout", "--signal=KILL", "600", *ISOLATED, sys.executable, "-P", PROGRAM, kind],
        cwd=tmp_path,
        env=plain_environment() | limits | SECRETS | {"PATH": path},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        check=False,
    )
    for log in tmp_path.glob("*.log"):
        print(log.name, log.read_text()[-3000:])
    assert done.returncode == 0
    answers = json.loads(done.stdout)
    for text in (answers["alerts"], answers["incidents"]):
        assert "https://[redacted]@host/a, [redacted]" in text and "made-up" not in text
    assert not answers["stored"]
    assert "outrider_build_info" in answers["witness's metrics"]
    assert 'job="llm"' in answers["agent's metrics"]
    assert answers["incidents for Prometheus"] == answers["agent's metrics for anyone"] == ""

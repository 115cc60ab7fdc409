"""`outrider why` without a site."""

import os
import subprocess
import sys
import uuid

import pytest
from click.testing import CliRunner

from outrider.cli.why import why


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="Yama may let only root read a process")
def test_finds_a_job_by_its_id_and_names_its_line(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("collectors.agent.jobs.outside_stacks.RANKS_SECONDS", 120.0)
    launch = str(uuid.uuid4())
    script = "import os\ndef upload(): os.write(1, b'\\n') and os.read(0, 1)\nupload()"
    variables = {"RANK": "0", "OUTRIDER_JOB": "llm", "OUTRIDER_LAUNCH": launch}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], env=variables, **pipes) as job:
        job.stdout.readline()
        found = CliRunner().invoke(why, [launch], catch_exceptions=False)
    assert "llm:\nrank 0 on " in found.output and "upload (<string>:2)" in found.output
    assert "of yours runs on this machine" in str(CliRunner().invoke(why, [launch]).exception)

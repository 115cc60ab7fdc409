"""`outrider why` without a site."""

import os
import subprocess
import sys
import uuid
from types import SimpleNamespace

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


@pytest.fixture
def squeue(tmp_path, monkeypatch):
    """Return a function that sets what `squeue` lists."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    monkeypatch.setattr("outrider.cli.why.WAIT_SECONDS", 120.0)
    (program := tmp_path / "squeue").write_text(f"#!/bin/sh\ncat {tmp_path}/listed\n")
    program.chmod(0o755)
    return (tmp_path / "listed").write_text


@pytest.mark.parametrize(
    ("listed", "words"),
    [
        ("4700 4700 2 SUSPENDED", "does not run: it is suspended"),
        ("4700_[2-9] 4700 1 PENDING\n4700_1 4701 1 RUNNING", "name one of its tasks"),
        ("", "no job 4700 of yours"),
    ],
)
def test_says_why_a_slurm_job_cannot_be_read(squeue, listed, words):
    squeue(listed)
    assert words in str(CliRunner().invoke(why, ["4700"]).exception)


def test_a_site_is_asked_for_an_arrays_task_by_its_own_number(squeue, tmp_path, monkeypatch):
    squeue("4700_3 4712 1 RUNNING")
    (tmp_path / "site.toml").touch()
    client = SimpleNamespace(ask=lambda _, body: {"lines": [body["job"]]})
    monkeypatch.setattr("outrider.cli.why.Client", lambda *_: client)
    assert CliRunner().invoke(why, ["4700_3", "--config", "site.toml"]).output == "4712\n"

"""A URL or a job's name that gives no folder of snapshots is refused before anything starts."""

from click.testing import CliRunner

from outrider.base.errors import InputError
from outrider.launcher.command import run


def test_a_url_is_refused_with_a_pointer_to_the_archive(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    variables = {"OUTRIDER_SNAPSHOTS": "S3://me:MADEUP@bucket/runs"}
    error = CliRunner().invoke(run, ["missing.py"], env=variables).exception
    assert isinstance(error, InputError)
    assert "OUTRIDER_ARCHIVE" in str(error) and "MADEUP" not in str(error)
    assert not list(tmp_path.iterdir())


def test_a_job_name_that_cannot_name_a_folder_is_refused_in_one_line(tmp_path):
    variables = {"OUTRIDER_SNAPSHOTS": str(tmp_path), "OUTRIDER_JOB": "llama 7b lr=3e-4"}
    error = CliRunner().invoke(run, ["--no-python", "true"], env=variables).exception
    assert isinstance(error, InputError)
    assert "OUTRIDER_JOB" in str(error) and "\n" not in str(error)

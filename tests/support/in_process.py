"""Run the `outrider` command in this process, where its start is not what is tested."""

import subprocess

import pytest
from click.testing import CliRunner

from outrider.cli.shell import main


def outrider(*arguments, stdin=None):
    """Return what a shell would get: the exit status, and both outputs as text."""
    words = list(map(str, arguments))
    with CliRunner().isolation(stdin) as (output, errors, _):
        with pytest.raises(SystemExit) as ended:
            main(words)
        texts = output.getvalue().decode(), errors.getvalue().decode()
    return subprocess.CompletedProcess(words, ended.value.code, *texts)

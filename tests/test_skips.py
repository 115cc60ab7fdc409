"""A run with `--strict-skips`, as in CI, cannot be green because a program is missing."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

IN_THE_TEST = "def test_it():\n    pytest.skip({!r})"


@pytest.mark.parametrize(
    ("source", "options", "passes"),
    [
        (IN_THE_TEST.format("etcd is not installed"), [], True),
        (IN_THE_TEST.format("etcd is not installed"), ["--strict-skips"], False),
        (IN_THE_TEST.format("no mount namespaces"), ["--strict-skips"], True),
        (
            "@pytest.mark.skipif(True, reason='no cc')\ndef test_it(): ...",
            ["--strict-skips"],
            False,
        ),
        ("pytest.importorskip('not_installed')", ["--strict-skips"], False),
    ],
)
def test_only_expected_skips_pass(tmp_path, monkeypatch, source, options, passes):
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    (tmp_path / "test_sample.py").write_text(f"import pytest\n{source}\n")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, capture_output=True, text=True
    )
    assert (done.returncode == 0, "unexpected skip" in done.stdout) == (passes, not passes)
